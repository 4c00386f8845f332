//! Keeps a repository small and restorable: audits, merges, prunes, the copy, and when each is due.

pub mod audit;
pub mod copy;
pub mod due;
pub mod merge;
pub mod prune;
pub mod retention;
pub mod schedule;
pub mod verify;
