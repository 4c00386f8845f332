# What start.sh and stop.sh ask Kubernetes and the cluster.
me=$MAINSTAY__NODE__ID

# A web proxy in the environment is meant for the repository. It cannot reach the pods or the API.
curl() { command curl --noproxy '*' "$@"; }

# Sends a request to the API. Prints the answer without spaces, followed by its status code.
ask_api() {
  curl --silent --show-error --max-time 5 --cacert "$ACCOUNT/ca.crt" --write-out '%{http_code}' \
    --header @<(printf 'authorization: Bearer '; cat "$ACCOUNT/token") "$@" | tr -d ' \n'
}

# Prints the number of pods that the StatefulSet wants, or 0 if the release is uninstalled. Fails if the API does not answer.
count_wanted() {
  local answer
  answer=$(ask_api "$SCALE_URL")
  if [[ $answer =~ \"spec\":\{(\"replicas\":([0-9]+))?\}.*200$ ]]; then
    echo "${BASH_REMATCH[2]:-0}"
  else
    [[ $answer =~ 40[134]$ ]] && echo 0
  fi
}

# Prints a line for each member that is a pod of this release: its ID, its part, and whether it has caught up (yes or no).
# Prints nothing without a primary.
list_members() {
  local node part address caught_up
  mainstay cluster members --timeout 2s | while read -r node part address _ caught_up _; do
    if [[ $caught_up =~ ^(yes|no)$ && $address = "${POD_ADDRESS/\#/$node}" ]]; then echo "$node $part $caught_up"; fi
  done
}

