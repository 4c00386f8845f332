# A cluster that was given up by mistake is noticed soon, also if it is idle.
cluster eu repository
write eu 30
take-over eu beside
wait 15s
