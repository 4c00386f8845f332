#!/usr/bin/env bash
# Runs Prometheus and Alertmanager with the files in deploy/, and times their alerts: tests/with-moto.sh tests/alerts.sh BINARY
# The bucket of two clusters hangs, and one of them loses its primary meanwhile. Then that one loses a second node.
# The rules are the real ones, with scrapes and evaluations every 15 s, so this takes about five minutes.
set -euo pipefail
mainstay=$(realpath "${1:?name the binary, such as target/debug/mainstay}")
bucket=${MAINSTAY_TEST_S3_URL:?run this with tests/with-moto.sh}
deploy=$(realpath "$(dirname "$0")/../deploy")
dir=$(mktemp -d)
cd "$dir"
finish() {
  [ $? = 0 ] || tail -n 20 ./*.log
  exec 2>/dev/null
  kill -CONT "$MOTO_PID" || true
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
# start NODE JOB FLAG…
start() {
  AWS_ALLOW_HTTP=true "$mainstay" server --node-id "$1" --data "node$1" --listen "$ip:80${1}0" --peer-listen "$ip:80${1}1" \
    --http-listen "$ip:80${1}2" --repository "${bucket/\?/-$2?}" --set recovery.rpo=1m "${@:3}" >"node$1.log" 2>&1 &
  nodes[$1]=$!
}
crash() {
  kill -9 "${nodes[$1]}"
  wait "${nodes[$1]}" 2>/dev/null || true
  unset "nodes[$1]"
}
for n in 1 2 3; do start $n mainstay --peers "1=$ip:8011,2=$ip:8021,3=$ip:8031"; done
start 4 single
declare -A endpoints=([mainstay]="$ip:8010,$ip:8020,$ip:8030" [single]="$ip:8040")
# put JOB FLAG… Exit code 3 says that the write has succeeded, and the cluster needs attention.
put() { "$mainstay" put key value --endpoints "${endpoints[$1]}" --timeout 60s "${@:2}" >>put.log 2>&1 || [ $? = 3 ]; }
for job in mainstay single; do
  eventually "a healthy cluster" "$mainstay" status --endpoints "${endpoints[$job]}"
done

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
sed -E "s|node([123]):7402|$ip:80\12|g; s|alertmanager:9093|$ip:8093|; s|_interval: .*|_interval: 15s|" "$deploy/prometheus.yml" >prometheus.yml
echo "  - { job_name: single, static_configs: [{ targets: ['$ip:8042'] }] }" >>prometheus.yml
"$mainstay" generate alerts >alerts.yml
prometheus-alertmanager --config.file=alertmanager.yml --storage.path=alertmanager --web.listen-address="$ip:8093" \
  --cluster.listen-address= >alertmanager.log 2>&1 &
prometheus --config.file=prometheus.yml --storage.tsdb.path=prometheus --web.listen-address="$ip:8090" >prometheus.log 2>&1 &

# value QUERY: prints the first result of the query, and fails without one.
value() { promtool query instant -o json "http://$ip:8090" "$1" | jq -er '.[0].value[1]'; }
# paged ALERT JOB: prints the runbook of a page, and fails without one.
paged() {
  jq -ers --arg name "$1" --arg job "$2" \
    '[.[].alerts[] | select(.labels.alertname == $name and .labels.job == $job)][0].annotations.runbook' pages.log
}
# Prometheus has evaluated the rules since it has seen the primaries, and none of those that page is even pending.
eventually "healthy clusters in Prometheus" value \
  'count(up == 1) == 4 and count(mainstay:archive_lag:seconds offset 20s) == 2 unless on () ALERTS{severity="critical"}'
[ ! -s pages.log ] || { echo "a healthy cluster has caused a page"; exit 1; }

# The oldest write that is not archived is from between `hung` and `written`. Each bound uses the one that a busy machine cannot break.
for job in mainstay single; do put $job --ack archived; done
hung=$EPOCHSECONDS
kill -STOP "$MOTO_PID"
declare -A written
for job in mainstay single; do
  put $job
  written[$job]=$((EPOCHSECONDS + 1))
done

# At this moment, the warning is due, and the page is not.
sleep 25
find_primary() {
  for primary in "${!nodes[@]}"; do
    curl -fsS --noproxy '*' --max-time 5 "http://$ip:80${primary}2/primary" && [ "$primary" != 4 ] && return
  done
  return 1
}
eventually "the primary" find_primary
crash "$primary"

for job in mainstay single; do eventually "the page about the RPO of $job" paged MainstayRpoViolated $job; done
# An alert that does not survive the failover starts again when the new primary reports the lag.
eventually "the lag from the new primary" value \
  "mainstay_archive_lag_seconds{job='mainstay', instance!='$ip:80${primary}2'} offset 20s"

# check ALERT JOB EARLIEST LATEST: the alert still fires, and has started between these seconds of the hang.
check() {
  local labels="{alertname='$1', job='$2'}" first last
  value "ALERTS$labels" >/dev/null || { echo "$1 of $2 has ended"; exit 1; }
  # The value is the time of the evaluation that has started the alert, in whole seconds.
  first=$(value "min_over_time(ALERTS_FOR_STATE${labels}[1h])")
  last=$(value "max_over_time(ALERTS_FOR_STATE${labels}[1h])")
  echo "$1 of $2 has fired $((first - hung)) s after the bucket hung"
  ((first == last)) || { echo "it has started again after $((last - hung)) s"; exit 1; }
  ((first >= hung + $3 && first <= ${written[$2]} + $4)) || { echo "that is not between $3 and $4 s"; exit 1; }
}
for job in mainstay single; do
  check MainstayRpoAtRisk $job 20 60
  # The rules can use all of the 30 s. A busy machine adds the time of a scrape.
  check MainstayRpoViolated $job 55 95
done

kill -CONT "$MOTO_PID"
eventually "the end of the alerts" value 'absent(ALERTS{alertname=~"MainstayRpo.*"})'

eventually "the primary" find_primary
crash "$primary"
killed=$SECONDS
eventually "the page" paged MainstayNoPrimary mainstay
took=$((SECONDS - killed))
read -ra runbook < <(paged MainstayNoPrimary mainstay)
"$mainstay" "${runbook[@]:1}" | grep '^# MainstayNoPrimary' >/dev/null
echo "MainstayNoPrimary has paged $took s after the second of three nodes was killed"
# A scrape, an evaluation, the minute of the rule and Alertmanager take up to 95 s.
((took <= 150)) || { echo "that is too late"; exit 1; }
