#!/usr/bin/env bash
# Sets up the cluster of docs/guides/production.md, and follows the manual's procedures on it: tests/procedures.sh BINARY
# The commands and files are the code blocks of those pages. After each procedure, an application checks over HTTPS that it is served.
# Needs root, systemd, dbus, sudo, curl, iproute2, SeaweedFS as in with-seaweedfs.sh, and boto3 in python3 or the interpreter that PYTHON
# names. It does not change this machine.
set -euo pipefail
SOURCE=$(realpath "$(dirname "$0")/..")
# shellcheck source=tests/machines.sh
source "$SOURCE/tests/machines.sh"
if [ -z "${MAINSTAY_TEST_S3_URL:-}" ] || [ -z "$WORK" ]; then
  isolate "$0" "$(realpath "$1")"
  S3_ADDRESS=$GATEWAY exec "$SOURCE/tests/with-seaweedfs.sh" "$0" "$1"
fi
mkdir "$WORK/operator" "$WORK/bin"
cp "$1" "$WORK/bin/mainstay"
cd "$WORK/operator"
show_nodes() { for host in "${HOSTS[@]}"; do on "$host" sh -c 'systemctl status mainstay; tail -n 25 node.log' || true; done; }
trap '[ $? = 0 ] || show_nodes' EXIT
PRODUCTION=guides/production.md

step() { printf '\n== %s (%s s)\n' "$1" $SECONDS; }

# block PAGE TEXT: prints the only code block of a page that contains the text.
block() {
  awk -v text="$2" '
    !/^ *```/ { body = body substr($0, indent) "\n"; next }
    inside && index(body, text) { printf "%s", body; found++ }
    { inside = !inside; indent = index($0, "`"); body = "" }
    END { if (found != 1) { print FILENAME " has " found + 0 " blocks with: " text > "/dev/stderr"; exit 1 } }
  ' "$SOURCE/docs/$1"
}

# paste_on HOST PAGE TEXT [SED-SCRIPT]: runs a block on a machine. The script adapts it to that machine, as its reader would.
paste_on() {
  block "$2" "$3" | sed -E "${4:-}" >"$WORK/$1/home/pasted"
  on "$1" timeout 300 bash -eu pasted
}

# operator COMMANDS: runs them in a terminal on the operator's machine, and answers a question with yes.
operator() {
  printf '%s\n' "${SHELL_SETUP:-}" "$1" >"$WORK/pasted"
  echo yes | env -i "PATH=$WORK/bin:/usr/bin:/bin" timeout 300 script -qec "bash -eu $WORK/pasted" /dev/null
}

# paste PAGE TEXT [SED-SCRIPT]
paste() {
  local commands
  commands=$(block "$1" "$2" | sed -E "${3:-}")
  operator "$commands"
}

# install_mainstay HOST N: installs the binary on a new machine, and copies the folder prod/nodeN there.
install_mainstay() {
  local home=$WORK/$1/home
  boot "$1"
  mkdir -p "$home/target/dist"
  ln "$WORK/bin/mainstay" "$home/target/dist/"
  # Like `scp -r`, this follows links.
  cp -rL "$SOURCE/deploy" "prod/node$2" "$home"
  # systemd accepts this without quotes, but a shell does not.
  echo 'UNQUOTED=a&b(c' >>"$home/node$2/environment"
  paste_on "$1" guides/deploy.md useradd '/^cargo /d'
}

# prepare HOST N: installs node N on a new machine, up to its start.
prepare() {
  install_mainstay "$1" "$2"
  # The page says that `doctor` exits with 3 while peers do not run.
  paste_on "$1" $PRODUCTION 'mainstay doctor' "s/node1/node$2/g; /doctor/s/$/ || [ \$? = 3 ]/; /systemctl/d"
}

start() { paste_on "$1" $PRODUCTION 'mainstay doctor' '/systemctl/!d'; }

# request HOST KEY CURL-ARGUMENT…: sends a request of the application.
request() {
  curl -sS --fail-with-body --max-time 10 --cacert prod/certs/ca.crt -H "authorization: Bearer $(cat shop.token)" "${@:3}" \
    "https://$1.example.com:7402/v1/kv/shop/$2"
}

# is_served HOST…: the application can write through each node, and finds all its earlier orders there.
ORDERS=0
is_served() {
  for host; do
    ORDERS=$((ORDERS + 1))
    within 120 request "$host" "order/$ORDERS" -X PUT -d "paid $ORDERS"
    for order in $(seq $ORDERS); do
      within 120 request "$host" "order/$order" -o "$WORK/answer"
      [ "$(cat "$WORK/answer")" = "paid $order" ]
    done
  done
}

is_archived() { operator 'mainstay put archived yes --ack archived --timeout 2m'; }

has_three_voters() { [ "$(operator 'mainstay cluster members' | grep -cwE 'voter|primary')" = 3 ]; }

# The times of the store are whole seconds, so only this puts two events in order.
next_second() { within 2 is_after $EPOCHSECONDS; }
is_after() { ((EPOCHSECONDS > $1)); }

# on_bucket NAME STATEMENT: runs Python with the rights of an administrator, and the bucket in `bucket`.
on_bucket() {
  AWS_ACCESS_KEY_ID=admin AWS_SECRET_ACCESS_KEY=admin "$PYTHON" -c "import boto3
bucket = boto3.resource('s3', endpoint_url='$ENDPOINT', region_name='us-east-1').Bucket('$1')
$2"
}

step "set up production"
ENDPOINT=$(grep -o 'http://[^&]*' <<<"$MAINSTAY_TEST_S3_URL")
for name in my-bucket new-bucket; do on_bucket $name 'bucket.create(); bucket.Versioning().enable()'; done
paste $PRODUCTION 'mainstay init'
block $PRODUCTION AWS_ACCESS_KEY_ID= | sed "/KEY_ID/s|…|$AWS_ACCESS_KEY_ID|; s|…|$AWS_SECRET_ACCESS_KEY|" >>prod/environment
echo "AWS_ENDPOINT_URL=$ENDPOINT" >>prod/environment
for n in 1 2 3; do
  prepare db$n $n
  start db$n
done
paste $PRODUCTION admin.sh
SHELL_SETUP=$(block $PRODUCTION admin.sh | grep -F admin.sh)
paste $PRODUCTION 'user create'
paste $PRODUCTION --token-file
is_served db1 db2 db3

step "one node is replaced"
destroy db1
is_served db2
prepare db1 1
paste_on db1 runbooks/node-lost.md systemctl
paste runbooks/node-lost.md until
is_served db1
has_three_voters

step "certificates are renewed"
for n in 1 2 3; do
  paste runbooks/certificate-expiring.md 'cert renew' "s/node1/node$n/; s/$/ --days 1000/"
  cp prod/certs/node$n.crt "$WORK/db$n/home"
  paste_on db$n runbooks/certificate-expiring.md 'sudo install' "s/node1/node$n/"
done
is_renewed() { request "db$1" order/1 -w '%{certs}' | grep -F "$(sed -n 2p "prod/certs/node$1.crt")"; }
for n in 1 2 3; do within 60 is_renewed $n; done
is_served db1 db2 db3

step "a prefix is recovered"
operator 'mainstay delete --prefix shop/ --yes | cut -d" " -f2 >deleted.lsn; mainstay cluster drop-history --yes'
[ "$(request db1 order/1 -o /dev/null -w '%{http_code}' 2>/dev/null)" = 404 ]
lsn=$(<deleted.lsn)
paste guides/recovery.md '--summary' '/^\$ /!d; s/^\$ //'
paste guides/recovery.md '--dry-run' "/^\\$ /!d; s/^\\$ //; s/--to .*/--to $((lsn - 1)) --until $lsn/"
is_served db1 db2 db3

step "all nodes are lost, except for the old data of one"
LOST=runbooks/all-nodes-lost.md
has_old_mode() { operator 'mainstay status -o json' | tr -d ' \r\n' | grep -E '"mode":"sync".*"min_in_sync":2'; }
operator 'mainstay cluster mode sync --min-in-sync 2; mainstay backup create'
is_archived
destroy db1 db3
for n in 1 3; do install_mainstay db$n $n; done
for n in 1 2 3; do paste_on db$n $LOST 'systemctl stop'; done
for n in 1 3; do paste_on db$n $LOST 'sudo install' "s/node1/node$n/g"; done
paste_on db3 $LOST 'mainstay restore'
for n in 1 2 3; do paste_on db$n $LOST 'systemctl enable'; done
paste $LOST 'user confirm'
is_served db1 db2 db3
paste $LOST until
has_old_mode
# The restore had no --failed-at, so the verdict may be unknown.
# shellcheck disable=SC2016
operator 'mainstay report audit || [ $? = 3 ]'
has_three_voters

step "all nodes are lost, and the operator follows the runbook of the previous release"
is_archived
for n in 1 2 3; do paste_on db$n $LOST 'systemctl stop'; done
paste_on db1 $LOST 'mainstay restore' \
  's|--config .*|--to-latest --data /var/lib/mainstay/data --repository s3://my-bucket/prod --key-file /etc/mainstay/backup.key|'
for n in 1 2 3; do
  on db$n sh -ec 'echo MAINSTAY__NODE__TAKE_OVER=true | sudo tee -a /etc/mainstay/environment; sudo systemctl start mainstay'
done
paste $LOST 'user confirm'
for n in 1 2 3; do on db$n sudo sed -i /^MAINSTAY__NODE__TAKE_OVER=/d /etc/mainstay/environment; done
is_served db1 db2 db3
paste $LOST until
operator 'mainstay cluster mode sync --min-in-sync 2'

step "all nodes are lost, and at first only one machine is ready"
is_archived
destroy db1 db2 db3
prepare db2 2
paste_on db2 $LOST 'systemctl stop'
paste_on db2 $LOST 'mainstay restore'
paste_on db2 guides/restore.md MAINSTAY__NODE__PEERS
paste_on db2 $LOST 'systemctl enable'
paste $LOST 'user confirm'
is_served db2
for n in 1 3; do prepare db$n $n; start db$n; done
within 120 has_three_voters
paste $LOST until
has_old_mode
is_served db1 db2 db3

step "a standby is promoted"
paste guides/standby.md create-node
block guides/standby.md '[node]' >prod/node4/mainstay.toml
prepare standby 4
start standby
paste guides/standby.md until
is_served db1
is_archived
destroy db1 db2 db3
paste guides/standby.md --accept-loss
SHELL_SETUP+=$'\n'$(block guides/standby.md --accept-loss | grep '^export ')
paste guides/standby.md 'user confirm'
is_served standby
is_archived

step "all nodes and all objects of the repository are destroyed"
DELETED=runbooks/backups-deleted.md
destroy standby
next_second
on_bucket my-bucket 'bucket.objects.all().delete(); assert not list(bucket.objects.all())'
next_second
SHELL_SETUP=$(block $PRODUCTION admin.sh | grep -F admin.sh)
if paste $DELETED --dry-run >"$WORK/refusal"; then exit 1; fi
cat "$WORK/refusal"
AT="s/03:10 UTC/$(sed -En 's/.*use --repository-at ([^ ]+Z),.*/\1/p' "$WORK/refusal" | grep .)/"
paste $DELETED 'verify --repository-at' "$AT"
for n in 1 2 3; do
  prepare db$n $n
  paste_on db$n $LOST 'systemctl stop'
  paste_on db$n $DELETED 'sed -i'
done
paste_on db1 $DELETED systemd-run "$AT"
for n in 1 2 3; do paste_on db$n $LOST 'systemctl enable'; done
paste $LOST 'user confirm'
is_served db1 db2 db3
paste $DELETED until
paste $DELETED 'backup copy' "$AT"
SHELL_SETUP+=$'\n'$(block $DELETED until | grep '^export ')
is_archived
[ "$(operator 'mainstay restore --to-latest --prefix shop/order/' | grep -c '"paid ')" = $ORDERS ]
on_bucket my-bucket 'assert not list(bucket.objects.all())'

step "all procedures work"
