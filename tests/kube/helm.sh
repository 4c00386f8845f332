#!/usr/bin/env bash
# Installs the Helm chart on a real kube-apiserver. There is no kubelet, so this script creates the pods and runs their
# containers as local processes. It changes only their addresses and paths.
source "$(dirname "$0")/common.sh"
need kube-apiserver kubectl helm jq
export HELM_CACHE_HOME=$dir/helm HELM_CONFIG_HOME=$dir/helm HELM_DATA_HOME=$dir/helm
chart=$here/../../deploy/helm/mainstay
start_store 1
start_apiserver
eventually kubectl get namespace default
read -ra pod_ports < <(free_ports 9)

same() { [ "$1" = "$2" ] || { echo "expected '$2', got '$1'"; return 1; }; }

# variables N CONTAINER: prints the environment of a container in pod N.
variables() {
  local n=$1
  jq -r --argjson c "$2" '.spec.containers[$c].env[] | "\(.name)=\(.value // .valueFrom.fieldRef.fieldPath)"' "$dir/pod.json" |
    sed -E "s|=metadata.name$|=orders-$n|; s|=metadata.labels.*pod-index.*|=$n|; s|\\$\(POD\)|orders-$n|
      s|=/tls/|=$dir/tls/|; s|=/data/|=$dir/pod$n/|; s|kubernetes.default.svc|$(address 0)|
      s|orders-1.orders:7401|127.0.0.1:${pod_ports[3]}|
      s|orders-2.orders:7401|127.0.0.1:${pod_ports[4]}|
      s|orders-3.orders:7401|127.0.0.1:${pod_ports[5]}|
      s|orders-$n.orders.default.svc|127.0.0.1|; s|=0\.0\.0\.0:|=127.0.0.1:|
      s|:7400|:${pod_ports[n - 1]}|; s|:7401|:${pod_ports[n + 2]}|; s|:7402|:${pod_ports[n + 5]}|"
}

start_pod() {
  jq --arg name "orders-$1" '. * {apiVersion: "v1", kind: "Pod", metadata: {name: $name}} | .spec.volumes += [{name: "data"}]' \
    "$dir/pod.json" | kubectl create -f -
  mapfile -t env < <(variables "$1" 0)
  spawn "pod$1" env "${env[@]}" "$MAINSTAY" server
  mapfile -t env < <(variables "$1" 1)
  spawn "label$1" env -C "$dir/account" "${env[@]}" bash -c "$(jq -r '.spec.containers[1].command[2]' "$dir/pod.json")"
}

# in_pod N ARGUMENT...: like `kubectl exec orders-N -- mainstay ARGUMENT...`.
in_pod() {
  mapfile -t env < <(variables "$1" 0)
  env "${env[@]}" MAINSTAY_ENDPOINTS="127.0.0.1:${pod_ports[$1 - 1]}" "$MAINSTAY" "${@:2}"
}

# selected SERVICE: prints the pods that a Service selects.
selected() {
  local labels
  labels=$(kubectl get service "$1" -o json | jq -r '.spec.selector | to_entries | map("\(.key)=\(.value)") | join(",")')
  kubectl get pods -l "$labels" -o 'jsonpath={.items[*].metadata.name}'
}

probe() { curl -fsSk -m 5 "https://127.0.0.1:${pod_ports[$1 + 5]}$2"; }

selects_the_primary() {
  [[ $(selected orders-primary) =~ ^orders-([123])$ ]] && probe "${BASH_REMATCH[1]}" /primary && echo "${BASH_REMATCH[1]}" >"$dir/primary"
}

"$MAINSTAY" cert create-ca --dir "$dir/tls" >/dev/null
for n in 1 2 3; do "$MAINSTAY" cert create-node "orders-$n" --dir "$dir/tls" >/dev/null; done
helm lint --quiet --strict "$chart"
helm install plain "$chart" --set settings.listen.insecure=true,primaryService=false >/dev/null
echo 'settings: { storage.memory_limit: 134217728 }' |
  helm install orders "$chart" --values - --set tlsSecret=orders-tls,certificatePerPod=true \
    --set "settings.archive.repository=file://$dir/orders" >/dev/null
kubectl get statefulset orders -o 'jsonpath={.spec.template}' >"$dir/pod.json"
variables 1 0 | grep -x MAINSTAY__STORAGE__MEMORY_LIMIT=134217728
echo "ok: the apiserver accepts the chart"

mkdir "$dir/account"
kubectl create token orders >"$dir/account/token"
cp "$dir/apiserver.crt" "$dir/account/ca.crt"
for n in 1 2 3; do start_pod $n; done
for n in 1 2 3; do eventually probe $n /readyz; done
eventually in_pod 2 put key value --ack archived
eventually in_pod 2 status
echo "ok: the pods become ready, and commands work in them"

same "$(selected orders-read)" "orders-1 orders-2 orders-3"
eventually selects_the_primary
crash "label$(cat "$dir/primary")"
crash "pod$(cat "$dir/primary")"
eventually selects_the_primary
echo "ok: the Service follows the primary when its machine dies"
