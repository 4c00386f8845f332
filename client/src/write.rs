//! Writes: atomic batches with conditions.

use std::time::{Duration, SystemTime};

use mainstay_proto::typed::{Level, time};
use mainstay_proto::v1;
use mainstay_proto::v1::condition::Expect;
use mainstay_proto::v1::operation::Op;

use prost::Message;
use tokio::time::Instant;

use crate::client::Client;
use crate::error::{Error, ErrorClass, Result};
use crate::fallback::Side;
use crate::nodes::CallKind;
use crate::pipeline::MESSAGE_BYTES_MAX;
use crate::range::KeyRange;
use crate::switch::ActivePeriod;
use crate::transaction::ClusterTimeline;

/// The condition for acknowledging a write. In any case, the write becomes visible when it is committed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Ack {
    /// The write is committed by the rule of the cluster's mode. In mode `async` with a bound, it may only be on the
    /// primary's disk; [`Written::level`] says which.
    #[default]
    Committed,
    /// The write is on the primary's disk. A failover may lose it.
    Local,
    /// The write is committed and in the archive.
    Archived,
}

/// A condition for executing a write.
#[derive(Clone, Debug, PartialEq)]
pub struct Condition(v1::Condition);

impl Condition {
    fn new(key: impl Into<Vec<u8>>, expect: Expect) -> Self {
        Self(v1::Condition { key: key.into().into(), expect: Some(expect), range: None })
    }

    /// The key has a value.
    #[must_use]
    pub fn exists(key: impl Into<Vec<u8>>) -> Self {
        Self::new(key, Expect::Exists(true))
    }

    /// The key has no value.
    #[must_use]
    pub fn absent(key: impl Into<Vec<u8>>) -> Self {
        Self::new(key, Expect::Exists(false))
    }

    /// The last write of the key has this LSN.
    #[must_use]
    pub fn version(key: impl Into<Vec<u8>>, lsn: u64) -> Self {
        Self::new(key, Expect::Version(lsn))
    }

    /// The key has this value.
    #[must_use]
    pub fn value(key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) -> Self {
        Self::new(key, Expect::Value(value.into().into()))
    }

    /// The range is as a scan has found it, which has returned this many `keys` at `lsn`. An empty `end` is the end of the keyspace.
    #[must_use]
    pub fn range(start: impl Into<Vec<u8>>, end: impl Into<Vec<u8>>, lsn: u64, keys: u64) -> Self {
        let range = v1::ScannedRange { end: end.into().into(), lsn, keys };
        Self(v1::Condition { key: start.into().into(), expect: None, range: Some(range) })
    }
}

/// Rounds a time to live up to milliseconds.
pub(crate) fn ttl_ms(ttl: Duration) -> u64 {
    u64::try_from(ttl.as_micros().div_ceil(1000)).unwrap_or(u64::MAX).max(1)
}

/// Operations that are executed atomically.
#[derive(Clone, Debug, Default)]
pub struct Write {
    pub(crate) request: v1::WriteRequest,
    /// The period in which the oldest of its leases was created.
    pub(crate) lease: Option<ActivePeriod>,
    /// Set for the commit of a transaction that has read something. It must not go anywhere else.
    pub(crate) timeline: Option<ClusterTimeline>,
}

impl Write {
    /// Creates a write without operations.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    pub(crate) fn op(mut self, op: Op) -> Self {
        self.request.operations.push(v1::Operation { op: Some(op) });
        self
    }

    /// Sets a key.
    #[must_use]
    pub fn put(self, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) -> Self {
        self.op(Op::Put(v1::Put { key: key.into().into(), value: value.into().into(), ..Default::default() }))
    }

    /// Sets a key that expires after `ttl`, counted from the commit timestamp. `ttl` is rounded up to milliseconds.
    #[must_use]
    pub fn put_ttl(self, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>, ttl: Duration) -> Self {
        let ttl_ms = ttl_ms(ttl);
        self.op(Op::Put(v1::Put { key: key.into().into(), value: value.into().into(), ttl_ms, ..Default::default() }))
    }

    /// Deletes a key.
    #[must_use]
    pub fn delete(self, key: impl Into<Vec<u8>>) -> Self {
        self.op(Op::Delete(v1::Delete { key: key.into().into() }))
    }

    /// Deletes all keys from `start` up to, but not including, `end`. If `end` is empty, deletes up to the last key.
    #[must_use]
    pub fn delete_range(self, start: impl Into<Vec<u8>>, end: impl Into<Vec<u8>>) -> Self {
        self.op(Op::DeleteRange(v1::DeleteRange { start: start.into().into(), end: end.into().into() }))
    }

    /// Deletes all keys that start with `prefix`.
    #[must_use]
    pub fn delete_prefix(self, prefix: impl Into<Vec<u8>>) -> Self {
        let KeyRange { start, end } = KeyRange::prefix(prefix.into());
        self.delete_range(start, end)
    }

    /// Adds a condition. The write is executed only if all conditions are met.
    #[must_use]
    pub fn condition(mut self, condition: Condition) -> Self {
        self.request.conditions.push(condition.0);
        self
    }

    /// Sets the condition for the acknowledgement.
    #[must_use]
    pub fn ack(mut self, ack: Ack) -> Self {
        let ack = match ack {
            Ack::Committed => v1::Ack::Committed,
            Ack::Local => v1::Ack::Local,
            Ack::Archived => v1::Ack::Archived,
        };
        self.request.ack = ack.into();
        self
    }

    /// Lets the acknowledgement also wait until no failover can lose the write. That makes a difference only in mode `async`, where
    /// the write must then be on a majority of the nodes with data.
    ///
    /// [`Written::level`] is `replicated` or `archived`.
    #[must_use]
    pub const fn replicated(mut self) -> Self {
        self.request.replicated = true;
        self
    }
}

/// An acknowledged write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Written {
    /// Epoch of the write.
    pub epoch: u64,
    /// LSN of the write. It is also the new version of the written keys.
    pub lsn: u64,
    /// The fulfilled condition: `local`, `committed`, `replicated` or `archived`.
    pub level: String,
    /// Whether the cluster runs with fewer copies than configured.
    pub degraded: bool,
    /// Commit timestamp in microseconds since the Unix epoch.
    pub commit_ts_us: u64,
    /// The results of the [increments](Write::increment), in their order.
    pub incremented: Vec<i64>,
}

impl Written {
    /// What the write had reached when it was acknowledged.
    #[must_use]
    pub fn level(&self) -> Level {
        self.level.as_str().into()
    }

    /// When the write was committed, by the clock of the cluster.
    #[must_use]
    pub fn commit_time(&self) -> SystemTime {
        time(self.commit_ts_us).unwrap_or(SystemTime::UNIX_EPOCH)
    }
}

impl Client {
    /// Executes a write if its conditions are met. If the response is lost, the client sends the write again until the
    /// timeout. The cluster still executes it only once.
    ///
    /// # Errors
    /// [`crate::Error::class`] tells whether the write was executed.
    pub async fn write(&self, write: Write) -> Result<Written> {
        let (written, _skipped) = self.write_until(write, self.end()).await?;
        Ok(written)
    }

    /// The same as [`Client::write`], but also returns which [rewrites](Write::rewrite) were skipped because their lease
    /// has ended. The first rewrite has the number 0.
    ///
    /// # Errors
    /// The same as [`Client::write`].
    pub async fn write_skipping(&self, write: Write) -> Result<(Written, Vec<usize>)> {
        self.write_until(write, self.end()).await
    }

    /// Executes a write that times out at `end`. Also returns the numbers of the rewrites that were skipped.
    pub(crate) async fn write_until(&self, mut write: Write, end: Instant) -> Result<(Written, Vec<usize>)> {
        // All attempts carry the same session and sequence. The cluster recognizes a retry by them, and executes the write once.
        let session = self.sessions().take();
        write.request.session = session.id;
        write.request.sequence = session.sequence;
        let request = &write.request;
        let timeline = write.timeline;
        let kind = if request.ack() == v1::Ack::Archived { CallKind::ArchivedWrite } else { CallKind::Write };
        let bytes = request.encoded_len();
        if bytes > MESSAGE_BYTES_MAX {
            // Check this here. The server would close the connection, and the outcome would look unknown.
            let text = format!(
                "the write has {bytes} bytes, but the limit is {MESSAGE_BYTES_MAX} bytes; split it into smaller writes"
            );
            return Err(Error::new(ErrorClass::NeverRetry, "LIMIT", text));
        }
        let send = |a| async move {
            ClusterTimeline::check(timeline, ActivePeriod::default(), &a)?;
            a.write(request).await
        };
        let done = match self.fallback() {
            None => self.at_primary_until(kind, end, send).await?,
            Some(fallback) => Box::pin(fallback.write(&write, kind, end)).await?,
        };
        // The LSNs of the second cluster are marked, and its epochs are its own.
        let is_here = self.fallback().is_none() || Side::First.position(done.lsn).is_ok();
        if is_here {
            self.in_doubt_writes().note(&done);
        }
        let v1::WriteResponse { epoch, lsn, level, degraded, commit_ts_us, incremented, skipped, .. } = done;
        let skipped = skipped.into_iter().map(|n| n as usize).collect();
        Ok((Written { epoch, lsn, level, degraded, commit_ts_us, incremented }, skipped))
    }

    /// Sets a key.
    ///
    /// # Errors
    /// The same as [`Client::write`].
    pub async fn put(&self, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) -> Result<Written> {
        self.write(Write::new().put(key, value)).await
    }

    /// Deletes a key.
    ///
    /// # Errors
    /// The same as [`Client::write`].
    pub async fn delete(&self, key: impl Into<Vec<u8>>) -> Result<Written> {
        self.write(Write::new().delete(key)).await
    }

    /// Deletes all keys that start with `prefix`, in one write. An empty prefix deletes everything.
    ///
    /// # Errors
    /// The same as [`Client::write`].
    pub async fn delete_prefix(&self, prefix: impl Into<Vec<u8>>) -> Result<Written> {
        self.write(Write::new().delete_prefix(prefix)).await
    }
}
