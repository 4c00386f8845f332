#!/usr/bin/env bash
# Checks that Kubernetes works on Mainstay. Usage: run.sh [SCENARIO]; the default is all of them.
#
#   one       one node
#   three     three nodes with TLS and a user
#   kill      three nodes, and the primary is killed every 20 seconds
#   restore   three nodes, which are restored to an earlier moment under the running apiserver and controllers
source "$(dirname "$0")/common.sh"
need kube-apiserver kube-controller-manager
if [ $# = 0 ]; then
  # They wait half of the time, so two run at once, each with ports of its own.
  (export FIRST_PORT=22000; "$0" one && "$0" restore) >"$dir/others.log" 2>&1 &
  others=$! status=0
  { "$0" three && "$0" kill; } || status=1
  wait "$others" || status=1
  cat "$dir/others.log"
  exit $status
fi

check() { python3 -B "$here/checks.py" "$@"; }

find_primary() {
  mainstay cluster members | awk '/primary/ && $1 ~ /^[0-9]+$/ { print $1 }' | grep . >"$dir/primary"
}

kill_primaries() {
  local next=$((SECONDS + 2)) node
  until [ -e "$dir/end" ]; do
    sleep 0.2
    [ $SECONDS -ge $next ] || continue
    next=$((SECONDS + 20))
    eventually find_primary
    node=$(cat "$dir/primary")
    crash "node$node"
    echo "killed the primary, node $node"
    eventually mainstay put killed "$node"
    start_node "$node" --peers "$peers"
  done
}

undo() {
  local before
  before=$(check newest_revision | sed -n 1p)
  check before_undo
  mainstay undo --prefix /registry/configmaps/doomed/ --to "$before" --yes
  check after_undo
}

restore() {
  local n timeline
  check before_accident
  mainstay backup create >"$dir/backup.log" 2>&1
  mainstay put accident now >/dev/null
  check accident
  mainstay put accident-end now --ack archived >/dev/null
  for n in 1 2 3; do crash node$n; done
  rm -r "$dir/node1"
  timeline=$("$MAINSTAY" restore --repository "file://$dir/bucket" --data "$dir/node1" --before accident -o json 2>"$dir/restore.log" |
    python3 -c 'import json, sys; print(json.load(sys.stdin)["timeline"])')
  start_node 1
  eventually mainstay put restored yes
  for n in 2 3; do start_node $n --join "$(address 4)" --replace-data "$timeline"; done
  check caches_after_restore controllers_after_restore
}

echo "== $1"
case $1 in
  one) start_store 1 ;;
  three) start_store 3 tls ;;
  kill | restore) start_store 3 ;;
  *) echo "unknown scenario; choose one, three, kill or restore"; exit 2 ;;
esac
# Compactions would also expire the old revisions, and so hide a mistake of the restore.
if [ "$1" = restore ]; then compaction=0; else compaction=3s; fi
start_apiserver --event-ttl=3s --etcd-compaction-interval=$compaction
if [ "$1" = kill ]; then
  kill_primaries &
  killer=$!
fi
export SCENARIO=$1
check create events pages patch conflict parallel_updates watch apply custom_objects leases events_expire
[ "$1" = kill ] || undo
spawn controllers kube-controller-manager --kubeconfig="$KUBECONFIG" --secure-port=0 --kube-api-qps=200 --kube-api-burst=400 \
  --leader-elect-lease-duration=150s --leader-elect-renew-deadline=120s --flex-volume-plugin-dir="$dir/plugins" \
  --service-account-private-key-file="$dir/accounts.key" --root-ca-file="$dir/apiserver.crt"
check controllers
[ "$1" != restore ] || restore
check deployment namespace_deletion
crash controllers
[ "$1" = restore ] || check compaction
check delete_many reads_from_cache before_crash
crash apiserver
start_apiserver --watch-cache=false --etcd-compaction-interval=3s
check after_crash pages watch compaction compacted_watch
touch "$dir/end"
[ "$1" != kill ] || wait "$killer"
echo "$1: passed in $SECONDS s"
