//! Exactly-once writes: a write that a client sends again is recognized by its session and sequence number.
//!
//! The record of such a write also stores its result, under the session in the system keyspace. So the result is
//! replicated, restored and cut off together with the write itself.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::{Newest, Store};
use crate::KeyRange;
use crate::batch::{Batch, Keyspace, SESSION};
use crate::codec::Cursor;
use crate::error::Result;
use crate::limits::SESSION_IDLE_US;
use crate::lsn::{Chain, CommitTs, Epoch, Lsn, Position};
use crate::tree::Found;
use crate::value::Value;

/// Names one write of one client. A session has one write in flight at a time, each with a higher sequence number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteId {
    /// The session; 0 for a write that is not exactly-once.
    pub session: u64,
    /// Number of the write within its session.
    pub sequence: u64,
    /// Fingerprint of the request, by which a repeated write is told from another one with the same number. 0 if unknown.
    pub request: u64,
}

impl WriteId {
    /// The operation that stores the result of this write; none without a session.
    pub(super) fn result(self, epoch: Epoch, ts: CommitTs, expiry: CommitTs) -> Result<Batch> {
        let mut batch = Batch::new();
        if self.session != 0 {
            let mut data = [0; 24];
            for (part, n) in data.as_chunks_mut().0.iter_mut().zip([self.sequence, epoch.0, ts.0]) {
                *part = n.to_le_bytes();
            }
            // Earlier versions ignore the metadata.
            let request = self.request.to_le_bytes();
            let metadata = if self.request == 0 { &[][..] } else { &request };
            batch.put_with(
                Keyspace::SYSTEM,
                &key(self.session),
                &Value { expiry: Some(expiry), metadata, data: &data },
            )?;
        }
        Ok(batch)
    }
}

pub(super) fn key(session: u64) -> [u8; 9] {
    let mut key = [SESSION; 9];
    key[1..].copy_from_slice(&session.to_be_bytes());
    key
}

/// Decodes the stored result of a session's last write.
pub(super) fn result(session: u64, found: &Found) -> Result<(WriteId, Position)> {
    let value = Value::decode(&found.envelope)?;
    let mut metadata = value.metadata.as_chunks().0.iter().map(|n| u64::from_le_bytes(*n));
    let request = metadata.next().unwrap_or(0);
    // A result that was renewed names the record of its write.
    let lsn = metadata.next().map_or(found.lsn, Lsn);
    let mut data = Cursor::new(value.data);
    let sequence = data.u64()?;
    let epoch = Epoch(data.u64()?);
    let ts = CommitTs(data.u64()?);
    data.finish()?;
    Ok((WriteId { session, sequence, request }, Position { epoch, lsn, chain: Chain::default(), ts }))
}

/// A session that the store remembers for longer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RenewedSession {
    /// The ID of the session.
    pub session: u64,
    /// The LSN of its last write.
    pub written: Lsn,
}

impl Newest {
    /// Adds to `batch` the results of up to `max` sessions from number `first` on, so that they last until `expiry`. Returns these
    /// sessions in ascending order, each with the LSN of its last write.
    ///
    /// # Errors
    /// As [`Store::get`], and `Limit` if the batch is full.
    pub fn renew_sessions(
        &self,
        first: u64,
        max: usize,
        expiry: CommitTs,
        batch: &mut Batch,
    ) -> Result<Vec<RenewedSession>> {
        let mut renewed = Vec::new();
        for entry in self.scan(Keyspace::SYSTEM, KeyRange::between(&key(first), &[SESSION + 1]), false).take(max) {
            let entry = entry?;
            let Some(session) = entry.key.last_chunk().map(|n| u64::from_be_bytes(*n)) else { continue };
            let found = Found { lsn: entry.lsn, envelope: entry.envelope };
            let (id, position) = result(session, &found)?;
            let metadata = [id.request, position.lsn.0].map(u64::to_le_bytes);
            let value =
                Value { expiry: Some(expiry), metadata: metadata.as_flattened(), ..Value::decode(&found.envelope)? };
            batch.put_with(Keyspace::SYSTEM, &entry.key, &value)?;
            renewed.push(RenewedSession { session, written: position.lsn });
        }
        Ok(renewed)
    }
}

impl Store {
    /// Returns when the store forgets a session that writes at `now`. It does not lock, so a transaction may call it.
    #[must_use]
    pub fn session_expiry(&self, now: CommitTs) -> CommitTs {
        let idle = SESSION_IDLE_US.saturating_add(self.session_extra_us.load(Ordering::SeqCst));
        CommitTs(now.0.saturating_add(idle))
    }

    /// Remembers the sessions that write from now on for `extra` longer than an hour. Use it with [`Newest::renew_sessions`] before
    /// the clock is set forward, and return to zero afterward.
    pub fn prolong_sessions(&self, extra: Duration) {
        self.session_extra_us.store(u64::try_from(extra.as_micros()).unwrap_or(u64::MAX), Ordering::SeqCst);
    }

    /// Returns a session's last write that is applied, and where it landed (without its chain hash). `None` if the session
    /// is new or has been idle for an hour.
    ///
    /// # Errors
    /// As [`Store::get`].
    pub fn last_write(&self, session: u64) -> Result<Option<(WriteId, Position)>> {
        // A result may be overwritten while a view reads it. In a transaction, nothing newer can be applied.
        let view = self.tree.view().with_later_records();
        view.get(Keyspace::SYSTEM, &key(session))?.map(|found| result(session, &found)).transpose()
    }
}
