//! The client library of Mainstay.
//!
//! ```no_run
//! # async fn example() -> Result<(), mainstay_client::Error> {
//! use mainstay_client::{Client, Write};
//!
//! let client = Client::connect(["node1:7400", "node2:7400", "node3:7400"])?;
//! client.put("greeting", "hello").await?;
//! let written = client.write(Write::new().put("a", "1").delete("b")).await?;
//! println!("committed at LSN {} of epoch {}", written.lsn, written.epoch);
//! # Ok(())
//! # }
//! ```
//!
//! Create one [`Client`] and clone it where you need it. Clones share their connections.
//!
//! # Failover
//!
//! Pass the addresses of all nodes, so that the program can start while some of them are down. The client learns the
//! other members from the primary. If the primary fails, the client waits for a new one and sends the call there. Your
//! code only sees a slow call, unless the timeout expires ([`Builder::timeout`], 30 seconds by default). A
//! [watch](Client::watch_with) continues at the new primary after the last change that you received.
//!
//! If the cluster is linked to one in another region, the client can continue there: see [`Builder::fallback`].
//!
//! # Writes are executed once
//!
//! If the response to a write is lost, the client sends the write again. The cluster recognizes the retry and returns
//! the result of the first attempt, even after a failover. So a write that returns `Ok` was executed exactly once.
//!
//! There is one exception: if a [condition](Condition) was not met and the response is lost, the retry checks the
//! condition again. It may be met by then. Once you get `CONDITION_FAILED`, no attempt is executed, not even a delayed one.
//!
//! # Transactions
//!
//! [`Client::transaction`] runs a function that reads and writes several keys, and repeats it after a conflict. Transactions are
//! serializable.
//!
//! # Slow and failing nodes
//!
//! The client limits the calls in progress ([`Limits`]), stops calling a node that does not answer ([`Breaker`]), and keeps
//! retries from overloading the cluster ([`Retry`]). [`Client::get_or_stale`] returns older data instead of an error.
//! [`Client::cache`] keeps a local copy that knows its age. [`Client::stats`] shows what the client is doing. All of this works without any settings.
//!
//! # Errors
//!
//! [`Error::class`] tells you whether a failed write was executed:
//!
//! | class | executed? | what to do |
//! |---|---|---|
//! | [`NotExecuted`](ErrorClass::NotExecuted) | no | try again later |
//! | [`Indeterminate`](ErrorClass::Indeterminate) | unknown: timed out without a response | read the keys and decide |
//! | [`NeverRetry`](ErrorClass::NeverRetry) | no, and the same call would fail again | change the call |
//!
//! [`Error::kind`] gives the cause, such as [`ErrorKind::ConditionFailed`]. [`Error::reason`] tells apart the causes of one kind.
//!
//! The structs that are generated from the protocol, such as [`StatusResponse`], can gain fields. So build them with
//! `..Default::default()`, and match them with `..`.

/// Compiles the examples of the documentation.
#[cfg(doctest)]
#[doc = include_str!("../../docs/guides/clients.md")]
struct Examples;

mod admin;
mod attempt;
mod breaker;
mod cache;
mod call;
mod client;
mod clock;
mod cluster;
mod compare;
mod diagnose;
mod doubt;
mod error;
mod fallback;
mod fork;
mod frames;
mod history;
mod increment;
mod latency;
mod lease;
mod leases;
mod links;
mod lock;
mod lock_queue;
mod messages;
mod nearest;
mod nodes;
mod outcomes;
mod pipeline;
mod range;
mod read;
mod resolve;
mod retry;
mod rewrite;
mod route;
mod session;
mod spread;
mod stats;
mod switch;
mod system;
mod task;
mod tls;
mod tls_files;
mod token;
mod transaction;
mod users;
mod watch;
mod write;

pub use admin::{BackupProgress, LossPolicy, Scrubbing};
pub use breaker::{Breaker, CircuitState};
pub use cache::Cache;
pub use client::{Builder, Client};
pub use doubt::InDoubt;
pub use error::{Current, Error, ErrorClass, Result};
pub use fallback::Side;
pub use history::History;
pub use lease::Lease;
pub use lock::Lock;
pub use mainstay_proto::typed::{
    ErrorKind, ErrorReason, Level, LinkState, Mode, Part, ProblemKind, ReplicaState, Role, UserRole,
};
pub use mainstay_proto::v1::{BusyCaller, BusyKey, Rates, SlowRequest, TrafficResponse};
pub use mainstay_proto::v1::{ChildUsage, LogReader, UsageRequest, UsageResponse};
pub use mainstay_proto::v1::{
    Conflict, Invitation, JoinLinkResponse, LinkStatus, ListConflictsResponse, ListLinksResponse, TakeConflictResponse,
};
pub use mainstay_proto::v1::{CorrectTimeResponse, Quota, RecordDrillRequest, SetQuotaRequest};
pub use mainstay_proto::v1::{
    CreateBackupProgress, CreateTokenResponse, DamagedTable, HistoryResponse, KeyChange, ListDamageResponse,
    ListUsersResponse, LostWrites, MaxLag, Member, Problem, PromoteResponse, RepairTableResponse, ScrubProgress,
    StatusResponse,
};
pub use nodes::Limits;
pub use read::{Consistency, Entries, Entry, Read, ReadOptions, Scan};
pub use retry::Retry;
pub use rewrite::Metadata;
pub use stats::{InProgress, NodeStats, Stats};
pub use switch::Switching;
pub use tls::{Tls, TlsMismatch, tls_failure};
pub use transaction::Transaction;
pub use watch::{Change, Changes, LostChanges, Operation, Watch};
pub use write::{Ack, Condition, Write, Written};
