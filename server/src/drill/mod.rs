//! Drills: breaks a cluster, lets it recover, and measures what was lost and how long recovery took.
//!
//! A drill observes the cluster only from outside: through the client library, signals and the command line. It trusts
//! only its own ledger, and only `live` touches a live cluster. `restore` reads its backups.

mod busy;
mod catalog;
mod checker;
pub(crate) mod comparison;
mod fault;
mod ledger;
pub(crate) mod linked;
pub(crate) mod live;
pub(crate) mod measure;
pub mod network;
pub mod ports;
pub(crate) mod report;
pub(crate) mod restore;
mod runner;
pub(crate) mod scenario;
mod scratch;
pub(crate) mod store;
pub(crate) mod strategies;
mod verdict;
mod volume;
mod workload;

pub(crate) use catalog::{Choice, Scenario};
pub(crate) use fault::Sabotage;
pub(crate) use network::CAN_CUT;
pub(crate) use runner::{Options, Progress, run_scenarios};
pub(crate) use verdict::{Allowed, Verdict};
