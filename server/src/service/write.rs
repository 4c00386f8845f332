//! Appends writes to the log.
//!
//! `acknowledge.rs` then waits for their acknowledgements. If the outcome is unknown, the client gets an `Indeterminate`
//! failure, never another one \[I1\].

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use mainstay_engine::batch::{Batch, Condition, Expect};
use mainstay_engine::store::{Store, WriteId};
use mainstay_engine::value::Value;
use mainstay_engine::{CommitTs, Epoch, Lsn, Position};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::acknowledge::{Outcome, unknown};
use super::append::Rejected;
use super::metadata::Portable;
use super::{Class, Code, Failure, RoleChecks, Service, WRITE_KIB_MIN, expiry, lease};

/// Maximum wait for an acknowledgement if the client does not set a timeout.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum timeout that a client can set.
const TIMEOUT_MAX: Duration = Duration::from_secs(24 * 3600);
/// Maximum number of increments in a write. Other writers wait while the numbers are read.
const INCREMENTS_MAX: usize = 100;

/// The condition for acknowledging a write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Ack {
    /// The write is committed by the rule of the cluster's mode. With `max_lag`, it may only be on the primary's disk.
    #[default]
    Committed,
    /// The write is on the primary's disk.
    Local,
    /// The write is committed and in the archive.
    Archived,
}

impl Ack {
    pub(super) const fn as_str(self) -> &'static str {
        match self {
            Ack::Committed => "committed",
            Ack::Local => "local",
            Ack::Archived => "archived",
        }
    }
}

/// One operation of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation<'a> {
    /// Sets a key: key, value, time to live.
    Put(&'a [u8], &'a [u8], Option<Duration>),
    /// Sets a key that is deleted when a lease ends: key, value, lease.
    PutLeased(&'a [u8], &'a [u8], u64),
    /// Sets a key to a value that was read earlier or elsewhere, as etcd's clients would: see [`super::put_next_version`].
    Rewrite {
        /// The key.
        key: &'a [u8],
        /// The value.
        value: &'a [u8],
        /// The time to live.
        ttl: Option<Duration>,
        /// The lease, or 0. If it has ended, the operation is skipped.
        lease: u64,
        /// The fields of the value's metadata.
        fields: &'a [u8],
    },
    /// Adds to the number in a key.
    Increment(&'a [u8], i64),
    /// Deletes a key.
    Delete(&'a [u8]),
    /// Deletes all keys from the first one up to, but not including, the second one.
    DeleteRange(&'a [u8], &'a [u8]),
}

/// Returns the moment when a client with this timeout stops waiting. `None` means the default timeout.
#[must_use]
pub fn deadline(timeout: Option<Duration>) -> Instant {
    Instant::now() + timeout.unwrap_or(TIMEOUT).min(TIMEOUT_MAX)
}

/// Fails if the client has stopped waiting.
pub(super) fn check_deadline(deadline: Instant, now: Instant) -> Result<(), Failure> {
    if deadline <= now {
        let text = "the client's timeout expired before this node could execute the write";
        return Err(Failure::new(Code::NotReady, Class::NotExecuted, text));
    }
    Ok(())
}

/// See [`Operation::Rewrite`].
#[derive(Debug)]
pub(super) struct Rewrite {
    pub(super) key: Vec<u8>,
    pub(super) value: Vec<u8>,
    pub(super) expiry: Option<CommitTs>,
    pub(super) metadata: Portable,
}

/// What the operations of a write return; see [`super::Written`].
#[derive(Debug, Default)]
pub(super) struct Results {
    pub(super) incremented: Vec<i64>,
    pub(super) skipped: Vec<u32>,
}

/// A write request.
#[derive(Debug)]
pub struct Write {
    pub(crate) batch: Batch,
    pub(super) conditions: Vec<Condition>,
    /// The numbers to increment, and by how much.
    pub(super) increments: Vec<(Vec<u8>, i64)>,
    pub(super) rewrites: Vec<Rewrite>,
    ack: Ack,
    /// Whether mode `async` with `max_lag` may acknowledge it before its commit. Locks and users must survive every failover.
    pub(crate) may_be_lost: bool,
    /// When the client stops waiting. The write is not executed after that.
    deadline: Instant,
    pub(super) id: WriteId,
}

impl Write {
    /// Creates a write without operations. If `id` contains a session, the write is executed only once, even if the
    /// client sends it several times. See [`deadline`].
    #[must_use]
    pub fn new(conditions: Vec<Condition>, ack: Ack, deadline: Instant, id: WriteId) -> Self {
        let mut write = Self {
            batch: Batch::new(),
            conditions: Vec::new(),
            increments: Vec::new(),
            rewrites: Vec::new(),
            ack,
            may_be_lost: ack == Ack::Committed,
            deadline,
            id,
        };
        for condition in &conditions {
            let (kind, value) = match &condition.expect {
                Expect::Exists => (b'e', &[][..]),
                Expect::Absent => (b'a', &[][..]),
                Expect::Version(lsn) => (b'v', &lsn.0.to_le_bytes()[..]),
                Expect::Value(value) => (b'=', &value[..]),
            };
            write.note(kind, &condition.key, value);
        }
        write.conditions = conditions;
        write
    }

    /// Adds a part of the request to its fingerprint. Nodes store it, so the same request must always get the same one. Times to
    /// live do not count: a client may shorten them with each attempt.
    fn note(&mut self, kind: u8, key: &[u8], value: &[u8]) {
        if self.id.session != 0 {
            let parts = [&[kind][..], key, value];
            self.id.request = parts.iter().fold(self.id.request, |sum, part| xxh3_64_with_seed(part, sum)).max(1);
        }
    }

    /// Whether the write waits only for its commit. Then [`super::Unacknowledged`] can serve it together with others.
    #[must_use]
    pub fn is_plain(&self) -> bool {
        self.ack == Ack::Committed
    }

    /// Whether it has operations that read the current values.
    pub(super) const fn has_results(&self) -> bool {
        !self.increments.is_empty() || !self.rewrites.is_empty()
    }

    /// The approximate size of its record.
    fn bytes(&self) -> usize {
        let rewrites = self.rewrites.iter().map(|r| r.key.len() + r.value.len() + r.metadata.fields.len());
        let increments = self.increments.iter().map(|(key, _)| key.len());
        self.batch.encoded_len() + rewrites.chain(increments).sum::<usize>()
    }

    /// Adds an operation. Times to live start at `now`, which must not be later than the commit timestamp.
    ///
    /// # Errors
    /// The operation exceeds a limit.
    pub fn add(&mut self, op: Operation<'_>, now: CommitTs) -> Result<(), Failure> {
        match op {
            Operation::Put(key, value, _) | Operation::Rewrite { key, value, lease: 0, .. } => {
                self.note(b'p', key, value)
            }
            Operation::PutLeased(key, value, _) | Operation::Rewrite { key, value, .. } => self.note(b'l', key, value),
            Operation::Increment(key, by) => self.note(b'i', key, &by.to_le_bytes()),
            Operation::Delete(key) => self.note(b'd', key, b""),
            Operation::DeleteRange(start, end) => self.note(b'r', start, end),
        }
        let after = |ttl: Duration| CommitTs(now.0.saturating_add(u64::try_from(ttl.as_micros()).unwrap_or(u64::MAX)));
        let added = match op {
            Operation::Put(key, data, ttl) => {
                expiry::put_value(&mut self.batch, key, &Value { expiry: ttl.map(after), metadata: &[], data })
            }
            Operation::Rewrite { key, value, ttl, lease, fields } => {
                let malformed =
                    |_| Failure::bad("the metadata of a put is not a list of fields; pass it as it was read");
                let metadata = Portable { lease, ..Portable::of(fields).map_err(malformed)? };
                self.rewrites.push(Rewrite {
                    key: key.to_vec(),
                    value: value.to_vec(),
                    expiry: ttl.map(after),
                    metadata,
                });
                Ok(())
            }
            Operation::PutLeased(key, value, lease) => lease::put(self, key, value, lease),
            Operation::Increment(key, by) => {
                if self.increments.len() >= INCREMENTS_MAX {
                    let text = format!("a write can have at most {INCREMENTS_MAX} increments; use several writes");
                    return Err(Failure::new(Code::Limit, Class::NeverRetry, text));
                }
                self.increments.push((key.to_vec(), by));
                Ok(())
            }
            Operation::Delete(key) => self.batch.delete(key).map(drop),
            Operation::DeleteRange(start, end) => self.batch.delete_range(start, end).map(drop),
        };
        added.map_err(|e| Failure::new(Code::Limit, Class::NeverRetry, e.to_string()))
    }
}

/// A write that is in the log, but was not acknowledged yet.
#[derive(Debug)]
pub struct Appended {
    pub(super) position: Position,
    /// The epoch in which this node was the primary. For a repeated write, the record may be older.
    pub(super) epoch: Epoch,
    pub(super) deadline: Instant,
    pub(super) results: Results,
    /// See [`Write::may_be_lost`].
    pub(super) may_be_lost: bool,
    pub(super) _permit: OwnedSemaphorePermit,
}

impl Service {
    /// Returns the earliest possible commit timestamp of a write that starts now.
    #[must_use]
    pub fn now(&self) -> CommitTs {
        self.driver.store().map_or(CommitTs(0), |s| s.time())
    }

    /// Executes a write and waits for the requested acknowledgement.
    ///
    /// # Errors
    /// The class of the failure is `Indeterminate` if the write may have been executed.
    pub async fn write(&self, write: Write) -> Outcome {
        self.start(write).await?.await
    }

    /// Appends a write to the log. Returns a future that waits for the requested acknowledgement. It does not need the
    /// content of the write any more.
    ///
    /// # Errors
    /// The write was rejected.
    pub async fn start(&self, write: Write) -> Result<BoxFuture<'static, Outcome>, Failure> {
        let ack = write.ack;
        let deadline = write.deadline;
        let full = |_| {
            let text = "too many writes are waiting for the archive; try again later, or use another level";
            Failure::new(Code::Overloaded, Class::NotExecuted, text)
        };
        let place = || Arc::clone(&self.archive_waits).try_acquire_owned().map_err(full);
        let place = (write.ack == Ack::Archived).then(place).transpose()?;
        let permit = self.admit(&write)?;
        let (store, epoch) = self.until_ready(write.bytes()).await?;
        check_deadline(deadline, Instant::now())?;
        let appended = match self.append_one(store, epoch, &write) {
            Ok((position, results)) => {
                Appended { position, epoch, deadline, results, may_be_lost: write.may_be_lost, _permit: permit }
            }
            Err(rejected) => return Err(self.explain(rejected).await),
        };
        let service = self.clone();
        let acknowledged = async move {
            let written = service.until_acknowledged(appended, ack).await?;
            if place.is_some() {
                service.until_archived(&written.position, epoch, deadline).await?;
            }
            Ok(written)
        };
        Ok(acknowledged.boxed())
    }

    /// Waits until a committed write is archived.
    async fn until_archived(&self, position: &Position, epoch: Epoch, deadline: Instant) -> Result<(), Failure> {
        let why = tokio::select! {
            biased;
            reached = self.archived.reached(position.lsn) => match reached {
                Ok(_) => return Ok(()),
                Err(_) => "the node is stopping",
            },
            () = self.driver.until_role_ends(epoch) => "this node is no longer the primary",
            () = tokio::time::sleep_until(deadline) => "it was not archived in time",
        };
        Err(unknown(position, why))
    }

    /// Appends writes to the log, in their order. Returns a result for each. [`Service::explain`] returns the failure of a
    /// rejected write.
    pub async fn append(&self, writes: Vec<Write>) -> Vec<Result<Appended, Rejected>> {
        let admitted: Vec<_> = writes.into_iter().map(|w| self.admit(&w).map(|permit| (w, permit))).collect();
        let bytes = admitted.iter().flatten().map(|(write, _)| write.bytes()).sum();
        let ready = self.until_ready(bytes).await;
        let now = Instant::now();
        let append = |admitted: Result<(Write, _), Failure>| {
            let (write, permit) = admitted?;
            let (store, epoch) = ready.clone()?;
            check_deadline(write.deadline, now)?;
            // This rarely blocks: only if the log's buffers are full, or if a transaction reads tables.
            let (position, results) = self.append_one(store, epoch, &write)?;
            let Write { deadline, may_be_lost, .. } = write;
            Ok(Appended { position, epoch, deadline, results, may_be_lost, _permit: permit })
        };
        admitted.into_iter().map(append).collect()
    }

    /// Checks a write without looking at the data, and counts it as waiting.
    fn admit(&self, write: &Write) -> Result<OwnedSemaphorePermit, Failure> {
        if write.batch.is_empty() && !write.has_results() {
            return Err(Failure::bad("the write contains no operation"));
        }
        if write.ack == Ack::Archived && !self.archiving {
            return Err(Failure::new(
                Code::NoRepository,
                Class::NeverRetry,
                "the server has no repository, so it cannot acknowledge a write as archived; use another level",
            ));
        }
        self.reserve(write.bytes())
    }

    /// Counts a write of this size as waiting, until the permit is dropped.
    pub(super) fn reserve(&self, bytes: usize) -> Result<OwnedSemaphorePermit, Failure> {
        let full =
            |_| Failure::new(Code::Overloaded, Class::NotExecuted, "too many writes are waiting; try again shortly");
        let kib = (bytes / 1024 + 1).max(WRITE_KIB_MIN);
        let permit = Arc::clone(&self.writes).try_acquire_many_owned(u32::try_from(kib).unwrap_or(u32::MAX));
        permit.map_err(full)
    }

    /// Waits until this node can append writes of this size. Returns the store and the epoch.
    pub(crate) async fn until_ready(&self, bytes: usize) -> Result<(&Arc<Store>, Epoch), Failure> {
        let (store, epoch, _) = self.writable().await?;
        // If flush and compaction cannot keep up, delay all writes a little, so that none has to stop.
        let wait = store.pace(bytes);
        if !wait.is_zero() {
            tokio::time::sleep(wait).await;
        }
        self.until_replicas_allow(epoch, bytes).await?;
        self.until_archive_allows(store, epoch, bytes).await?;
        Ok((store, epoch))
    }

    /// Waits until everything that is acknowledged now is archived.
    ///
    /// # Errors
    /// There is no repository, this node is not the primary, or the wait takes longer than `timeout`.
    pub async fn wait_archived(&self, timeout: Duration) -> Result<Lsn, Failure> {
        if !self.archiving {
            return Err(Failure::new(Code::NoRepository, Class::NeverRetry, "no repository is configured"));
        }
        let (store, _, _) = self.driver.require_primary()?;
        let target = store.committed().get().max(self.driver.acknowledged().get());
        match tokio::time::timeout(timeout, self.archived.reached(target)).await {
            Ok(Ok(at)) => Ok(at),
            _ => Err(Failure::new(
                Code::Archive,
                Class::NotExecuted,
                format!("the archive has reached LSN {}, not yet {target}; see `mainstay status`", self.archived.get()),
            )),
        }
    }
}
