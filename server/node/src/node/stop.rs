//! The orderly stop of a primary: it hands over, so that clients need not wait for an election, and no acknowledged write is lost.

use std::sync::Arc;
use std::time::Duration;

use mainstay_backup::LogSource;
use mainstay_backup::owner::log_source::find_record;
use mainstay_engine::{Epoch, Lsn};
use mainstay_replication::driver::{Driver, RoleName};
use mainstay_status::format::plural::counted;
use mainstay_tasks::spawn_blocking;
use tokio::time::{Instant, sleep, timeout_at};

use crate::events::{EventDetails, EventLog, HandOverCause, Kind};
use crate::service::{AckHistory, is_client_write};

/// Maximum time that a stopping primary waits for another node to take over.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(3);
/// Additional time that a stopping primary waits for the replicas if a failover would lose acknowledged writes. The
/// shipped services allow 60 s for a stop.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(35);
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Number of records that the other nodes may give up by themselves, although they may be acknowledged.
fn at_risk(driver: &Driver) -> u64 {
    let cluster = driver.cluster();
    let rule = cluster.configuration.as_ref().map(|c| &c.rule);
    let fails_over =
        rule.is_some_and(|rule| rule.max_lag().is_some() && rule.policy.accepts_loss && rule.data().len() > 1);
    driver.store().filter(|_| fails_over).map_or(0, |s| s.durable().get().0.saturating_sub(s.committed().get().0))
}

/// This node was the last primary, and no other one has taken over in order.
#[derive(Clone, Copy, Debug)]
pub(super) struct NotHandedOver {
    /// Number of records that an election has already put at risk.
    given_up: u64,
}

/// Hands over to another node if this one is the primary.
pub(super) async fn hand_over(driver: &Arc<Driver>, events: &EventLog) -> Result<(), NotHandedOver> {
    let role = driver.role().borrow().clone();
    if role.role != RoleName::Primary {
        // A primary that has stepped down keeps its records until another node leads.
        let promise = driver.promise();
        let has_led = role.primary.is_none() && promise.primary.is_some_and(|primary| primary.disk == promise.disk);
        return if has_led { Err(NotHandedOver { given_up: 0 }) } else { Ok(()) };
    }
    let end = Instant::now() + CATCH_UP_TIMEOUT;
    loop {
        let before = at_risk(driver);
        let patience = if before > 0 { end.saturating_duration_since(Instant::now()) } else { Duration::ZERO };
        let why =
            match timeout_at(Instant::now() + patience + HAND_OVER_TIMEOUT, driver.hand_over(None, patience)).await {
                Ok(Ok(node)) => {
                    let text = format!("handed over to node {node}, because this node stops");
                    events.emit_with(Kind::HandedOver, text, EventDetails::of_hand_over(HandOverCause::Stop));
                    // The successor may need this node for its first commit, without which it cannot archive.
                    until_applied(driver, role.epoch.next(), Lsn::ZERO).await;
                    return Ok(());
                }
                Ok(Err(why)) => why.to_string(),
                Err(_) => "no other node took over in time".to_owned(),
            };
        let leads = driver.role().borrow().role == RoleName::Primary;
        let may_succeed = leads && driver.peers().values().any(|p| p.connected);
        if at_risk(driver) == 0 || !may_succeed || Instant::now() >= end {
            tracing::info!(why, "stopping without handing over");
            // Under a new primary, this node cuts them from its log, so they cannot be counted later.
            let has_new_primary = driver.role().borrow().primary.is_some() && !leads;
            return Err(NotHandedOver { given_up: if has_new_primary { before } else { 0 } });
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Gives the acknowledged writes a moment for their commit, without which they cannot be archived.
pub(super) async fn finish_writes(driver: &Driver, acks: &AckHistory) {
    acks.end_early();
    until_applied(driver, Epoch(0), driver.store().map_or(Lsn::ZERO, |store| acks.last(store))).await;
}

/// Waits briefly until this node has applied what is committed now, and has reached `epoch` and `lsn`. That decides who archives the rest.
async fn until_applied(driver: &Driver, epoch: Epoch, lsn: Lsn) {
    let Some(store) = driver.store() else { return };
    let end = Instant::now() + APPLY_TIMEOUT;
    let mut next = store.committed().get().max(lsn);
    while let Ok(Ok(applied)) = timeout_at(end, store.applied().reached(next)).await
        && store.tree().applied().epoch < epoch
    {
        next = applied.next();
    }
}

/// Fails if the last primary has stopped with acknowledged writes that a failover can lose.
pub(super) async fn check_left_behind(
    driver: &Driver,
    NotHandedOver { given_up }: NotHandedOver,
) -> anyhow::Result<()> {
    let mut records = at_risk(driver);
    // An epoch begins with records that no client has written.
    if let Some(store) = driver.store().filter(|_| records > 0) {
        let log = LogSource::new(Arc::clone(store.log()));
        let committed = store.committed().get();
        let last = store.durable().get();
        if let Ok(Ok(first)) = spawn_blocking(move || find_record(&log, committed, last, is_client_write)).await {
            records = first.map_or(0, |first| last.next().0 - first.lsn.0);
        }
    }
    let records = records.max(given_up);
    anyhow::ensure!(
        records == 0,
        "this node has stopped before the replicas had its last {}, which may be acknowledged. They are not \
         archived, and are lost if the other nodes elect a primary before this one returns; `mainstay cluster lost-writes` then shows them",
        counted(records, "record")
    );
    Ok(())
}
