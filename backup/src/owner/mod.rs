//! Gives a repository one owner: the only writer whose uploads count as archived \[I17\].
//!
//! **Fence, then read; upload, then check.** A writer creates the next fence, reads the end of the archive, and records it. It
//! confirms an upload only after it has found that no further fence exists. So each owner sees all that earlier ones have confirmed.
//!
//! | module | does |
//! |---|---|
//! | `machine` | decides, without I/O |
//! | [`succession`] | says when restored data may take over |
//! | `claimant` | reads the facts, and carries out the decisions |
//! | [`compare`], `silence`, `takeover` | find out what a log lacks, when others last wrote, and what a takeover leaves behind |
//! | `fence` | is what an owner holds |

mod claimant;
pub mod compare;
pub(crate) mod fence;
pub mod log_source;
mod machine;
mod silence;
pub mod succession;
mod takeover;

pub(crate) use claimant::FenceTiming;
pub use claimant::{Claimant, WriterInfo, WriterLineage, WriterRole};
pub use fence::Fence;
pub use machine::Verdict;
pub use silence::SilenceTimer;
pub use takeover::{ExpectedWrites, ForkPoint};
