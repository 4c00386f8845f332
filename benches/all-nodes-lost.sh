#!/usr/bin/env bash
# Times the runbook all-nodes-lost for three nodes, with --instant, and for one node, and prints the predictions.
# Needs Bash 5, mainstay in PATH, and the ports 7410 to 7432.
# Usage: benches/all-nodes-lost.sh MIB [ROUNDS]
set -euo pipefail
mib=${1:?give the size of the data in MiB, such as 1024}
rounds=${2:-3}
unset "${!MAINSTAY_@}"
export MAINSTAY_ENDPOINTS=127.0.0.1:7410
peers=1=127.0.0.1:7411,2=127.0.0.1:7421,3=127.0.0.1:7431
dir=$(mktemp -d)
stop() { jobs -p | xargs -r kill -9; wait; } 2>/dev/null
trap 'stop || true; rm -rf "$dir"' EXIT
cd "$dir"
repository=file://$dir/bucket

# serve ID [FLAG…]
serve() {
  mainstay server --node-id "$1" --data "data/$1" --repository "$repository" \
    --listen "127.0.0.1:74${1}0" --peer-listen "127.0.0.1:74${1}1" --http-listen "127.0.0.1:74${1}2" "${@:2}" >>log 2>&1 &
}

# retry COMMAND…: repeats a command until it succeeds, for up to an hour.
retry() {
  local end=$((SECONDS + 3600))
  until "$@" >last 2>&1; do
    ((SECONDS < end)) || { cat last log; exit 1; }
    sleep 0.1
  done
}

elapsed() { awk -v us=$((${EPOCHREALTIME/[.,]/} - begun)) 'BEGIN { printf "%.1f s", us / 1e6 }'; }

# recover together|alone [FLAG…]: says how the restored node starts, and gives the flags of the restore.
recover() {
  local restored written
  rm -rf data bucket && cp -Rp original bucket && sync
  begun=${EPOCHREALTIME/[.,]/}
  mainstay restore --to-latest --take-over --data data/1 --repository "$repository" "${@:2}" >last 2>&1 || { cat last; exit 1; }
  restored=$(elapsed)
  if [ "$1" = alone ]; then serve 1; else for id in 1 2 3; do serve $id --peers $peers; done; fi
  retry mainstay put first 1 --timeout 1s
  written=$(elapsed)
  if [ "$1" = alone ]; then for id in 2 3; do serve $id --peers $peers; done; fi
  for id in 2 3; do retry mainstay get first --stale --endpoints "127.0.0.1:74${id}0" --timeout 1s; done
  for id in 1 2 3; do retry test ! -e "data/$id/tables/REMOTE"; done
  echo "$*: restored after $restored, first write after $written, on all three nodes after $(elapsed)"
  stop
}

has_prediction() { { mainstay status -o json || true; } | grep -oE '"predicted_restore_ms": *[0-9]+'; }

# predict together|alone: starts the nodes with an RTO, and prints what `status` predicts once the primary has measured the backups.
predict() {
  local rto=(--set recovery.rto=1h)
  if [ "$1" = alone ]; then serve 1 "${rto[@]}"; else for id in 1 2 3; do serve $id --peers $peers "${rto[@]}"; done; fi
  retry has_prediction
  echo "$1: predicted $(tr -dc 0-9 <last) ms"
  stop
}

serve 1
retry mainstay put ready 1
head -c $((mib * 768))K /dev/urandom | base64 -w 1024 | awk '{ printf "{\"key\":\"k%09d\",\"value\":\"%s\"}\n", NR, $0 }' | mainstay import -
mainstay backup create --timeout 1h
mainstay put ready 2 --ack archived --timeout 1h
stop
cp -Rp bucket original && sync
predict alone
for _ in $(seq "$rounds"); do recover together; recover together --instant; recover alone; done
predict together
