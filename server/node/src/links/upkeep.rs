//! The work for links that no request starts: retaining the log and removing tombstones.
//!
//! A tombstone stays until every linked cluster has seen it, and every comparison has reached its key. Otherwise an older write
//! that is still on its way would bring the key back.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mainstay_engine::batch::{Batch, Keyspace};
use mainstay_engine::store::{Store, WriteId};
use mainstay_engine::{Epoch, Error, KeyBound, KeyRange, Lsn};
use mainstay_proto::v1::{FollowReport, LinkPosition, LinkState};
use mainstay_tasks::blocking;
use tokio::sync::watch;
use tokio::time::Instant;

use super::admin::CurrentLinks;
use super::decide::{LinkKnowledge, is_tombstone_needed, removal};
use super::origin::UptimeTracker;
use super::stored::{self, STATE};
use super::version_vectors::RangeVectors;
use super::{Link, LinkManager, LinkProgress, StoredLinks};
use crate::service::stamps::encoding::{self, TOMBSTONES};
use crate::service::{Failure, Leadership, ReadOptions, RoleChecks};

/// Time between two polls of the stored links.
const INTERVAL: Duration = Duration::from_millis(250);
/// Minimum time between two scans of the tombstones. After a long scan, the pause is `PAUSE_FACTOR` times as long.
const TOMBSTONE_INTERVAL: Duration = Duration::from_millis(500);
const PAUSE_FACTOR: u32 = 10;
/// Maximum number of tombstones that one record removes, and that are read in one step.
const RECORD_TOMBSTONES: usize = 256;
const STEP_TOMBSTONES: usize = 8192;

impl LinkManager {
    /// The links of the cluster, as they change.
    #[must_use]
    pub fn stored_links(&self) -> watch::Receiver<Arc<StoredLinks>> {
        self.known.subscribe()
    }

    /// Runs `work` whenever this node is the primary, and stops it at the end of the epoch. Never ends.
    pub async fn while_primary<F: Future<Output = ()>>(&self, work: impl Fn() -> F) {
        let mut role = self.driver.role();
        loop {
            role.mark_unchanged();
            if let Ok(Leadership { epoch, .. }) = self.driver.require_primary() {
                // A puller of an earlier epoch may have finished a message after that epoch had ended.
                self.with_all_progress(|all| all.values_mut().for_each(|live| live.position = None));
                tokio::select! {
                    () = self.driver.until_role_ends(epoch) => {}
                    () = self.lead_links(epoch) => {}
                    () = work() => self.driver.until_role_ends(epoch).await,
                }
                // The next epoch may not have the records that led to these positions.
                let restart = |live: &mut LinkProgress| {
                    *live = LinkProgress { pulled: live.pulled, conflicts: live.conflicts, ..LinkProgress::default() };
                };
                self.with_all_progress(|all| all.values_mut().for_each(restart));
            } else if role.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// Polls the stored links, and retains the log that other clusters have not read. Replicas do this, too, so that a
    /// link needs no comparison after a failover. Never ends.
    pub async fn watch_links(&self) {
        let mut uptime = UptimeTracker::default();
        let mut read_at = None;
        loop {
            uptime.poll(self);
            if let Ok(store) = self.driver.require_store()
                // The first link needs a write.
                && (read_at != Some(store.applied().get()) || self.known.borrow().state.is_some())
            {
                let view = store.view();
                let lsn = view.lsn();
                if let Ok(mut known) = blocking(move || StoredLinks::read(&view)).await {
                    read_at = Some(lsn);
                    // A clone of another cluster must not read in its name.
                    if known.state.as_ref().is_some_and(|state| !stored::is_of(state, store.identity())) {
                        known.links.clear();
                    }
                    let is_joining = known.state.as_ref().is_some_and(|state| state.joining);
                    self.service.stamps().observe_join(lsn, is_joining);
                    self.retain_log_for(store, &known);
                    if **self.known.borrow() != known {
                        self.known.send_replace(Arc::new(known));
                    }
                }
            }
            let _ = tokio::time::timeout_at(mainstay_tasks::periodic::next(INTERVAL), self.changed.notified()).await;
        }
    }

    /// How far the other cluster of a link has read, as far as this node knows.
    pub(super) fn report_of(&self, store: &Store, link: &Link) -> FollowReport {
        let stored = |at: &LinkPosition| at.report.filter(|_| at.report_timeline == store.identity().timeline.0);
        let report = |live: &mut LinkProgress| {
            let reported = live.reader(link).map(|reader| reader.report);
            reported.or_else(|| stored(live.position.as_ref().unwrap_or(&link.position)))
        };
        self.progress(link.id, report).unwrap_or_default()
    }

    /// Retains the log for the stored links, before [`Self::watch_links`] has read them.
    pub fn retain_log(&self, store: &Store) {
        // If this fails, a link may have to compare all keys.
        if let Ok(known) = StoredLinks::read(&store.view()) {
            self.retain_log_for(store, &known);
        }
    }

    fn retain_log_for(&self, store: &Store, known: &StoredLinks) {
        let mut slots = self.slots.lock();
        slots.retain(|id, slot| !slot.lost() && known.links.iter().any(|link| link.id == *id));
        for link in &known.links {
            let at = Lsn(self.report_of(store, link).stored_lsn);
            if at > Lsn::ZERO && at.next() >= store.log().oldest() {
                let name = || format!("link {}", link.cluster().name);
                slots.entry(link.id).or_insert_with(|| store.log().slot(&name(), at)).advance(at);
            }
        }
    }

    /// Prepares the origin, and then removes tombstones regularly. Runs on the primary, and never ends.
    async fn lead_links(&self, epoch: Epoch) {
        while self.prepare_origin().await.is_err() || self.keep_removed().await.is_err() {
            tokio::time::sleep(INTERVAL).await;
        }
        let mut failures = 0u32;
        let mut pause = TOMBSTONE_INTERVAL;
        loop {
            tokio::time::sleep(pause).await;
            if self.known.borrow().state.is_none() {
                continue;
            }
            let began = Instant::now();
            let removed = self.remove_tombstones(epoch).await;
            pause = TOMBSTONE_INTERVAL.max(began.elapsed() * PAUSE_FACTOR).min(TOMBSTONE_INTERVAL * 120);
            failures = if removed.is_ok() { 0 } else { failures.saturating_add(1) };
            // A single failure is normal when another node becomes the primary.
            if let Err(e) = removed
                && failures == 2
            {
                tracing::warn!(error = %e, "cannot remove the tombstones of deletes; trying again until it succeeds");
            }
        }
    }

    /// Adds the removed tombstones to a state of release 0.3.0. It may have removed any that all linked clusters have seen.
    async fn keep_removed(&self) -> Result<(), Failure> {
        let CurrentLinks { view, known, .. } = self.current_links().await?;
        if known.state.is_none_or(|state| state.keeps_removed) {
            return Ok(());
        }
        self.store_state(|_, _, known| {
            let mut state = known.state.unwrap_or_default();
            let mut seen = stored::seen(&state);
            let mut common =
                stored::with_own(seen.clone(), &state, view.ts()).writes.of_all(&KeyBound::End).into_owned();
            for link in &known.links {
                let theirs = stored::seen_at(&link.position).writes;
                let theirs = theirs.of_all(&KeyBound::End);
                common.0.retain(|origin, time| theirs.0.get(origin).inspect(|t| *time = (*time).min(**t)).is_some());
            }
            seen.removed.extend(&KeyBound::End, &RangeVectors([(KeyBound::End, common)].into()));
            stored::set_seen(&mut state, &seen);
            Ok(LinkState { keeps_removed: true, ..state })
        })
        .await
    }

    /// Removes the tombstones that no linked cluster needs any more, and counts the others.
    async fn remove_tombstones(&self, epoch: Epoch) -> Result<(), Failure> {
        let view = self.service.system_view(ReadOptions::default()).await?.view;
        let store = self.driver.require_store()?;
        let mut links = Vec::new();
        for link in blocking(move || Ok::<_, Failure>(StoredLinks::read(&view)?.links)).await? {
            let position = self.progress(link.id, |live| live.position.clone()).unwrap_or(link.position);
            links.push(LinkKnowledge { compared: stored::reached(&position), seen: stored::seen_at(&position).writes });
        }
        let links = Arc::new(links);
        let mut from = Some(Vec::new());
        let mut kept = 0;
        while let Some(start) = from {
            let shared = Arc::clone(store);
            let links = Arc::clone(&links);
            let step = blocking(move || remove_some(&shared, epoch, &links, &start)).await?;
            store.applied().reached(step.written).await.map_err(|_| Failure::epoch_ended())?;
            from = step.next;
            kept += step.kept;
        }
        self.tombstones.store(kept, Ordering::Relaxed);
        Ok(())
    }
}

/// The result of one step of a scan of the tombstones.
#[derive(Debug, Default)]
struct Step {
    kept: u64,
    written: Lsn,
    next: Option<Vec<u8>>,
}

/// Removes the unneeded tombstones of one step.
fn remove_some(store: &Store, epoch: Epoch, links: &[LinkKnowledge], start: &[u8]) -> Result<Step, Error> {
    let mut step = Step::default();
    let mut unneeded = Vec::new();
    let view = store.view();
    for (count, entry) in view.scan(TOMBSTONES, KeyRange::starting_at(start), false).enumerate() {
        let entry = entry?;
        if count == STEP_TOMBSTONES {
            step.next = Some(entry.key);
            break;
        }
        let stamp = encoding::tombstone(&entry.envelope)?.stamp;
        // A value has replaced the tombstone. If the tombstone is from before the join, no other cluster will ever see it.
        let is_replaced = view.get_with(Keyspace::USER, &entry.key, |_, _| ())?.is_some();
        match is_replaced || !is_tombstone_needed(links, &entry.key, stamp) {
            true => unneeded.push((entry, (!is_replaced).then_some(stamp))),
            false => step.kept += 1,
        }
    }
    for entries in unneeded.chunks(RECORD_TOMBSTONES) {
        let done = store.transact(WriteId::default(), epoch, |newest| {
            let mut batch = Batch::new();
            let Some(mut state) = stored::get::<LinkState>(newest.view(), &STATE)? else { return Ok((None, ())) };
            let mut seen = stored::seen(&state);
            let own = stored::with_own(seen.clone(), &state, newest.time()).writes;
            let before = seen.removed.clone();
            for (entry, stamp) in entries {
                // The scan ran without the lock, so a new delete may have replaced the tombstone since.
                if newest.get_with(TOMBSTONES, &entry.key, |lsn, _| lsn)? == Some(entry.lsn) {
                    batch.delete_in(TOMBSTONES, &entry.key)?;
                    stamp.iter().for_each(|stamp| seen.removed.extend(&KeyBound::End, &removal(&own, links, *stamp)));
                }
            }
            if seen.removed != before {
                stored::set_seen(&mut state, &seen);
                stored::put(&mut batch, &STATE, &state)?;
            }
            Ok(((!batch.is_empty()).then_some(batch), ()))
        })?;
        step.written = done.position.map_or(step.written, |position| position.lsn);
    }
    Ok(step)
}
