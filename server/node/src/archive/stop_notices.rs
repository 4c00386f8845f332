//! What the members of a cluster tell each other when they stop, so that each knows which writes it must find in the repository.
//!
//! The log of a replica can end with writes that were never acknowledged, and will never be archived. Only their primary knows which.
//! A node asks the others after its driver has ended, and before it closes its port for peers. So of two nodes that stop, in any
//! order, one reaches the other.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use mainstay_engine::Lsn;
use mainstay_engine::store::Store;
use mainstay_replication::core::LogEnd;
use mainstay_replication::driver::{Driver, RoleName};
use mainstay_tasks::spawn_blocking;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::host::{PeerClient, StopAnswer, StopNotice};
use crate::service::Service;

/// Maximum wait for a primary that stops, too, and tries to hand over first.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum wait for the other members if this node needs no answer from them.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(1);

/// The stages of a node's stop, and what it has heard from the other members.
#[derive(Debug, Default)]
pub struct StopNotices {
    /// The deadline for the last uploads. Set if a signal stops this node.
    pub(crate) deadline: OnceLock<Instant>,
    /// Canceled when the driver has ended, so that nothing more is acknowledged.
    pub(crate) driver_ended: CancellationToken,
    /// Canceled when the other members have been asked. The port for peers closes only then.
    pub(crate) announced: CancellationToken,
    heard: Mutex<StopAnswer>,
}

/// Returns the last epoch that this process has led, and the last LSN that it has acknowledged or inherited.
fn own_acknowledged(driver: &Driver, service: &Service) -> Option<LogEnd> {
    let role = service.acks.roles(driver).into_iter().next()?;
    let lsn = service.acks.last(driver.store()?).max(role.epoch_start.prev());
    Some(LogEnd { epoch: role.epoch, lsn })
}

/// Whether a store has a record, in its log or in its tables.
fn has_record(store: &Store, LogEnd { epoch, lsn }: LogEnd) -> bool {
    if lsn <= store.log().start().lsn {
        let later_epoch = store.tree().epoch_history().into_iter().find(|later| later.epoch > epoch);
        return later_epoch.is_none_or(|later| lsn < later.lsn);
    }
    store.log().position_at(lsn).is_ok_and(|own| own.is_some_and(|own| own.epoch == epoch))
}

impl StopNotices {
    /// Returns what the other members have said, together.
    pub(super) fn heard(&self) -> StopAnswer {
        *self.heard.lock()
    }

    fn note(&self, answer: StopAnswer) {
        let mut heard = self.heard.lock();
        heard.keeps_log |= answer.keeps_log;
        heard.acknowledged = heard.acknowledged.max(answer.acknowledged);
    }

    /// Returns the last record in this node's log that may have been acknowledged.
    pub(super) fn last_acknowledged(&self, store: &Store, service: &Service) -> Lsn {
        let last = store.log().last();
        match self.heard().acknowledged {
            Some(known) if known.epoch >= last.epoch => known.lsn.max(service.acks.last(store)).min(last.lsn),
            _ => last.lsn,
        }
    }

    /// Tells the other members that this node stops, and collects their answers. Call this after the driver has ended.
    pub(crate) async fn announce(&self, driver: &Driver, service: &Service, peers: &dyn PeerClient) {
        let Some(store) = driver.store() else { return };
        let last = store.log().last();
        let notice = StopNotice {
            timeline: store.identity().timeline,
            last: LogEnd { epoch: last.epoch, lsn: last.lsn },
            acknowledged: own_acknowledged(driver, service),
        };
        self.note(StopAnswer { keeps_log: false, acknowledged: notice.acknowledged });
        let cluster = driver.cluster();
        let members = cluster.configuration.iter().flat_map(|c| c.all_members());
        let others = members.filter(|member| member.node != driver.me() && member.part.has_data());
        let mut answers: FuturesUnordered<_> = others.map(|member| peers.announce_stop(&member.addr, notice)).collect();
        let began = Instant::now();
        while !self.heard().keeps_log {
            let is_informed = self.heard().acknowledged.is_some_and(|known| known.epoch >= driver.promise().epoch);
            let end = began + if is_informed { DELIVERY_TIMEOUT } else { ANSWER_TIMEOUT };
            match timeout_at(end, answers.next()).await {
                // Without an answer, this node checks more than it might have to.
                Ok(Some(answer)) => self.note(answer.unwrap_or_default()),
                Ok(None) | Err(_) => return,
            }
        }
    }

    /// Answers a member that stops.
    pub async fn answer(&self, driver: &Driver, service: &Service, notice: StopNotice) -> StopAnswer {
        let Some(store) = driver.store().filter(|store| store.identity().timeline == notice.timeline) else {
            return StopAnswer::default();
        };
        self.note(StopAnswer { keeps_log: false, acknowledged: notice.acknowledged });
        if driver.role().borrow().role == RoleName::Primary {
            if self.deadline.get().is_none() && !self.driver_ended.is_cancelled() {
                let store = Arc::clone(store);
                let keeps_log = spawn_blocking(move || has_record(&store, notice.last)).await.unwrap_or(false);
                return StopAnswer { keeps_log, acknowledged: None };
            }
            if timeout(ANSWER_TIMEOUT, self.driver_ended.cancelled()).await.is_err() {
                return StopAnswer::default();
            }
        }
        StopAnswer { keeps_log: false, acknowledged: own_acknowledged(driver, service) }
    }
}
