# Starts the node. The first pods create the cluster, and the others join it.

# Does on the primary what pods cannot do themselves: a dead pod does not leave, and a learner does not know that it should vote.
adjust_members() {
  local wanted node part caught_up
  curl --silent --fail --insecure --max-time 2 --output /dev/null "$CHECK_URL" || return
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

if [[ ,$MAINSTAY__NODE__PEERS != *,$me=* ]]; then
  export MAINSTAY__NODE__JOIN=$(sed -E 's/[0-9]+=//g' <<<"$MAINSTAY__NODE__PEERS")
  unset MAINSTAY__NODE__PEERS
elif [[ $MAINSTAY__NODE__PEERS != *,* ]] && ((VOTERS > 1)) && others=$(list_others) && [ -n "$others" ]; then
  # The release has grown from one pod. With an empty volume, that pod would create a second cluster beside the others.
  export MAINSTAY__NODE__JOIN=$others
  unset MAINSTAY__NODE__PEERS
fi
if ((me > VOTERS)); then export MAINSTAY__NODE__PART=learner; fi
# A pod keeps its volume when it is scaled away. The chart may be newer than the image, which would reject the setting.
if [[ $(mainstay server --help) = *--rejoin* ]]; then export MAINSTAY__NODE__REJOIN=true; fi

while sleep 5; do adjust_members; done &
exec mainstay server
