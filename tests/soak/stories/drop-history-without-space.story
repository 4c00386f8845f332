# `drop-history` ends although another program has taken the reserve.
cluster eu small-disks
write eu 100
fill eu.primary
run eu cluster drop-history --yes
