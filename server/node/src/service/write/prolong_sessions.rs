//! Carries the sessions of exactly-once writes over a step of the cluster's clock.
//!
//! A session expires an hour after its write, by the time of the cluster. A client that retries has not waited for the time that
//! a step skips, so all sessions must last that much longer. That must be committed before any node learns of the new time.

use std::time::Duration;

use mainstay_engine::batch::{Batch, Keyspace};
use mainstay_engine::store::{Newest, RenewedSession, Store, WriteId};
use mainstay_engine::value::Value;
use mainstay_engine::{CommitTs, Epoch, Error};
use mainstay_tasks::block_in_place;

use super::execute::results_key;
use crate::service::{Failure, RoleChecks, Service};

/// Maximum number of sessions that one record renews. Other writers wait while they are read.
const RECORD_SESSIONS: usize = 512;

/// Makes new sessions last longer until it is dropped.
#[derive(Debug)]
pub(crate) struct SessionExtensionGuard<'a>(&'a Store);

impl Drop for SessionExtensionGuard<'_> {
    fn drop(&mut self) {
        self.0.prolong_sessions(Duration::ZERO);
    }
}

impl Service {
    /// Lets all sessions last for an hour after the clock has skipped this time. Keep the result until it has.
    pub(crate) async fn prolong_sessions<'a>(
        &self,
        store: &'a Store,
        epoch: Epoch,
        skipped: Duration,
    ) -> Result<SessionExtensionGuard<'a>, Failure> {
        store.prolong_sessions(skipped);
        let extension = SessionExtensionGuard(store);
        let mut next = (!skipped.is_zero()).then_some(0);
        while let Some(first) = next {
            let renew = |newest: &Newest| renew(newest, first, store.session_expiry(newest.time()));
            let done = block_in_place(|| store.transact(WriteId::default(), epoch, renew));
            let done = done.map_err(Failure::of_append)?;
            tokio::select! {
                biased;
                () = self.driver.until_role_ends(epoch) => return Err(Failure::epoch_ended()),
                applied = store.applied().reached(done.depends_on) => applied.map_err(|_| Failure::epoch_ended())?,
            };
            next = done.result;
        }
        Ok(extension)
    }
}

/// Returns a batch that renews some sessions from `first` on with their results, and the session with which to continue.
fn renew(newest: &Newest, first: u64, expiry: CommitTs) -> Result<(Option<Batch>, Option<u64>), Error> {
    let mut batch = Batch::new();
    let sessions = newest.renew_sessions(first, RECORD_SESSIONS, expiry, &mut batch)?;
    for &RenewedSession { session, written } in &sessions {
        let key = results_key(session);
        // Older results belong to an earlier write of the session.
        if let Some(found) = newest.get(Keyspace::SYSTEM, &key)?.filter(|found| found.lsn >= written) {
            batch.put_with(
                Keyspace::SYSTEM,
                &key,
                &Value { expiry: Some(expiry), ..Value::decode(&found.envelope)? },
            )?;
        }
    }
    Ok(((!batch.is_empty()).then_some(batch), sessions.last().and_then(|last| last.session.checked_add(1))))
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "these tests use real files")]
mod tests {
    use mainstay_engine::limits::SESSION_IDLE_US;
    use mainstay_engine::store::Identity;
    use mainstay_engine::{ClusterId, Env, Options, TimelineId};

    use super::*;

    #[test]
    fn old_and_new_sessions_keep_their_results_for_an_hour_after_a_step() {
        let dir = tempfile::tempdir().unwrap();
        let identity = Identity { cluster: ClusterId(1), timeline: TimelineId(1) };
        let store = Store::create(Env::real(), dir.path(), &Options::default(), identity).unwrap();
        let write = |session| {
            let id = WriteId { session, sequence: 3, request: session ^ 7 };
            (id, store.append_as(id, Epoch(0), &Batch::new(), &[]).unwrap().lsn)
        };
        let stored = |id: WriteId| {
            let look = |newest: &Newest| Ok((None::<Batch>, newest.last_write(id.session)?));
            store.transact(WriteId::default(), Epoch(0), look).unwrap().result.map(|(id, at)| (id, at.lsn))
        };
        let mut written: Vec<_> = (1..=RECORD_SESSIONS as u64 + 1).chain([u64::MAX]).map(write).collect();
        // The second step finds results that were renewed before.
        for new in [1000, 1001] {
            let skipped = 5 * SESSION_IDLE_US;
            store.prolong_sessions(Duration::from_micros(skipped));
            let mut next = Some(0);
            while let Some(first) = next {
                let renew = |newest: &Newest| renew(newest, first, store.session_expiry(newest.time()));
                next = store.transact(WriteId::default(), Epoch(0), renew).unwrap().result;
            }
            written.push(write(new));
            store.set_time(CommitTs(store.time().0 + skipped + SESSION_IDLE_US / 2));
            drop(SessionExtensionGuard(&store));
            written.iter().for_each(|&(id, lsn)| assert_eq!(stored(id), Some((id, lsn))));
        }
        store.set_time(CommitTs(store.time().0 + SESSION_IDLE_US));
        assert!(written.iter().all(|(id, _)| stored(*id).is_none()));
    }
}
