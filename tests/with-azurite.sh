#!/usr/bin/env bash
# Runs a command with a container in Azurite, the emulator of Azure Blob Storage:
#
#   tests/with-azurite.sh cargo test --workspace -- --ignored in_any_store
#
# Needs azurite-blob 3.37 or later (npm install azurite) and python3. The server listens only on a free port of this machine, and sends no telemetry.
set -euo pipefail
command -v azurite-blob >/dev/null || { echo "install Azurite with npm, and add azurite-blob to PATH" >&2; exit 1; }
DIR=$(mktemp -d)
trap 'kill -KILL ${AZURITE:-} 2>/dev/null || true; wait 2>/dev/null; rm -rf "$DIR"' EXIT

PORT=$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
unset "${!AZURE_@}"
# With AZURE_STORAGE_USE_EMULATOR, the client would never send the start of a listing, as it does to Azure.
export AZURE_STORAGE_ENDPOINT=http://127.0.0.1:$PORT/test AZURE_ALLOW_HTTP=true
export AZURE_STORAGE_ACCOUNT_NAME=test AZURE_STORAGE_ACCOUNT_KEY=dGVzdC1zZWNyZXQ=
AZURITE_ACCOUNTS=test:$AZURE_STORAGE_ACCOUNT_KEY azurite-blob --disableTelemetry --silent --location "$DIR" \
  --blobHost 127.0.0.1 --blobPort "$PORT" >"$DIR/log" 2>&1 &
AZURITE=$!

python3 - "$PORT" <<'PY' || { tail -n 30 "$DIR/log" >&2; exit 1; }
import base64, email.utils, hmac, http.client, os, sys, time
headers = {"x-ms-date": email.utils.formatdate(usegmt=True), "x-ms-version": "2023-11-03"}
signed = "PUT" + "\n" * 12 + "".join(f"{name}:{value}\n" for name, value in headers.items()) + "/test/test/mainstay\nrestype:container"
signature = hmac.digest(base64.b64decode(os.environ["AZURE_STORAGE_ACCOUNT_KEY"]), signed.encode(), "sha256")
headers["Authorization"] = "SharedKey test:" + base64.b64encode(signature).decode()
for attempt in range(600):
    try:
        server = http.client.HTTPConnection("127.0.0.1", int(sys.argv[1]), timeout=60)
        server.request("PUT", "/test/mainstay?restype=container", headers=headers)
        status = server.getresponse().status
        sys.exit(0 if status == 201 else f"cannot create a container: status {status}")
    except ConnectionRefusedError:
        time.sleep(0.2)
sys.exit("Azurite did not start")
PY

export MAINSTAY_TEST_AZURE_URL=az://mainstay/test
"$@"
