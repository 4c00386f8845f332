//! Mainstay's storage engine: a write-ahead log of hash-chained records, and a log-structured merge tree that indexes
//! its committed part.
//!
//! Owns: the log, the tree and the store, and the interfaces to files, time, randomness and threads. Never: an async
//! runtime, the network, environment variables or logging. The engine returns errors and statistics instead.

pub mod batch;
pub mod clock;
pub mod codec;
#[cfg(feature = "sim")]
mod decoder;
#[cfg(feature = "sim")]
pub mod decoders;
pub mod env;
pub mod error;
pub mod exec;
pub mod fault;
mod finding;
pub mod fs;
pub mod inspect;
pub mod limits;
pub mod log;
pub mod lsn;
pub mod open_files;
pub mod record;
pub mod restore;
pub mod rng;
pub mod space;
pub mod store;
mod suspects;
pub mod table;
pub mod tree;
pub mod value;
pub mod watermark;

pub use env::Env;
pub use error::{Error, Result};
pub use limits::Options;
pub use lsn::{Chain, ClusterId, CommitTs, Epoch, Lsn, Position, TimelineId};
