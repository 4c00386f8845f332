//! Infers the order of timelines that no fence orders: those of releases before 0.6.0, and those in a copy.
//!
//! Usually the newest one counts. But a standby that was promoted as a trial, and a test restore of production, also begin
//! timelines. And the nodes of a lost region may return. So nothing here chooses between two timelines that were written at
//! the same time. The clock of a node orders nothing, because it may be wrong.

use std::collections::BTreeMap;

use mainstay_engine::limits::TIMELINE_LSN_JUMP;
use mainstay_engine::{CommitTs, Epoch, Lsn, TimelineId};

use crate::catalog::log_transfer::{fetch_header, fetch_object};
use crate::catalog::timeline::read_timeline;
use crate::catalog::{Catalog, WalRef, wal_object};
use crate::error::{Error, Result};
use crate::names::{ListingScope, ObjectName};
use crate::repository::Repository;
use crate::repository::access::Access;
use crate::repository::listing::ListedObject;
use crate::repository::wal_object::is_possible_size;
use crate::window::utc;

/// If the documents of two timelines were written this much later than their own contents say, the repository was copied, and the
/// times of the store are those of the copy.
const COPIED_AFTER_US: u64 = 3_600_000_000;
/// The tolerance for times of a store, because some stores count only seconds.
const SECOND_US: u64 = 1_000_000;
/// Number of log objects that are read to find out whether they were written late, or only damaged then.
const SUSPECTS_MAX: usize = 8;

#[derive(Clone, Copy, Debug)]
pub(crate) struct TimelineBeginning {
    pub(crate) timeline: TimelineId,
    pub(crate) parent: Option<TimelineId>,
    pub(crate) epoch: Option<Epoch>,
    pub(crate) lsn: Option<Lsn>,
    /// When the timeline began, by the clock of the store.
    pub(crate) written_us: u64,
}

/// Orders timelines: a higher rank is newer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TimelineRank {
    /// The timeline's first epoch, or a higher one of a timeline that came before it.
    epoch: Epoch,
    /// Number of timelines in a row that came before it with that epoch.
    steps: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RankedTimeline {
    pub(crate) rank: TimelineRank,
    pub(crate) timeline: TimelineId,
}

/// Returns timelines with their ranks, oldest first.
///
/// Their first epochs order them, because a restore chooses one above all in the repository. A promotion continues the epochs of its
/// own cluster, and a timeline may not have archived any yet. These rank just above the timelines that they have seen: those that
/// were there before, and whose LSNs they have skipped.
pub(crate) fn rank(mut all: Vec<TimelineBeginning>) -> Vec<RankedTimeline> {
    all.sort_by_key(|b| (b.lsn.unwrap_or(Lsn::MAX), b.written_us));
    let mut ranked: Vec<(TimelineRank, TimelineBeginning)> = Vec::new();
    for this in all {
        let above = ranked.iter().filter_map(|&(TimelineRank { epoch, steps }, other)| {
            let has_skipped = this.lsn.zip(other.lsn).map(|(own, seen)| own.0 - seen.0 >= TIMELINE_LSN_JUMP / 2);
            let is_later = has_skipped != Some(false) && this.written_us > other.written_us;
            // Some stores count only seconds.
            let may_be_later = has_skipped == Some(true) && this.written_us == other.written_us;
            let is_newer = is_later || this.parent == Some(other.timeline);
            (is_newer || may_be_later).then_some(TimelineRank { epoch, steps: steps + usize::from(is_newer) })
        });
        let rank = above.fold(TimelineRank { epoch: this.epoch.unwrap_or_default(), steps: 0 }, TimelineRank::max);
        ranked.push((rank, this));
    }
    ranked.sort_by_key(|(rank, b)| (*rank, b.written_us));
    ranked.into_iter().map(|(rank, b)| RankedTimeline { rank, timeline: b.timeline }).collect()
}

/// Returns the lowest epoch of a timeline among names that are in order.
fn first_epoch<'a>(mut names: impl Iterator<Item = &'a ObjectName>, timeline: TimelineId) -> Option<Epoch> {
    names.find_map(|name| match *name {
        ObjectName::Epoch(own, epoch) if own == timeline => Some(epoch),
        _ => None,
    })
}

impl Catalog {
    pub(crate) fn beginnings(&self) -> Vec<TimelineBeginning> {
        self.known_timelines().into_iter().map(|timeline| self.beginning(timeline)).collect()
    }

    fn beginning(&self, timeline: TimelineId) -> TimelineBeginning {
        let doc = self.timelines.get(&timeline);
        let base = self.bases_on(timeline).map(|base| (base.at.lsn, base.at.epoch)).min();
        let logged = self.archive(timeline).epochs.values().next().map(|epoch| epoch.start_lsn);
        let listed = self.written.get(&ObjectName::Timeline(timeline)).copied();
        TimelineBeginning {
            timeline,
            parent: doc.map(|doc| doc.parent),
            epoch: first_epoch(self.written.keys(), timeline).or(base.map(|(_, epoch)| epoch)),
            lsn: doc.map(|doc| doc.start_lsn).or(logged).or(base.map(|(lsn, _)| lsn)),
            written_us: self.written_on(timeline).min().or(listed).unwrap_or_default(),
        }
    }

    /// Returns the newest timeline, or several if their order is not known.
    pub(crate) fn inferred_newest(&self) -> Vec<TimelineId> {
        let ranked = rank(self.beginnings());
        let top = ranked.last().map(|newest| newest.rank);
        ranked.into_iter().filter(|one| Some(one.rank) == top).map(|one| one.timeline).collect()
    }
}

impl Repository {
    /// Lists the timelines, oldest first. This needs no key: without one, only names and the times of the store count.
    ///
    /// # Errors
    /// An error of the store.
    pub async fn timelines_by_age(&self) -> Result<Vec<TimelineId>> {
        let stored = self.stored(false).await?;
        let mut all = BTreeMap::new();
        for ListedObject { name, written_us, .. } in stored.list_objects(ListingScope::Timelines).await? {
            if let ObjectName::Timeline(timeline) = name {
                all.insert(timeline, TimelineBeginning { timeline, parent: None, epoch: None, lsn: None, written_us });
            }
        }
        if all.len() < 2 {
            return Ok(all.into_keys().collect());
        }
        let epochs = stored.list_objects(ListingScope::Epochs).await?;
        let opened = async { Ok((self.access().await?, self.verify_owner(None).await?.cluster)) };
        let opened = unless_transient(opened.await)?;
        for (&timeline, beginning) in &mut all {
            beginning.epoch = first_epoch(epochs.iter().map(|l| &l.name), timeline);
            if let Some((access, cluster)) = &opened
                && let Some(doc) = unless_transient(read_timeline(access, *cluster, timeline).await)?
            {
                beginning.parent = Some(doc.parent);
                beginning.lsn = Some(doc.start_lsn);
            }
        }
        Ok(rank(all.into_values().collect()).into_iter().map(|one| one.timeline).collect())
    }
}

fn unless_transient<T>(read: Result<T>) -> Result<Option<T>> {
    match read {
        Err(e) if e.is_transient() => Err(e),
        read => Ok(read.ok()),
    }
}

/// Returns the flags that choose one of these timelines.
pub(crate) fn choices(timelines: &[TimelineId]) -> String {
    timelines.iter().map(|timeline| format!("--timeline {timeline}")).collect::<Vec<_>>().join(" or ")
}

/// Fails if the timeline `older` was still written after the timeline `newer` began.
///
/// # Errors
/// `Ambiguous`, or an error of the store.
pub(super) async fn check_ended(
    access: &Access,
    catalog: &Catalog,
    older: TimelineId,
    newer: TimelineId,
) -> Result<()> {
    let began = catalog.beginning(newer).written_us;
    let log = newest_log(access, catalog, older).await?;
    let ended = last_written(catalog, older, &log);
    let is_written = catalog.written_on(older).any(|us| us > began) || has_intact_after(access, &log, began).await?;
    // One wrong clock makes one timeline look copied.
    let late_us = |timeline| catalog.beginning(timeline).written_us.saturating_sub(created_us(catalog, timeline));
    let is_old_copy = late_us(older).min(late_us(newer)) > COPIED_AFTER_US;
    if !is_written && !is_old_copy {
        return Ok(());
    }
    let created = created_us(catalog, newer);
    let LastCreated { time_us: own_end, is_in_order } = last_created(access, catalog, older, &log).await?;
    // A copy also shows in that a timeline has arrived much faster than it was written.
    let fork_us = catalog.archive(older).epochs.values().next().map_or(0, |epoch| epoch.prev.ts.0);
    let lasted_us = own_end.saturating_sub(created_us(catalog, older).max(fork_us));
    let took_us = ended.saturating_sub(catalog.beginning(older).written_us);
    let is_copy = is_old_copy || (lasted_us > 2 * took_us + SECOND_US && created <= began + SECOND_US);
    if is_copy && (own_end <= created || (is_in_order && !is_written)) {
        return Ok(());
    }
    let newer_log = newest_log(access, catalog, newer).await?;
    let (began, ended, latest) = match is_copy {
        true => (created, own_end, last_created(access, catalog, newer, &newer_log).await?.time_us),
        false => (began, ended, last_written(catalog, newer, &newer_log)),
    };
    let time = |us| utc(CommitTs(us));
    Err(Error::Ambiguous(format!(
        "timeline {older} was still written after timeline {newer} began at {}. {older} was last written at {}, and {newer} \
         at {}. One of them may be a trial, or an old cluster that returned. A restore must name the one to continue: {}",
        time(began),
        time(ended),
        time(latest.max(began)),
        choices(&[older, newer])
    )))
}

/// Returns when a timeline began, by the clock of its node.
fn created_us(catalog: &Catalog, timeline: TimelineId) -> u64 {
    catalog.timelines.get(&timeline).map_or(u64::MAX, |doc| doc.created_us)
}

/// Lists the log objects of a timeline that may be newer than its documents.
async fn newest_log(access: &Access, catalog: &Catalog, timeline: TimelineId) -> Result<Vec<ListedObject>> {
    let Some(epoch) = catalog.archive(timeline).epochs.values().next_back() else { return Ok(Vec::new()) };
    let from = catalog.last_base_on(access, timeline).await?.iter().map(|b| b.at.lsn).fold(epoch.start_lsn, Lsn::max);
    let mut log = access.list_log(epoch, from, |_| false).await?.objects;
    log.retain(|listed| is_possible_size(listed.bytes));
    Ok(log)
}

/// Returns when the store last received something of a timeline, in microseconds since the Unix epoch.
fn last_written(catalog: &Catalog, timeline: TimelineId, log: &[ListedObject]) -> u64 {
    catalog.written_on(timeline).chain(log.iter().map(|l| l.written_us)).max().unwrap_or_default()
}

/// Whether a log object was written after this time. The time of a damaged one is that of its damage.
async fn has_intact_after(access: &Access, log: &[ListedObject], time_us: u64) -> Result<bool> {
    let mut later: Vec<_> = log.iter().filter(|l| l.written_us > time_us).filter_map(wal_object).collect();
    later.sort_unstable_by_key(|object| object.bytes);
    for WalRef { name, .. } in later.iter().take(SUSPECTS_MAX) {
        match fetch_object(access, name).await {
            Err(Error::Damaged { .. }) => {}
            Err(e) if !e.is_unusable() => return Err(e),
            _ => return Ok(true),
        }
    }
    Ok(later.len() > SUSPECTS_MAX)
}

/// When a timeline was last written, by the times in its objects.
struct LastCreated {
    time_us: u64,
    /// Whether a [`crate::upkeep::copy::Copier`] may have written the objects, which keeps their order.
    is_in_order: bool,
}

async fn last_created(
    access: &Access,
    catalog: &Catalog,
    timeline: TimelineId,
    log: &[ListedObject],
) -> Result<LastCreated> {
    let header = match log.iter().filter_map(wal_object).max_by_key(|object| object.name.last) {
        Some(WalRef { name, .. }) => unless_transient(fetch_header(access, catalog.repo.cluster, &name).await)?,
        None => None,
    };
    let epochs = catalog.archive(timeline).epochs.values().map(|epoch| epoch.created_us);
    let times = epochs.chain(catalog.bases_on(timeline).map(|base| base.created_us));
    let time_us = times.chain(header.map(|h| h.max_ts.0)).max().unwrap_or_default();
    Ok(LastCreated { time_us, is_in_order: header.is_none_or(|h| h.node == 0) })
}
