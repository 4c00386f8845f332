# While the node in this pod is the primary, gives the pod the label mainstay/role=primary, and takes it from the others.
# They cannot do that themselves if their machine is dead. A wrong label is safe: only the real primary commits writes.
trap exit TERM

label() {
  curl --silent --show-error --fail --max-time 5 --output /dev/null --cacert ca.crt --request PATCH \
    --header @<(printf 'authorization: Bearer '; cat token) --header 'content-type: application/merge-patch+json' \
    --data '{"metadata":{"labels":{"mainstay/role":'"$2"'}}}' "$PODS_URL/$1"
}

due=0
while sleep 1; do
  # The check stays inside the pod, and the certificate does not name its loopback address.
  if ! curl --silent --fail --insecure --max-time 2 --output /dev/null "$CHECK_URL"; then
    due=0
  elif ((SECONDS >= due)) && label "$POD" '"primary"'; then
    for other in $PODS; do
      [ "$other" = "$POD" ] || label "$other" null
    done
    # Repeat it, because a request of the former primary may arrive late.
    due=$((SECONDS + 10))
  fi
done
