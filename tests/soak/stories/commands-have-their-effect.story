# In a healthy cluster, these commands succeed and do what they say.
cluster eu nodes=3 learner zones plain-users repository
cluster us plain-users
link eu us direct
expect success
write eu 30
run eu cluster switchover --to $replica
run eu cluster add-voter $extra
run eu cluster drop-history --yes
run eu backup restore-point mark -o json
run eu backup unpin mark
run eu backup create -o json
run eu backup copy --to $scratch
run eu backup prune --keep 1s -o json
run eu user create other --role admin
run eu user token other
run eu user quota other --requests 20
run eu user revoke other
run eu user delete other
run eu cluster prefer-zones z0,z1,z2
run eu cluster mode semi-sync:1
unlink eu
