//! A key-value database inside your program, which can get point-in-time backups and grow into a replicated cluster.
//!
//! ```
//! use mainstay_engine::Db;
//!
//! # let dir = tempfile::tempdir()?;
//! let db = Db::open(&dir)?;
//! db.put("user/1", "Ada")?;
//! assert_eq!(db.get("user/1")?.as_deref(), Some(&b"Ada"[..]));
//! for entry in db.prefix("user/") {
//!     let entry = entry?;
//!     println!("{:?} is {:?}", entry.key(), entry.value());
//! }
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! [`Db`] also has batches, transactions, times to live and snapshots. The crate `mainstay-backup` gives it a repository, and
//! `mainstay server --data` serves its directory.
//!
//! All modules except [`db`] are for building a node: a write-ahead log of hash-chained records, a log-structured merge tree
//! that indexes its committed part, the store that combines them, and the interfaces to files, time, randomness and threads.
//! They may change in any release.
//!
//! The engine uses no async runtime, network, environment variables or logging. It returns errors and statistics instead.

cfg_select! {
    unix => {
        pub mod batch;
        pub mod clock;
        pub mod codec;
        pub mod db;
        #[cfg(feature = "sim")]
        mod decoder;
        #[cfg(feature = "sim")]
        pub mod decoders;
        pub mod directory;
        pub mod env;
        pub mod error;
        pub mod exec;
        pub mod expiry;
        pub mod fault;
        mod finding;
        pub mod fs;
        pub mod inspect;
        mod key_range;
        pub mod limits;
        pub mod log;
        pub mod lsn;
        mod open_files;
        pub mod record;
        pub mod restore;
        pub mod rng;
        pub mod space;
        pub mod store;
        mod suspects;
        mod system;
        pub mod table;
        pub mod tree;
        pub mod value;
        pub mod watermark;

        #[doc(inline)]
        pub use db::Db;
        pub use env::Env;
        pub use error::{Error, Result};
        pub use key_range::{KeyBound, KeyRange};
        pub use limits::Options;
        pub use lsn::{EpochStart, EpochStartLsn, Chain, ClusterId, CommitTs, Epoch, HistoryFloor, Lsn, Position, TimelineId};
        pub use store::Durability;
    }
    _ => {
        compile_error!("Mainstay's nodes and `Db` need Linux or macOS. On Windows, use WSL; only `mainstay-client` builds without it.");
    }
}
