//! What a store does about its disk space. [`crate::space`] keeps the accounts, which the log and the tree use as well.
//!
//! - `headroom` rejects writes while deletes can still free space.
//! - `room` rejects writes when a flush lacks space or a file handle.
//! - `reclaim` frees the space of deleted values, and of the history on request.
//! - `retained` gives up the log that slots retain before a client's write fails.
//! - `small` lets a `Db` give up its history first.

mod headroom;
mod reclaim;
mod retained;
mod room;
mod small;

pub(super) use headroom::WriteHeadroom;
pub(super) use small::SpaceReclaimer;
pub(crate) use small::unless_short;
