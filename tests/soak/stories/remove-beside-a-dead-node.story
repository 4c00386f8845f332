# A member is not removed if the rest could not commit.
cluster eu nodes=3
kill eu.replica
run eu cluster remove $replica
