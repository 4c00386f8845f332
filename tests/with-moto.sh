#!/usr/bin/env bash
# Runs a command with a bucket in Moto, an emulator of S3:
#
#   tests/with-moto.sh cargo test --workspace -- --include-ignored s3::
#
# Needs `moto[server]` from PyPI, in python3 or the interpreter that PYTHON names. The server listens on a free port of 127.0.0.1, or of
# MOTO_ADDRESS. The command finds the bucket in MAINSTAY_TEST_S3_URL, and the ID of the server's process in MOTO_PID.
set -euo pipefail
PYTHON=${PYTHON:-python3}
ADDRESS=${MOTO_ADDRESS:-127.0.0.1}
LOG=$(mktemp)
trap 'kill "${MOTO_PID:-}" 2>/dev/null || true; rm -f "$LOG"' EXIT

PORT=$("$PYTHON" -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')
# Moto checks "create only if absent" and writes in two steps, so two requests could both succeed. Let them take turns.
"$PYTHON" - "$ADDRESS" "$PORT" >"$LOG" 2>&1 <<'PY' &
import io, sys, threading
from moto.server import DomainDispatcherApplication, MotoRequestHandler, create_backend_app
from werkzeug.serving import run_simple
moto, turn = DomainDispatcherApplication(create_backend_app), threading.Lock()
def app(request, respond):
    if "HTTP_IF_NONE_MATCH" not in request or not request.get("CONTENT_LENGTH"):
        return moto(request, respond)
    # A client that hangs must not hold up the others.
    request["wsgi.input"] = io.BytesIO(request["wsgi.input"].read(int(request["CONTENT_LENGTH"])))
    with turn:
        return moto(request, respond)
run_simple(sys.argv[1], int(sys.argv[2]), app, threaded=True, request_handler=MotoRequestHandler)
PY
export MOTO_PID=$!
export AWS_ACCESS_KEY_ID=ci AWS_SECRET_ACCESS_KEY=ci-secret AWS_REGION=us-east-1
"$PYTHON" - "$ADDRESS:$PORT" <<'PY' || { tail -n 30 "$LOG" >&2; exit 1; }
import sys, time, boto3
url = f"http://{sys.argv[1]}"
for attempt in range(100):
    try:
        boto3.client("s3", endpoint_url=url, region_name="us-east-1").create_bucket(Bucket="mainstay-ci")
        break
    except Exception:
        time.sleep(0.1)
else:
    sys.exit("moto_server did not start")
PY
export MAINSTAY_TEST_S3_URL="s3://mainstay-ci/repo-$$?endpoint=http://$ADDRESS:$PORT&region=us-east-1"
"$@"
