//! Compaction: merges tables, so that reads search few of them, and drops versions that no read can see.
//!
//! `layout` describes the tables, `picker` selects what to do, and `run` does it. A `job` merges some tables. It
//! consists of one `part` per range of keys, which several threads can process at the same time. `rule` decides what
//! happens to each version, and `outputs` writes the new tables. There is only one job at a time. Damaged tables stay
//! unchanged and do not stop the compaction of others. `sweep` finds the tables that are worth a rewrite although no
//! merge is due.

mod inputs;
mod install;
mod job;
pub(super) mod layout;
mod level0;
mod manual;
pub(super) mod other_tables;
pub(super) mod outputs;
mod picker;
mod run;
mod state;
mod subcompaction;
mod sweep;
#[cfg(test)]
mod tests;
pub(super) mod version_filter;

pub(super) use state::CompactionState;
pub(super) use sweep::Sweeper;
pub(crate) use sweep::Swept;
