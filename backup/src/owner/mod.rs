//! Decides who may write to a repository.

pub mod compare;
pub mod log_source;
pub mod succession;
