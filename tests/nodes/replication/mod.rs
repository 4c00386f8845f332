//! Commit modes, failovers, changes of the members, and disks that fail.

mod announcing;
mod bounded_loss;
mod checksums;
mod clocks;
mod cluster;
mod cluster_change;
mod failing_disk;
mod healing;
mod joining;
mod lagging;
mod lasting_faults;
mod lost_writes;
mod rates;
mod repair;
mod set_back;
mod spares;
mod transfers;
mod zones;
