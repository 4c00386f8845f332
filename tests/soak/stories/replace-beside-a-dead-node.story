# The old primary cannot leave, because too few copies would remain. The command says so in time.
cluster eu nodes=2 mode=sync min-in-sync=2 witness
kill eu.replica
wait 2s
replace eu.primary
