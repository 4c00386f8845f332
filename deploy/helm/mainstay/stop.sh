# Runs before the node is stopped. A restart and a smaller StatefulSet look the same to a pod, so it asks the API. The pod
# runs this script with a time limit, because it shares terminationGracePeriodSeconds with the shutdown of the node.
exec >>"$POD_LOG" 2>&1

say() { [ "$1" = "${said:-}" ] || echo "before this pod stops: $1"; said=$1; }

# Reads the members into the variables below. The first `wanted` pods stay. Fails if there is no primary.
look() {
  local node part caught_up
  own='' ready=() behind=() leaving=()
  while read -r node part caught_up; do
    ((node != me)) || own="$part $caught_up"
    [[ $part = voter || $part = primary ]] || continue
    if ((node > wanted)); then
      leaving+=("$node")
    elif [ "$caught_up" = yes ]; then
      ready+=("$node")
    else
      behind+=("$node")
    fi
  done < <(list_members)
  ((${#ready[@]} + ${#behind[@]} + ${#leaving[@]} > 0))
}

# Succeeds when this node is no member anymore.
leave() {
  [ -n "$own" ] || return 0
  if [[ $own =~ ^(voter|primary) ]] && ((${#ready[@]} <= ${#behind[@]})); then
    say "waiting until most of the voters that stay have caught up; behind: ${behind[*]}"
    return 1
  fi
  if [[ $own = primary* ]]; then mainstay cluster switchover --to "${ready[0]}" || return; fi
  mainstay cluster remove "$me"
}

# Succeeds when the cluster can do without this node for a moment.
may_restart() {
  [[ $own =~ ^(voter|primary)\ yes$ ]] || return 0
  ((${#behind[@]} + ${#leaving[@]} > 0)) || return 0
  say "waiting for other voters; behind: ${behind[*]:-none}; leaving: ${leaving[*]:-none}"
  return 1
}

# Without an answer of the API, this is a restart, and all pods stay.
wanted=1000
has_primary=$SECONDS
while true; do
  if answer=$(count_wanted); then wanted=$answer; fi
  # All pods stop, and they remain members for their next start.
  ((wanted > 0)) || exit 0
  if look; then
    has_primary=$SECONDS
    if ((me > wanted)); then leave && exit 0; else may_restart && exit 0; fi
  elif ((SECONDS - has_primary > 15)); then
    say "there is no primary, so waiting protects nothing"
    exit 0
  fi
  sleep 1
done
