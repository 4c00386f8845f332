//! Draws a new origin when the cluster may have forgotten some of its own writes.
//!
//! A cluster claims to have all writes of its origin. After a restore, it knows that this is wrong. After a rollback to
//! a disk snapshot, only the linked clusters know. So when all nodes have started from their disks, the cluster neither
//! writes nor sends until those have confirmed its log, or it has a new origin. Afterward would be too late: a false claim
//! spreads, and two histories of one part of a number cannot be added up.
//!
//! Known limits: a cluster keeps writing under its old origin after a rollback if machines are rolled back with their memory,
//! until a linked cluster connects; if two clusters of the group are not linked; if it has resumed from one snapshot and is then
//! switched to a later one; or if it cannot draw a new origin, because a linked cluster has not seen its last 8 or the group has
//! 128.
//!
//! A cluster that missed a delete because of a missing link can also remove values that another one has forgotten; it lists them
//! as conflicts. When a restored cluster has to compare, that list can include values from its backup that were deleted on
//! purpose.

use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::batch::{Batch, Keyspace};
use mainstay_engine::store::Store;
use mainstay_engine::{CommitTs, Epoch, Error, KeyBound, KeyRange, Lsn};
use mainstay_proto::v1::{LinkState, LinkedCluster};
use mainstay_replication::driver::RoleName;
use mainstay_tasks::blocking;
use tokio::time::{Instant, sleep};

use super::admin::new_origin;
use super::serve::{RecordKind, record_kind};
use super::stored::{self, STATE};
use super::version_vectors::{NO_KEYS, RangeVectors};
use super::{Link, LinkManager, StoredLinks, unstamped};
use crate::service::stamps::CONFIRM_TIME;
use crate::service::stamps::encoding::{ItemReader, LocalItem};
use crate::service::stamps::item::{LinkTime, OriginId};
use crate::service::system_keys::SystemKey;
use crate::service::{Abort, Failure, Leadership, RoleChecks};

/// Time between two polls of the calls of the linked clusters.
const POLL_EVERY: Duration = Duration::from_millis(10);
/// Each origin stays in the state of all clusters. So a start draws none if a linked cluster has not seen this many earlier
/// ones, or if the group has this many in total. Restores and proven losses always do.
const UNSEEN_ORIGINS_MAX: usize = 8;
const ORIGINS_MAX: usize = 128;

/// Finds out that the cluster has been running since this node started. Then a failover to it needs no confirmation.
#[derive(Debug, Default)]
pub(super) struct UptimeTracker(Option<FollowedEpoch>);

/// Since when this node has followed the primary of an epoch.
#[derive(Clone, Copy, Debug)]
struct FollowedEpoch {
    epoch: Epoch,
    since: Instant,
}

impl UptimeTracker {
    pub(super) fn poll(&mut self, links: &LinkManager) {
        let role = links.driver.role().borrow().clone();
        if role.role == RoleName::Primary || role.primary.is_none() || links.driver.data_age().is_none() {
            self.0 = None;
            return;
        }
        self.0.take_if(|followed| followed.epoch != role.epoch);
        let followed = self.0.get_or_insert_with(|| FollowedEpoch { epoch: role.epoch, since: Instant::now() });
        // By then, that primary has decided.
        if followed.since.elapsed() > CONFIRM_TIME * 2 {
            links.service.stamps().trust();
        }
    }
}

/// Gives a state a new origin. Of the old one, it has seen the writes up to `last`.
fn renew(store: &Store, state: &mut LinkState, last: LinkTime) {
    if !state.joining {
        let mut seen = stored::seen(state);
        seen.writes.extend(&KeyBound::End, &RangeVectors::all_keys(state.origin, last));
        stored::set_seen(state, &seen);
        state.earlier_origins.push(state.origin);
    }
    state.origin = new_origin(store);
}

/// Whether a start may add an origin.
fn has_room(state: &LinkState, links: &[Link]) -> bool {
    let origins = |seen: RangeVectors| seen.of_all(&NO_KEYS).into_owned().0;
    let known = origins(stored::seen(state).writes);
    let unseen = |link: &Link| {
        let theirs = origins(stored::seen_at(&link.position).writes);
        state.earlier_origins.iter().filter(|origin| known.contains_key(origin) && !theirs.contains_key(origin)).count()
    };
    known.len() < ORIGINS_MAX && links.iter().all(|link| unseen(link) < UNSEEN_ORIGINS_MAX)
}

impl LinkManager {
    /// Makes sure that a new primary may write with the origin of its cluster.
    pub(super) async fn prepare_origin(&self) -> Result<(), Failure> {
        let Leadership { store, epoch, epoch_start: start } = self.driver.require_primary()?;
        store.applied().reached(start).await.map_err(|_| Failure::epoch_ended())?;
        let view = store.view();
        let StoredLinks { state, links } = blocking(move || StoredLinks::read(&view)).await?;
        if let Some(state) = state {
            if stored::has_forked(&state, store.identity()) {
                self.renew_after_restore(store, state).await?;
            } else if !self.service.stamps().is_trusted() && !self.is_confirmed(&links, start).await {
                self.renew_after_start(store, &state, &links, start).await?;
            }
            self.stamp_unstamped(store, epoch).await?;
        }
        self.service.stamps().trust();
        Ok(())
    }

    /// Waits a moment for the calls of the linked clusters. Returns whether each has confirmed the log.
    async fn is_confirmed(&self, links: &[Link], start: Lsn) -> bool {
        links.iter().for_each(|link| self.progress(link.id, |live| live.doubted_from = Some(start)));
        let end = Instant::now() + CONFIRM_TIME;
        loop {
            let answer =
                |link: &Link| self.progress(link.id, |live| live.reader(link).map(|reader| reader.confirms_log));
            let answers: Vec<_> = links.iter().map(answer).collect();
            if answers.contains(&Some(false)) || !answers.contains(&None) || Instant::now() >= end {
                return answers.iter().all(|answer| *answer == Some(true));
            }
            sleep(POLL_EVERY).await;
        }
    }

    async fn renew_after_start(
        &self,
        store: &Arc<Store>,
        state: &LinkState,
        links: &[Link],
        start: Lsn,
    ) -> Result<(), Failure> {
        if !has_room(state, links) {
            tracing::warn!(
                "the linked clusters have not confirmed the log, but this cluster has too many origins for another"
            );
            return Ok(());
        }
        let read = Arc::clone(store);
        let last = blocking(move || last_write(&read, start.prev())).await?;
        self.store_state(|_, _, known| {
            let mut state = known.state.unwrap_or_default();
            let last = last.0.saturating_add(state.ahead_us);
            renew(store, &mut state, last);
            Ok(state)
        })
        .await?;
        tracing::info!("the linked clusters have not confirmed the log, so this cluster writes with a new origin");
        Ok(())
    }

    /// Draws a new origin if the present one is in `origins`. A linked cluster has read records of these origins that
    /// this one has forgotten, for example because its machines were rolled back together with their memory.
    pub(super) async fn leave_origins(&self, origins: &[OriginId]) -> Result<(), Failure> {
        let store = self.driver.require_store()?;
        if self.current_links().await?.known.state.is_none_or(|state| !origins.contains(&state.origin)) {
            return Ok(());
        }
        tracing::warn!("a linked cluster has read records that this one no longer has; it writes with a new origin");
        self.store_state(|newest, _, known| {
            let mut state = known.state.unwrap_or_default();
            if origins.contains(&state.origin) {
                let last = newest.time().0.saturating_add(state.ahead_us);
                renew(store, &mut state, last);
            }
            Ok(state)
        })
        .await
    }

    /// Draws a new origin after a restore. A new cluster from the backup of another one also drops its links.
    async fn renew_after_restore(&self, store: &Arc<Store>, state: LinkState) -> Result<(), Failure> {
        let identity = store.identity();
        let read = Arc::clone(store);
        let find = move || Ok::<_, Failure>((last_own_time(&read, &state)?, unstamped::may_exist(&read, &state)));
        let (last, has_unstamped) = blocking(find).await?;
        self.store_state(|newest, batch: &mut Batch, known| -> Result<_, Abort> {
            let mut state = known.state.unwrap_or_default();
            if !stored::has_forked(&state, identity) {
                return Ok(state);
            }
            renew(store, &mut state, last);
            state.timeline = identity.timeline.0;
            if has_unstamped && !state.joining && state.unstamped_after == 0 {
                // A version that knows no stamps has not written the state either.
                state.unstamped_after = newest.get_with(Keyspace::SYSTEM, &STATE, |lsn, _| lsn.0)?.unwrap_or(0);
            }
            // An invitation of the backup may have been used since.
            let invitations = SystemKey::Invitation as u8;
            batch.delete_range_in(Keyspace::SYSTEM, KeyRange::between(&[invitations], &[invitations + 1]))?;
            if !stored::is_of(&state, identity) {
                known.links.iter().try_for_each(|link| link.delete(batch))?;
                let cluster_id = identity.cluster.to_string();
                state.cluster =
                    Some(LinkedCluster { name: cluster_id.chars().take(8).collect(), cluster_id, number: 0 });
                state.group = store.env().rng.next_u64();
                state.joining = false;
                state.linked = Default::default();
                state.earlier_origins = Default::default();
            }
            Ok(state)
        })
        .await
    }
}

/// Returns the time of the last record up to `end` that changes a key or the state. Other records may be from an earlier
/// attempt to start, and so later than the writes that were forgotten.
fn last_write(store: &Store, mut end: Lsn) -> Result<CommitTs, Error> {
    let mut records = 16u64;
    while end >= store.log().oldest().max(Lsn(1)) {
        let from = Lsn(end.0.saturating_sub(records)).max(store.log().oldest()).max(Lsn(1));
        let mut reader = store.log().reader(from)?;
        let mut found = None;
        while let Some(chunk) = reader.next(end, 1 << 20)? {
            for record in chunk.records() {
                let record = record?;
                if record_kind(&record, "", 0)? != RecordKind::Nothing || stored::state_in(&record)?.is_some() {
                    found = Some(record.header.ts);
                }
            }
        }
        if let Some(found) = found {
            return Ok(found);
        }
        end = from.prev();
        records = records.saturating_mul(16);
    }
    Ok(store.log().start().ts)
}

/// Returns the time up to which restored data has all writes of its origin. A later time would claim writes that the
/// restore has lost.
fn last_own_time(store: &Store, state: &LinkState) -> Result<LinkTime, Error> {
    let fork = store.tree().timeline().filter(|start| start.parent.0 == state.timeline).map(|start| start.fork);
    if let Some(Ok(view)) = fork.map(|fork| store.view_at(fork)) {
        return Ok(view.ts().0.saturating_add(state.ahead_us));
    }
    // The time of the last restored record is no longer stored.
    let items = ItemReader::without_old_leases(state.old_origin);
    let view = store.view();
    let mut last = 0;
    for next in items.scan(&view, KeyRange::all()) {
        let (_, LocalItem { item, .. }) = next?;
        let own = (item.stamp.origin == state.origin).then_some(item.stamp.time);
        last = own.into_iter().chain(item.parts.get(&state.origin).map(|part| part.last)).fold(last, LinkTime::max);
    }
    Ok(last)
}

#[cfg(test)]
mod tests {
    use mainstay_proto::v1::LinkPosition;

    use super::*;
    use crate::links::version_vectors::{CausalContext, VersionVector};

    /// The state of a cluster that has had the origins from 1 to `count`.
    fn after(count: usize) -> LinkState {
        let earlier_origins: Vec<OriginId> = (1..).take(count).collect();
        let times = VersionVector(earlier_origins.iter().map(|origin| (*origin, 1)).collect());
        let mut state = LinkState { origin: OriginId::MAX, earlier_origins, ..LinkState::default() };
        stored::set_seen(
            &mut state,
            &CausalContext { writes: RangeVectors([(KeyBound::End, times)].into()), ..CausalContext::default() },
        );
        state
    }

    #[test]
    fn starts_add_a_limited_number_of_origins() {
        let may_draw = |drawn, seen_there| {
            let position = LinkPosition { state: Some(after(seen_there)), ..LinkPosition::default() };
            has_room(&after(drawn), &[Link { position, ..Link::default() }])
        };
        assert_eq!([may_draw(7, 0), may_draw(8, 0), may_draw(8, 1)], [true, false, true]);
        assert_eq!([may_draw(127, 127), may_draw(128, 128)], [true, false]);
    }
}
