# After a restore at other addresses, `status` says how to get the link back.
cluster eu repository
cluster us
link eu us direct
write eu 30
take-over eu
write us 30
