//! Counts what each command and each background task costs in a young repository, and in one that is ten times as old.

mod commands;
mod old_log;
mod old_repository;
mod results;

use std::sync::Arc;

use mainstay_bucket::{Bucket, Request};
use mainstay_engine::clock::SimClock;
use mainstay_engine::{CommitTs, Db, Env, Options};

use crate::catalog::base::BaseInfo;
use crate::catalog::inventory;
use crate::owner::succession::OperatorDecision;
use crate::owner::{Claimant, Verdict, WriterInfo, WriterLineage, WriterRole};
use crate::restore::follow::{ArchiveTail, plan_seed};
use crate::restore::plan::plan_with_versions;
use crate::testing::{CLUSTER, MemoryLog, WRITER};
use crate::upkeep::audit::Auditor;
use crate::upkeep::copy::{Copier, CopyProgress, CopyScope};
use crate::upkeep::prune::prune;
use crate::{
    Backups, DocumentCache, Error, MergeStats, Merger, Repository, RestoreOptions, Target, WriterId, coverage,
    coverage_of, oldest_moment, plan, restore, verify, verify_latest,
};
use old_log::PREFIX;
use old_repository::{DAY_US, HistorySize, OldRepository, SECOND_US, TAIL};

/// A debug build lists about 20,000 names a second, so these have fewer log objects than the measurement.
const YOUNG: HistorySize = HistorySize { days: 10, seconds_per_object: 60, tables: 200 };
const OLD: HistorySize = HistorySize { days: 100, ..YOUNG };

/// The requests to some buckets, and the bytes of their responses.
#[derive(Clone, Copy, Debug, Default)]
struct Cost {
    listings: u64,
    others: u64,
    bytes: u64,
}

impl Cost {
    fn so_far(buckets: &[&Bucket]) -> Self {
        let requests: Vec<_> = buckets.iter().flat_map(|bucket| bucket.requests()).collect();
        let listings = requests.iter().filter(|request| Request::is_listing(request)).count() as u64;
        Self {
            listings,
            others: requests.len() as u64 - listings,
            bytes: buckets.iter().map(|bucket| bucket.sent_bytes()).sum(),
        }
    }

    async fn of(buckets: &[&Bucket], work: impl Future<Output = ()>) -> Self {
        let before = Self::so_far(buckets);
        work.await;
        let after = Self::so_far(buckets);
        Self {
            listings: after.listings - before.listings,
            others: after.others - before.others,
            bytes: after.bytes - before.bytes,
        }
    }
}

fn now_us() -> u64 {
    Env::real().clock.wall().0 / SECOND_US * SECOND_US
}

/// Returns the cost of each way to get the recent data back. The last one takes over the repository.
async fn costs_of_restores(old: &OldRepository) -> Vec<(&'static str, Cost)> {
    let dir = tempfile::tempdir().unwrap();
    let buckets = &[&old.bucket];
    let (epoch, end) = old.end();
    let options = RestoreOptions { engine: Options::tiny(), ..RestoreOptions::default() };
    let (_, earlier) = old.log.at(old.base_us - 5 * DAY_US / 2);
    // This happens once in the life of a repository, and looks at both ends of each timeline.
    let start = Cost::of(buckets, async { inventory::restart(&old.open()).await.unwrap() }).await;
    assert!(start.others < 50, "the start of the inventory reads old base backups: {start:?}");
    let latest = async {
        let repository = old.open();
        let data = dir.path().join("latest");
        let plan = plan_with_versions(&repository, Target::Latest, None, None).await.unwrap();
        assert_eq!((plan.records, &plan.problems), (TAIL, &Vec::new()));
        assert_eq!(restore(&repository, &plan, &data, &options).await.unwrap().1.lsn, end.lsn);
    };
    let lands_at = async |target| {
        let plan = plan(&old.open(), target, None).await.unwrap();
        assert_eq!((plan.landing_lsn, plan.base.at.ts.0), (earlier.lsn, old.base_us - 3 * DAY_US));
    };
    let waiting = async {
        let late = plan(&old.open(), Target::Time(CommitTs(end.ts.0 + 1)), None).await.unwrap_err();
        let Error::AfterArchive { window, .. } = late else { panic!("{late}") };
        assert_eq!((window.from.ts.0, window.to.lsn), (old.log.epochs[0].first_us, end.lsn));
    };
    let test = async {
        let verified = verify_latest(&old.open(), Some(epoch.timeline), 0.5, |_, _| ()).await.unwrap();
        assert_eq!((verified.objects, verified.findings), (TAIL + 1, Vec::new()));
    };
    let standby = async {
        let repository = old.open();
        let seed = plan_seed(&repository, plan(&repository, Target::Latest, None).await.unwrap()).await.unwrap();
        let mut tail = ArchiveTail::new(repository, CLUSTER, epoch.timeline);
        for lsn in seed.landing_lsn.0..=end.lsn.0 {
            assert_eq!(tail.next(mainstay_engine::Lsn(lsn)).await.unwrap().is_empty(), lsn == end.lsn.0);
        }
    };
    let builder = Backups::builder("s3://bucket/p").within(old.open()).take_over(true);
    let data = dir.path().join("db");
    let open = move || {
        let (db, backups) = builder.open(&data).unwrap();
        backups.close(db).unwrap();
        assert!(Db::open(&data).unwrap().get("key").unwrap().is_some());
    };
    vec![
        ("a restore to the latest state", Cost::of(buckets, latest).await),
        (
            "the plan for a time 60 hours ago",
            Cost::of(buckets, lands_at(Target::Time(CommitTs(earlier.ts.0 + 1)))).await,
        ),
        ("the plan for an LSN 60 hours ago", Cost::of(buckets, lands_at(Target::Lsn(earlier.lsn))).await),
        ("the plan for a time that is not archived yet", Cost::of(buckets, waiting).await),
        ("the daily test of a large backup", Cost::of(buckets, test).await),
        ("the start of a standby", Cost::of(buckets, standby).await),
        (
            "`Backups::open` on an empty disk, and `close`",
            Cost::of(buckets, async { mainstay_tasks::spawn_blocking(open).await.unwrap() }).await,
        ),
    ]
}

/// Returns a node that has the whole log, and has begun the next epoch.
fn next_primary(old: &OldRepository) -> WriterInfo {
    let (epoch, end) = old.end();
    let id = WriterId { timeline: epoch.timeline, epoch: end.epoch.next(), ..WRITER };
    let log = MemoryLog::new(&old.log_of_node().epoch(id.epoch.0, 1));
    let lineage = Some(WriterLineage::default());
    let role = WriterRole::Primary;
    let decision = OperatorDecision::None;
    WriterInfo { id, role, log, lineage, decision, copy: None, is_embedded: false, is_client_write: |_| true }
}

/// Returns the cost of each task that a new primary begins.
async fn costs_of_a_failover(old: &OldRepository, copy: &OldRepository) -> Vec<(&'static str, Cost)> {
    let buckets = &[&old.bucket, &copy.bucket];
    let repository = &old.open();
    let (_, end) = old.end();
    let writer = next_primary(old);
    let id = writer.id;
    let mut claimant = Claimant::new(repository.clone(), 7);
    let claim = async { assert_eq!(claimant.claim(&writer).await.unwrap(), Verdict::Current) };
    let claim = Cost::of(buckets, claim).await;
    let base: BaseInfo = claimant.fence().unwrap().base().unwrap().clone();
    let audit = async {
        let mut auditor = Auditor::new(repository.clone(), id, None);
        auditor.begin_at((&base).into());
        assert_eq!(auditor.run(end.lsn).await.unwrap().damage, None);
    };
    let merge = async { assert_eq!(Merger::new(repository.clone(), id).run().await.unwrap(), MergeStats::default()) };
    let oldest = async {
        assert_eq!(oldest_moment(repository, id.timeline).await.unwrap(), Some(CommitTs(old.log.epochs[0].first_us)));
    };
    let evidence = async {
        let stored = repository.history(end.ts.0, &[]).await.unwrap();
        let proved = repository.prove_from_log(&stored.history, stored.complete_from_us, end.ts.0).await.unwrap();
        assert_eq!(proved.gaps(old.base_us, end.ts.0)[0], []);
    };
    let copying = async {
        let to = copy.open();
        let progress = CopyProgress::default();
        let copier =
            Copier::start(repository, &to, Some(id.timeline), CopyScope::Continue, progress.clone()).await.unwrap();
        copier.copy_log().await.and(copier.copy_bases().await).and(copier.check().await).unwrap();
        assert_eq!((progress.end(id.timeline), progress.stats().bytes), (Some(end), 0));
    };
    let from_copy = async { assert_eq!(plan(&copy.open(), Target::Latest, None).await.unwrap().records, TAIL) };
    let since = CommitTs(end.ts.0 - DAY_US);
    let documents = DocumentCache::default();
    let console = async || {
        let covered = coverage_of(repository, Some(id.timeline), since, &documents).await.unwrap();
        assert_eq!(
            (covered.bases.len() as u64, covered.gaps, covered.gaps_since_us),
            (old.shape.days + 1, vec![], since.0)
        );
    };
    let mut costs = vec![
        ("the claim to the repository", claim),
        ("the first repository check", Cost::of(buckets, audit).await),
        ("the first merge of small log objects", Cost::of(buckets, merge).await),
        ("the oldest moment for `status`", Cost::of(buckets, oldest).await),
        ("the evidence since the last record", Cost::of(buckets, evidence).await),
        ("the start of the copy, and its check", Cost::of(buckets, copying).await),
        ("the plan of a restore from the copy", Cost::of(buckets, from_copy).await),
    ];
    console().await;
    costs.push(("the console, after its first listing", Cost::of(buckets, console()).await));
    costs
}

/// Fails if a task reads more than a few small documents for each restore in the history, or lists more than the names of documents.
fn assert_no_growth(young: Vec<(&str, Cost)>, old: Vec<(&str, Cost)>) {
    let pairs: Vec<_> = young.into_iter().zip(old).map(|((task, young), (_, old))| (task, young, old)).collect();
    pairs.iter().for_each(|(task, young, old)| println!("{task}: {young:?}, and later {old:?}"));
    for (task, young, old) in pairs {
        // The old repository has 2 restores, 13 failovers, 90 base backups and 130 pages of the log more. Nothing orders the timelines
        // in a copy, so its readers look at the ends of each. The requests of a `Db` depend on when its tasks run.
        let more = if task.contains("copy") || task.contains("Backups") { 36 } else { 6 };
        assert!(old.listings <= young.listings + more / 2 && old.others <= young.others + more, "{task}");
        assert!(old.bytes <= young.bytes + young.listings * 30_000, "{task}");
    }
}

#[tokio::test]
async fn a_restore_of_recent_data_costs_the_same_at_any_age() {
    let [young, old] = [YOUNG, OLD].map(|shape| OldRepository::new(shape, now_us()));
    assert_no_growth(Box::pin(costs_of_restores(&young)).await, Box::pin(costs_of_restores(&old)).await);
}

#[tokio::test]
async fn a_failover_costs_the_same_at_any_age() {
    let costs = async |shape| {
        let [old, copy] = [now_us(); 2].map(|now_us| OldRepository::new(shape, now_us));
        Box::pin(costs_of_a_failover(&old, &copy.into_copy())).await
    };
    assert_no_growth(costs(YOUNG).await, costs(OLD).await);
}

#[tokio::test]
async fn a_node_that_starts_and_then_leads_lists_the_log_once_for_each_claim() {
    let old = OldRepository::new(YOUNG, now_us());
    let primary = next_primary(&old);
    let env = Env { clock: SimClock::new(CommitTs(now_us())), ..Env::real() };
    let store = Arc::clone(old.open().access().await.unwrap().store());
    let mut claimant = Claimant::new(Repository::in_store(store, "s3://bucket/p", env, Default::default(), None), 7);
    for writer in [WriterInfo { role: WriterRole::Starting, ..primary.clone() }, primary] {
        assert_eq!(claimant.claim(&writer).await.unwrap(), Verdict::Current);
    }
    let lists_log = |request: &Request| request.parameter("prefix").is_some_and(|prefix| prefix.contains("/wal/"));
    assert_eq!(old.bucket.requests().into_iter().filter(lists_log).count(), 2);
    assert_eq!(claimant.fence().unwrap().take_end(), Some(old.end().1));
}

/// This also calibrates the generator and the counts.
#[tokio::test]
async fn commands_for_the_whole_history_see_all_of_it_and_read_each_document_at_most_twice() {
    let shape = HistorySize { days: 25, seconds_per_object: 15, tables: 20 };
    let old = OldRepository::new(shape, now_us());
    let buckets = &[&old.bucket];
    let repository = &old.open();
    let bases = shape.days + 1;
    let list = Cost::of(buckets, async { assert_eq!(repository.bases().await.unwrap().len() as u64, bases) }).await;
    assert!((bases..bases + 3).contains(&list.others) && list.listings == 1, "{list:?}");

    // The listing has more than one part.
    assert!(old.log.objects() > 144_000);
    let tables = old.bucket.names(&format!("{PREFIX}sst/")).len() as u64;
    let verify = async {
        let verified = verify(repository, 0.0, |_, _| ()).await.unwrap();
        assert_eq!((verified.objects, verified.findings), (old.log.objects() + tables + 1, vec![]));
    };
    let verify = Cost::of(buckets, verify).await;
    assert!(verify.listings < old.log.objects() / 1000 + 25 && verify.others < 2 * bases + tables + 30, "{verify:?}");

    let prune = async {
        let pruned = prune(repository, None, &"22d".parse().unwrap(), true).await.unwrap();
        // Each of the two deleted base backups has two tables of its own.
        assert_eq!(
            (pruned.bases.iter().filter(|base| base.kept_for.is_empty()).count(), pruned.tables.objects),
            (2, 4)
        );
    };
    let prune = Cost::of(buckets, prune).await;
    assert!(prune.others < 2 * bases + 20, "{prune:?}");
}

#[tokio::test]
async fn a_report_lists_the_ends_of_a_long_period_and_what_no_record_covers() {
    let old = OldRepository::new(HistorySize { days: 12, seconds_per_object: 4, tables: 10 }, now_us());
    let buckets = &[&old.bucket];
    let repository = &old.open();
    let began_us = old.log.epochs[0].first_us;
    let covering = async {
        let covered = coverage(repository, CommitTs(began_us)).await.unwrap();
        assert_eq!((covered.window_us, covered.gaps), (Some((began_us, old.end().1.ts.0)), vec![]));
        assert_eq!(covered.gaps_since_us, old.base_us - DAY_US);
    };
    let covering = Cost::of(buckets, covering).await;
    assert!(covering.listings < 150 && old.log.objects() > 250_000, "{covering:?}");

    let mut known = repository.history(began_us, &[]).await.unwrap().history;
    assert_eq!(known.gaps(began_us, old.base_us).map(|gaps| gaps.len()), [1, 1]);
    let proving = async { known.extend(repository.prove_from_log(&known, began_us, old.base_us).await.unwrap()) };
    let proving = Cost::of(buckets, proving).await;
    assert_eq!(known.gaps(began_us, old.base_us), [[]; 2]);
    assert!(proving.listings < 25 && proving.others < 120, "{proving:?}");
}
