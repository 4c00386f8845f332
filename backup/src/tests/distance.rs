//! Tests of transfers to and from a store that is 30 ms away, and whose connections carry 20 MB/s each. Time is paused, so
//! only the network takes any.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use mainstay_engine::rng::{Rng, SeededRng};
use mainstay_engine::watermark::Watermark;
use mainstay_engine::{Env, Epoch, Lsn, Position};
use object_store::ObjectStoreExt;
use tokio::time::Instant;

use super::far_store::{DELAY, FarStore};
use super::{base, drain, options};
use crate::catalog::log_transfer::fetch_ahead;
use crate::catalog::{LogCoverage, LogSlice, TimelineArchive};
use crate::names::{ContentHash, ObjectName, WalName};
use crate::repository::in_flight::{BYTES_MAX, REQUESTS_MAX, TABLES_MAX};
use crate::repository::listing::LIST_PAGE;
use crate::repository::table_copy::read_content;
use crate::testing::{History, MemoryLog, T1, WRITER, epoch_doc, opaque_checkpoint};
use crate::upload::archive::{Archiver, ArchiverOptions, StepResult};
use crate::{Repository, Target, create_base, plan};

/// Returns bytes that cannot be compressed.
pub(super) fn noise(seed: u64, bytes: usize) -> Vec<u8> {
    let mut out = vec![0; bytes];
    blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof().fill(&mut out);
    out
}

/// Returns a history with values of 1 MB after its first record.
fn large_history(values: u64) -> History {
    (0..values).fold(History::new().epoch(1, 1), |history, n| {
        history.write(1, |batch| _ = batch.put(b"key", &noise(n, 1_000_000)).unwrap())
    })
}

fn archiver(repository: &Repository, history: &History, options: ArchiverOptions) -> Archiver {
    let committed = Watermark::new(history.end().lsn);
    Archiver::new(repository.clone(), WRITER, MemoryLog::new(history), committed, Watermark::default(), options)
}

fn megabytes_per_second(bytes: u64, since: Instant) -> f64 {
    bytes as f64 / 1e6 / since.elapsed().as_secs_f64()
}

/// Adds `count` log objects of this size that are not valid, and returns them.
async fn junk(store: &FarStore, count: u64, bytes: usize) -> Vec<LogSlice> {
    let content = Bytes::from(vec![0; bytes]);
    let mut slices = Vec::new();
    for lsn in (1..=count).map(Lsn) {
        let name = WalName::new(T1, Epoch(1), lsn, lsn);
        store.objects.put(&ObjectName::Wal(name).path(), content.clone().into()).await.unwrap();
        slices.push(LogSlice { name, bytes: bytes as u64, from: lsn, to: lsn });
    }
    slices
}

#[tokio::test(start_paused = true)]
async fn small_log_objects_arrive_in_order_and_as_fast_as_predicted() {
    let store = FarStore::default();
    let repository = store.repository();
    let history = History::new().epoch(1, 1001);
    drain(&mut archiver(&repository, &history, options(1))).await.unwrap();
    base(&repository, &history, 1, WRITER).await;
    let start = Instant::now();
    let plan = plan(&repository, Target::Latest, None).await.unwrap();
    let objects = fetch_ahead(repository.access().await.unwrap(), plan.slices.clone());
    let fetched: Vec<_> = objects.map_ok(|fetched| fetched.object.header.name.last.0).try_collect().await.unwrap();
    assert_eq!(fetched, (2..=1001).collect::<Vec<_>>());
    assert_eq!(store.most.load(Ordering::Relaxed), REQUESTS_MAX as u64);
    let took = start.elapsed();
    assert!(took < 20 * DELAY, "{took:?}");
    let estimate = plan.estimate(&repository).await.unwrap();
    assert_eq!(estimate.speed.latency, DELAY);
    assert!((1.0..3.0).contains(&estimate.time().div_duration_f64(took)), "{estimate:?}, but {took:?}");
}

#[tokio::test(start_paused = true)]
async fn a_day_of_log_objects_arrives_within_half_a_minute() {
    let store = FarStore::default();
    let slices = junk(&store, 2_880, 100_000).await;
    // The junk stands for intact objects, which cause no reports.
    let objects = fetch_ahead(store.repository().without_damage_reports().access().await.unwrap(), slices);
    let start = Instant::now();
    assert_eq!(objects.count().await, 2_880, "an error must not end the stream");
    assert!(start.elapsed() < Duration::from_secs(1), "a thirtieth of a day took {:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn downloads_wait_for_a_slow_object_and_for_a_slow_reader() {
    for bytes in [1 << 20, 9 << 20] {
        let store = FarStore::default();
        let slices = junk(&store, 300, bytes).await;
        *store.stuck.lock() = Some(ObjectName::Wal(slices[20].name).path());
        let mut objects = fetch_ahead(store.repository().access().await.unwrap(), slices);
        let mut read = 0;
        while tokio::time::timeout(Duration::from_secs(5), objects.next()).await.is_ok() {
            read += 1;
        }
        tokio::time::sleep(Duration::from_secs(600)).await;
        assert_eq!(read, 20);
        assert!(store.bytes.load(Ordering::Relaxed) <= 20 * bytes as u64 + BYTES_MAX, "{:?}", store.bytes);
        let error = objects.next().await.unwrap().unwrap_err().to_string();
        assert!(error.contains("not a log object"), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn nothing_times_out_on_a_slow_line_and_a_rate_limit_holds() {
    for (line, limit, bytes) in [(300_000, 0, 100_000), (300_000, 0, 1 << 20), (0, 1_000_000, 100_000)] {
        let store = FarStore::default();
        store.line.store(line, Ordering::Relaxed);
        let slices = junk(&store, 150, bytes).await;
        let access = store.repository().with_max_rate(limit).access().await.unwrap();
        let mut objects = fetch_ahead(access, slices);
        let start = Instant::now();
        while let Some(object) = objects.next().await {
            assert!(matches!(object, Err(crate::Error::Damaged { .. })), "{line} {bytes}: {object:?}");
            let allowed = line.max(limit) as f64 * (start.elapsed().as_secs_f64() + 1.0) * 1.1;
            assert!(store.bytes.load(Ordering::Relaxed) as f64 <= allowed, "{line} {bytes}: {:?}", start.elapsed());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_long_listing_takes_few_round_trips_and_misses_nothing() {
    let seed = Env::real().rng.next_u64();
    println!("seed {seed}");
    let rng = SeededRng::new(seed);
    let store = FarStore::default();
    let mut all = Vec::new();
    let mut first = 1;
    let mut size = 10;
    for n in 0..12_000 {
        // The load changes while the archive grows.
        if n > 9_000 && n % 700 == 0 {
            size = 1 + rng.below(100);
        }
        let name = WalName::new(T1, Epoch(1), Lsn(first), Lsn(first + size - 1));
        store.objects.put(&ObjectName::Wal(name).path(), vec![0; 300].into()).await.unwrap();
        all.push(name);
        first += size;
    }
    let access = store.repository().access().await.unwrap();
    let list = async |to: Lsn| {
        let mut archive = TimelineArchive { epochs: [(Epoch(1), epoch_doc(T1, 1, 1))].into(), ..<_>::default() };
        archive.list(&access, T1, Lsn(1), to).await.unwrap();
        let LogCoverage { slices, missing } = archive.cover(T1, Lsn(1), to);
        (slices.iter().map(|p| p.name).collect::<Vec<_>>(), missing.iter().map(|m| m.first).collect::<Vec<_>>())
    };
    let start = Instant::now();
    assert!(list(all[7_999].last).await == (all[..8_000].to_vec(), vec![]));
    assert!(start.elapsed() <= 6 * DELAY, "{:?}", start.elapsed());
    let lost = all.remove(rng.below(11_999) as usize);
    store.objects.delete(&ObjectName::Wal(lost).path()).await.unwrap();
    assert!(list(Lsn::MAX).await == (all, vec![lost.first]));
}

#[tokio::test(start_paused = true)]
async fn a_listing_in_parts_finds_the_same_log_as_a_whole_one() {
    let seed = Env::real().rng.next_u64();
    println!("seed {seed}");
    let rng = SeededRng::new(seed);
    let starts = [1, 1000 + rng.below(3000), 4000 + rng.below(50), 5000, 9000];
    let merged = 1 + rng.below(8500);
    let lost = 1 + rng.below(8999);
    let [parts, whole] = list_in_parts_and_whole(starts, merged..=merged + 499, lost).await;
    assert!(parts == whole);
}

#[tokio::test(start_paused = true)]
async fn a_part_with_a_gap_keeps_only_the_later_object_that_closes_it() {
    // The first part has nearly a page from the first epoch, and ends in the second one, at about 2,000.
    let starts = [1, 960, 9000, 9010, 9020];
    // The merged object lacks the lost record.
    let [parts, whole] = list_in_parts_and_whole(starts, 100..=599, 1500).await;
    assert!(parts == whole && parts[&1500].is_none());
    // It has that record, but its name comes long after the part.
    let [parts, _] = list_in_parts_and_whole(starts, 1400..=7000, 1500).await;
    assert_eq!(parts[&1500], Some(WalName::new(T1, Epoch(2), Lsn(1400), Lsn(7000))));
}

/// Returns the object for each record, as found in parts of about one page, and by a whole listing.
///
/// The epochs begin at `starts`, the last of which ends the log. There is one object for each record but `lost`, and one more for all
/// `merged` records.
async fn list_in_parts_and_whole(
    starts: [u64; 5],
    merged: RangeInclusive<u64>,
    lost: u64,
) -> [BTreeMap<u64, Option<WalName>>; 2] {
    let store = FarStore::default();
    // Each epoch has uploaded some objects after the start of the next one.
    for (epoch, pair) in (1..).zip(starts.windows(2)) {
        let large = (pair[0]..pair[1]).contains(merged.start()).then_some((*merged.start(), *merged.end()));
        for (first, last) in (pair[0]..pair[1] + 20).filter(|lsn| *lsn != lost).map(|lsn| (lsn, lsn)).chain(large) {
            let name = ObjectName::Wal(WalName::new(T1, Epoch(epoch), Lsn(first), Lsn(last)));
            store.objects.put(&name.path(), vec![0; 300].into()).await.unwrap();
        }
    }
    let epochs = (1..5).zip(starts).map(|(epoch, start)| (Epoch(epoch), epoch_doc(T1, epoch, start))).collect();
    let empty = TimelineArchive { epochs, ..<_>::default() };
    let access = store.repository().access().await.unwrap();
    let records = |LogCoverage { slices, missing }| {
        let found =
            slices.into_iter().flat_map(|slice| (slice.from.0..=slice.to.0).map(move |lsn| (lsn, Some(slice.name))));
        found.chain(missing.into_iter().flat_map(|gap| (gap.first.0..=gap.last.0).map(|lsn| (lsn, None))))
    };
    let mut found = BTreeMap::new();
    let mut listed = Lsn::ZERO;
    while listed < Lsn::MAX {
        let mut part = empty.clone();
        let from = listed.next();
        listed = part.list_ahead(&access, T1, from..=Lsn::MAX, LIST_PAGE).await.unwrap();
        // At most: less than a page from earlier epochs, two pages from the last one, and the merged object.
        assert!(listed >= from && part.objects.len() <= 3 * LIST_PAGE, "{from}: {} objects", part.objects.len());
        found.extend(records(part.cover(T1, from, listed)));
    }
    let mut whole = empty;
    whole.list(&access, T1, Lsn(1), Lsn::MAX).await.unwrap();
    [found, records(whole.cover(T1, Lsn(1), Lsn::MAX)).collect()]
}

#[tokio::test(start_paused = true)]
async fn one_large_table_and_many_small_ones_travel_at_100_mb_a_second() {
    for (count, bytes) in [(1, 120 << 20), (200, 300_000)] {
        let store = FarStore::default();
        let repository = store.repository();
        repository.prepare_for(WRITER.cluster).await.unwrap();
        let access = repository.access().await.unwrap();
        access.parts_condition().await;
        let dir = tempfile::tempdir().unwrap();
        let tables: Vec<_> = (0..count).map(|id| (id, vec![id as u8; bytes])).collect();
        let source = opaque_checkpoint(dir.path(), Position::default(), &tables);
        // Only count the time of the tables.
        let times = parking_lot::Mutex::new(Vec::new());
        create_base(&repository, &source, &WRITER, |_, _| times.lock().push(Instant::now())).await.unwrap();
        let times = times.into_inner();
        let total = count as u64 * bytes as u64;
        let rate = total as f64 / 1e6 / (times[times.len() - 1] - times[0]).as_secs_f64();
        assert!(rate > 100.0, "{count} tables went up at {rate} MB/s");
        let start = Instant::now();
        let read = source.tables.iter().map(async |t| {
            let hash = ContentHash(t.blake3);
            read_content(&access, &ObjectName::Table(hash), hash, t.bytes, None, &|_| ()).await
        });
        stream::iter(read).buffer_unordered(TABLES_MAX).try_collect::<()>().await.unwrap();
        assert!(megabytes_per_second(total, start) > 100.0, "{count} tables came down in {:?}", start.elapsed());
        assert!(count > 1 || store.most.load(Ordering::Relaxed) <= 16, "{:?}", store.most);
    }
}

#[tokio::test(start_paused = true)]
async fn parallel_uploads_never_exceed_their_rate() {
    let store = FarStore::default();
    let repository = store.repository().with_upload_rate(1_000_000);
    let dir = tempfile::tempdir().unwrap();
    let tables: Vec<_> = (0..30).map(|id| (id, vec![id as u8; if id == 9 { 11 << 20 } else { 200_000 }])).collect();
    let source = opaque_checkpoint(dir.path(), Position::default(), &tables);
    let start = Instant::now();
    let bytes = Arc::clone(&store.bytes);
    let check = move |_, _| assert!(megabytes_per_second(bytes.load(Ordering::Relaxed), start) <= 1.0);
    create_base(&repository, &source, &WRITER, check).await.unwrap();
    assert!(start.elapsed() < Duration::from_secs(20), "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn the_archive_carries_more_than_60_mb_a_second_and_is_read_as_fast() {
    let store = FarStore::default();
    let repository = store.repository();
    let history = large_history(66);
    let options = ArchiverOptions { object_bytes: 32 << 20, ..ArchiverOptions::default() };
    let mut archiver = archiver(&repository, &history, options);
    archiver.step().await.unwrap();
    let start = Instant::now();
    let StepResult::Archived(header) = archiver.step().await.unwrap() else { panic!("nothing was archived") };
    assert!(megabytes_per_second(header.raw_bytes, start) > 75.0, "{header:?} took {:?}", start.elapsed());

    let access = repository.access().await.unwrap();
    let mut archive = TimelineArchive::load(&access, WRITER.cluster, T1, Lsn(1), &Default::default()).await.unwrap();
    archive.list(&access, T1, Lsn(1), Lsn::MAX).await.unwrap();
    let start = Instant::now();
    let objects = fetch_ahead(access, archive.cover(T1, Lsn(1), Lsn::MAX).slices);
    let ends: Vec<_> = objects.map_ok(|fetched| fetched.object.header.end()).try_collect().await.unwrap();
    assert_eq!(ends, [history.position(34), history.end()]);
    assert!(megabytes_per_second(66_000_000, start) > 100.0, "{:?}", start.elapsed());
}

/// Commits 100 records a second for ten seconds. Returns the number of objects, and the most records that were not archived.
async fn archive_steadily(options: ArchiverOptions, is_awaited: bool) -> (u64, u64) {
    let store = FarStore::default();
    let log = MemoryLog::new(&History::new().epoch(1, 1001));
    let committed = Watermark::new(Lsn(1));
    let archived = Watermark::default();
    let hurry = Arc::clone(&options.hurry);
    let archiver = Archiver::new(store.repository(), WRITER, log, committed.clone(), archived.clone(), options);
    let handle = archiver.handle();
    let stop = tokio_util::sync::CancellationToken::new();
    let running = tokio::spawn(archiver.run(stop.clone()));
    archived.reached(Lsn(1)).await.unwrap();
    let mut lag = 0;
    for lsn in 2..=1001 {
        tokio::time::sleep(Duration::from_millis(10)).await;
        committed.raise(Lsn(lsn));
        if is_awaited {
            hurry.notify_one();
        }
        lag = lag.max(lsn - archived.get().0);
    }
    stop.cancel();
    running.await.unwrap().unwrap();
    assert_eq!(archived.get(), Lsn(1001));
    (handle.status().uploaded.objects, lag)
}

#[tokio::test(start_paused = true)]
async fn steady_writes_cause_one_object_in_each_interval_unless_it_is_full_or_awaited() {
    let (objects, lag) = archive_steadily(ArchiverOptions::default(), false).await;
    assert!(objects <= 13 && lag <= 120, "{objects} objects, and a lag of {lag} records");
    let (objects, lag) = archive_steadily(ArchiverOptions { object_bytes: 2000, ..Default::default() }, false).await;
    assert!(objects > 26 && lag <= 120, "{objects} small objects, and a lag of {lag} records");
    let (_, lag) = archive_steadily(ArchiverOptions::default(), true).await;
    assert!(lag <= 40, "a lag of {lag} awaited records");
}
