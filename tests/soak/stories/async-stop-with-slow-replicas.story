# A primary that stops in order leaves no acknowledged write behind.
cluster eu nodes=3 mode=async max-lag=5s loss=auto lines
narrow eu.replicas 30000
write eu 60
stop eu.primary
wait 3s
