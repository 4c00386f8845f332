#!/usr/bin/env bash
# Runs the commands in the headers of the Dockerfile and the compose file with Podman: tests/containers.sh BINARY
#
# It needs root, but no registry. The base image comes from debootstrap, and `cargo` in the build stage only copies BINARY. So the
# real build stage is not tested, and neither are the containers of Prometheus, Alertmanager and Grafana.
set -euo pipefail
root=$(realpath "$(dirname "$0")/..")
dir=${CONTAINERS_TEST_DIR:-$(mktemp -d)}
export CONTAINERS_CONF=$dir/containers.conf CONTAINERS_STORAGE_CONF=$dir/storage.conf DOCKER_HOST=unix://$dir/podman.sock
export DOCKER_CONFIG=$dir/docker DOCKER_BUILDKIT=0 COMPOSE_PROGRESS=quiet

ok() { echo "ok: $1 (${SECONDS}s)"; }
docker() { if [ "$1" = compose ]; then docker-compose "${@:2}"; else podman "$@"; fi; }
compose() { docker compose -f deploy/compose.yaml "$@"; }

# example FILE START: prints the command in the header of the file that starts with these words.
example() { sed -n 's/^#   //p' "deploy/$1" | sed -e :a -e '/\\$/{N;s/\\\n//;ba}' | grep "^$2"; }

# eventually COMMAND…: repeats a command until it succeeds.
eventually() {
  local end=$((SECONDS + 180)) output
  until output=$("$@" 2>&1); do
    [ $SECONDS -lt $end ] || { echo "timed out: $*: $output"; return 1; }
    sleep 0.5
  done
}

# Podman cleans up after each `exec` with a delay, and writes to its directories then.
podman_has_ended() { ! pgrep -f -- "$dir/"; }

configure_podman() {
  mkdir "$DOCKER_CONFIG"
  echo {} >"$DOCKER_CONFIG/config.json"
  cat >"$CONTAINERS_CONF" <<END
[containers]
log_driver = "k8s-file"
http_proxy = false
default_ulimits = ["nofile=20000:20000", "nproc=4096:4096"]
[engine]
# crun refuses to run on a machine with both versions of cgroups.
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "file"
pull_policy = "never"
exit_command_delay = 10
tmp_dir = "$dir/tmp"
[network]
network_backend = "netavark"
network_config_dir = "$dir/networks"
END
  cat >"$CONTAINERS_STORAGE_CONF" <<END
[storage]
driver = "overlay"
graphroot = "$dir/images"
runroot = "$dir/run"
options.overlay.skip_mount_home = "true"
END
}

# Creates the two images that the Dockerfile starts from.
import_images() {
  local build base
  read -r build base < <(awk '$1 == "FROM" { print $2 }' deploy/Dockerfile | xargs)
  debootstrap --variant=minbase bookworm "$dir/base" >"$dir/debootstrap.log"
  tar -cC "$dir/base" . | podman import --quiet - "docker.io/library/$base"
  install "$dir/mainstay" "$dir/base/mainstay"
  printf '#!/bin/sh\nfind /src -name "*.key" | grep . && exit 1\ninstall -D /mainstay /out/bin/mainstay\n' >"$dir/base/usr/bin/cargo"
  chmod +x "$dir/base/usr/bin/cargo"
  tar -cC "$dir/base" . | podman import --quiet - "docker.io/library/$build"
}

if [ -z "${CONTAINERS_TEST_DIR:-}" ]; then
  trap 'eventually podman_has_ended; rm -rf "$dir"' EXIT
  install -s "${1:?name the binary}" "$dir/mainstay"
  mkdir "$dir/checkout"
  git -C "$root" ls-files -z | tar -cC "$root" --null -T - | tar -xC "$dir/checkout"
  cd "$dir/checkout"
  "$dir/mainstay" cert create-ca >/dev/null 2>&1
  git init -q
  git check-ignore -q certs/ca.key
  configure_podman
  import_images >/dev/null
  # Compose finds these layers in the cache, so it needs no network.
  eval "$(example Dockerfile 'docker build') --quiet --network host --format docker" >/dev/null
  ok "the image builds, and neither git nor the build sees the key of a CA"
  # The rest has a network of its own, so that the fixed ports are free and the firewall rules end with the test.
  CONTAINERS_TEST_DIR=$dir unshare --net --mount "$root/tests/containers.sh"
  exit
fi

ip link set lo up
# Podman's name server would forward unknown names to that of this machine, and answer nothing while it waits for the timeout.
mount --bind /dev/null /etc/resolv.conf
podman system service --time 0 "$DOCKER_HOST" 2>"$dir/podman.log" &
service=$!
trap 'podman rm --all --force --time 0 >/dev/null; kill $service; wait' EXIT

eval "$(example Dockerfile 'docker run')" >/dev/null
eventually "$dir/mainstay" put greeting hello
curl -fsS http://localhost:7402/ | grep '<title>' >/dev/null
[ "$(docker exec mainstay id -u)" = 999 ]
docker rm --force mainstay >/dev/null
eval "$(example Dockerfile 'docker run')" >/dev/null
eventually "$dir/mainstay" get greeting
docker rm --force mainstay >/dev/null
ok "the host reaches a single node, and its volume keeps the data"

# http N PATH ARGUMENT…: sends a request from the host to node N.
http() { curl -fsS --max-time 10 "${@:3}" "http://localhost:74$(($1 - 1))2$2"; }
find_primary() { for n in 1 2 3; do if http $n /primary >/dev/null 2>&1; then echo $n; fi; done | grep .; }
meets_objectives() { http "$1" /v1/cluster | jq -e '.rpo_met and .rto_met'; }

eventually podman --url "$DOCKER_HOST" version
if compose config --images | grep -vx mainstay | grep -vE ':v?[0-9]+\.[0-9]+\.[0-9]+$'; then exit 1; fi
eval "$(example compose.yaml 'docker compose .* up') node1 node2 node3" >/dev/null
eventually eval "$(example compose.yaml 'docker compose .* exec')"
for n in 1 2 3; do http $n / | grep '<title>' >/dev/null; done
eventually meets_objectives 1
eventually compose exec node1 mainstay report audit --since 1h
compose exec node1 test -s audit/report.html
ok "the compose file ends in three consoles, with objectives that are met and a report"

lost=$(find_primary)
other=$((lost % 3 + 1))
http $other /v1/kv/before -X PUT -d 1 >/dev/null
compose kill "node$lost"
compose rm --force "node$lost" >/dev/null
docker volume rm "deploy_node$lost" >/dev/null
eventually http $other /v1/kv/after -X PUT -d 2
[ "$(http $other /v1/kv/before)" = 1 ]
compose up --detach --no-build "node$lost"
eventually compose exec "node$lost" mainstay status
[ "$(http "$lost" '/v1/kv/after?stale=true')" = 2 ]
ok "the cluster survives the loss of its primary with its volume, and a new container catches up"
