#!/usr/bin/env bash
# Builds the Debian package, installs it, and runs a node as its unit would: tests/debian.sh BINARY
# It changes this machine, so it needs root, and refuses to replace an installed package.
set -euo pipefail
if dpkg-query -W -f '${db:Status-Status}' mainstay 2>/dev/null | grep -qx installed; then
  echo "the package mainstay is installed already"
  exit 1
fi
dir=$(mktemp -d)
node=
trap '[ -z "$node" ] || kill "$node"; wait; dpkg --purge mainstay >/dev/null; rm -rf "$dir" /var/lib/mainstay/package-test' EXIT
package=$("$(dirname "$0")/../deploy/debian/build" "$1" "$dir")
# Slim images leave out man pages.
dpkg --path-include='/usr/share/*' --install "$package" >/dev/null
systemd-analyze verify --man=no /usr/lib/systemd/system/mainstay.service
# needrestart evaluates its files as Perl, and leaves a service alone if a pattern with the value 0 matches.
perl -e 'do shift; exit !grep { "mainstay.service" =~ /$_/ && !$nrconf{override_rc}{$_} } keys %{$nrconf{override_rc}}' \
  /etc/needrestart/conf.d/mainstay.conf
zgrep -q restore /usr/share/man/man1/mainstay-restore.1.gz
bash -c 'source /usr/share/bash-completion/completions/mainstay && complete -p mainstay' >/dev/null

printf '[node]\ndata = "%s"\n[listen]\nclient = "127.0.0.1:0"\npeer = "127.0.0.1:0"\nhttp = "127.0.0.1:0"\n' \
  /var/lib/mainstay/package-test >"$dir/mainstay.toml"
chmod a+rx "$dir"
read -ra start < <(sed -n "s|/etc/mainstay|$dir|; s/^ExecStart=//p" /usr/lib/systemd/system/mainstay.service)
mkfifo "$dir/ready"
setpriv --reuid mainstay --regid mainstay --clear-groups "${start[@]}" >"$dir/ready" &
node=$!
read -r _ _ client _ <"$dir/ready"
export MAINSTAY_ENDPOINTS=${client#client=}
/usr/bin/mainstay put greeting hello
[ "$(/usr/bin/mainstay get greeting)" = hello ]
