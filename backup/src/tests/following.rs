//! Tests of readers that poll a bucket: what they notice, and what they cost.

use std::sync::Arc;
use std::time::Duration;

use mainstay_bucket::{Answer, Behavior, Bucket, Request};
use mainstay_engine::record::Record;
use mainstay_engine::watermark::Watermark;
use mainstay_engine::{Lsn, Position, TimelineId};

use super::{base, drain, in_bucket, options, primary};
use crate::catalog::end::archived_lsn_with;
use crate::catalog::latest::current_timeline;
use crate::repository::NEWEST_DATA_FORMAT;
use crate::restore::follow::{ArchiveTail, plan_seed};
use crate::testing::{CLUSTER, History, MemoryLog, T1, WRITER};
use crate::upload::archive::{Archiver, ArchiverOptions};
use crate::{DocumentCache, Error, RestoreOptions, Result, Target, WriterId, execute, plan};

const JUMP: u64 = 1 << 32;
const SECONDS_OF_A_MONTH: f64 = 30.0 * 86_400.0;

async fn archive(bucket: &Bucket, history: &History, writer: WriterId, options: ArchiverOptions) {
    let log = MemoryLog::new(history);
    let committed = Watermark::new(history.end().lsn);
    let mut archiver = Archiver::new(in_bucket(bucket, "p"), writer, log, committed, Watermark::default(), options);
    drain(&mut archiver).await.unwrap();
}

/// Moves the clock of the runtime. It cannot stay paused, because requests would then time out at once.
async fn advance(seconds: u64) {
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(seconds)).await;
    tokio::time::resume();
}

/// A reader that may only read and list.
struct Standby {
    port: Bucket,
    tail: ArchiveTail,
    at: Position,
}

impl Standby {
    async fn caught_up(bucket: &Bucket, timeline: TimelineId, at: Position) -> Self {
        let port = bucket.another_port();
        port.set(Behavior { read_only: true, ..Behavior::default() });
        let mut standby = Self { tail: ArchiveTail::new(in_bucket(&port, "p"), CLUSTER, timeline), port, at };
        standby.poll().await.unwrap();
        standby
    }

    /// Reads up to the end of the archive, and returns that.
    async fn poll(&mut self) -> Result<Position> {
        loop {
            let records = self.tail.next(self.at.lsn).await?;
            if records.is_empty() {
                return Ok(self.at);
            }
            let mut rest = records.as_slice();
            while !rest.is_empty() {
                let record = Record::decode(rest).unwrap();
                record.follows(&self.at).unwrap();
                self.at = record.position();
                rest = &rest[record.bytes.len()..];
            }
        }
    }
}

/// Archives a cluster that has had this many restores, and as many failovers since. Returns its log and its primary.
async fn aged(bucket: &Bucket, incidents: u64) -> (History, WriterId) {
    let mut history = History::new().epoch(1, 3);
    let mut writer = WRITER;
    archive(bucket, &history, writer, options(1 << 20)).await;
    for n in 1..=incidents {
        let fork = history.end().lsn.0;
        let timeline = TimelineId(0x100 + n);
        history = history.timeline(n + 1, timeline, writer.timeline, fork + JUMP).epoch(n + 1, 3).from(fork);
        writer = WriterId { timeline, ..primary(n + 1) };
        archive(bucket, &history, writer, options(1 << 20)).await;
    }
    for _ in 0..incidents {
        writer.epoch = writer.epoch.next();
        history = history.epoch(writer.epoch.0, 2);
    }
    archive(bucket, &history, writer, options(1 << 20)).await;
    (history, writer)
}

#[tokio::test]
async fn an_idle_standby_costs_at_most_15_dollars_a_month_and_gets_each_record_at_the_next_poll() {
    for incidents in [0, 12] {
        let bucket = Bucket::start();
        let (mut history, writer) = aged(&bucket, incidents).await;
        let mut standby = Standby::caught_up(&bucket, writer.timeline, history.end()).await;
        let before = standby.port.requests().len();
        let started = tokio::time::Instant::now();
        for second in 0..120 {
            // An idle cluster shows that it is alive.
            if second % 30 == 0 {
                history = history.epoch(writer.epoch.0, 1);
                archive(&bucket, &history, writer, options(1 << 20)).await;
            }
            advance(1).await;
            assert_eq!(standby.poll().await.unwrap(), history.end());
        }
        let price: f64 = standby.port.requests()[before..].iter().map(Request::price).sum();
        let monthly = price * SECONDS_OF_A_MONTH / started.elapsed().as_secs_f64();
        assert!(monthly <= 15.0, "${monthly:.2} after {incidents} failovers and restores");
    }
}

#[tokio::test]
async fn nodes_that_poll_read_the_documents_of_epochs_and_timelines_once() {
    let bucket = Bucket::start();
    let (history, writer) = aged(&bucket, 3).await;
    let repository = in_bucket(&bucket, "p");
    let documents = DocumentCache::default();
    for is_first in [true, false] {
        let before = bucket.requests().len();
        let end = archived_lsn_with(&repository, CLUSTER, writer.timeline, history.end().lsn, &documents).await;
        assert_eq!(end.unwrap(), Some(history.end().lsn));
        assert_eq!(current_timeline(&repository, &documents).await.unwrap(), writer.timeline);
        let is_document = |r: &Request| ["p/fence/", "p/timeline/"].iter().any(|dir| r.object().starts_with(dir));
        assert_eq!(bucket.requests()[before..].iter().any(is_document), is_first);
    }
}

#[tokio::test]
async fn the_next_poll_finds_a_new_epoch_and_skips_what_it_cuts_off() {
    let bucket = Bucket::start();
    let common = History::new().epoch(1, 10);
    archive(&bucket, &common, WRITER, options(400)).await;
    let mut standby = Standby::caught_up(&bucket, T1, Position::default()).await;
    // A deposed primary, which has not noticed the new epoch yet, archives records that the new primary does not have.
    let elsewhere = Bucket::start();
    archive(&elsewhere, &common.cut(10).epoch(1, 5), WRITER, options(1 << 20)).await;
    let late = elsewhere.edit(|objects| objects.clone()).into_iter().filter(|(name, _)| name.starts_with("p/wal/"));
    let history = common.epoch(4, 8);
    archive(&bucket, &history, primary(4), options(400)).await;
    bucket.edit(|objects| objects.extend(late));
    assert_eq!(standby.poll().await.unwrap(), history.end());
    let history = history.epoch(9, 1);
    archive(&bucket, &history, primary(9), options(400)).await;
    assert_eq!(standby.poll().await.unwrap(), history.end());
}

#[tokio::test]
async fn the_next_poll_finds_what_keeps_a_standby_from_following() {
    for fault in ["gap", "format", "names", "object", "gone"] {
        let bucket = Bucket::start();
        let history = History::new().epoch(1, 10);
        archive(&bucket, &history, WRITER, options(1 << 20)).await;
        let mut standby = Standby::caught_up(&bucket, T1, Position::default()).await;
        let history = history.epoch(1, 1);
        archive(&bucket, &history, WRITER, options(1 << 20)).await;
        let next = bucket.names("p/wal/").pop().unwrap();
        let whole = bucket.edit(|objects| objects.clone());
        match fault {
            "gap" => {
                archive(&bucket, &history.cut(11).epoch(1, 1), WRITER, options(1 << 20)).await;
                bucket.edit(|objects| objects.remove(&next));
            }
            "format" => {
                let newer = in_bucket(&bucket, "p");
                newer.follow_data_format(Arc::new((NEWEST_DATA_FORMAT + 1).into()));
                newer.state_format(&newer.access().await.unwrap()).await.unwrap();
            }
            "names" => bucket.edit(|objects| {
                let object = objects.remove(&next).unwrap();
                objects.insert(next.replace(".wal", ".log2"), object);
            }),
            "object" => {
                standby.port.answer(move |r| (r.object() == next).then(|| Answer::refusal(404, "NoSuchKey", "Gone.")))
            }
            _ => bucket.edit(std::collections::BTreeMap::clear),
        }
        for _ in 0..2 {
            match (fault, standby.poll().await) {
                ("gap", Err(Error::Gap { .. }))
                | ("format", Err(Error::NewerData(_)))
                | ("names", Err(Error::UnknownNames(_)))
                | ("gone", Err(Error::NoRepository(_))) => {}
                ("object", Err(e)) if e.is_not_found() => {}
                other => panic!("{other:?}"),
            }
        }
        standby.port.answer(|_| None);
        bucket.edit(|objects| *objects = whole);
        assert_eq!(standby.poll().await.unwrap(), history.end(), "{fault}");
    }
}

#[tokio::test]
async fn a_new_timeline_is_found_within_15_seconds_and_a_new_standby_starts_on_it() {
    const NEW: TimelineId = TimelineId(0x72);
    let bucket = Bucket::start();
    let history = History::new().epoch(1, 20);
    let repository = in_bucket(&bucket, "p");
    base(&repository, &history, 5, WRITER).await;
    archive(&bucket, &history, WRITER, options(400)).await;
    let mut standby = Standby::caught_up(&bucket, T1, Position::default()).await;
    let reader = in_bucket(&standby.port, "p");
    let seed = async || {
        let dir = tempfile::tempdir().unwrap();
        let seed = plan_seed(&reader, plan(&reader, Target::Latest, None).await.unwrap()).await.unwrap();
        let options = RestoreOptions { standby: true, ..RestoreOptions::default() };
        let restored = execute(&reader, &seed, &dir.path().join("data"), &options).await.unwrap();
        (restored.timeline, restored.lsn)
    };
    assert_eq!(seed().await, (T1, Lsn(5)));

    let history = history.timeline(2, NEW, T1, 20 + JUMP).epoch(2, 20);
    archive(&bucket, &history.from(20), WriterId { timeline: NEW, ..primary(2) }, options(400)).await;
    advance(15).await;
    for _ in 0..2 {
        let ended = standby.poll().await;
        assert!(matches!(ended, Err(Error::Superseded { newer: NEW, .. })), "{ended:?}");
    }
    assert_eq!(seed().await, (NEW, Lsn(20 + JUMP)));
    assert_eq!(Standby::caught_up(&bucket, NEW, history.position(20 + JUMP)).await.at, history.end());
}

#[tokio::test]
async fn a_standby_that_is_behind_has_many_requests_in_flight() {
    const AT_ONCE: usize = 16;
    let bucket = Bucket::start();
    let history = History::new().epoch(1, 60);
    archive(&bucket, &history, WRITER, options(1)).await;
    // The first downloads are answered only when all of them have arrived.
    let arrived = std::sync::atomic::AtomicUsize::new(0);
    let all = std::sync::Barrier::new(AT_ONCE);
    bucket.answer(move |request| {
        if request.object().starts_with("p/wal/")
            && arrived.fetch_add(1, std::sync::atomic::Ordering::Relaxed) < AT_ONCE
        {
            all.wait();
        }
        None
    });
    let tail = ArchiveTail::new(in_bucket(&bucket, "p"), CLUSTER, T1);
    let mut standby = Standby { port: bucket, tail, at: Position::default() };
    assert_eq!(standby.poll().await.unwrap(), history.end());
}
