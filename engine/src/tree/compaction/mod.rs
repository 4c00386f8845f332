//! Compaction: merges tables, so that reads search few of them, and drops versions that no read can see.
//!
//! | module | job |
//! |---|---|
//! | `layout` | describes the tables |
//! | `picker`, `level0`, `inputs` | decide what to do next, and with which tables. Start reading at `picker` |
//! | `run`, `state`; `manual` | run that in the background; run it for a caller that waits |
//! | `job`, `subcompaction` | a merge, and its parts for several threads |
//! | `version_filter`, `other_tables` | decide what happens to each version, also in a flush |
//! | `outputs`, `install` | write the new tables, and add them to the tree |
//! | `sweep` | finds the tables that are worth a rewrite although no merge is due |
//!
//! There is only one job at a time. Damaged tables stay unchanged, and do not stop the compaction of others.

mod inputs;
mod install;
pub(super) mod layout;
mod level0;
mod manual;
mod merge;
pub(super) mod other_tables;
pub(super) mod outputs;
mod part;
mod picker;
mod run;
mod state;
mod sweep;
#[cfg(test)]
mod tests;
pub(super) mod version_filter;

pub(super) use state::CompactionState;
pub(crate) use sweep::SweepStep;
pub(super) use sweep::Sweeper;
