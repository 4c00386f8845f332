//! Compaction: merges tables, so that reads search few of them, and drops versions that no read can see.
//!
//! | term | meaning |
//! |---|---|
//! | compaction | Any change of the tables other than a flush: a deletion of whole tables, a move of one table, or a merge |
//! | base level | The uppermost level below level 0 that should have tables. Level 0 is merged into it |
//! | plan | The next compaction, as the picker has chosen it |
//! | merge | A compaction that reads its *inputs*, and replaces them with new tables, its *outputs*. Only one runs at a time |
//! | part | The share of a merge in one range of keys. One thread at a time works on it. RocksDB calls it a subcompaction |
//! | step | About a megabyte of a part. Between two steps, a merge can be canceled, which removes its outputs |
//! | rewrite | A merge that leaves its inputs in their level, to drop their useless versions |
//! | sweep | A search for tables that are worth a rewrite |
//! | reservation | The disk space that the outputs of a part occupy so far |
//!
//! | module | purpose |
//! |---|---|
//! | `layout` | describes the tables |
//! | `picker`, `level0`, `inputs` | make the plan. Start reading at `picker` |
//! | `run`, `state`; `manual` | carry out plans in the background; carry them out for a caller that waits |
//! | `merge`, `part` | split a merge into parts, and finish it; merge the entries of one part |
//! | `version_filter`, `other_tables` | decide what happens to each version, also in a flush |
//! | `outputs`, `install` | write the new tables, and add them to the tree |
//! | `rewrite`, `sweep` | estimate what a rewrite frees, and start it; decide when to look for one |
//!
//! Damaged tables stay unchanged, and do not stop the compaction of others.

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
mod rewrite;
mod run;
mod state;
mod sweep;
#[cfg(test)]
mod tests;
pub(super) mod version_filter;

pub(super) use state::CompactionState;
pub(crate) use sweep::SweepStep;
pub(super) use sweep::Sweeper;
