#!/usr/bin/env bash
# Times `undo` from the archive beside `restore --prefix | import -`, in turns, and prints their peak memory. Each one repairs the same
# mistake: a range delete, and an overwrite of all keys. Needs Linux, GNU time, and the ports 7410 to 7412.
# Usage: benches/undo.sh KEYS OTHER_MIB ROUNDS PROGRAM
set -euo pipefail
: "${4:?give the number of keys, the MiB of other keys, the number of rounds, and the path of mainstay}"
keys=$1 other_mib=$2 rounds=$3 program=$4
unset "${!MAINSTAY_@}"
dir=$(mktemp -d)
export MAINSTAY_ENDPOINTS=127.0.0.1:7410 MAINSTAY_REPOSITORY=file://$dir/bucket
stop() { jobs -p | xargs -r kill -9; wait; } 2>/dev/null
trap '[ $? = 0 ] || cat "$dir/errors" || true; stop || true; rm -rf "$dir"' EXIT

# records PREFIX KEYS VALUE_BYTES: prints keys with random values.
records() {
  head -c $(($2 * $3 * 3 / 4 + 3)) /dev/urandom | base64 -w "$3" |
    awk -v prefix="$1" -v keys="$2" 'NR <= keys { printf "{\"key\":\"%s%09d\",\"value\":\"%s\"}\n", prefix, NR, $0 }'
}

# Prints the LSN of a new write, once that is archived.
mark() { "$program" put mark 1 --ack archived --timeout 1h | cut -d' ' -f2; }

# Waits until the node has used almost no processor time for two seconds.
until_idle() {
  local before=-99 now
  while now=$(awk '{ print $14 + $15 }' "/proc/$node/stat") && ((now > before + 10)); do
    before=$now
    sleep 2
  done
}

deleted() { "$program" delete --prefix shop/ --yes; }
changed() { "$program" import "$dir/wrong"; }
with_undo() { "$program" undo --prefix shop/ --to "$good" --until "$bad" --yes; }
with_pipe() { "$program" restore --to-lsn "$good" --prefix shop/ | "$program" import -; }
export -f with_undo with_pipe
export program good bad

# measure MISTAKE REPAIR: prints the seconds of the repair, and the KiB of its largest process.
measure() {
  "$program" backup create --timeout 1h >/dev/null
  good=$(mark)
  "$1" >/dev/null
  bad=$(mark)
  "$program" cluster drop-history --yes --timeout 1h >/dev/null
  mark >/dev/null
  until_idle
  /usr/bin/time -f '%e %M' -o "$dir/time" bash -o pipefail -c "$2" >/dev/null
  "$program" export shop/ | cmp - "$dir/right" >&2
  cat "$dir/time"
}

"$program" server --data "$dir/data" --repository "$MAINSTAY_REPOSITORY" \
  --listen 127.0.0.1:7410 --peer-listen 127.0.0.1:7411 --http-listen 127.0.0.1:7412 >"$dir/log" 2>&1 &
node=$!
# Another node on these ports must not get the keys.
sleep 1
kill -0 "$node" 2>/dev/null || { cat "$dir/log"; exit 1; }
records shop/ "$keys" 100 >"$dir/right"
records shop/ "$keys" 100 >"$dir/wrong"
records other/ $((other_mib * 1024)) 1024 | "$program" import -
"$program" import "$dir/right"
for _ in $(seq "$rounds"); do
  for mistake in deleted changed; do
    for repair in with_undo with_pipe; do
      measure $mistake $repair >"$dir/$repair" 2>"$dir/errors"
    done
    paste "$dir/with_undo" "$dir/with_pipe" | awk -v mistake=$mistake \
      '{ printf "%s: undo %.1f s and %d MiB, pipe %.1f s and %d MiB, ratio %.2f\n", mistake, $1, $2 / 1024, $3, $4 / 1024, $1 / $3 }'
  done
done
