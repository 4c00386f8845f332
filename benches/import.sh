#!/usr/bin/env bash
# Prints the processor time that a node with a repository needs for an import with random keys, until it is archived, and until
# the node has also finished the compactions that wait for 10 idle seconds. The programs take turns. Needs Linux, and the ports 7410 to 7412.
# Usage: benches/import.sh KEYS VALUE_BYTES ROUNDS PROGRAM…
set -euo pipefail
: "${4:?give the number of keys, the size of a value, the number of rounds, and the path of mainstay}"
keys=$1 bytes=$2 rounds=$3
for number in "$keys" "$bytes" "$rounds"; do
  [[ $number =~ ^[1-9][0-9]*$ ]] || { echo "$number is not a positive number" >&2; exit 2; }
done
unset "${!MAINSTAY_@}"
export MAINSTAY_ENDPOINTS=127.0.0.1:7410
dir=$(mktemp -d)
stop() { jobs -p | xargs -r kill -9; wait; } 2>/dev/null
trap 'stop || true; rm -rf "$dir"' EXIT

# The clock ticks of the node, including those of threads that have ended. A second has 100.
ticks() { awk '{ print $14 + $15 }' "/proc/$node/stat"; }
seconds() { ticks | awk '{ print $1 / 100 }'; }

measure() {
  local quiet=0 before summary archived
  rm -rf "$dir/data" "$dir/bucket" && sync
  "$1" server --data "$dir/data" --repository "file://$dir/bucket" \
    --listen 127.0.0.1:7410 --peer-listen 127.0.0.1:7411 --http-listen 127.0.0.1:7412 >"$dir/log" 2>&1 &
  node=$!
  # Another node on these ports must not get the import.
  sleep 1
  kill -0 "$node" 2>/dev/null || { cat "$dir/log"; exit 1; }
  "$1" put ready 1 --ack archived --timeout 1m >/dev/null
  summary=$("$1" import "$dir/input")
  "$1" put ready 2 --ack archived --timeout 1h >/dev/null
  archived=$(seconds)
  while ((quiet < 12)); do
    before=$(ticks)
    sleep 1
    quiet=$(($(ticks) > before + 5 ? 0 : quiet + 1))
  done
  echo "$1: $archived s of processor time until archived, $(seconds) s until idle; $summary"
  stop
}

head -c $((keys * (16 + bytes) * 3 / 4 + 3)) /dev/urandom | base64 -w $((16 + bytes)) |
  awk -v keys="$keys" 'NR <= keys { printf "{\"key\":\"%s\",\"value\":\"%s\"}\n", substr($0, 1, 16), substr($0, 17) }' >"$dir/input"
for _ in $(seq "$rounds"); do
  for program in "${@:4}"; do measure "$program"; done
done
