#!/usr/bin/env bash
# Packs the crates, and checks that each has the files that it includes and names no file of the checkout to users.
# Instead of compiling everything again, it reads which files the compiler has used for the tests.
set -euo pipefail
cd "$(dirname "$0")/.."
out=$(mktemp -d)
trap 'rm -rf "$out"' EXIT
cargo package --quiet --locked --no-verify --allow-dirty --target-dir "$out"
for crate in "$out"/package/*.crate; do tar -xf "$crate" -C "$out"; done

# The target directory may also have libraries of other workspaces and older releases.
cargo test --quiet --workspace --all-features --no-run --message-format=json-render-diagnostics >"$out/built"
for dir in engine tasks replication backup proto client server/status server/drill server/node server; do
  name=mainstay-${dir#server/}
  case $dir in
    server/node) library=mainstay ;;
    server) name=mainstay library=mainstay_cli ;;
    *) library=${name//-/_} ;;
  esac
  library=$(grep -o "[^\"]*/lib$library-[0-9a-f]*\.rlib" "$out/built" | sed -n 1p)
  list=${library%/*}/${library##*/lib}
  files=$(sed -n "s|^$dir/\(.*\):$|\1|p" "${list%.rlib}.d")
  [ -n "$files" ]
  for file in $files; do
    [ -f "$out/$name"-[0-9]*/"$file" ] || { echo "the package $name lacks $file"; exit 1; }
  done
done

if grep -rnE '^[^/]*"[^"]* (docs|deploy)/' server/src server/*/src client/src backup/src replication/src || grep -n docs/ deploy/alerts.yml; then
  echo "users have no checkout; name a command instead"
  exit 1
fi
