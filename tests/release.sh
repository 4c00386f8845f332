#!/usr/bin/env bash
# Uses the files of `deploy/release` outside the checkout, as a new user would: tests/release.sh DIR
set -euo pipefail
files=$(realpath "${1:?name the directory with the files}")
checkout=$(realpath "$(dirname "$0")/..")
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$files"
sha256sum --check --quiet SHA256SUMS
[ "$(wc -l <SHA256SUMS)" = 6 ]

cd "$dir"
tar -xf "$files"/mainstay-*-linux.tar.gz --strip-components 1
version=$(./mainstay --version | cut -d' ' -f2)
dpkg-deb --extract "$files/mainstay_${version}"_*.deb package
cmp mainstay package/usr/bin/mainstay
cmp THIRD-PARTY-LICENSES package/usr/share/doc/mainstay/THIRD-PARTY-LICENSES
grep -q '^======== ring ' THIRD-PARTY-LICENSES
grep -q gimli THIRD-PARTY-LICENSES-RUST.html
if find package ! -perm -o=r | grep .; then exit 1; fi
helm template "$files/mainstay-$version.tgz" --set tlsSecret=tls | grep "image: \"mainstay:$version\"" >/dev/null
python3 -m venv python
python/bin/pip install --quiet --disable-pip-version-check "$files"/mainstay_client-*.whl
[ "$(python/bin/python -c 'import mainstay_client; print(mainstay_client.__version__)')" = "$version" ]

# The SBOM names every crate that Cargo links.
cargo tree --locked --manifest-path "$checkout/Cargo.toml" -p mainstay --edges normal --prefix none | cut -d' ' -f1,2 | sort -u >linked
jq -r '.metadata.component, .components[] | "\(.name) v\(.version)"' "$files/mainstay-$version.cdx.json" | sort -u >listed
if comm -23 linked listed | grep .; then exit 1; fi

# The binary must need no file of the checkout, so an empty directory hides that.
# shellcheck disable=SC2016 # The inner shell replaces it.
unshare --mount sh -ec 'mount -t tmpfs none "$0"; ./mainstay drill run all --report report' "$checkout"
test -s report/report.html
