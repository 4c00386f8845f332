//! The state of the links, for operators and clients. It claims only what the other cluster has confirmed \[I13\].

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mainstay_engine::limits::records_between;
use mainstay_engine::store::Store;
use mainstay_engine::{CommitTs, Error, Lsn};
use mainstay_proto::typed::LinkState;
use mainstay_proto::v1::{FindPrimaryResponse, LinkStatus, LinkedCluster, ListLinksResponse};
use mainstay_tasks::blocking;
use tokio::time::Instant;

use super::serve::{RecordKind, record_kind};
use super::{Link, LinkManager, LinkProgress, Outage};
use crate::service::{Failure, RoleChecks};

/// Maximum number of bytes that are read to count the writes that another cluster lacks. All later records count as writes.
const COUNTED_BYTES: usize = 1 << 20;
/// A link has caught up if it had everything at most this long ago.
const CAUGHT_UP: Duration = Duration::from_secs(2);

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// The records that a linked cluster needs and has not confirmed.
#[derive(Clone, Copy)]
struct MissingRecords {
    /// The commit timestamp of the first one.
    first: Option<CommitTs>,
    /// An upper bound for their number.
    count: u64,
}

/// Finds the records after `lsn` that a linked cluster needs.
fn missing(store: &Store, link: &Link, lsn: Lsn) -> Result<MissingRecords, Error> {
    let cluster = link.cluster();
    // A write can be acknowledged before it is committed.
    let last = store.log().last().lsn;
    let origin = link.position.state.as_ref().map_or(0, |state| state.origin);
    let mut first = None;
    let mut records = 0;
    let mut bytes = 0;
    let mut read = lsn;
    let mut read_ts = None;
    let mut reader = store.log().reader(lsn.next())?;
    while bytes < COUNTED_BYTES
        && let Some(chunk) = reader.next(last, COUNTED_BYTES - bytes)?
    {
        for record in chunk.records() {
            let record = record?;
            read_ts = Some(record.header.ts);
            if record_kind(&record, &cluster.cluster_id, origin)? == RecordKind::Changes {
                first = first.or(read_ts);
                records += 1;
            }
        }
        read = chunk.last;
        bytes += chunk.bytes.len();
    }
    let unread = records_between(read.0, last.0);
    Ok(MissingRecords { first: first.or(read_ts.filter(|_| unread > 0)), count: records + unread })
}

fn status(store: &Store, link: &Link, live: LinkProgress, confirmed: Lsn) -> LinkStatus {
    let missing = (confirmed > Lsn::ZERO).then(|| missing(store, link, confirmed).ok()).flatten();
    let is_comparing = link.position.compare_from.is_some() || live.comparison.is_some_and(|c| !c.finished);
    let is_read = live.reader(link).is_some_and(|reader| reader.is_open);
    let state = match &live.down {
        None if live.position.is_some() && is_comparing => LinkState::Comparing,
        None if live.position.is_some() => LinkState::Following,
        _ => LinkState::Down,
    };
    let Outage { since, why: last_error } =
        live.down.unwrap_or_else(|| Outage { since: Instant::now(), why: String::new() });
    LinkStatus {
        cluster: Some(link.cluster()),
        addresses: link.contact.addresses.clone(),
        state: state.to_string(),
        last_error,
        down_ms: if state == LinkState::Down { millis(since.elapsed()) } else { 0 },
        is_read,
        rpo_ms: missing.map(|MissingRecords { first, .. }| {
            first.map_or(0, |ts| u64::try_from(store.time_since(ts).as_micros().div_ceil(1000)).unwrap_or(u64::MAX))
        }),
        rpo_records: missing.map(|missing| missing.count),
        behind_ms: live.caught_up.map(|at| millis(at.elapsed())),
        clock_difference_ms: live.clock_difference_ms,
        copied: live.pulled,
        conflicts: live.conflicts,
        comparison: live.comparison,
        uses_tls: !link.contact.ca.is_empty(),
        checks_users: link.contact.checks_users,
        insecure: link.contact.insecure,
        is_partly_applied: !link.position.applied_until.is_empty(),
    }
}

impl LinkManager {
    /// Whether the cluster had a link or an invitation a moment ago. This reads nothing, and never waits.
    #[must_use]
    pub fn has_had_links(&self) -> bool {
        self.known.borrow().state.is_some()
    }

    /// Returns the links and their state.
    ///
    /// # Errors
    /// This node is not the primary, or reading failed.
    pub async fn list_links(&self) -> Result<ListLinksResponse, Failure> {
        let known = self.current_links().await?.known;
        let Some(state) = known.state else { return Ok(ListLinksResponse::default()) };
        let store = Arc::clone(self.driver.require_store()?);
        let mut missing: Vec<LinkedCluster> = Vec::new();
        let mut links = Vec::new();
        for mut link in known.links {
            let live = self.progress(link.id, |live| live.clone());
            // The end of a comparison only counts when it is committed.
            if link.position.compare_from.is_none() {
                link.position = live.position.clone().unwrap_or(link.position);
            }
            for other in link.position.state.iter().flat_map(|state| &state.linked) {
                if !state.cluster.iter().chain(&state.linked).chain(&missing).any(|c| c.cluster_id == other.cluster_id)
                {
                    missing.push(other.clone());
                }
            }
            links.push((Lsn(self.report_of(&store, &link).lsn), link, live));
        }
        let describe = move || {
            Ok::<_, Failure>(links.into_iter().map(|(lsn, link, live)| status(&store, &link, live, lsn)).collect())
        };
        let tombstones = self.tombstones.load(Ordering::Relaxed);
        let links = blocking(describe).await?;
        Ok(ListLinksResponse {
            cluster: state.cluster,
            links,
            joining: state.joining,
            markers: tombstones,
            missing,
            uses_tls: false,
            checks_users: None,
        })
    }

    /// Returns what a primary tells clients about the links. This reads nothing.
    #[must_use]
    pub fn links_for_clients(&self) -> FindPrimaryResponse {
        let known = Arc::clone(&self.known.borrow());
        let cluster = known.state.as_ref().and_then(|state| state.cluster.as_ref());
        let Some(cluster) = cluster.filter(|_| !known.links.is_empty() && self.driver.require_primary().is_ok()) else {
            return FindPrimaryResponse::default();
        };
        let has_all = |live: &mut LinkProgress| live.caught_up.is_some_and(|at| at.elapsed() <= CAUGHT_UP);
        FindPrimaryResponse {
            cluster_id: cluster.cluster_id.clone(),
            cluster_number: cluster.number,
            linked_clusters: known.links.iter().map(|link| link.cluster().cluster_id).collect(),
            links_caught_up: known.links.iter().all(|link| self.progress(link.id, has_all)),
            ..FindPrimaryResponse::default()
        }
    }
}
