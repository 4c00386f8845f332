#!/usr/bin/env bash
# Compares the transfer to a new replica with a restore. Then repeats it under load, and kills the replica at 80 %.
# Needs Linux, Bash 5, mainstay in PATH, the ports 7410 to 7422, and disk space for five times the data in TMPDIR.
# Usage: benches/new-replica.sh MIB [ROUNDS]
set -euo pipefail
mib=${1:?give the size of the data in MiB, such as 2048}
rounds=${2:-3}
keys=$((mib * 1024))
unset "${!MAINSTAY_@}"
export MAINSTAY_ENDPOINTS=127.0.0.1:7410
dir=$(mktemp -d)
stop() { jobs -p | xargs -r kill -9; wait; } 2>/dev/null
trap 'stop || true; rm -rf "$dir"' EXIT
cd "$dir"
repository=file://$dir/bucket

# serve ID [FLAG…]
serve() {
  mainstay server --node-id "$1" --data "data/$1" --repository "$repository" \
    --listen "127.0.0.1:74${1}0" --peer-listen "127.0.0.1:74${1}1" --http-listen "127.0.0.1:74${1}2" "${@:2}" >>"log$1" 2>&1 &
  pids[$1]=$!
}

# retry COMMAND…: repeats a command until it succeeds, for up to an hour.
retry() {
  local end=$((SECONDS + 3600))
  until "$@" >last 2>&1; do
    ((SECONDS < end)) || { cat last log?; exit 1; }
    sleep 0.1
  done
}

begin() { sync && begun=${EPOCHREALTIME/[.,]/}; }
elapsed() { awk -v us=$((${EPOCHREALTIME/[.,]/} - begun)) 'BEGIN { printf "%.1f s", us / 1e6 }'; }
mib_in() { du -sm "$1" 2>/dev/null | awk '{ n = $1 } END { print n + 0 }' || true; }
start_replica() { serve 2 --join 127.0.0.1:7411 --part learner; }
kill_replica() { kill -9 "${pids[2]}" && { wait "${pids[2]}" || true; }; } 2>/dev/null
has_arrived() { (($(mib_in data/2/incoming) >= mib * 8 / 10)); }

# records KEY: prints values of 1 KiB that do not compress. KEY is an expression of awk for the number of the key.
records() { base64 -w 1364 | awk -v keys=$keys '{ printf "{\"key\":\"k%010d\",\"value_base64\":\"%s\"}\n", '"$1"', $0 }'; }

# Waits until the replica has a write of this moment.
catch_up() {
  local key=marker/$EPOCHREALTIME
  retry mainstay put "$key" 1
  retry curl -sf --noproxy '*' "http://127.0.0.1:7422/v1/kv/$key?stale=true"
}

remove_replica() {
  kill_replica
  mainstay cluster remove 2 >last
  rm -rf data/2
  # Until then, the primary takes the old process for alive.
  sleep 11
}

serve 1
retry mainstay put ready 1
head -c $((keys * 1023)) /dev/urandom | records NR | mainstay import - 2>last
mainstay backup create --timeout 1h
for _ in $(seq "$rounds"); do
  begin
  mainstay restore --to-latest --data restored --repository "$repository" >last 2>&1 || { cat last; exit 1; }
  restore=$(elapsed)
  rm -r restored
  begin
  start_replica
  # Requests would take processor time from the transfer.
  retry test -e data/2/IDENTITY
  catch_up
  echo "restore $restore, transfer $(elapsed)"
  remove_replica
done

mainstay import - --max-rate 5MiB < <(records "1 + int(rand() * keys)" </dev/urandom) >writes 2>&1 &
writer=$!
awk -v keys=$keys 'BEGIN { for (;;) printf "http://127.0.0.1:7412/v1/kv/k%010d\n", 1 + int(rand() * keys) }' |
  xargs -n 100 curl -s --noproxy '*' --rate 200/s >/dev/null &
while sleep 1; do
  echo "$(mib_in data/1) $(mib_in data/1/log) $(find "/proc/${pids[1]}/fd" 2>/dev/null | wc -l)"
done >samples &
sleep 30
begin
start_replica
until has_arrived; do sleep 1; done
kill_replica
echo "under load: killed the replica after $(elapsed), with $(mib_in data/2/incoming) MiB"
start_replica
catch_up
catch_up
echo "under load: caught up after $(elapsed)"
kill -0 $writer || { cat writes; exit 1; }
sed -nE 's/.*resuming the transfer.* bytes=([0-9]+) total_bytes=([0-9]+)/\1 \2/p' log2 |
  awk '{ printf "it kept %d of %d MiB\n", $1 / 1048576, $2 / 1048576 }'
awk '{ for (i = 1; i <= 3; i++) if ($i > peak[i]) peak[i] = $i }
  END { printf "peaks of the primary: %d MiB of disk, %d MiB of log, %d open files\n", peak[1], peak[2], peak[3] }' samples
for id in 1 2; do awk -v id=$id '/VmHWM/ { printf "peak memory of node %d: %d MiB\n", id, $2 / 1024 }' "/proc/${pids[id]}/status"; done
