# Starts the node. The first pods create the cluster, and the others join it.

say() { [ "$1" = "${said:-}" ] || echo "$1" >&2; said=$1; }

# Does on the primary what pods cannot do themselves: a dead pod does not leave, and a learner does not know that it should vote.
adjust_members() {
  local wanted node part caught_up
  curl --silent --fail --insecure --max-time 2 --output /dev/null "$CHECK_URL" || return
  if [[ ${noted:-} != *200 ]]; then
    noted=$(ask_api --request PATCH --header 'content-type: application/merge-patch+json' --data '{"data":{"exists":"true"}}' "$CLUSTER_URL")
  fi
  wanted=$(count_wanted) && ((wanted > 0)) || return
  list_members | while read -r node part caught_up; do
    if ((node > wanted)); then
      [ "$caught_up" = yes ] || mainstay cluster remove "$node"
    elif ((node <= VOTERS)) && [ "$part $caught_up" = "learner yes" ]; then
      mainstay cluster add-voter "$node" --wait 1s
    fi
  done
}

# Prints the peer addresses of the other members that pod 2 or 3 knows, each followed by a comma.
list_others() {
  local node peer
  mainstay cluster members --timeout 2s --endpoints "${POD_ADDRESS/\#/2},${POD_ADDRESS/\#/3}" 2>/dev/null |
    while read -r node _ _ peer _; do
      if [[ $node =~ ^[0-9]+$ ]] && ((node != me)); then printf '%s,' "$peer"; fi
    done
}

# Succeeds if the node of another founder runs. A sidecar also responds for a node that does not run, so this checks the body.
another_founder_runs() {
  local peer
  for peer in ${MAINSTAY__NODE__PEERS//,/ }; do
    peer=${peer#*=}
    [ "$(curl --silent --fail --insecure --max-time 2 "${CHECK_URL%%:*}://${peer%:*}:7402/livez")" = ok ] && return
  done
  return 1
}

# Returns when a founder may start. If all founders started with empty volumes, they would create a second cluster.
find_cluster() {
  local others answer
  while true; do
    if [[ $MAINSTAY__NODE__PEERS != *,* ]] && ((VOTERS > 1)) && others=$(list_others) && [ -n "$others" ]; then
      # The release has grown from one pod.
      export MAINSTAY__NODE__JOIN=$others
      unset MAINSTAY__NODE__PEERS
      return
    fi
    if [ -e "$MAINSTAY__NODE__DATA/IDENTITY" ] || another_founder_runs; then return; fi
    answer=$(ask_api "$CLUSTER_URL")
    if [[ $answer != *200 ]]; then
      # Several founders can do without the API. A repository then keeps them from creating a second cluster.
      [[ $MAINSTAY__NODE__PEERS != *,* ]] || return 0
      say "this pod has no data, and the API does not say whether its cluster exists"
    elif [[ $answer = *'"exists":"true"'* ]]; then
      say "this pod has lost the data of its cluster, and waits for a pod that has it. If none has, run 'mainstay restore --to-latest \
--data $MAINSTAY__NODE__DATA --repository URL' in this pod, or start an empty cluster with: kubectl patch configmap ${CLUSTER_URL##*/} -p '{\"data\":null}'"
    else
      return
    fi
    sleep 1
  done
}

# Prints the zone of this machine. The volume remembers it, so that the node can start while the API is down.
find_zone() {
  local file=$MAINSTAY__NODE__DATA.zone
  if [[ $(ask_api "$MACHINE_URL") =~ \"topology.kubernetes.io/zone\":\"([^\"]+)\" ]]; then echo "${BASH_REMATCH[1]}" >"$file"; fi
  cat "$file" 2>/dev/null || { echo "cannot read the label topology.kubernetes.io/zone of the Node $MACHINE" >&2; return 1; }
}

trap 'exit 0' TERM
if [ -n "${MACHINE:-}" ]; then
  MAINSTAY__NODE__ZONE=$(find_zone) || exit
  export MAINSTAY__NODE__ZONE
fi
if [[ ,$MAINSTAY__NODE__PEERS != *,$me=* ]]; then
  export MAINSTAY__NODE__JOIN=$(sed -E 's/[0-9]+=//g' <<<"$MAINSTAY__NODE__PEERS")
  unset MAINSTAY__NODE__PEERS
else
  find_cluster
fi
if ((me > VOTERS)); then export MAINSTAY__NODE__PART=learner; fi
# A pod keeps its volume when it is scaled away. The chart may be newer than the image, which would reject the setting.
if [[ $(mainstay server --help) = *--rejoin* ]]; then export MAINSTAY__NODE__REJOIN=true; fi

while sleep 5; do adjust_members; done &
exec mainstay server
