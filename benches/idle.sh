#!/usr/bin/env bash
# Prints what three new nodes cost without any client. Needs Linux, and the ports 7510 to 7532.
# Usage: benches/idle.sh PROGRAM…    Each is a binary of Mainstay, or etcd.
set -euo pipefail
: "${1:?name the programs to measure, such as: target/release/mainstay etcd}"
START_SECONDS=3
IDLE_SECONDS=20
dir=$(mktemp -d)
trap 'jobs -p | xargs -r kill -9 2>/dev/null; rm -rf "$dir"' EXIT

# serve PROGRAM NODE
serve() {
  local at=127.0.0.1:75$2 peers=1=127.0.0.1:7511,2=127.0.0.1:7521,3=127.0.0.1:7531
  if [ "$(basename "$1")" = etcd ]; then
    exec "$1" --name "$2" --data-dir "$dir/data/$2" --initial-cluster "${peers//=/=http://}" \
      --{listen,advertise}-client-urls="http://${at}0" --{listen,initial-advertise}-peer-urls="http://${at}1"
  fi
  exec "$1" server --node-id "$2" --data "$dir/data/$2" --peers $peers --listen "${at}0" --peer-listen "${at}1" --http-listen "${at}2"
}

# The processor time of all nodes so far, in milliseconds.
used() {
  for pid in "${nodes[@]}"; do cat "/proc/$pid/stat" || { tail "$dir/log" >&2; exit 1; }; done |
    awk -v hertz="$(getconf CLK_TCK)" '{ ticks += $14 + $15 } END { print int(1000 * ticks / hertz) }'
}

for program; do
  nodes=()
  for node in 1 2 3; do
    serve "$program" $node >>"$dir/log" 2>&1 &
    nodes+=($!)
  done
  sleep $START_SECONDS
  start=$(used)
  sleep $IDLE_SECONDS
  end=$(used)
  echo "$program: $start ms for the start, then $(((end - start) / IDLE_SECONDS)) ms per second; $(du -sm "$dir/data" | cut -f1) MiB"
  { kill -9 "${nodes[@]}" && wait; } 2>/dev/null
  rm -r "$dir/data"
done
