//! Gives up the old versions of keys before the history window has passed, to free their disk space.
//!
//! The request is a key in the system keyspace, and its version is the oldest LSN that stays readable. So it reaches nodes
//! that are down now, and releases that do not know the key ignore it.

use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::Lsn;
use mainstay_engine::batch::{Batch, Keyspace};
use mainstay_engine::space::Room;
use mainstay_engine::store::Store;
use mainstay_engine::tree::View;
use mainstay_engine::value::Value;
use mainstay_tasks::{block_in_place, blocking};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::system_keys::SystemKey;
use super::{Code, Failure, RetryClass, RoleChecks, Service};
use crate::events::{EventLog, Kind};

const KEY: &[u8] = &[SystemKey::DropHistory as u8];
/// Time between two checks for a request, or for the end of the work.
const INTERVAL: Duration = Duration::from_millis(250);
const COMMIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time that a caller waits for this node to free the space. The work continues afterward.
const WORK_TIMEOUT: Duration = Duration::from_secs(60);

impl Service {
    /// Asks all nodes to give up their history. Returns the oldest LSN that stays readable, once the request is committed.
    ///
    /// # Errors
    /// This node is not the primary, or the outcome is unknown.
    pub async fn drop_history(&self) -> Result<Lsn, Failure> {
        let epoch = self.until_writable().await?.epoch;
        let store = Arc::clone(self.driver.require_store()?);
        let mut batch = Batch::new();
        batch.put_with(Keyspace::SYSTEM, KEY, &Value::plain(b"")).map_err(mainstay_engine::Error::from)?;
        // Deletes may have used up their part of the reserve.
        let appended = block_in_place(|| store.append_urgent(epoch, &batch));
        let lsn = appended.map_err(Failure::of_append)?.lsn;
        let is_committed = tokio::select! {
            biased;
            () = self.driver.until_role_ends(epoch) => false,
            applied = timeout(COMMIT_TIMEOUT, store.applied().reached(lsn)) => matches!(applied, Ok(Ok(_))),
        };
        let text = "the request to drop the history is not committed, but may still be; it is safe to repeat it";
        if is_committed { Ok(lsn) } else { Err(Failure::new(Code::Indeterminate, RetryClass::Indeterminate, text)) }
    }

    /// Gives up this node's history before `lsn` if its disk is nearly full, and waits for the space.
    pub(crate) async fn drop_history_if_full(&self, lsn: Lsn) {
        if let Some(store) = self.driver.store()
            && block_in_place(|| store.space().room) != Room::Enough
        {
            let _ = timeout(WORK_TIMEOUT, drop_before(store, lsn, &self.events)).await;
        }
    }

    /// Carries out the requests of [`Service::drop_history`] on this node, until `end` is canceled.
    pub async fn drop_history_on_request(self, end: CancellationToken) {
        end.run_until_cancelled(self.follow_requests()).await;
    }

    async fn follow_requests(&self) {
        let mut checked = Lsn::ZERO;
        loop {
            mainstay_tasks::periodic::wait(INTERVAL).await;
            let Some(store) = self.driver.store().filter(|store| store.applied().get() > checked) else { continue };
            let applied = store.applied().get();
            let read = Arc::clone(store);
            // Reads of clients and the scrub report a table that cannot be read.
            let Ok(request) = blocking(move || read.get(Keyspace::SYSTEM, KEY)).await else { continue };
            checked = applied;
            if let Some(request) = request {
                drop_before(store, request.lsn, &self.events).await;
            }
        }
    }
}

/// Returns the LSN before which an operator has given up the history of `view`, or zero. Tables may still have some of it.
pub(super) fn dropped_before(view: &View) -> Result<Lsn, mainstay_engine::Error> {
    Ok(view.get(Keyspace::SYSTEM, KEY)?.map_or(Lsn::ZERO, |request| request.lsn.min(view.history_floor().lsn)))
}

async fn drop_before(store: &Store, lsn: Lsn, events: &EventLog) {
    if store.dropped_history() >= lsn {
        return;
    }
    store.drop_history(lsn);
    events.emit(
        Kind::HistoryDropped,
        format!("this node gives up the history before LSN {lsn}, as an operator requested"),
    );
    while store.dropped_history() < lsn {
        sleep(INTERVAL).await;
    }
}
