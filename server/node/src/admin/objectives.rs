//! Records the history of the recovery objectives while this node is the primary.
//!
//! It takes a sample each second. Each minute, it adds the events of all nodes, and stores in the cluster what is not uploaded yet. So
//! a failover and a restore lose at most that minute, although the repository gets only one object an hour.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mainstay_backup::evidence::objectives::{Entry, History, Span, Track, hour_of};
use mainstay_backup::evidence::recovery::Recovery;
use mainstay_backup::timers::scaled;
use mainstay_engine::store::Store;
use mainstay_engine::{Epoch, Lsn};
use mainstay_proto::v1::{DiagnoseRequest, StatusResponse};
use mainstay_status::facts::Primary;
use mainstay_status::format::time::now_us;
use mainstay_status::{figures, period};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::Node;
use crate::events::{self, Event};
use crate::net::Channels;
use crate::service::system_keys::{SystemKey, read_json, write_json};

const KEY: &[u8] = &[SystemKey::Objectives as u8];
/// Time between two records in the cluster. At just under a minute, each replaces a record that an idle cluster would have archived.
const INTERVAL: Duration = Duration::from_secs(58);
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// A sample stands for the time since the one before, unless that is longer than this.
const SAMPLE_US_MAX: u64 = 3_000_000;
/// A new repository has this long for its first base backup, before that time counts as missed.
const FIRST_BASE_US: u64 = 60_000_000;
const ASK_TIMEOUT: Duration = Duration::from_secs(2);
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(20);

/// The record in the system keyspace.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Stored {
    cluster: String,
    /// What is not in the repository yet.
    history: History,
    /// For each node, the time from which its events were not looked at.
    events_from_us: BTreeMap<u64, u64>,
    /// The start of the last hour that has its object.
    uploaded_us: u64,
}

#[derive(Debug)]
struct Recording {
    stored: Stored,
    epoch: Epoch,
    began_us: u64,
    sampled_us: u64,
}

/// What this node has recorded in its last epoch as the primary. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(super) struct Objectives(Arc<Mutex<Option<Recording>>>);

impl Objectives {
    /// Returns the history that is not in the repository yet.
    pub(super) fn waiting(&self) -> Option<History> {
        self.update(|stored| stored.history.clone())
    }

    fn update<T>(&self, change: impl FnOnce(&mut Stored) -> T) -> Option<T> {
        self.0.lock().as_mut().map(|recording| change(&mut recording.stored))
    }
}

impl Node {
    /// Adds a sample to the history, if the status is that of a primary with a repository of its own.
    pub fn sample_objectives(&self, status: &StatusResponse) {
        let is_own = status.role == "primary" && self.archive.is_settled(&self.driver);
        let Some(archive) = status.archive.as_ref().filter(|_| is_own) else { return };
        let mut recording = self.objectives.0.lock();
        let Some(recording) = recording.as_mut().filter(|recording| recording.epoch.0 == status.epoch) else { return };
        let to_us = now_us();
        let from_us = std::mem::replace(&mut recording.sampled_us, to_us);
        let is_first_base_due = !archive.no_base || to_us >= recording.began_us + FIRST_BASE_US;
        if let Some(length_us @ 1..=SAMPLE_US_MAX) = to_us.checked_sub(from_us) {
            let track = |(ms, objective_ms): (Option<u64>, _)| {
                Track::new(length_us, ms.filter(|_| is_first_base_due), objective_ms)
            };
            let [rpo, rto] = figures(&Primary::new(status)).map(track);
            recording.stored.history.append([Span { from_us, to_us, rpo, rto }], []);
        }
    }

    /// Keeps the history until the future is dropped.
    pub async fn record_objectives(&self) {
        self.whenever_primary(|store, epoch| self.record_epoch(store, epoch)).await;
    }

    async fn record_epoch(&self, store: Arc<Store>, epoch: Epoch) {
        let stored: Option<Stored> = loop {
            match read_json(&store, KEY).await {
                Ok(stored) => break stored,
                Err(_) => sleep(RETRY_PAUSE).await,
            }
        };
        // Data with a new cluster ID has the history of another cluster.
        let cluster = store.identity().cluster.to_string();
        let stored = stored.filter(|s| s.cluster == cluster).unwrap_or(Stored { cluster, ..Stored::default() });
        *self.objectives.0.lock() = Some(Recording { stored, epoch, began_us: now_us(), sampled_us: now_us() });
        let others = self.channels();
        loop {
            sleep(scaled(INTERVAL)).await;
            let is_recorded = self.archive.repository().is_some() && self.archive.is_settled(&self.driver);
            if is_recorded || !self.recoveries.all().is_empty() {
                self.ask_members(&others).await;
            }
            if !is_recorded {
                continue;
            }
            self.upload_history(&store).await;
            if let Some(stored) = self.objectives.update(|stored| stored.clone())
                && let Err(error) = write_json(&store, epoch, KEY, &stored).await
            {
                tracing::debug!(%error, "cannot store the history of the objectives");
            }
        }
    }

    /// Collects the new events of all members, and the lost writes that they keep.
    async fn ask_members(&self, others: &Channels) {
        let cluster = self.driver.cluster();
        let members = cluster.configuration.iter().flat_map(|c| &c.rule.members);
        let ask = |(node, addr): (u64, String)| async move {
            let events_since_us = self.objectives.update(|s| s.events_from_us.get(&node).copied())?.unwrap_or(0);
            if node == self.driver.me().0 {
                return Some((node, events::since(events_since_us)));
            }
            let mut admin = others.admin(&addr).ok()?;
            let answer = timeout(ASK_TIMEOUT, admin.diagnose(DiagnoseRequest { events_since_us })).await.ok()?.ok()?;
            let answer = answer.into_inner();
            // Another cluster may have got the address.
            answer.status.filter(|s| Some(&s.cluster_id) == self.objectives.update(|s| s.cluster.clone()).as_ref())?;
            let known = self.recoveries.all();
            let theirs = answer.recoveries.iter().filter_map(|json| serde_json::from_str::<Recovery>(json).ok());
            theirs
                .filter(|r| known.iter().any(|own| own.timeline == r.timeline))
                .for_each(|r| self.recoveries.learn(r));
            Some((node, answer.events.iter().filter_map(|json| Event::parse(json.as_bytes())).collect()))
        };
        let asked: Vec<_> = members.map(|m| (m.node.0, m.client_addr.clone())).map(ask).collect();
        for (node, events) in futures::future::join_all(asked).await.into_iter().flatten() {
            let entries: Vec<Entry> = events.iter().filter_map(period::entry).collect();
            self.objectives.update(|stored| {
                stored.history.append([], entries);
                stored.events_from_us.extend(events.iter().map(|event| (node, event.time_us + 1)).max());
            });
        }
    }

    /// Uploads the history, unless this hour has its object.
    async fn upload_history(&self, store: &Store) {
        let now_us = now_us();
        let Some(repository) = self.archive.repository().filter(|_| self.archive.archived().get() > Lsn::ZERO) else {
            return;
        };
        let take =
            |stored: &mut Stored| (stored.uploaded_us != hour_of(now_us)).then(|| std::mem::take(&mut stored.history));
        let Some(mut history) = self.objectives.update(take).flatten() else { return };
        let upload = timeout(UPLOAD_TIMEOUT, repository.add_history(store.identity().cluster, now_us, &history));
        let is_added = upload.await.ok().and_then(Result::ok);
        self.objectives.update(|stored| {
            if is_added.is_some() {
                stored.uploaded_us = hour_of(now_us);
            }
            if is_added != Some(true) {
                let History { spans, entries } = std::mem::take(&mut stored.history);
                history.append(spans, entries);
                stored.history = history;
            }
        });
    }
}
