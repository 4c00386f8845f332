//! What the failovers in mode `async` have lost. The cluster stores that, so that later primaries know it.
//!
//! A new primary knows only the bound at first. The lost records are counted when the former primary says where its log ends
//! \[I16\].

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::store::Store;
use mainstay_engine::{Epoch, EpochStartLsn, Lsn};
use mainstay_proto::typed::Role;
use mainstay_proto::v1;
use mainstay_replication::core::{LogEnd, UnplannedFailover};
use mainstay_replication::driver::{Driver, RoleName};
use mainstay_replication::rule::DiskId;
use mainstay_status::failover_loss_text;
use mainstay_status::max_lag::max_lag_message;
use mainstay_tasks::blocking;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::events::Kind;
use crate::host::Host;
use crate::service::system_keys::{SystemKey, read_json, write_json};
use crate::service::{Failure, RoleChecks};

const KEY: &[u8] = &[SystemKey::FailoverLosses as u8];
/// Maximum number of failovers that are kept. The event log has the older ones.
const LOSSES_MAX: usize = 5;
/// Time between two checks whether a former primary has returned.
const INTERVAL: Duration = Duration::from_millis(200);

/// What one failover has lost, or may have lost.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct LossRecord {
    /// The epoch that the failover began. The next two fields are its primary and its start time.
    epoch: u64,
    to_node: u64,
    time_us: u64,
    /// The former primary, and how far its log was on its disk at least.
    node: u64,
    disk: u64,
    durable: u64,
    max_lag_ms: u64,
    max_lag_bytes: u64,
    records: Option<u64>,
    is_set_back: bool,
}

impl LossRecord {
    fn new(
        host: &Host,
        driver: &Driver,
        epoch: Epoch,
        UnplannedFailover { from, max_lag, durable }: UnplannedFailover,
    ) -> Self {
        let v1::MaxLag { ms: max_lag_ms, bytes: max_lag_bytes } = max_lag_message(max_lag);
        Self {
            epoch: epoch.0,
            to_node: driver.me().0,
            time_us: host.now_us(),
            node: from.node.0,
            disk: from.disk.0,
            durable: durable.0,
            max_lag_ms,
            max_lag_bytes,
            ..Self::default()
        }
    }

    fn message(&self) -> v1::FailoverLoss {
        v1::FailoverLoss {
            node_id: self.node,
            max_lag: Some(v1::MaxLag { ms: self.max_lag_ms, bytes: self.max_lag_bytes }),
            records: self.records,
            set_back: self.is_set_back,
            to_node_id: self.to_node,
            time_us: self.time_us,
        }
    }

    const fn is_open(&self) -> bool {
        self.records.is_none() && !self.is_set_back
    }

    /// Counts the records that the former primary has beyond the history with these epochs. `fillers` are empty
    /// records, which do not count.
    fn measure(&mut self, end: LogEnd, fillers: &[Range<Lsn>], epochs: &[EpochStartLsn]) {
        // Records that it no longer has were not counted, and prove nothing [I16].
        self.is_set_back = end.lsn.0 < self.durable;
        let next = epochs.iter().find(|start| start.epoch > end.epoch).filter(|_| !self.is_set_back);
        self.records = next.map(|start| {
            let lost_fillers = fillers.iter().map(|run| run.end.0.saturating_sub(run.start.max(start.lsn).0));
            lost_fillers.fold(end.lsn.0.saturating_sub(start.lsn.prev().0), u64::saturating_sub)
        });
    }
}

/// The failovers that this node knows while it is the primary, the newest one first. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct FailoverLosses(Arc<Mutex<Vec<LossRecord>>>);

impl FailoverLosses {
    pub(super) fn add_to_status(&self, out: &mut v1::StatusResponse) {
        let all = self.0.lock();
        let mut messages = all.iter().map(LossRecord::message).filter(|_| out.role() == Role::Primary);
        let last = messages.next();
        let earlier = messages.filter(|loss| loss.records != Some(0)).collect();
        out.failover_loss = last;
        out.earlier_losses = earlier;
    }

    /// Records and measures failovers whenever this node is the primary.
    pub async fn follow(&self, host: &Host, driver: &Driver) {
        let mut role = driver.role();
        loop {
            let led = role.wait_for(|r| r.role == RoleName::Primary).await.map(|r| (r.epoch, r.epoch_start));
            let Ok((epoch, start)) = led else { return };
            let Some(store) = driver.store() else { return };
            let work = async {
                while let Err(error) = self.follow_epoch(host, driver, store, epoch, start).await {
                    tracing::debug!(%error, "cannot record what a failover has lost");
                    tokio::time::sleep(10 * INTERVAL).await;
                }
                std::future::pending().await
            };
            let own = driver
                .failover()
                .filter(|last| last.epoch == epoch)
                .map(|last| LossRecord::new(host, driver, epoch, last.failover));
            own.iter().for_each(|loss| host.events.emit(Kind::FailedOverWithLoss, failover_loss_text(&loss.message())));
            *self.0.lock() = Vec::from_iter(own);
            tokio::select! {
                () = work => {}
                () = driver.until_role_ends(epoch) => {}
            }
        }
    }

    /// Stores the failovers, and measures their losses. Returns when no loss is left to measure.
    async fn follow_epoch(
        &self,
        host: &Host,
        driver: &Driver,
        store: &Arc<Store>,
        epoch: Epoch,
        start: Lsn,
    ) -> Result<(), Failure> {
        let _ = store.applied().reached(start).await;
        let mut stored: Vec<LossRecord> = read_json(store, KEY).await?.unwrap_or_default();
        let mut all = self.0.lock().clone();
        let is_new = |loss: &&LossRecord| all.iter().all(|known| known.epoch != loss.epoch);
        let earlier: Vec<_> = stored.iter().filter(is_new).cloned().collect();
        all.extend(earlier);
        // A failover without a loss must not push out one with a loss.
        all = all
            .into_iter()
            .enumerate()
            .filter(|(i, loss)| *i == 0 || loss.records != Some(0))
            .map(|(_, l)| l)
            .collect();
        all.truncate(LOSSES_MAX);
        loop {
            for loss in all.iter_mut().filter(|loss| loss.is_open()) {
                // If the former primary has a later record, it has truncated its log under another primary.
                let hello = driver.first_hello_of(DiskId(loss.disk), epoch);
                let Some(hello) = hello.filter(|hello| hello.last.epoch.0 < loss.epoch) else { continue };
                let end = LogEnd { epoch: hello.last.epoch, lsn: hello.last.lsn };
                let from = Arc::clone(store);
                loss.measure(end, &hello.fillers, &blocking(move || from.epochs()).await?);
                if !loss.is_open() {
                    host.events.emit(Kind::LossMeasured, failover_loss_text(&loss.message()));
                }
            }
            self.0.lock().clone_from(&all);
            if all != stored {
                write_json(store, epoch, KEY, &all).await?;
                stored.clone_from(&all);
            }
            if !all.iter().any(LossRecord::is_open) {
                return Ok(());
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start(epoch: u64, lsn: u64) -> EpochStartLsn {
        EpochStartLsn { epoch: Epoch(epoch), lsn: Lsn(lsn) }
    }

    #[test]
    fn a_former_primary_that_has_less_than_it_had_proves_nothing() {
        let measured = |last| {
            let mut loss = LossRecord { epoch: 2, durable: 18, ..LossRecord::default() };
            loss.measure(LogEnd { epoch: Epoch(1), lsn: Lsn(last) }, &[], &[start(1, 1), start(2, 21)]);
            (loss.records, loss.is_set_back)
        };
        assert_eq!(measured(25), (Some(5), false));
        assert_eq!(measured(19), (Some(0), false), "a replica can have records that the primary had not synced");
        assert_eq!(measured(17), (None, true));
    }

    #[test]
    fn the_fillers_of_an_epoch_without_a_commit_are_not_lost_writes() {
        // The former primary has begun epoch 2 at LSN 21, and the cluster has begun epoch 3 at `next`.
        let lost = |last, next| {
            let mut loss = LossRecord::default();
            let end = LogEnd { epoch: Epoch(2), lsn: Lsn(last) };
            loss.measure(end, &[Lsn(21)..Lsn(10_022)], &[start(1, 1), start(3, next)]);
            loss.records.unwrap()
        };
        assert_eq!([lost(10_021, 21), lost(10_021, 500), lost(10_021, 18), lost(10_023, 21)], [0, 0, 3, 2]);
    }
}
