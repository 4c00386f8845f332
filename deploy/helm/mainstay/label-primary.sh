# While the node in this pod is the primary, gives the pod the label mainstay/role=primary, and takes it from the others.
# They cannot do that themselves if their machine is dead. A wrong label is safe: only the real primary commits writes.
stopping=
trap stopping=yes TERM

# A web proxy in the environment is meant for the repository. It cannot reach the pods or the API.
curl() { command curl --noproxy '*' "$@"; }

label() {
  curl --silent --show-error --fail --max-time 5 --output /dev/null --cacert ca.crt --request PATCH \
    --header @<(printf 'authorization: Bearer '; cat token) --header 'content-type: application/merge-patch+json' \
    --data '{"metadata":{"labels":{"mainstay/role":'"$2"'}}}' "$PODS_URL/$1"
}

due=0
while sleep 1; do
  # The check stays inside the pod, and the certificate does not name its loopback address.
  curl --silent --fail --insecure --max-time 2 --output /dev/null "$CHECK_URL"
  result=$?
  # The node may run for minutes after the signal, and lead. 7 means that its port is closed.
  if [ -n "$stopping" ] && ((result == 7)); then exit; fi
  if ((result != 0)); then
    due=0
  elif ((SECONDS >= due)) && label "$POD" '"primary"'; then
    for other in $PODS; do
      # There may be fewer pods than voters.
      [ "$other" = "$POD" ] || label "$other" null 2>/dev/null
    done
    # Repeat it, because a request of the former primary may arrive late.
    due=$((SECONDS + 10))
  fi
done
