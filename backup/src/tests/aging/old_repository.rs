//! Generates the repository of a busy cluster that has run for any number of days, and has never deleted anything.
//!
//! It has a base backup each day, a failover each week, a few restores, and the history of the objectives for each hour. The events count
//! backward from the present, so the last days are the same at any age. Only the newest base backup can be restored. It is empty, and
//! the tables of the others have no content.

use std::sync::Arc;

use bytes::Bytes;
use mainstay_bucket::{Bucket, Object};
use mainstay_engine::limits::first_lsn_of_timeline;
use mainstay_engine::record::Record;
use mainstay_engine::restore::Builder;
use mainstay_engine::store::{Identity, Store};
use mainstay_engine::{CommitTs, Env, Epoch, Lsn, Options, Position, TimelineId};
use ulid::Ulid;

use super::old_log::{EpochLog, OldLog, PREFIX, UPLOAD_US, timestamp};
use crate::catalog::owners::{BaseRef, EarlierTimeline, FenceDoc, OwnerDoc};
use crate::evidence::objectives::intervals::{Interval, State};
use crate::evidence::objectives::{NodeSummary, ObjectiveHistory as Objectives, ObjectivesDoc};
use crate::evidence::speed::RestoreSpeed;
use crate::names::{ContentHash, ObjectName};
use crate::repository::Repository;
use crate::repository::documents::{
    BaseDoc, BlobRef, Document, EpochDoc, FORMAT, RepoDoc, TableId, TableRef, TimelineCause, TimelineDoc,
};
use crate::testing::{CLUSTER, History, T1, WRITER};
use crate::tests::in_bucket;

pub(super) const SECOND_US: u64 = 1_000_000;
pub(super) const HOUR_US: u64 = 3600 * SECOND_US;
pub(super) const DAY_US: u64 = 24 * HOUR_US;
/// How many days ago the cluster was restored. Each restore has gone back by an hour.
const RESTORES: [u64; 4] = [300, 150, 60, 20];
/// Number of log objects after the newest base backup. The last failover is in their middle.
pub(super) const TAIL: u64 = 20;
const TABLE_BYTES: usize = 32 << 20;

#[derive(Clone, Copy, Debug)]
pub(super) struct HistorySize {
    pub(super) days: u64,
    pub(super) seconds_per_object: u64,
    /// Number of tables in a base backup. A tenth of them is new each day.
    pub(super) tables: u64,
}

pub(super) struct OldRepository {
    pub(super) bucket: Bucket,
    pub(super) log: Arc<OldLog>,
    pub(super) shape: HistorySize,
    /// The time of the newest base backup.
    pub(super) base_us: u64,
}

impl OldRepository {
    /// Generates a history whose last record is from `now_us`.
    pub(super) fn new(shape: HistorySize, now_us: u64) -> Self {
        let step_us = shape.seconds_per_object * SECOND_US;
        let base_us = now_us - TAIL * step_us;
        let this = Self { bucket: Bucket::start(), log: Arc::new(log(shape, base_us)), shape, base_us };
        this.bucket.add_generated(Arc::clone(&this.log) as _);
        let created_us = this.log.epochs[0].first_us;
        let repo = RepoDoc { format: FORMAT, cluster: CLUSTER, created_us, hash: "blake3".into(), cipher: None };
        this.put_document(ObjectName::Repo, &repo, created_us);
        let bases = this.add_bases();
        this.add_epochs(&bases);
        this.add_objectives();
        this
    }

    /// Turns the repository into a copy, which has no owners.
    pub(super) fn into_copy(self) -> Self {
        self.bucket.edit(|objects| objects.retain(|name, _| !name.starts_with(&format!("{PREFIX}owner/"))));
        self
    }

    /// Opens the repository as a new process does.
    pub(super) fn open(&self) -> Repository {
        in_bucket(&self.bucket, PREFIX.trim_end_matches('/'))
    }

    pub(super) fn end(&self) -> (&EpochLog, Position) {
        self.log.at(u64::MAX / 2)
    }

    /// Returns the log of a node from the newest base backup on.
    pub(super) fn log_of_node(&self) -> History {
        let mut history = History::after(self.log.at(self.base_us).1);
        for n in 1..=TAIL {
            let (epoch, at) = self.log.at(self.base_us + n * self.shape.seconds_per_object * SECOND_US);
            assert!(history.replay(&Record::decode(&self.log.record(epoch, at.lsn).1).unwrap()));
        }
        history
    }

    fn put(&self, name: ObjectName, bytes: Bytes, written_us: u64) {
        let object = Object { bytes, written: timestamp(written_us + UPLOAD_US), is_frozen: false };
        self.bucket.edit(|objects| _ = objects.entry(format!("{PREFIX}{name}")).or_insert(object));
    }

    pub(super) fn put_document(&self, name: ObjectName, doc: &impl Document, written_us: u64) {
        self.put(name, doc.encode(&name).unwrap().into(), written_us);
    }

    fn add_bases(&self) -> Vec<(TimelineId, BaseRef)> {
        let (HistorySize { days, tables, .. }, content) = (self.shape, Bytes::from(vec![0; TABLE_BYTES]));
        let manifest = empty_manifest(self.log.at(self.base_us).1);
        let blob = BlobRef { blake3: ContentHash::of(&manifest), bytes: manifest.len() as u64 };
        self.put(ObjectName::Manifest(blob.blake3), manifest.into(), self.base_us);
        let add = |day: u64| {
            let created_us = self.base_us - (days - day) * DAY_US;
            let (epoch, at) = self.log.at(created_us);
            let table = |n: u64| {
                let id = TableId(n.into());
                let blake3 = ContentHash::of(&n.to_le_bytes());
                if day == 0 || n >= (day - 1) * tables / 10 + tables {
                    self.put(ObjectName::Table(blake3), content.clone(), created_us);
                }
                TableRef { id, bytes: TABLE_BYTES as u64, blake3, entries: 32_000 }
            };
            let tables = (day * tables / 10..).take(if day < days { tables as usize } else { 0 }).map(table).collect();
            let id = Ulid::from_parts(created_us / 1000, 1);
            let doc = BaseDoc {
                id,
                at: at.into(),
                manifest: blob,
                tables,
                created_us,
                ..BaseDoc::empty(CLUSTER, epoch.timeline)
            };
            self.put_document(ObjectName::Base(id), &doc, created_us);
            (epoch.timeline, BaseRef { id, epoch: at.epoch, lsn: at.lsn })
        };
        (0..=days).map(add).collect()
    }

    /// Adds the documents of timelines and epochs, and the fence and the records of each owner.
    fn add_epochs(&self, bases: &[(TimelineId, BaseRef)]) {
        let mut earlier = Vec::new();
        for (number, log) in (1..).zip(&self.log.epochs) {
            let EpochLog { timeline, parent, epoch, prev, first: start_lsn, first_us: created_us, last } = *log;
            let format = FORMAT;
            let cluster = CLUSTER;
            let node = WRITER.node;
            if parent.is_some() || number == 1 {
                let (fork_chain, cause) =
                    parent.map_or((None, TimelineCause::Created), |_| (Some(prev.chain), TimelineCause::Restore));
                let parent = parent.unwrap_or_default();
                let fork_lsn = prev.lsn;
                let doc = TimelineDoc {
                    format,
                    cluster,
                    timeline,
                    parent,
                    fork_lsn,
                    fork_chain,
                    start_lsn,
                    created_us,
                    cause,
                };
                self.put_document(ObjectName::Timeline(timeline), &doc, created_us);
            }
            if let Some(timeline) = parent {
                let end = self.log.at(created_us - 1).1;
                earlier.push(EarlierTimeline { timeline, epoch: end.epoch, end: Some(end.into()) });
            }
            let doc = EpochDoc {
                format,
                cluster,
                timeline,
                epoch,
                start_lsn,
                prev: prev.into(),
                node,
                incarnation: 1,
                created_us,
            };
            self.put_document(ObjectName::Epoch(timeline, epoch), &doc, created_us);
            let start_ts = CommitTs(created_us);
            let start_chain = Some(self.log.at(created_us).1.chain);
            let process = Ulid(number.into());
            let fence =
                FenceDoc { format, cluster, number, process, node, timeline, epoch, start_lsn, start_ts, start_chain };
            self.put_document(ObjectName::Fence(number), &fence, created_us);
            let own = || bases.iter().filter(|(own, _)| *own == timeline).map(|(_, base)| *base);
            let end = (parent.is_none() && number > 1).then(|| prev.into());
            let record =
                OwnerDoc { format, fence, end, is_compared: true, earlier: earlier.clone(), ..OwnerDoc::default() };
            // Each base backup adds a version, and so does the audit after it.
            let later = own().filter(|base| (start_lsn..=last).contains(&base.lsn)).flat_map(|base| [Some(base); 2]);
            for (version, base) in (1..).zip([own().rfind(|base| base.lsn < start_lsn)].into_iter().chain(later)) {
                let written_us = base.map_or(0, |base| base.id.timestamp_ms() * 1000).max(created_us);
                self.put_document(ObjectName::Owner(number, version), &OwnerDoc { base, ..record.clone() }, written_us);
            }
        }
    }

    /// Both objectives were met. Each failover has lost the records of its last five minutes, so only the log proves those.
    fn add_objectives(&self) {
        const LENGTH_US: u64 = HOUR_US / 12;
        let rpo_ms = Some(self.shape.seconds_per_object * 5000);
        let rto_ms = Some(3_600_000);
        let second = std::time::Duration::from_secs(1);
        let speed = RestoreSpeed {
            table_bytes: 1 << 30,
            tables: second,
            log_bytes: 1 << 30,
            log: second,
            objects: 1000,
            ..RestoreSpeed::default()
        };
        let failovers: Vec<_> =
            self.log.epochs.iter().skip(1).filter(|e| e.parent.is_none()).map(|e| e.first_us).collect();
        for hour in 0..self.shape.days * 24 {
            let time_us = self.base_us - hour * HOUR_US;
            let intervals = |objective_ms| {
                let all = (1..=12)
                    .map(|n| time_us - n * LENGTH_US)
                    .map(|us| Interval::new(us, us + LENGTH_US, State::Measured, objective_ms));
                let kept = all.filter(|interval| !failovers.contains(&interval.to_us));
                kept.map(|interval| Interval { worst_ms: Some(1200), ..interval }).collect()
            };
            let summary = NodeSummary {
                time_us,
                rpo_ms,
                rto_ms,
                speed: Some(speed),
                archived_us: Some(time_us),
                ..NodeSummary::default()
            };
            let exposure = intervals(rpo_ms);
            let restore = intervals(rto_ms);
            let history = Objectives { exposure, restore, summaries: vec![summary], ..Objectives::default() };
            self.put_document(ObjectName::Objectives(time_us), &ObjectivesDoc { format: FORMAT, history }, time_us);
        }
    }
}

fn log(shape: HistorySize, base_us: u64) -> OldLog {
    let step_us = shape.seconds_per_object * SECOND_US;
    let began_us = base_us - shape.days * DAY_US;
    let end_us = base_us + TAIL * step_us;
    // The start of each epoch, and whether it is a restore.
    let failovers = (7..shape.days).step_by(7).map(|days| (base_us - days * DAY_US + DAY_US / 2, false));
    let restores =
        RESTORES.iter().filter(|days| **days < shape.days).map(|days| (base_us - days * DAY_US + DAY_US / 4, true));
    let mut starts: Vec<_> =
        failovers.chain(restores).chain([(began_us, false), (end_us - TAIL / 2 * step_us, false)]).collect();
    starts.sort_unstable();
    let ends = starts.iter().skip(1).map(|(us, _)| *us).chain([end_us + step_us]);
    let mut log = OldLog::new(step_us, base_us);
    for (&(first_us, is_restore), next_us) in starts.iter().zip(ends) {
        let before = log.epochs.last().copied();
        let prev = before.map(|_| log.at(first_us - if is_restore { HOUR_US } else { 1 }).1).unwrap_or_default();
        let parent = before.map(|before| before.timeline).filter(|_| is_restore);
        let first = before
            .filter(|_| is_restore)
            .map_or(prev.lsn.next(), |before| first_lsn_of_timeline(prev.lsn, before.last));
        log.epochs.push(EpochLog {
            timeline: before.map_or(T1, |before| TimelineId(before.timeline.0 + u64::from(is_restore))),
            parent,
            epoch: before.map_or(Epoch(1), |before| before.epoch.next()),
            prev,
            first,
            first_us,
            last: Lsn(first.0 + (next_us - first_us) / step_us - 1),
        });
    }
    log
}

/// Returns the manifest of a store without keys, whose last record is at this position.
fn empty_manifest(at: Position) -> Vec<u8> {
    let dir = tempfile::tempdir().unwrap();
    let options = Options::tiny();
    let data = dir.path().join("data");
    let store = Builder::create_incomplete(Env::real(), &data, &options, at).unwrap();
    store.finish_seed(Identity { cluster: CLUSTER, timeline: T1 }).unwrap();
    Store::open_embedded(Env::real(), &data, &options)
        .unwrap()
        .checkpoint(&dir.path().join("checkpoint"))
        .unwrap()
        .manifest
}
