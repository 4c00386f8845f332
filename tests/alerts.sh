#!/usr/bin/env bash
# Runs Prometheus and Alertmanager with the files in deploy/, kills two of three nodes, and waits for the page: tests/alerts.sh BINARY
# Only the addresses in the files change, so this takes as long as a real page: about two minutes.
set -euo pipefail
mainstay=$(realpath "${1:?name the binary, such as target/debug/mainstay}")
deploy=$(realpath "$(dirname "$0")/../deploy")
dir=$(mktemp -d)
cd "$dir"
finish() {
  [ $? = 0 ] || tail -n 20 ./*.log
  exec 2>/dev/null
  jobs -p | xargs -r kill -9 || true
  wait
  rm -rf "$dir"
}
trap finish EXIT

# eventually WHAT COMMAND…
eventually() {
  local end=$((SECONDS + 300))
  until "${@:2}" >/dev/null 2>&1; do
    [ $SECONDS -lt $end ] || { echo "timed out while waiting for $1"; exit 1; }
    sleep 1
  done
}

# An address of its own, with ports below those of outgoing connections, lets this run beside other tests.
ip=127.$((RANDOM % 250 + 1)).$((RANDOM % 250 + 1)).1
nodes=()
for n in 1 2 3; do
  "$mainstay" server --node-id $n --data node$n --listen "$ip:80${n}0" --peer-listen "$ip:80${n}1" --http-listen "$ip:80${n}2" \
    --peers "1=$ip:8011,2=$ip:8021,3=$ip:8031" --repository "file://$dir/bucket" --set recovery.rpo=1m >node$n.log 2>&1 &
  nodes+=($!)
done
eventually "a healthy cluster" "$mainstay" status --endpoints "$ip:8010"

python3 - "$ip" >pages.log <<'PY' &
import http.server, sys
class Pager(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        print(self.rfile.read(int(self.headers["content-length"])).decode().strip(), flush=True)
        self.send_response(200)
        self.end_headers()
    def log_message(self, *_):
        pass
http.server.HTTPServer((sys.argv[1], 8094), Pager).serve_forever()
PY
sed "s|^  - name: page$|&\n    webhook_configs: [{ url: 'http://$ip:8094/' }]|" "$deploy/alertmanager.yml" >alertmanager.yml
sed -E "s|node([123]):7402|$ip:80\12|g; s|alertmanager:9093|$ip:8093|" "$deploy/prometheus.yml" >prometheus.yml
"$mainstay" generate alerts >alerts.yml
prometheus-alertmanager --config.file=alertmanager.yml --storage.path=alertmanager --web.listen-address="$ip:8093" \
  --cluster.listen-address= >alertmanager.log 2>&1 &
prometheus --config.file=prometheus.yml --storage.tsdb.path=prometheus --web.listen-address="$ip:8090" >prometheus.log 2>&1 &

# holds QUERY: whether the query has a result.
holds() { promtool query instant -o json "http://$ip:8090" "$1" | jq -e 'length > 0'; }
# Prometheus has evaluated the rules since it has seen the primary, and none of those that page is even pending.
eventually "a healthy cluster in Prometheus" holds \
  'count(up == 1) == 3 and on () (mainstay_role{role="primary"} offset 20s == 1) unless on () ALERTS{severity="critical"}'
[ ! -s pages.log ] || { echo "a healthy cluster has caused a page"; exit 1; }

kill -9 "${nodes[@]:0:2}"
wait "${nodes[@]:0:2}" 2>/dev/null || true
killed=$SECONDS
eventually "the page" grep MainstayNoPrimary pages.log
read -ra runbook < <(jq -r '.alerts[] | select(.labels.alertname == "MainstayNoPrimary") | .annotations.runbook' pages.log)
"$mainstay" "${runbook[@]:1}" | grep '^# MainstayNoPrimary' >/dev/null
echo "MainstayNoPrimary has paged $((SECONDS - killed)) s after two of three nodes were killed"
