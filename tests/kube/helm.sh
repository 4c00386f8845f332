#!/usr/bin/env bash
# Installs, upgrades and scales the Helm chart with a real kube-apiserver and controller-manager. kubelet.py runs the pods.
#
# It starts from the charts of the releases, and upgrades each one to the current chart.
source "$(dirname "$0")/common.sh"
need kube-apiserver kube-controller-manager kubectl helm jq
# The oldest versions that the chart allows.
need_version 1.28 kube-apiserver --version
need_version 3.0 helm version --short
export HELM_CACHE_HOME=$dir/helm HELM_CONFIG_HOME=$dir/helm HELM_DATA_HOME=$dir/helm
chart=$here/../../deploy/helm/mainstay

same() { [ "$1" = "$2" ] || { echo "expected '$2', got '$1'"; return 1; }; }
ok() { echo "ok: $1 (${SECONDS}s)"; }

ip_of() { kubectl get pod "orders-$1" -o 'jsonpath={.status.podIP}'; }

# at N ARGUMENT...: runs a command of an administrator against pod N.
at() {
  "$MAINSTAY" "${@:2}" --tls-cert "$dir/tls/admin.crt" --endpoints "$(ip_of "$1"):7400"
}

# has_members TEXT: all members have caught up, and these are their IDs and parts.
has_members() {
  same "$(at 2 cluster members -o json | jq -r '[.members[] | "\(.node):\(.part)\(if .caught_up then "" else "?" end)"] | join(" ")')" "$1"
}

# runs N: there are exactly N pods, and all are ready and have the newest template.
runs() {
  kubectl get statefulset orders -o json | jq -ec --argjson n "$1" '(.status | [.replicas, .readyReplicas // 0, .updatedReplicas // 0])
    == [$n, $n, $n] and .status.observedGeneration == .metadata.generation'
}

upgrade() { helm upgrade orders "$chart" --reuse-values "$@" >/dev/null; }
scale() { kubectl scale statefulset orders --replicas "$1" >/dev/null; }

# selected SERVICE: prints the pods that a Service selects.
selected() {
  local labels
  labels=$(kubectl get service "$1" -o json | jq -r '.spec.selector | to_entries | map("\(.key)=\(.value)") | join(",")')
  kubectl get pods -l "$labels" -o 'jsonpath={.items[*].metadata.name}'
}

selects_the_primary() {
  [[ $(selected orders-primary) =~ ^orders-([0-9])$ ]] && echo "${BASH_REMATCH[1]}" >"$dir/primary" &&
    curl -fsSk -m 5 "https://$(ip_of "$(cat "$dir/primary")"):7402/primary"
}

# leads N: moves the primary to node N.
leads() { at 2 cluster switchover --to "$1" || at 2 cluster members | grep "^$1 *primary"; }

# The pods were stopped one after the other.
stopped_alone() {
  same "$(xargs -d '\n' <"$dir/stops")" "$1"
  rm "$dir/stops"
}

# Stands in for `kubectl exec [-it] POD -- COMMAND`, and answers a question with yes.
kubectl() {
  if [ "$1" != exec ]; then command kubectl "$@"; return; fi
  shift
  [ "$1" != -it ] || shift
  local words=("${@:3}")
  echo yes | script -qec "$(printf '%q ' sh "$dir/$1.exec" "${words[@]/#\/data/$dir/$1/data}")" /dev/null
}

# follow TEXT [SED-SCRIPT]: runs the code block of the guide that contains the text, and prints its output only if it fails.
follow() {
  local commands
  commands=$(awk -v RS='```' -v text="$1" '/^sh\n/ && index($0, text) { print substr($0, 4) }' "$here/../../docs/guides/kubernetes.md")
  [ -n "$commands" ]
  export -f kubectl
  dir=$dir timeout 300 bash -ec "$(sed "${2:-}" <<<"$commands")" >"$dir/follow.log" 2>&1 || { cat "$dir/follow.log"; return 1; }
}

python3 -B "$here/founders.py" "$chart"
ok "a pod without data starts only if another node responds, and not a proxy"

mkdir "$dir/image"
ln -s "$(realpath "$MAINSTAY")" "$dir/image/mainstay"
previous=$(sed -n 's/^PREVIOUS_RELEASE=//p' "$here/../../.ci/common")
mkdir "$dir/previous"
if ! git -C "$here/../.." archive "$previous:deploy/helm/mainstay" | tar -x -C "$dir/previous"; then
  echo "left out: the chart of $previous, because the history does not go back to it"
  cp -r "$chart/." "$dir/previous"
fi
{
  "$MAINSTAY" cert create-ca --dir "$dir/tls"
  "$MAINSTAY" cert create-client admin --admin --dir "$dir/tls"
  for name in node orders-{1..5}; do "$MAINSTAY" cert create-node "$name" --dir "$dir/tls"; done
} >"$dir/certs.log" 2>&1

start_store 1
start_apiserver
eventually kubectl get namespace default
spawn controllers kube-controller-manager --kubeconfig="$KUBECONFIG" --secure-port=0 --leader-elect=false \
  --controllers=statefulset,serviceaccount,pvc-protection --flex-volume-plugin-dir="$dir/plugins"
# Not with `spawn`: after SIGTERM, it ends the processes of its pods.
python3 -B "$here/kubelet.py" "$dir" >"$dir/kubelet.log" 2>&1 &
before_finish="kill $!"

helm lint --quiet --strict "$chart" --set tlsSecret=tls
helm install plain "$chart" --set settings.listen.insecure=true,primaryService=false,replicas=1 >/dev/null
kubectl get statefulset plain -o json | grep '"1=plain-1.plain:7401"' >/dev/null
eventually kubectl auth can-i --quiet get statefulsets/plain --subresource scale --as system:serviceaccount:default:default
for wrong in replicas=17 replicas=many voters=4; do
  { helm template "$chart" --set tlsSecret=tls,$wrong 2>&1 || true; } | grep -q "${wrong%=*} must be"
done
for wrong in replicas=3 settings.listen.insecure=false; do
  { helm template "$chart" --set $wrong 2>&1 || true; } | grep -q "would not start without TLS"
done
{ helm template "$(printf '%053d' 0)" "$chart" --set tlsSecret=tls 2>&1 || true; } | grep -q "at most 52 characters"
for right in credentialsSecret=variables settings.tls.cert=/node.crt 'settings.listen\.insecure=true'; do
  helm template "$chart" --set "$right" >/dev/null
done
same "$(helm install unknown "$chart" --dry-run=client --set tlsSecret=tls,afinity.a=b | grep -o 'has no value [^,]*')" 'has no value `afinity`'
ok "the apiserver accepts the chart, and the chart rejects wrong numbers and nodes that would not start"

# memory VALUES: prints the setting and the request of a node, or why the chart fails.
memory() {
  { helm template "$chart" --set "tlsSecret=tls,$1" 2>&1 || true; } |
    sed -nE 's/.*MEMORY_LIMIT, value: "?([^" ]*).*/\1/p; s/.*"requests":.*"memory":"([^"]*)".*/\1/p; s/.*(at least \w*).*/\1/p' | xargs
}
same "$(memory replicas=3)" 512Mi
same "$(memory settings.storage.memory_limit=4GiB)" "4GiB 4352Mi"
same "$(memory resources.limits.memory=6Gi)" "2048MiB 2304Mi"
same "$(memory resources.limits.memory=200M)" "95MiB 190Mi"
same "$(memory resources.limits.memory=4Gi,resources.requests.memory=3Gi,settings.storage.memory_limit=1.5GB)" "1.5GB 3Gi"
same "$(memory resources.limits.memory=1G,settings.storage.memory_limit=1073741824)" "at least 1088Mi"
helm install small "$chart" --dry-run=client --set tlsSecret=tls,resources.requests.memory=512Mi,settings.storage.memory_limit=1GiB |
  grep "may evict the pods" >/dev/null
ok "the memory of the container and storage.memory_limit fit each other"

# A node runs with the key variables of the chart. Its Secrets are files in the directories that the chart mounts.
keyed=$(helm template "$chart" --set tlsSecret=tls,keySecret=backup-secret,copyKeySecret=copy-secret)
for name in backup copy; do
  grep -qF "{ name: $name-key, secret: { secretName: \"$name-secret\", defaultMode: 0440 } }" <<<"$keyed"
  grep -qF "{ name: $name-key, mountPath: /$name-key, readOnly: true }" <<<"$keyed"
  mkdir "$dir/$name-key"
  "$MAINSTAY" backup create-key "$dir/$name-key/$name.key" >>"$dir/keys.log" 2>&1
  chmod 0440 "$dir/$name-key/$name.key"
done
mapfile -t key_variables < <(sed -nE "s|.*name: (MAINSTAY_\w*KEY_FILE), value: (\S+) \}|\1=$dir\2|p" <<<"$keyed")
read -r client peer http < <(free_ports 3)
spawn keyed env "${key_variables[@]}" "$MAINSTAY" server --data "$dir/keyed" --repository "file://$dir/first" \
  --copy-to "file://$dir/second" --listen "127.0.0.1:$client" --peer-listen "127.0.0.1:$peer" --http-listen "127.0.0.1:$http"
eventually "$MAINSTAY" put secret value --ack archived --endpoints "127.0.0.1:$client"
eventually env "${key_variables[@]}" "$MAINSTAY" backup verify --repository "file://$dir/first"
eventually "$MAINSTAY" backup verify --repository "file://$dir/second" --key-file "$dir/copy-key/copy.key"
crash keyed
for repository in first second; do
  { "$MAINSTAY" backup list --repository "file://$dir/$repository" 2>&1 || true; } | grep "is encrypted" >/dev/null
done
for twice in keySecret=key,settings.archive.key_file=/key copyKeySecret=key,settings.copy.key_file=/key; do
  { helm template "$chart" --set tlsSecret=tls,$twice 2>&1 || true; } | grep "${twice%%=*} sets" >/dev/null
done
ok "the keys from Secrets encrypt the repository and its copy"

kubectl create namespace strict >/dev/null
kubectl label namespace strict pod-security.kubernetes.io/enforce=restricted >/dev/null
kubectl create priorityclass databases --value 1000 >/dev/null
echo '{ image: "registry:5000/mainstay", imagePullSecrets: [pull, { name: push }], serviceAccountAnnotations: { role: backup },
  tlsSecret: 2027, keySecret: backup-secret, copyKeySecret: copy-secret, settings: { listen.etcd: 0.0.0.0 },
  nodeSelector: { ssd: true }, podAnnotations: { prometheus.io/port: 7402 }, priorityClassName: databases,
  tolerations: [{ key: database, operator: Exists }], podLabels: { azure.workload.identity/use: true }, replicas: 1 }' | helm install strict "$chart" -n strict --values - >/dev/null
eventually kubectl get pod strict-1 -n strict
same "$(kubectl get pod strict-1 -n strict -o json | jq -r '.spec | [.containers[].image, .imagePullSecrets[].name, .tolerations[0].key] | unique | join(" ")')" \
  "database pull push registry:5000/mainstay:$("$MAINSTAY" --version | cut -d' ' -f2)"
same "$(kubectl get serviceaccount strict -n strict -o 'jsonpath={.metadata.annotations.role}')" backup
same "$(kubectl get pods -n strict -l azure.workload.identity/use=true -o name)" pod/strict-1
same "$(kubectl get pod strict-1 -n strict -o json | jq -c '[.spec.nodeSelector.ssd, .metadata.annotations["prometheus.io/port"], .spec.priority]')" \
  '["true","7402",1000]'
same "$(kubectl get services -n strict -o 'jsonpath={.items[*].spec.ports[?(@.name=="etcd")].port}')" "2379 2379 2379"
ok "a restricted namespace accepts the pods, and they have their labels, their placement, etcd's port and an image with a tag"

kubectl create secret generic orders-tls --from-file="$dir/tls/ca.crt" $(printf -- '--from-file=%s ' "$dir"/tls/{node,orders-?}.{crt,key}) >/dev/null
echo "settings: { archive.repository: 'file://$dir/orders' }" |
  helm install orders "$dir/previous" --values - --set tlsSecret=orders-tls >/dev/null
eventually runs 3
eventually at 2 put first value --ack archived
# The old values lack all keys that are new.
upgrade --dry-run=server
echo 'settings: { storage.memory_limit: 134217728 }' | upgrade --values - --set certificatePerPod=true,primaryService=true
kubectl get statefulset orders -o json | grep '"134217728"' >/dev/null
eventually runs 3
eventually has_members "1:voter 2:voter 3:voter"
stopped_alone "orders-3 orders-2 orders-1"
ok "an installation of the previous release is upgraded, one pod after the other"

# A pod of a parent chart.
kubectl run shop --image shop --labels app.kubernetes.io/instance=orders >/dev/null
same "$(selected orders-read)" "orders-1 orders-2 orders-3"
scale 5
eventually has_members "1:voter 2:voter 3:voter 4:learner 5:learner"
eventually runs 5
eventually curl -fsSk -m 5 "https://$(ip_of 5):7402/replica?max_lag=5s"
ok "more pods join as learners, and serve reads"

eventually leads 1
eventually selects_the_primary
touch "$dir/orders-1.dead"
eventually has_members "1:voter? 2:voter 3:voter 4:learner 5:learner"
eventually selects_the_primary
ok "the Service follows the primary when its machine dies"

# Kubernetes replaces the pods from the last one down, although the first one is dead.
upgrade --set settings.storage.scrub_rate=1MiB
eventually grep "waiting for other voters; behind: .*1" "$dir/orders-3.log"
eventually at 3 put second value
rm "$dir/stops" "$dir/orders-1.dead"
eventually runs 5
stopped_alone "orders-3 orders-2 orders-1"
ok "an upgrade keeps the number of pods, and stops no voter while another one is behind"

scale 4
eventually runs 4
eventually has_members "1:voter 2:voter 3:voter 4:learner"
upgrade --set voters=5
scale 5
eventually runs 5
eventually has_members "1:voter 2:voter 3:voter 4:voter 5:voter"
ok "a pod leaves and joins again with its old volume, and a learner becomes a voter"

eventually leads 5
touch "$dir/orders-4.dead"
scale 3
eventually runs 3
eventually has_members "1:voter 2:voter 3:voter"
ok "a primary hands over and leaves, and a dead pod is removed"

at 2 user create shop --role read-write >/dev/null
at 2 put mistake value --ack archived >/dev/null
follow restore-check "s|s3://my-bucket/prod|file://$dir/orders|"
# This copy is undamaged, but lacks the next write.
eventually cp -rT "$dir/orders" "$dir/stale"
if follow restore-check "s|s3://my-bucket/prod|file://$dir/stale|; s|=check-|=next-|" >/dev/null; then
  refuse "the check of the manual accepts a stale repository"
fi
ok "the check of the manual passes only if a restore returns the last write"

kubectl delete pvc data-orders-{4,5} >/dev/null
# The primary must not need to have told Kubernetes, as in a new installation.
kubectl patch configmap orders-cluster -p '{"data":null}' >/dev/null
follow 'kubectl delete pvc'
for n in 1 2 3; do eventually grep "this pod has lost the data of its cluster" "$dir/orders-$n.log"; done
follow '--data /data/mainstay' "s|s3://my-bucket/prod|file://$dir/orders|; s|--to-latest|--before mistake|"
follow 'user confirm'
eventually has_members "1:voter 2:voter 3:voter"
eventually selects_the_primary
same "$(at 3 scan '' -o json | jq -r .key | xargs)" "first second"
at 3 put third value --ack archived >/dev/null
rm "$dir"/orders-?.log
ok "the procedure of the manual restores three pods to the moment before a mistake"

scale 0
eventually runs 0
scale 3
eventually runs 3
eventually has_members "1:voter 2:voter 3:voter"
scale 2
eventually runs 2
eventually has_members "1:voter 2:voter"
for key in first second third; do eventually at 2 get $key; done
ok "the data and the members survive a time without pods"

touch "$dir/orders-1.dead"
eventually sh -c "! curl -fsk -m 5 https://$(ip_of 2):7402/readyz"
curl -fsSk -m 5 "https://$(ip_of 2):7402$(kubectl get pod orders-2 -o 'jsonpath={.spec.containers[0].readinessProbe.httpGet.path}')"
rm "$dir/orders-1.dead"
eventually has_members "1:voter 2:voter"
ok "a pod stays ready for stale reads when the majority is lost"

echo '{ "apiVersion": "v1", "kind": "Node", "metadata": { "name": "machine-1", "labels": { "topology.kubernetes.io/zone": "west" } } }' |
  kubectl create -f - >/dev/null
scale 1
eventually runs 1
upgrade --set replicas=1,zones=true
eventually runs 1
has_zone() { at 1 cluster members | grep west; }
eventually has_zone
touch "$dir/orders-1.dead"
eventually sh -c "! curl -sk -m 5 https://$(ip_of 1):7402/livez"
rm -r "$dir/orders-1/data/mainstay" "$dir/orders-1.dead"
eventually grep "this pod has lost the data of its cluster" "$dir/orders-1.log"
[ ! -e "$dir/orders-1/data/mainstay" ]
ok "a node has the zone of its machine, and a single pod without its volume creates no new cluster"
