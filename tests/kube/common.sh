# Starts Mainstay and a real kube-apiserver on loopback, and stops them when the script that sources this file ends:
#
#   need kube-apiserver kubectl; start_store 1; start_apiserver; kubectl get namespaces
#
# MAINSTAY names the binary (default: target/debug/mainstay). KEEP=1 keeps the logs, which a failure always does.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
MAINSTAY=${MAINSTAY:-$here/../../target/debug/mainstay}
unset http_proxy https_proxy all_proxy HTTP_PROXY HTTPS_PROXY ALL_PROXY
unset MAINSTAY_ENDPOINTS MAINSTAY_REPOSITORY MAINSTAY_KEY_FILE MAINSTAY_TOKEN
dir=$(mktemp -d)
export KUBECONFIG=$dir/kubeconfig KUBECACHEDIR=$dir/cache

refuse() { echo "$1; see tests/README.md"; exit 1; }

# need PROGRAM...: fails if a program is missing.
need() {
  local program
  for program in python3 openssl curl "$@"; do
    command -v "$program" >/dev/null || refuse "$program is not installed"
  done
}

# need_version OLDEST COMMAND...: fails if the command prints an older version.
need_version() {
  local found
  found=$("${@:2}" 2>/dev/null | grep -oE '[0-9]+(\.[0-9]+)+' | sed -n 1p) || true
  printf '%s\n' "$1" "$found" | sort -CV || refuse "it needs $2 $1 or later, and found ${found:-none}"
}

# spawn NAME COMMAND...: runs a program in the background.
spawn() {
  "${@:2}" >>"$dir/$1.log" 2>&1 &
  echo $! >"$dir/$1.pid"
  disown
}

# A process keeps its ports until its last thread has ended.
has_ended() { ! ps -L -o stat= -p "$1" | grep -qv Z; }

# crash NAME: kills a program, and waits for its end.
crash() {
  local pid
  pid=$(cat "$dir/$1.pid")
  rm "$dir/$1.pid"
  kill -KILL "$pid" 2>/dev/null || true
  eventually has_ended "$pid"
}

finish() {
  local status=$? file
  # Background loops end when they see this file.
  touch "$dir/end"
  ${before_finish:-} || true
  wait
  for file in "$dir"/*.pid; do
    [ ! -e "$file" ] || crash "$(basename "$file" .pid)"
  done
  if [ $status != 0 ] || [ -n "${KEEP:-}" ]; then echo "logs: $dir"; else rm -rf "$dir"; fi
}
trap finish EXIT
trap 'exit 130' INT TERM

# eventually COMMAND...: repeats a command until it succeeds.
eventually() {
  local end=$((SECONDS + 120)) output
  until output=$("$@" 2>&1); do
    [ $SECONDS -lt $end ] || { echo "timed out: $*: $output"; return 1; }
    sleep 0.2
  done
}

# free_ports N: prints ports below those that the system gives to outgoing connections.
free_ports() {
  python3 - "$1" "${FIRST_PORT:-21000}" <<'END'
import random, socket, sys
ports = set()
while len(ports) < int(sys.argv[1]):
    port = int(sys.argv[2]) + random.randrange(1000)
    with socket.socket() as s:
        try:
            s.bind(("127.0.0.1", port))
            ports.add(port)
        except OSError:
            pass
print(*ports)
END
}

# Node N has the ports N for clients, N + 3 for peers, and N + 6 for etcd. The apiserver has port 0.
address() { echo "127.0.0.1:${ports[$1]}"; }
mainstay() { "$MAINSTAY" "$@" --endpoints "$endpoints" ${certs:+--tls-cert "$certs/admin.crt"}; }

# start_node N FLAG...
start_node() {
  spawn "node$1" "$MAINSTAY" server --node-id "$1" --data "$dir/node$1" --repository "file://$dir/bucket" \
    --listen "$(address "$1")" --peer-listen "$(address $(($1 + 3)))" --etcd-listen "$(address $(($1 + 6)))" \
    --http-listen 127.0.0.1:0 ${certs:+--tls-cert "$certs/node$1.crt"} "${@:2}"
}

# start_store NODES [tls]: starts a cluster of up to three nodes. With TLS, the apiserver is an ordinary user.
start_store() {
  local n servers=
  read -ra ports < <(free_ports 10)
  endpoints='' peers='' certs=${2:+$dir/certs}
  for n in $(seq "$1"); do
    endpoints+=${endpoints:+,}$(address "$n")
    peers+=${peers:+,}$n=$(address $((n + 3)))
    servers+=${servers:+,}http${certs:+s}://$(address $((n + 6)))
  done
  store_flags=(--etcd-servers="$servers")
  if [ -n "$certs" ]; then
    "$MAINSTAY" cert create-ca --dir "$certs"
    "$MAINSTAY" cert create-client admin --admin --dir "$certs"
    "$MAINSTAY" cert create-client kubernetes --dir "$certs"
    for n in $(seq "$1"); do "$MAINSTAY" cert create-node "node$n" --host 127.0.0.1 --dir "$certs"; done
    store_flags+=(--etcd-cafile="$certs/ca.crt" --etcd-certfile="$certs/kubernetes.crt" --etcd-keyfile="$certs/kubernetes.key")
  fi >"$dir/certs.log" 2>&1
  for n in $(seq "$1"); do start_node "$n" --peers "$peers"; done
  eventually mainstay put started yes
  [ -z "$certs" ] || eventually mainstay user create kubernetes --role read-write
}

# start_apiserver FLAG...: returns when it is ready, and KUBECONFIG gives access to it.
start_apiserver() {
  local token
  token=$(openssl rand -hex 16)
  echo "$token,admin,1,system:masters" >"$dir/tokens"
  [ -e "$dir/accounts.key" ] || openssl genrsa -out "$dir/accounts.key" 2048 2>/dev/null
  cat >"$KUBECONFIG" <<END
{"apiVersion": "v1", "kind": "Config", "current-context": "test",
 "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
 "clusters": [{"name": "test", "cluster": {"server": "https://$(address 0)", "certificate-authority": "$dir/apiserver.crt"}}],
 "users": [{"name": "test", "user": {"token": "$token"}}]}
END
  spawn apiserver kube-apiserver "${store_flags[@]}" --bind-address=127.0.0.1 --advertise-address=127.0.0.1 \
    --secure-port="${ports[0]}" --cert-dir="$dir" --token-auth-file="$dir/tokens" --authorization-mode=RBAC \
    --endpoint-reconciler-type=none --service-cluster-ip-range=10.96.0.0/24 --service-account-issuer=https://localhost \
    --service-account-key-file="$dir/accounts.key" --service-account-signing-key-file="$dir/accounts.key" "$@"
  eventually curl -fsS -m 10 --cacert "$dir/apiserver.crt" -H "Authorization: Bearer $token" "https://$(address 0)/readyz"
}
