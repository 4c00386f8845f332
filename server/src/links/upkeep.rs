//! The work for links that no request starts: retaining the log, drawing a new origin after a restore, and removing markers.
//!
//! A marker stays until every linked cluster has seen it, and every comparison has reached its key. Otherwise an older write
//! that is still on its way would bring the key back.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mainstay_engine::batch::{Batch, Keyspace};
use mainstay_engine::log::Slot;
use mainstay_engine::store::{Store, WriteId};
use mainstay_engine::{Epoch, Error, Lsn};
use mainstay_proto::v1::{FollowReport, LinkState, LinkedCluster};
use tokio::sync::watch;
use tokio::time::Instant;

use super::admin::new_origin;
use super::decide::is_marker_needed;
use super::merge::{Seen, Until};
use super::stored::{self, STATE};
use super::{Link, Links, Progress, StoredLinks};
use crate::service::stamps::encoding::{self, ItemReader, MARKERS};
use crate::service::stamps::item::Time;
use crate::service::system_keys::SystemKey;
use crate::service::{Abort, Failure, ReadAt, RoleChecks, blocking};

/// Time between two looks at the stored links.
const INTERVAL: Duration = Duration::from_millis(250);
/// Minimum time between two passes over the markers. After a long pass, the pause is `PAUSE_FACTOR` times as long as the pass.
const MARKER_INTERVAL: Duration = Duration::from_millis(500);
const PAUSE_FACTOR: u32 = 10;
/// Maximum number of markers that one record removes, and that are read in one step.
const RECORD_MARKERS: usize = 256;
const STEP_MARKERS: usize = 8192;

impl Links {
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
            if let Ok((_, epoch, _)) = self.driver.require_primary() {
                // A copier of an earlier epoch may have finished a message after that epoch had ended.
                self.all_live(|all| all.values_mut().for_each(|live| live.position = None));
                tokio::select! {
                    () = self.driver.until_role_ends(epoch) => {}
                    () = self.lead_links(epoch) => {}
                    () = work() => self.driver.until_role_ends(epoch).await,
                }
                // The next epoch may not have the records that led to these positions.
                let restart = |live: &mut Progress| {
                    *live = Progress {
                        copied: live.copied,
                        conflicts: live.conflicts,
                        call: live.call + 1,
                        ..Progress::default()
                    };
                };
                self.all_live(|all| all.values_mut().for_each(restart));
            } else if role.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// Reads the stored links again and again, and retains the log that other clusters have not read. Replicas do this, too,
    /// so that a link needs no comparison after a failover. Never ends.
    pub async fn watch_links(&self) {
        let mut slots = BTreeMap::new();
        loop {
            if let Ok(store) = self.driver.require_store() {
                let view = store.view();
                let lsn = view.lsn();
                if let Ok(mut known) = blocking(move || Ok(StoredLinks::read(&view)?)).await {
                    // A copy of another cluster must not read in its name.
                    if known.state.as_ref().is_some_and(|state| !stored::is_of(state, store.identity())) {
                        known.links.clear();
                    }
                    let is_joining = known.state.as_ref().is_some_and(|state| state.joining);
                    self.service.stamps().observe_join(lsn, is_joining);
                    self.retain_log_for(store, &known, &mut slots);
                    if **self.known.borrow() != known {
                        self.known.send_replace(Arc::new(known));
                    }
                }
            }
            let _ = tokio::time::timeout(INTERVAL, self.changed.notified()).await;
        }
    }

    /// How far the other cluster of a link has read, as far as this node knows.
    pub(super) fn report_of(&self, store: &Store, link: &Link) -> FollowReport {
        let stored = link.position.report.filter(|_| link.position.report_timeline == store.identity().timeline.0);
        self.live(link.id, |live| live.report).or(stored).unwrap_or_default()
    }

    fn retain_log_for(&self, store: &Store, known: &StoredLinks, slots: &mut BTreeMap<u64, Slot>) {
        slots.retain(|id, slot| !slot.lost() && known.links.iter().any(|link| link.id == *id));
        for link in &known.links {
            let at = Lsn(self.report_of(store, link).stored_lsn);
            if at > Lsn::ZERO && at.next() >= store.log().oldest() {
                let name = || format!("link {}", link.cluster().name);
                slots.entry(link.id).or_insert_with(|| store.log().slot(&name(), at)).advance(at);
            }
        }
    }

    /// The primary's part. Never ends.
    async fn lead_links(&self, epoch: Epoch) {
        while self.renew_origin().await.is_err() {
            tokio::time::sleep(INTERVAL).await;
        }
        let mut failures = 0u32;
        let mut pause = MARKER_INTERVAL;
        loop {
            tokio::time::sleep(pause).await;
            if self.known.borrow().state.is_none() {
                continue;
            }
            let began = Instant::now();
            let removed = self.remove_markers(epoch).await;
            pause = MARKER_INTERVAL.max(began.elapsed() * PAUSE_FACTOR).min(MARKER_INTERVAL * 120);
            failures = if removed.is_ok() { 0 } else { failures.saturating_add(1) };
            // A single failure is normal when another node becomes the primary.
            if let (Err(e), 2) = (removed, failures) {
                tracing::warn!(error = %e, "cannot remove the markers of deletes; trying again until it succeeds");
            }
        }
    }

    /// Draws a new origin if the data was restored. A new cluster from the backup of another one also drops its links.
    async fn renew_origin(&self) -> Result<(), Failure> {
        let (store, _, start) = self.driver.require_primary()?;
        store.applied().reached(start).await.map_err(|_| Failure::epoch_ended())?;
        let (identity, read) = (store.identity(), Arc::clone(store));
        let find = move || {
            let state = stored::get::<LinkState>(&read.view(), &STATE)?.filter(|s| stored::is_restored(s, identity));
            Ok(state.map(|state| last_own_time(&read, &state)).transpose()?)
        };
        let Some(last) = blocking(find).await? else { return Ok(()) };
        self.change_links(|_, batch, known| -> Result<_, Abort> {
            let mut state = known.state.unwrap_or_default();
            if !stored::is_restored(&state, identity) {
                return Ok(state);
            }
            let mut seen = stored::seen(&state);
            seen.extend(&Until::End, &Seen::all_keys(state.origin, last));
            if !state.joining {
                stored::set_seen(&mut state, &seen);
            }
            state.earlier_origins.push(state.origin);
            (state.origin, state.timeline) = (new_origin(store), identity.timeline.0);
            // An invitation of the backup may have been used since.
            let invitations = SystemKey::Invitation as u8;
            batch.delete_range_in(Keyspace::SYSTEM, &[invitations], &[invitations + 1])?;
            if !stored::is_of(&state, identity) {
                known.links.iter().try_for_each(|link| link.delete(batch))?;
                let cluster_id = identity.cluster.to_string();
                state.cluster =
                    Some(LinkedCluster { name: cluster_id.chars().take(8).collect(), cluster_id, number: 0 });
                (state.group, state.joining) = (store.env().rng.next_u64(), false);
                (state.linked, state.earlier_origins) = Default::default();
            }
            Ok(state)
        })
        .await
    }

    /// Removes the markers that no linked cluster needs any more, and counts the others.
    async fn remove_markers(&self, epoch: Epoch) -> Result<(), Failure> {
        let (view, _) = self.service.system_view(ReadAt::default()).await?;
        let store = self.driver.require_store()?;
        let mut links = Vec::new();
        for link in blocking(move || Ok(StoredLinks::read(&view)?.links)).await? {
            let position = self.live(link.id, |live| live.position.clone()).unwrap_or(link.position);
            links.push((stored::reached(&position), stored::seen_at(&position)));
        }
        let links = Arc::new(links);
        let (mut from, mut kept) = (Some(Vec::new()), 0);
        while let Some(start) = from {
            let (shared, links) = (Arc::clone(store), Arc::clone(&links));
            let step = blocking(move || Ok(remove_some(&shared, epoch, &links, &start)?)).await?;
            store.applied().reached(step.written).await.map_err(|_| Failure::epoch_ended())?;
            (from, kept) = (step.next, kept + step.kept);
        }
        self.markers.store(kept, Ordering::Relaxed);
        Ok(())
    }
}

/// Returns the time up to which restored data has all writes of its origin. A later time would make other clusters remove
/// writes that the restore has lost.
fn last_own_time(store: &Store, state: &LinkState) -> Result<Time, Error> {
    let fork = store.tree().timeline().filter(|start| start.parent.0 == state.timeline).map(|start| start.fork);
    if let Some(Ok(view)) = fork.map(|fork| store.view_at(fork)) {
        return Ok(view.ts().0.saturating_add(state.ahead_us));
    }
    // The time of the last restored record is no longer stored.
    let (items, view) = (ItemReader::without_old_leases(state.old_origin), store.view());
    let mut last = 0;
    for next in items.scan(&view, b"", b"") {
        let item = next?.1.item;
        let own = (item.stamp.1 == state.origin).then_some(item.stamp.0);
        last = own.into_iter().chain(item.parts.get(&state.origin).map(|part| part.last)).fold(last, Time::max);
    }
    Ok(last)
}

/// A part of a pass over the markers.
#[derive(Debug, Default)]
struct Step {
    kept: u64,
    written: Lsn,
    next: Option<Vec<u8>>,
}

/// `links` has, for each link, the keys that it has reached and what the other cluster has seen.
fn remove_some(store: &Store, epoch: Epoch, links: &[(Until, Seen)], start: &[u8]) -> Result<Step, Error> {
    let mut step = Step::default();
    let mut unneeded = Vec::new();
    let view = store.view();
    for (count, entry) in view.scan(MARKERS, start, b"", false).enumerate() {
        let entry = entry?;
        if count == STEP_MARKERS {
            step.next = Some(entry.key);
            break;
        }
        let stamp = encoding::marker(&entry.envelope)?.stamp;
        // A value has replaced the marker. If the marker is from before the join, no other cluster will ever see it.
        match !is_marker_needed(links, &entry.key, stamp)
            || view.get_with(Keyspace::USER, &entry.key, |_, _| ())?.is_some()
        {
            true => unneeded.push(entry),
            false => step.kept += 1,
        }
    }
    for entries in unneeded.chunks(RECORD_MARKERS) {
        let done = store.transact(WriteId::default(), epoch, |newest| {
            let mut batch = Batch::new();
            for entry in entries {
                if newest.get_with(MARKERS, &entry.key, |lsn, _| lsn)? == Some(entry.lsn) {
                    batch.delete_in(MARKERS, &entry.key)?;
                }
            }
            Ok(((!batch.is_empty()).then_some(batch), ()))
        })?;
        step.written = done.position.map_or(step.written, |position| position.lsn);
    }
    Ok(step)
}
