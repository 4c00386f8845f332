//! Compaction: merges tables, so that reads search few of them, and drops versions that no read can see.
//!
//! `shape` describes the tables, `choose` selects what to do, and `run` does it. A `job` merges some tables. It
//! consists of one `part` per range of keys, which several threads can process at the same time. `rule` decides what
//! happens to each version, and `outputs` writes the new tables. There is only one job at a time. Damaged tables stay
//! unchanged and do not stop the compaction of others. `sweep` finds the tables that are worth a rewrite although no
//! merge is due.

mod choose;
pub(super) mod job;
pub(super) mod outputs;
pub(super) mod rule;
mod run;
pub(super) mod shape;
mod subcompaction;
mod sweep;
#[cfg(test)]
mod tests;

pub(super) use run::Compacting;
pub(super) use sweep::Sweeper;
pub(crate) use sweep::Swept;
