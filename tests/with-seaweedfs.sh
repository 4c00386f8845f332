#!/usr/bin/env bash
# Runs a command with a bucket in SeaweedFS, an S3 server that checks signatures and stores objects on disk:
#
#   tests/with-seaweedfs.sh cargo test --workspace -- --ignored in_any_store
#
# Needs weed, curl and python3. The server listens only on free ports of this machine, and sends no telemetry. With
# S3_ADDRESS, its S3 port is on that address instead of 127.0.0.1. The access key `admin` has the secret `admin`, and may create buckets.
set -euo pipefail
# Its flags change often. Those below work with this version.
FOUND=$(weed version 2>/dev/null | awk 'NR == 1 { print $3 }') || true
printf '%s\n' 4.18 "$FOUND" | sort -CV || { echo "install weed (SeaweedFS) 4.18 or later; found ${FOUND:-none}" >&2; exit 1; }
ADDRESS=${S3_ADDRESS:-127.0.0.1}
DIR=$(mktemp -d)
trap 'kill -KILL ${WEED:-} 2>/dev/null || true; wait 2>/dev/null; rm -rf "$DIR"' EXIT

read -r -a PORT < <(python3 -c '
import socket
sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(8)]
print(*(s.getsockname()[1] for s in sockets))')
# Not an administrator, whose uploads would create missing buckets.
cat >"$DIR/users.json" <<'JSON'
{"identities": [{"name": "test", "credentials": [{"accessKey": "test", "secretKey": "test/secret"}],
                 "actions": ["Read", "Write", "List"]},
                {"name": "admin", "credentials": [{"accessKey": "admin", "secretKey": "admin"}],
                 "actions": ["Admin", "Read", "Write", "List"]}]}
JSON
unset "${!AWS_@}"
weed -logtostderr server -dir="$DIR" -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false \
  -master.peers=none -master.volumeSizeLimitMB=256 -master.port="${PORT[0]}" -master.port.grpc="${PORT[1]}" \
  -volume.max=64 -volume.port="${PORT[2]}" -volume.port.grpc="${PORT[3]}" \
  -filer -filer.port="${PORT[4]}" -filer.port.grpc="${PORT[5]}" -filer.localSocket="$DIR/filer.sock" \
  -s3 -s3.ip.bind="$ADDRESS" -s3.port="${PORT[6]}" -s3.port.grpc="${PORT[7]}" -s3.localSocket="$DIR/s3.sock" \
  -s3.port.iceberg=0 -s3.config="$DIR/users.json" >"$DIR/log" 2>&1 &
WEED=$!

ask() {
  curl --noproxy '*' -fs -o /dev/null --max-time 20 --retry 120 --retry-max-time 120 --retry-delay 1 --retry-all-errors "$@" ||
    { tail -n 30 "$DIR/log" >&2; echo "SeaweedFS did not start" >&2; exit 1; }
}
# A directory in /buckets is a bucket. Its first file also allocates its volumes.
ask -X PUT -d ready "http://127.0.0.1:${PORT[4]}/buckets/mainstay/ready"
ask "http://$ADDRESS:${PORT[6]}/status"

export AWS_ACCESS_KEY_ID=test AWS_SECRET_ACCESS_KEY=test/secret
export MAINSTAY_TEST_S3_URL="s3://mainstay/test?endpoint=http://$ADDRESS:${PORT[6]}&region=us-east-1"
"$@"
