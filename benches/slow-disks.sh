#!/usr/bin/env bash
# Times the failover of three nodes with slow disks. Needs Linux, Bash 5, cc, mainstay in PATH, and the ports 7610 to 7632.
# Usage: benches/slow-disks.sh MILLISECONDS [ROUNDS] [NODES]    The syncs of NODES are slow, by default "1 2 3". Node 1 crashes.
set -euo pipefail
delay=${1:?give the time of a sync in milliseconds, such as 300}
rounds=${2:-5}
read -ra slow <<<"${3:-1 2 3}"
unset "${!MAINSTAY_@}"
export MAINSTAY_ENDPOINTS=127.0.0.1:7610,127.0.0.1:7620,127.0.0.1:7630
peers=1=127.0.0.1:7611,2=127.0.0.1:7621,3=127.0.0.1:7631
dir=$(mktemp -d)
stop() { jobs -p | xargs -r kill -9 || true; wait; } 2>/dev/null
trap 'stop; rm -rf "$dir"' EXIT
cc -shared -fPIC "$(dirname "$0")/../tests/nodes/replication/slow_syncs.c" -o "$dir/slow.so"
cd "$dir"

for _ in $(seq "$rounds"); do
  rm -rf data delay-*
  # Node 1 creates the cluster, so it is the primary.
  for id in 3 2 1; do
    LD_PRELOAD=$dir/slow.so SYNC_DELAY_FILE=delay-$id mainstay server --node-id $id --data data/$id --peers $peers \
      --listen 127.0.0.1:76${id}0 --peer-listen 127.0.0.1:76${id}1 --http-listen 127.0.0.1:76${id}2 >>log 2>&1 &
  done
  primary=$!
  end=$((SECONDS + 60))
  until mainstay status >last 2>&1; do
    ((SECONDS < end)) || { cat last log; exit 1; }
    sleep 0.1
  done
  for id in "${slow[@]}"; do truncate -s "$delay" "delay-$id"; done
  end=$((SECONDS + 5))
  while ((SECONDS < end)); do mainstay put key before >last; done
  begun=${EPOCHREALTIME/[.,]/}
  { kill -9 $primary && wait $primary; } 2>/dev/null || true
  # Exit code 3 says that the write has succeeded, and the cluster needs attention.
  mainstay put key after --timeout 60s >last 2>&1 || [ $? = 3 ] || { cat last; exit 1; }
  echo "first write after $(((${EPOCHREALTIME/[.,]/} - begun) / 1000)) ms"
  stop
done
