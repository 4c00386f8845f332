//! Exactly-once writes: a write that a client sends again gets the result of the first attempt.
//!
//! The store keeps the last write of each session, and a transaction finds it there. So that plain writes need no
//! transaction, this module caches the sequence numbers of recent sessions.
//!
//! A refused write stores nothing, unless an earlier attempt of it may still arrive. Then it stores a [`fence`].

use std::sync::Arc;

use foldhash::HashMap;
use mainstay_engine::batch::Batch;
use mainstay_engine::store::{Newest, Store, WriteId};
use mainstay_engine::{Epoch, Position};
use parking_lot::Mutex;

use crate::service::{Abort, Failure};

/// Number of sessions in memory at which the idle ones are removed.
const SESSIONS_MAX: usize = 1 << 16;

#[derive(Debug, Default)]
pub(super) struct RecentSessions(Mutex<HashMap<u64, Arc<LastWrite>>>);

/// A session's last write, if it is known.
type LastWrite = Mutex<Option<KnownWrite>>;

#[derive(Debug)]
struct KnownWrite {
    /// The write is the last one only in this epoch, because another primary may have executed later ones.
    epoch: Epoch,
    sequence: u64,
}

/// Whether the log may already contain a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AttemptKind {
    First,
    /// The log may contain the write. [`earlier_attempt`] finds out.
    Unknown,
}

impl RecentSessions {
    /// Calls `append`, which must succeed only if `id` is then the last write of its session in the log.
    pub(super) fn append<T, E>(
        &self,
        epoch: Epoch,
        id: WriteId,
        append: impl FnOnce(AttemptKind) -> Result<T, E>,
    ) -> Result<T, E> {
        if id.session == 0 {
            return append(AttemptKind::First);
        }
        let session = self.get(id.session);
        // Hold the lock until the write is in the log, so that a concurrent retry finds it there. Each session has its
        // own lock, because `append` may wait for a disk.
        let mut last = session.lock();
        let is_first = last.take().is_some_and(|known| known.epoch == epoch && known.sequence < id.sequence);
        let appended = append(if is_first { AttemptKind::First } else { AttemptKind::Unknown })?;
        *last = Some(KnownWrite { epoch, sequence: id.sequence });
        Ok(appended)
    }

    fn get(&self, session: u64) -> Arc<LastWrite> {
        let mut sessions = self.0.lock();
        if sessions.len() >= SESSIONS_MAX {
            sessions.retain(|_, session| Arc::strong_count(session) > 1);
        }
        Arc::clone(sessions.entry(session).or_default())
    }
}

/// Whether an earlier attempt has appended a write.
pub(super) fn is_in_log(store: &Store, epoch: Epoch, id: WriteId) -> bool {
    let look = |newest: &Newest| Ok((None::<Batch>, matches!(earlier_attempt(newest, id, 0), Ok(Some(_)))));
    id.session != 0 && store.transact(WriteId::default(), epoch, look).is_ok_and(|looked| looked.result)
}

/// Returns the ID under which a refusal is stored, so that the attempts with fewer than `unanswered` unanswered ones before them
/// are never executed. Earlier releases take it for another write with the same number, and also refuse them.
pub(super) fn fence(id: WriteId, unanswered: u32) -> WriteId {
    WriteId { request: id.request ^ u64::from(unanswered), ..id }
}

/// Returns the position of a write if the log contains it. Refuses the write if its session has a later one, another one
/// with this number, or a [`fence`] against this attempt.
pub(super) fn earlier_attempt(newest: &Newest, id: WriteId, unanswered: u32) -> Result<Option<Position>, Abort> {
    let text = match newest.last_write(id.session)? {
        Some((last, position)) if last.sequence == id.sequence => {
            // Earlier releases stored no fingerprint.
            if last.request == id.request || last.request == 0 || id.request == 0 {
                return Ok(Some(position));
            }
            match u32::try_from(last.request ^ id.request) {
                // The client has missed the refusal, and still waits for an answer.
                Ok(fenced) if unanswered >= fenced => return Ok(None),
                Ok(_) => {
                    "this attempt of a write arrived after a later one was refused; it was not executed".to_owned()
                }
                Err(_) => format!(
                    "a session sent two different writes with the number {}, and this one was not executed; each client, \
                     thread and process needs a session of its own",
                    id.sequence
                ),
            }
        }
        Some((last, _)) if last.sequence > id.sequence => {
            format!("write {} of a session arrived after write {}; it was not executed", id.sequence, last.sequence)
        }
        _ => return Ok(None),
    };
    Err(Abort::Refused(Failure { is_idempotency_conflict: true, ..Failure::bad(text) }))
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "these tests use real files")]
mod tests {
    use mainstay_engine::store::Identity;
    use mainstay_engine::{ClusterId, Env, Options, TimelineId};

    use super::*;
    use crate::service::{Code, RetryClass};

    /// Sends write `sequence` of a session.
    fn send(sessions: &RecentSessions, store: &Store, sequence: u64) -> Result<Position, Failure> {
        send_request(sessions, store, sequence, 1 << 40)
    }

    fn send_request(
        sessions: &RecentSessions,
        store: &Store,
        sequence: u64,
        request: u64,
    ) -> Result<Position, Failure> {
        let id = WriteId { session: 7, sequence, request };
        let epoch = store.log().last().epoch;
        let mut batch = Batch::new();
        batch.put(b"key", &sequence.to_le_bytes()).unwrap();
        sessions.append(epoch, id, |attempt| {
            if attempt == AttemptKind::First {
                return Ok(store.append_as(id, epoch, &batch, &[])?);
            }
            let done = store.transact(id, epoch, |newest| match earlier_attempt(newest, id, 0) {
                Ok(earlier) => Ok((earlier.is_none().then_some(&batch), Ok(earlier))),
                Err(Abort::Refused(failure)) => Ok((None, Err(failure))),
                Err(Abort::Store(e)) => Err(e),
            })?;
            Ok(done.result?.or(done.position).unwrap())
        })
    }

    #[test]
    fn a_write_that_is_sent_several_times_is_in_the_log_once() {
        let dir = tempfile::tempdir().unwrap();
        let identity = Identity { cluster: ClusterId(1), timeline: TimelineId(1) };
        let store = Store::create(Env::real(), dir.path(), &Options::default(), identity).unwrap();
        let sessions = RecentSessions::default();
        let copies: Vec<Position> = std::thread::scope(|s| {
            let threads: Vec<_> = (0..8).map(|_| s.spawn(|| send(&sessions, &store, 1).unwrap())).collect();
            threads.into_iter().map(|t| t.join().unwrap()).collect()
        });
        assert_eq!(copies.iter().map(|p| p.lsn).collect::<Vec<_>>(), [store.log().last().lsn; 8]);
        let second = send(&sessions, &store, 2).unwrap();
        assert_eq!(second.lsn, copies[0].lsn.next());
        // A delayed retry must not overwrite a later write.
        assert_eq!(send(&sessions, &store, 1).unwrap_err().code, Code::BadRequest);
        let other = |sessions| send_request(sessions, &store, 2, 9).map_err(|f| (f.code, f.class));
        assert_eq!(other(&sessions), Err((Code::BadRequest, RetryClass::NeverRetry)));

        store.set_committed(second.lsn);
        store.close().unwrap();
        drop(store);
        let store = Store::open(Env::real(), dir.path(), &Options::default()).unwrap();
        let again = send(&RecentSessions::default(), &store, 2).unwrap();
        assert_eq!((again.epoch, again.lsn, again.ts), (second.epoch, second.lsn, second.ts));
        let other = send_request(&RecentSessions::default(), &store, 2, 9).unwrap_err();
        assert_eq!((other.code, other.class), (Code::BadRequest, RetryClass::NeverRetry));
        assert_eq!(store.log().last(), second);
    }
}
