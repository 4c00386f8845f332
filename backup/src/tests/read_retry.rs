//! Tests of a restore whose bucket fails for a while.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::TryStreamExt;
use mainstay_engine::Env;
use mainstay_engine::clock::SimClock;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::refusing::{Call, DENIED, RefusingStore, SLOW_DOWN};
use super::{archive_all, opaque_base};
use crate::catalog::log_transfer::fetch_ahead;
use crate::error::{Error, Result};
use crate::repository::Repository;
use crate::repository::table_copy::copy_table;
use crate::testing::{CLUSTER, FaultStore, History, WRITER, repository, repository_with};
use crate::{Target, plan};

const MINUTE: Duration = Duration::from_secs(60);
/// The response of S3 to `HEAD` with an expired token.
const EXPIRED: &str = "status code: 400 Bad Request";
const UNAUTHORIZED: &str = "status code: 401 Unauthorized";

/// An archive with one object for each record, and a repository that waits for it.
struct World {
    store: RefusingStore,
    repository: Repository,
    stop: CancellationToken,
    reports: Arc<Mutex<Vec<String>>>,
}

async fn archive(records: u64) -> Arc<FaultStore> {
    let store = FaultStore::new(1);
    let history = History::new().epoch(1, records);
    archive_all(&store, &history, WRITER, 1).await;
    opaque_base(&store, history.position(3), WRITER).await;
    store
}

impl World {
    fn new(archive: &Arc<FaultStore>) -> Self {
        let store = RefusingStore::new(archive);
        let stop = CancellationToken::new();
        let reports = Arc::new(Mutex::new(Vec::new()));
        let reported = Arc::clone(&reports);
        let report = move |e: &Error, _| reported.lock().push(e.to_string());
        Self { repository: store.repository(Env::real()).with_retries(stop.clone(), report), store, stop, reports }
    }

    /// Fails all requests after the first `good` ones, for `time`.
    fn fail_after(&self, mut good: usize, time: Duration, refusal: &'static str) {
        let mut end = None;
        self.store.refuse(move |_, _| {
            if good > 0 {
                good -= 1;
                return None;
            }
            (Instant::now() < *end.get_or_insert_with(|| Instant::now() + time)).then_some(refusal)
        });
    }
}

/// Sends the reads of a restore, and returns the number of log objects. A replay would keep the paused time from advancing.
async fn download(repository: &Repository) -> Result<usize> {
    let plan = plan(repository, Target::Latest, None).await?;
    let dir = tempfile::tempdir().unwrap();
    let first = plan.base.tables[0];
    let table =
        mainstay_engine::table::TableFile { id: first.id.0, bytes: first.bytes, blake3: first.blake3.0, entries: 1 };
    assert!(copy_table(repository, CLUSTER, &table, &dir.path().join("table"), |_| ()).await?);
    Ok(fetch_ahead(repository.access().await?, plan.slices).try_collect::<Vec<_>>().await?.len())
}

#[tokio::test(start_paused = true)]
async fn a_restore_outlasts_ten_minutes_of_failures_after_any_request_and_says_why_it_waits() {
    let archive = archive(8).await;
    for refusal in [SLOW_DOWN, EXPIRED, UNAUTHORIZED] {
        for good in 1.. {
            let world = World::new(&archive);
            let started = Instant::now();
            world.fail_after(good, 10 * MINUTE, refusal);
            assert_eq!(download(&world.repository).await.unwrap(), 5, "after {good} requests");
            if started.elapsed() < MINUTE {
                assert!(good > 15, "only {good} requests");
                break;
            }
            assert!(started.elapsed() < 11 * MINUTE, "after {good} requests");
            let reports = world.reports.lock();
            assert!((15..=21).contains(&reports.len()) && reports[0].contains(refusal), "{reports:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_wait_is_limited_and_ends_at_a_stop() {
    let archive = archive(300).await;
    for good in [1, 100] {
        let world = World::new(&archive);
        let started = Instant::now();
        world.fail_after(good, 100 * MINUTE, SLOW_DOWN);
        // The second call does not wait again.
        for _ in 0..2 {
            assert!(download(&world.repository).await.unwrap_err().is_transient());
        }
        assert!((15 * MINUTE..17 * MINUTE).contains(&started.elapsed()), "{:?}", started.elapsed());

        let world = World::new(&archive);
        let started = Instant::now();
        world.fail_after(good, 100 * MINUTE, SLOW_DOWN);
        let stop = async {
            sleep(MINUTE).await;
            world.stop.cancel();
        };
        assert!(tokio::join!(download(&world.repository), stop).0.is_err());
        assert!(started.elapsed() < MINUTE + Duration::from_millis(100), "{:?}", started.elapsed());
    }
    // Other reads succeed meanwhile.
    let world = World::new(&archive);
    let started = Instant::now();
    world.store.refuse(|_, name| name.ends_with("0000009.wal").then_some(SLOW_DOWN));
    assert!(download(&world.repository).await.is_err() && started.elapsed() < 17 * MINUTE);
}

#[tokio::test(start_paused = true)]
async fn nothing_waits_for_a_first_answer_a_missing_permission_a_pin_or_in_a_node() {
    let archive = archive(8).await;
    let started = Instant::now();
    for refusal in [DENIED, SLOW_DOWN] {
        let world = World::new(&archive);
        world.fail_after(0, 10 * MINUTE, refusal);
        assert!(download(&world.repository).await.is_err());
        assert!(refusal == SLOW_DOWN || started.elapsed() < Duration::from_millis(100));
    }
    let world = World::new(&archive);
    world.store.refuse(|call, _| (call == Call::List).then_some(DENIED));
    assert!(download(&world.repository).await.unwrap_err().is_denied());
    world.store.refuse(|call, _| matches!(call, Call::Put(_)).then_some(SLOW_DOWN));
    assert!(world.repository.pin_at_once("a test restores").await.is_err());
    world.fail_after(1, 10 * MINUTE, SLOW_DOWN);
    assert!(download(&world.store.repository(Env::real())).await.is_err());
    assert!(started.elapsed() < MINUTE && world.reports.lock().is_empty());
}

#[tokio::test(start_paused = true)]
async fn fewer_requests_run_after_failures_and_more_again_after_successes() {
    let world = World::new(&archive(200).await);
    let most = async || {
        world.store.most.store(0, Ordering::Relaxed);
        download(&world.repository).await.unwrap();
        world.store.most.load(Ordering::Relaxed)
    };
    assert!(most().await > 100);
    world.fail_after(100, MINUTE, SLOW_DOWN);
    most().await;
    let lowered = most().await;
    assert!(lowered < 50, "{lowered}");
    for _ in 0..3 {
        most().await;
    }
    assert!(most().await > 100);
}

#[tokio::test(start_paused = true)]
async fn the_pin_of_a_restore_keeps_prunes_away_again_after_an_outage() {
    let store = archive(8).await;
    let clock = SimClock::new(mainstay_engine::CommitTs(1_000_000));
    let restoring = repository_with(&store, Env { clock: clock.clone(), ..Env::real() });
    let pin = restoring.pin_at_once("a test restores").await.unwrap();
    store.die_after(0);
    clock.advance(10 * MINUTE);
    store.advance(10 * MINUTE);
    sleep(10 * MINUTE).await;
    store.die_after(usize::MAX);
    sleep(MINUTE).await;
    assert!(matches!(repository(&store).pin_to_delete("a test prunes").await, Err(Error::InUse { .. })));
    assert!(matches!(pin.check(), Err(Error::PinLost(_))));
}
