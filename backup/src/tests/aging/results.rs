//! Checks that reading only a part of an old repository changes no answer.

use std::sync::atomic::{AtomicUsize, Ordering};

use mainstay_bucket::Answer;
use mainstay_engine::{CommitTs, Epoch, Lsn};
use ulid::Ulid;

use super::old_log::PREFIX;
use super::old_repository::{DAY_US, HOUR_US, HistorySize, OldRepository, SECOND_US, TAIL};
use super::{Cost, now_us};
use crate::names::ObjectName;
use crate::repository::documents::{BaseDoc, Document, EpochDoc, FORMAT, GapDoc};
use crate::restore::follow::ArchiveTail;
use crate::testing::{CLUSTER, T1, epoch_doc};
use crate::upkeep::prune::prune;
use crate::{Error, Target, coverage, plan, verify, verify_latest};

/// A history with three timelines.
const SPARSE: HistorySize = HistorySize { days: 70, seconds_per_object: 600, tables: 10 };

fn base_names(old: &OldRepository) -> Vec<String> {
    old.bucket.names(&format!("{PREFIX}base/"))
}

fn damage(old: &OldRepository, name: &str) {
    old.bucket.edit(|objects| objects.get_mut(name).unwrap().bytes = "damaged".into());
}

#[tokio::test]
async fn a_plan_finds_any_moment_and_starts_from_the_last_base_backup_before_it() {
    for is_copy in [false, true] {
        let old = OldRepository::new(SPARSE, now_us());
        let old = if is_copy { old.into_copy() } else { old };
        // Around failovers and restores, which includes the hour that each restore has left behind.
        let starts = old.log.epochs.iter().skip(1).filter(|epoch| epoch.parent.is_some() || epoch.epoch.0 % 4 == 0);
        for time_us in starts.flat_map(|e| [e.first_us - 2 * HOUR_US, e.first_us - HOUR_US / 2, e.first_us + HOUR_US]) {
            let (epoch, at) = old.log.at(time_us);
            let is_left =
                old.log.epochs.iter().any(|next| next.parent == Some(epoch.timeline) && next.prev.lsn < at.lsn);
            for target in [Target::Time(CommitTs(time_us + SECOND_US)), Target::Lsn(at.lsn)] {
                let plan = plan(&old.open(), target, None).await.unwrap();
                assert_eq!((plan.landing_timeline, plan.landing_lsn), (epoch.timeline, at.lsn), "{target}");
                assert!(time_us - plan.base.at.ts.0 < DAY_US, "{plan}");
                assert!(plan.next_epoch > old.end().1.epoch && plan.used_lsn >= old.end().0.first, "{plan}");
                // The warning says what the newest history has for that time.
                assert_eq!(plan.problems.len(), usize::from(is_left), "{plan}");
                let is_time = matches!(target, Target::Time(_));
                assert!(plan.problems.iter().all(|problem| problem.contains("gives LSN") == is_time), "{plan}");
            }
        }
    }
}

#[tokio::test]
async fn a_restore_falls_back_to_older_base_backups_however_many_are_damaged() {
    let old = OldRepository::new(SPARSE, now_us());
    for (n, name) in (1..=6).zip(base_names(&old).iter().rev()) {
        damage(&old, name);
        let plan = plan(&old.open(), Target::Latest, None).await.unwrap();
        assert_eq!((plan.base.created_us, plan.problems.len() as u64), (old.base_us - n * DAY_US, n));
        assert_eq!(plan.landing_lsn, old.end().1.lsn);
    }
    let verified = verify_latest(&old.open(), None, 0.0, |_, _| ()).await.unwrap();
    assert!(verified.findings.len() == 6 && verified.findings.iter().all(|f| f.object.starts_with("base/")));
}

#[tokio::test]
async fn a_wrong_clock_in_the_names_of_base_backups_hides_none() {
    // An old one has a name in the future, or the newest ones have names from before their predecessors.
    for (renamed, days, is_copy) in [(60..61, 900, false), (60..61, 900, true), (66..71, -9, false), (66..71, -9, true)]
    {
        let old = OldRepository::new(SPARSE, now_us());
        let old = if is_copy { old.into_copy() } else { old };
        for name in &base_names(&old)[renamed] {
            let bytes = old.bucket.edit(|objects| objects.remove(name).unwrap().bytes);
            let doc = BaseDoc::decode(&ObjectName::Repo, &bytes).unwrap();
            let id = Ulid::from_parts(doc.created_us.saturating_add_signed(days * DAY_US.cast_signed()) / 1000, 2);
            old.put_document(ObjectName::Base(id), &BaseDoc { id, ..doc.clone() }, doc.created_us);
        }
        assert_eq!(plan(&old.open(), Target::Latest, None).await.unwrap().records, TAIL);
        for days in 1..8 {
            let at = old.log.at(old.base_us - days * DAY_US).1;
            assert_eq!(plan(&old.open(), Target::Lsn(at.lsn), None).await.unwrap().records, 0);
        }
    }
}

#[tokio::test]
async fn a_base_backup_after_a_gap_is_found_even_if_its_name_and_its_date_are_wrong() {
    let old = OldRepository::new(SPARSE, now_us()).into_copy();
    let name = base_names(&old).pop().unwrap();
    let bytes = old.bucket.edit(|objects| objects.remove(&name).unwrap().bytes);
    let doc = BaseDoc { id: Ulid::from_parts(1, 2), ..BaseDoc::decode(&ObjectName::Repo, &bytes).unwrap() };
    old.put_document(ObjectName::Base(doc.id), &doc, old.base_us - 3 * DAY_US);
    let timeline = doc.timeline;
    let first_lsn = Lsn(doc.at.lsn.0 - 5);
    let last_lsn = doc.at.lsn;
    let gap = GapDoc { format: FORMAT, cluster: CLUSTER, timeline, first_lsn, last_lsn, node: 0, created_us: 0 };
    old.put_document(ObjectName::Gap(timeline, first_lsn, last_lsn), &gap, 0);
    old.log.lost.lock().push(first_lsn..=Lsn::MAX);
    assert_eq!(plan(&old.open(), Target::Latest, None).await.unwrap().landing_lsn, last_lsn);
}

#[tokio::test]
async fn a_writer_without_fences_that_returns_to_an_old_timeline_makes_a_restore_ambiguous() {
    let old = OldRepository::new(SPARSE, now_us());
    let last = old.log.epochs.iter().rfind(|epoch| epoch.timeline == T1).unwrap();
    let doc = EpochDoc { created_us: old.base_us, ..epoch_doc(T1, last.epoch.0 + 1, last.last.0 + 1) };
    old.put_document(ObjectName::Epoch(T1, Epoch(last.epoch.0 + 1)), &doc, old.base_us);
    assert!(matches!(plan(&old.open(), Target::Latest, None).await, Err(Error::Ambiguous(_))));
}

#[tokio::test]
async fn a_prune_deletes_nothing_if_a_kept_document_fails_at_its_second_reading() {
    let old = OldRepository::new(SPARSE, now_us());
    let kept = base_names(&old)[68].clone();
    let reads = AtomicUsize::new(0);
    old.bucket.answer(move |request| {
        let fails = request.object() == kept && reads.fetch_add(1, Ordering::Relaxed) > 0;
        fails.then(|| Answer::refusal(404, "NoSuchKey", "It is gone."))
    });
    let before = old.bucket.names("");
    let pruned = prune(&old.open(), None, &"7d".parse().unwrap(), false).await;
    assert!(matches!(pruned, Err(Error::Unreadable(_))), "{pruned:?}");
    assert!(old.bucket.names("") == before);
}

#[tokio::test]
async fn the_daily_test_reads_its_share_of_the_newest_restore_and_finds_what_that_lacks() {
    let old = OldRepository::new(SPARSE, now_us());
    let check = async |share| verify_latest(&old.open(), None, share, |_, _| ()).await.unwrap();
    let all = check(1.0).await;
    let half = check(0.5).await;
    assert_eq!((all.objects_read, all.objects), (TAIL + 1, TAIL + 1));
    assert!((all.bytes_read * 2 / 5..=all.bytes_read / 2).contains(&half.bytes_read), "{half:?}");
    assert_eq!([check(0.0).await.objects_read, check(1e-9).await.objects_read], [0, 1]);
    old.log.lost.lock().push(Lsn(5)..=Lsn(9));
    assert_eq!(check(0.0).await.findings, []);
    for name in [ObjectName::Repo, ObjectName::Timeline(old.end().0.timeline)].map(|name| name.to_string()) {
        let removed = old.bucket.edit(|objects| objects.remove_entry(&format!("{PREFIX}{name}")));
        assert_eq!(check(0.0).await.findings[0].object, name);
        old.bucket.edit(|objects| objects.extend(removed));
    }
    let lost = old.end().1.lsn.prev();
    old.log.lost.lock().push(lost..=lost);
    assert!(check(0.0).await.findings[0].problem.starts_with(&format!("lacks LSN {lost}-{lost}")));
}

#[tokio::test]
async fn a_standby_that_is_days_behind_lists_a_part_of_the_log_and_knows_where_it_ends() {
    let old = OldRepository::new(HistorySize { days: 4, seconds_per_object: 1, tables: 10 }, now_us());
    let mut tail = ArchiveTail::new(old.open(), CLUSTER, T1);
    let cost = Cost::of(&[&old.bucket], async { assert!(!tail.next(Lsn(7)).await.unwrap().is_empty()) }).await;
    assert!(cost.listings < 120 && old.log.objects() > 340_000, "{cost:?}");
    assert_eq!(tail.listed_end(), old.end().1.lsn);
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "needs the feature slow-tests")]
async fn a_report_finds_recorded_gaps_and_those_at_the_ends_of_a_long_log_and_verify_finds_all() {
    let old = OldRepository::new(HistorySize { days: 7, seconds_per_object: 4, tables: 10 }, now_us());
    let after = |hours: u64| old.log.at(old.base_us - 7 * DAY_US + hours * HOUR_US).1.lsn;
    let [expired, recorded, unknown, recent] =
        [(0, 3), (130, 131), (135, 136), (160, 161)].map(|(a, b)| after(a).next()..=after(b));
    let (first_lsn, last_lsn) = recorded.clone().into_inner();
    let gap = GapDoc { format: FORMAT, cluster: CLUSTER, timeline: T1, first_lsn, last_lsn, node: 1, created_us: 0 };
    old.put_document(ObjectName::Gap(T1, first_lsn, last_lsn), &gap, old.base_us);
    old.log.lost.lock().extend([&expired, &recorded, &unknown, &recent].map(Clone::clone));

    let covered = coverage(&old.open(), CommitTs(0)).await.unwrap();
    assert_eq!(covered.gaps.iter().map(|gap| gap.first..=gap.last).collect::<Vec<_>>(), [expired, recorded, recent]);
    assert_eq!(covered.gaps[1].from.0, old.base_us - 38 * HOUR_US);
    assert!(covered.gaps_since_us >= old.base_us - 32 * HOUR_US, "the report must admit what it has not listed");
    let verified = verify(&old.open(), 0.0, |_, _| ()).await.unwrap();
    assert_eq!((verified.findings.len(), verified.accepted_gaps.len()), (3, 1), "{verified:?}");

    // A short period reads only its own base backups.
    let covered = coverage(&old.open(), CommitTs(old.base_us - DAY_US)).await.unwrap();
    assert_eq!((covered.bases.len(), covered.gaps.len()), (2, 1));
    assert_eq!(covered.window_us.unwrap().0, old.base_us - 7 * DAY_US);
}
