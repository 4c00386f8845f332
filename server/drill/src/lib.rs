//! Drills: breaks a cluster, lets it recover, and measures what was lost and how long recovery took.
//!
//! A drill observes the cluster only from outside: through the client library, signals and the command line. It trusts
//! only its own ledger, and only `live` touches a live cluster. `restore` reads its backups.

#![allow(missing_docs, reason = "options and reports are public only for the commands, whose help explains them")]

mod busy;
mod catalog;
pub mod checker;
pub mod comparison;
mod fault;
pub mod ledger;
pub mod linked;
pub mod live;
pub mod measure;
pub mod network;
pub mod page;
pub mod ports;
pub mod process;
pub mod report;
pub mod restore;
mod runner;
pub mod scenario;
mod scratch;
pub mod store;
pub(crate) mod strategies;
pub mod system;
mod verdict;
mod volume;
pub mod workload;

pub use catalog::{Scenario, Selection};
pub use fault::Sabotage;
pub use runner::{DrillFuture, DrillOptions, ProgressCallback, run_scenarios};
pub use system::can_cut;
pub use verdict::{AllowedLoss, Judgment, Verdict};
