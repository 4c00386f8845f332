#!/usr/bin/env bash
# Fails if a public Rust item of a release was removed or changed: tests/semver.sh COMMIT
# Needs cargo-semver-checks, which does not compare the types of arguments, results and fields.
set -euo pipefail
cd "$(dirname "$0")/.."
release=${1:?name the commit of a release}
# Before 1.0, Cargo's rules would allow any change in a new minor version. Our promise does not.
check() { cargo semver-checks --baseline-rev "$release" --release-type minor --default-features --color never "$@"; }

check -p mainstay-client -p mainstay-engine

# The rest of this crate is public only for the server.
PROMISED='Backups|Builder|Status|Error|StoreKind'
output=$(check -p mainstay-backup 2>&1) || grep -q 'Summary semver requires' <<<"$output" || { echo "$output"; exit 1; }
awk -v promised="[ :]($PROMISED)([^A-Za-z]|$)" '
  /^--- failure/ { rule = $0 }
  /^  [^ ]/ && rule && $0 ~ promised { print rule "\n" $0; failed = 1 }
  END { exit failed }
' <<<"$output"
echo "ok: programs for $release still compile"
