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
//!
//! # An example
//!
//! Node A has led epoch 4, and owns the repository with fence 7. The archive ends at LSN 100, and the log is committed up to LSN 130.
//! A has lost contact with the other nodes, but still reaches the bucket. Node B has won epoch 5, which begins at LSN 131.
//!
//! The table shortens the [names of the objects](crate::names): `owner/8` is fence 8, `owner/8-1` is the first version of its record,
//! and `wal/101-110` is a log object.
//!
//! | step | A, the old owner | B, the new primary |
//! |---|---|---|
//! | 1 | | Lists `owner/`, where `owner/7` is the newest fence. Lists `wal/`, and finds that its own log has LSN 100. |
//! | 2 | Finds no `owner/8`, uploads `wal/101-110`, and again finds no `owner/8`. **Confirms LSN 110.** | |
//! | 3 | Finds no `owner/8`, and begins to upload `wal/111-120`. The request is slow. | |
//! | 4 | | **Creates `owner/8`.** Only one writer can create that name. |
//! | 5 | | Lists `owner/` and `wal/` again. The archive now ends at LSN 110, which B's log has, too. |
//! | 6 | | Creates `owner/8-1`, which records LSN 110 as the end. Finds no `owner/9`, and is the owner. |
//! | 7 | `wal/111-120` arrives. A finds `owner/8`, **confirms nothing**, and stops its archiver. | |
//! | 8 | | Writes the document of epoch 5. Uploads `wal/111-130`, finds no `owner/9`, and confirms LSN 130. |
//!
//! **No confirmed write is lost.** A confirms LSN 110 only because `owner/8` does not exist after the upload. So that upload came before
//! step 4, and the listing of step 5 must show it. The listing of step 1 has missed it, which is why B reads twice. If B's log lacked
//! LSN 110, as after a rollback of its disk, B would create `owner/8.withdrawn` in step 6 and report [`Verdict::Behind`].
//!
//! **The late upload counts for nothing.** A fence cannot stop a request, so `wal/111-120` stays in the bucket. But A never reports
//! LSN 120 as archived, and B uploads those records itself. The object does no harm: it has only committed records, so it agrees with
//! `wal/111-130`, and a restore uses each record once.
//!
//! If B is a cluster that was restored to the latest state at LSN 100, B has a new timeline, and [`succession`] decides whether B may take
//! step 4. B then lacks LSN 101 to 110, which A has confirmed. Step 6 finds those records in the archive, and if a client has written one
//! of them, `owner/8-1` names them as left behind. The late upload belongs to A's timeline, so it is no part of B's history.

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
