#!/usr/bin/env bash
# Prints the peak resident memory of one node under several loads. Needs Linux, curl, mainstay in PATH, and its default ports.
# Usage: benches/memory.sh MEMORY_LIMIT
# shellcheck disable=SC2216 # A pipe into `sleep` is a client that has stopped reading.
set -u
limit=${1:?give a value for storage.memory_limit, such as 64MiB}
http=127.0.0.1:7402
unset MAINSTAY_ENDPOINTS
dir=$(mktemp -d)
trap 'jobs -p | xargs -r kill 2> /dev/null; wait; rm -rf "$dir"' EXIT
cd "$dir" || exit 1

measure() {    # starts the node, runs a load, and prints the node's peak resident memory
  mainstay server --data ./node --repository "file://$PWD/bucket" --set "storage.memory_limit=$limit" >> node.log 2>&1 & node=$!
  until mainstay put ready 1; do sleep 1; done > /dev/null 2>&1
  "$@" > /dev/null 2>&1
  echo "$*: $(awk '/VmHWM/ { print int($2 / 1024) }' "/proc/$node/status") MiB"
  kill "$node"; wait
}
small() {
  head -c 225M /dev/urandom | base64 -w 1024 | awk '{ printf "{\"key\":\"k%d\",\"value\":\"%s\"}\n", NR, $0 }' | mainstay import -
  mainstay bench --for 10s --writes-per-second 5000; mainstay export
}
puts() { head -c "$1" /dev/urandom > value; seq "$2" | xargs -P 32 -I{} curl -s -T value "$http/v1/kv/$1/{}"; }
readers() {
  curl -s -T value "$http/v1/kv/$1/0"
  for _ in $(seq 16); do
    curl -s -m 10 "$http/v1/kv/$1/0" | sleep 10 &
    timeout 10 mainstay export "$1/" | sleep 10 &
  done; sleep 10
}
watches() { for _ in $(seq 16); do timeout 10 mainstay watch | sleep 10 & done; sleep 1; puts "$1" "$2"; sleep 3; }
all_at_once() { for _ in 1 2 3 4; do readers "$1" & done; watches "$1" "$2"; sleep 5; }

measure true; measure small
measure puts 1M 256; measure readers 1M; measure watches 1M 256
measure puts 16M 64; measure readers 16M; measure watches 16M 64; measure all_at_once 16M 64
