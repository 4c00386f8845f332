//! A write as a client requests it: its operations, its conditions, and what it waits for.

use std::ops::Range;
use std::time::Duration;

use mainstay_engine::batch::{Batch, Condition, Expect, Keyspace};
use mainstay_engine::store::WriteId;
use mainstay_engine::value::Value;
use mainstay_engine::{CommitTs, Error, KeyRange, Lsn, expiry};
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::ranges::ScannedRange;
use super::{AckLevel, AdmissionRequest, WriteSource};
use crate::service::metadata::PortableMetadata;
use crate::service::traffic::OperationKeys;
use crate::service::{Failure, lease};

/// Maximum wait for an acknowledgement if the client does not set a timeout.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum timeout that a client can set.
const TIMEOUT_MAX: Duration = Duration::from_hours(24);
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

/// Everything that decides when a write is acknowledged.
#[derive(Clone, Copy, Debug)]
pub(super) struct AckTerms {
    pub(super) ack: Ack,
    /// Whether mode `async` with `max_lag` may acknowledge before the commit. Locks and users must survive a failover.
    pub(super) may_be_lost: bool,
    /// Whether the client waits until no failover can lose the write, in every mode.
    pub(super) waits_for_replicas: bool,
}

impl AckTerms {
    /// The write waits for its commit, also in mode `async` with `max_lag`.
    pub(super) const COMMIT: Self = Self { ack: Ack::Committed, may_be_lost: false, waits_for_replicas: false };

    /// Returns the level of a write that has waited for all that its client has requested.
    pub(super) const fn level(self) -> AckLevel {
        match self.ack {
            Ack::Local => AckLevel::Local,
            Ack::Committed if self.waits_for_replicas => AckLevel::Replicated,
            Ack::Committed => AckLevel::Committed,
            Ack::Archived => AckLevel::Archived,
        }
    }
}

/// A condition for executing a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Precondition {
    /// A key has this state.
    Key(Condition),
    /// A range is unchanged.
    Range(ScannedRange),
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
    /// Deletes all keys of a range.
    DeleteRange(KeyRange<&'a [u8]>),
}

impl<'a> Operation<'a> {
    /// Returns the keys that the operation changes.
    #[inline]
    #[must_use]
    pub const fn keys(self) -> OperationKeys<'a> {
        match self {
            Self::Put(key, ..)
            | Self::PutLeased(key, ..)
            | Self::Rewrite { key, .. }
            | Self::Increment(key, _)
            | Self::Delete(key) => OperationKeys::Key(key),
            Self::DeleteRange(range) => OperationKeys::Range(range),
        }
    }

    /// Returns the size of its keys and its value, in bytes.
    #[inline]
    #[must_use]
    pub fn bytes(self) -> usize {
        match self {
            Self::Put(key, value, _) | Self::PutLeased(key, value, _) | Self::Rewrite { key, value, .. } => {
                key.len() + value.len()
            }
            Self::Increment(key, _) | Self::Delete(key) => key.len(),
            Self::DeleteRange(range) => range.start.len() + range.end.key().map_or(0, <[u8]>::len),
        }
    }
}

/// Returns the moment when a client with this timeout stops waiting. `None` means the default timeout.
#[must_use]
pub fn deadline(timeout: Option<Duration>) -> Instant {
    deadline_after(Instant::now(), timeout)
}

/// Returns the [`deadline`] of a request that arrived at the given moment.
#[must_use]
pub fn deadline_after(arrived: Instant, timeout: Option<Duration>) -> Instant {
    arrived + timeout.unwrap_or(TIMEOUT).min(TIMEOUT_MAX)
}

#[derive(Debug)]
pub(super) struct Increment {
    pub(super) key: Vec<u8>,
    pub(super) by: i64,
}

#[derive(Debug)]
pub(super) struct Rewrite {
    /// Where key and value are in [`Write::rewritten`].
    pub(super) key: Range<usize>,
    pub(super) value: Range<usize>,
    pub(super) expiry: Option<CommitTs>,
    pub(super) metadata: PortableMetadata,
}

/// What the operations of a write return; see [`super::AcknowledgedWrite`].
#[derive(Debug, Default)]
pub(super) struct OperationResults {
    pub(super) incremented: Vec<i64>,
    pub(super) skipped: Vec<u32>,
}

/// A write request.
#[derive(Debug)]
pub struct Write {
    source: WriteSource,
    only_deletes: bool,
    pub(in crate::service) batch: Batch,
    pub(in crate::service) conditions: Vec<Precondition>,
    pub(super) increments: Vec<Increment>,
    pub(super) rewrites: Vec<Rewrite>,
    rewritten: Vec<u8>,
    pub(super) terms: AckTerms,
    /// When the client stops waiting. The write is not executed after that.
    pub(super) deadline: Instant,
    pub(super) id: WriteId,
    pub(super) unanswered: u32,
    /// Set if the write deletes a range: who has sent it.
    pub(super) range_deleter: Option<String>,
}

impl Write {
    /// Creates a write without operations. If `id` contains a session, the write is executed only once, even if the
    /// client sends it several times. See [`deadline`].
    #[must_use]
    pub fn new(conditions: Vec<Precondition>, ack: Ack, deadline: Instant, id: WriteId) -> Self {
        let mut write = Self {
            source: WriteSource::Client,
            only_deletes: true,
            batch: Batch::new(),
            conditions: Vec::new(),
            increments: Vec::new(),
            rewrites: Vec::new(),
            rewritten: Vec::new(),
            terms: AckTerms { ack, may_be_lost: ack == Ack::Committed, waits_for_replicas: false },
            deadline,
            id,
            unanswered: 0,
            range_deleter: None,
        };
        for condition in &conditions {
            match condition {
                Precondition::Key(Condition { key, expect, .. }) => match expect {
                    Expect::Exists => write.note(b'e', key, b""),
                    Expect::Absent => write.note(b'a', key, b""),
                    Expect::Version(lsn) => write.note(b'v', key, &lsn.0.to_le_bytes()),
                    Expect::Value(value) => write.note(b'=', key, value),
                },
                Precondition::Range(ScannedRange { range, lsn, keys }) => {
                    write.note(b's', &range.start, range.end.encoded());
                    write.note(b'n', &lsn.0.to_le_bytes(), &keys.to_le_bytes());
                }
            }
        }
        write.conditions = conditions;
        write
    }

    /// Lets the acknowledgement wait until no failover can lose the write.
    pub fn wait_for_replicas(&mut self) {
        let ack = if self.terms.ack == Ack::Local { Ack::Committed } else { self.terms.ack };
        self.terms = AckTerms { ack, may_be_lost: false, waits_for_replicas: true };
    }

    /// Keeps mode `async` with `max_lag` from acknowledging the write before its commit.
    pub(in crate::service) const fn forbid_early_ack(&mut self) {
        self.terms.may_be_lost = false;
    }

    /// Says how many earlier attempts of this write may still be on their way. If the data refuses this one, they are never executed.
    pub const fn set_unanswered(&mut self, attempts: u32) {
        self.unanswered = attempts;
    }

    /// Says who has sent the write, for the event of a range delete. Call this after the last operation was added.
    pub fn set_caller(&mut self, describe: impl FnOnce() -> String) {
        self.range_deleter = self.range_deleter.take().map(|_| describe());
    }

    /// Creates a write that changes users or tokens.
    pub(crate) fn of_users(batch: Batch) -> Self {
        let write = Self::new(Vec::new(), Ack::Committed, deadline(None), WriteId::default());
        // A revoked token must not return with a failover.
        Self { source: WriteSource::Users, batch, terms: AckTerms::COMMIT, ..write }
    }

    /// Also replaces a system key. The write fails with `LEASE_GONE` if that no longer has this version.
    pub(crate) fn replace_system_key(&mut self, key: &[u8], version: Lsn, value: &Value<'_>) -> Result<(), Error> {
        let condition = Condition { keyspace: Keyspace::SYSTEM, key: key.to_vec(), expect: Expect::Version(version) };
        self.conditions.push(Precondition::Key(condition));
        Ok(self.batch.put_with(Keyspace::SYSTEM, key, value).map(drop)?)
    }

    /// Adds a part of the request to its fingerprint. Nodes store it, so the same request must always get the same one. Times to
    /// live do not count: a client may shorten them with each attempt.
    fn note(&mut self, kind: u8, key: &[u8], value: &[u8]) {
        if self.id.session != 0 {
            let parts = [&[kind][..], key, value];
            self.id.request = parts.iter().fold(self.id.request, |sum, part| xxh3_64_with_seed(part, sum)).max(1);
        }
    }

    /// Whether the write has operations that read the current values.
    pub(super) const fn has_results(&self) -> bool {
        !self.increments.is_empty() || !self.rewrites.is_empty()
    }

    /// Returns the key or the value of a [`Rewrite`].
    pub(super) fn rewritten(&self, part: &Range<usize>) -> &[u8] {
        &self.rewritten[part.clone()]
    }

    /// Returns the keys of users that the write reads first.
    pub(super) fn read_keys(&self) -> impl Iterator<Item = &[u8]> {
        let conditions = self.conditions.iter().filter_map(|condition| match condition {
            Precondition::Key(Condition { keyspace: Keyspace::USER, key, .. }) => Some(&**key),
            _ => None,
        });
        let rewrites = self.rewrites.iter().map(|rewrite| self.rewritten(&rewrite.key));
        conditions.chain(rewrites).chain(self.increments.iter().map(|increment| &*increment.key))
    }

    pub(super) fn ranges(&self) -> impl Iterator<Item = &ScannedRange> {
        self.conditions.iter().filter_map(|condition| match condition {
            Precondition::Range(range) => Some(range),
            Precondition::Key(_) => None,
        })
    }

    pub(super) fn admission_request(&self) -> AdmissionRequest {
        let rewrites = self.rewrites.iter().map(|r| r.key.len() + r.value.len() + r.metadata.fields.len());
        let increments = self.increments.iter().map(|increment| increment.key.len());
        let bytes = self.batch.encoded_len() + rewrites.chain(increments).sum::<usize>();
        let mut admission = AdmissionRequest::new(self.source, bytes, self.deadline);
        admission.needs_archive = self.terms.ack == Ack::Archived;
        admission.is_empty = self.batch.is_empty() && !self.has_results();
        admission.only_deletes = self.only_deletes;
        admission.id = self.id;
        admission
    }

    /// Allocates memory for rewrites whose keys and values have these sizes, so that adding them copies nothing twice.
    pub(crate) fn reserve_rewrites(&mut self, sizes: impl Iterator<Item = usize> + Clone) {
        self.rewrites.reserve(sizes.clone().count());
        self.rewritten.reserve(sizes.sum());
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
            Operation::DeleteRange(range) => self.note(b'r', range.start, range.end.encoded()),
        }
        self.only_deletes &= matches!(op, Operation::Delete(_) | Operation::DeleteRange(..));
        let after = |ttl: Duration| CommitTs(now.0.saturating_add(u64::try_from(ttl.as_micros()).unwrap_or(u64::MAX)));
        let added = match op {
            Operation::Put(key, data, ttl) => {
                expiry::put_value(&mut self.batch, key, &Value { expiry: ttl.map(after), metadata: &[], data })
            }
            Operation::Rewrite { key, value, ttl, lease, fields } => {
                let malformed =
                    |_| Failure::bad("the metadata of a put is not a list of fields; pass it as it was read");
                let metadata = PortableMetadata { lease, ..PortableMetadata::of(fields).map_err(malformed)? };
                let [key, value] = [key, value].map(|part| {
                    self.rewritten.extend_from_slice(part);
                    self.rewritten.len() - part.len()..self.rewritten.len()
                });
                self.rewrites.push(Rewrite { key, value, expiry: ttl.map(after), metadata });
                Ok(())
            }
            Operation::PutLeased(key, value, lease) => lease::put(self, key, value, lease),
            Operation::Increment(key, by) => {
                if self.increments.len() >= INCREMENTS_MAX {
                    let text = format!("a write can have at most {INCREMENTS_MAX} increments; use several writes");
                    return Err(Failure::limit_exceeded(text));
                }
                self.increments.push(Increment { key: key.to_vec(), by });
                Ok(())
            }
            Operation::Delete(key) => self.batch.delete(key).map(drop),
            Operation::DeleteRange(range) => {
                self.range_deleter.get_or_insert_with(|| "a client".to_owned());
                self.batch.delete_range_in(Keyspace::USER, range).map(drop)
            }
        };
        added.map_err(|e| Failure::limit_exceeded(e.to_string()))
    }
}
