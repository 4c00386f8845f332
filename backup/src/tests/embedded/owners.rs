//! Several runs of a program meet in one repository.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mainstay_bucket::Bucket;
use mainstay_engine::clock::SimClock;
use mainstay_engine::{Db, Env, TimelineId};

use super::{PATIENCE, Place, keys, until_problem};
use crate::names::ENTRIES_PER_GROUP;
use crate::tests::in_bucket;
use crate::{Backups, Repository, RestoreOptions, RestorePlan, Target, plan, restore};

impl Place {
    /// Starts the program, and waits until it has archived a key.
    fn running(&self, name: &str, key: &str) -> (Db, Backups) {
        let db = self.open(name);
        let backups = self.backups().start(&db).unwrap();
        for _ in 0..2 {
            // By the second time, the backups have written their own records.
            db.put(key, "").unwrap();
            backups.flush(PATIENCE).unwrap();
        }
        (db, backups)
    }

    pub(super) fn restore_to(&self, name: &str, target: Target<'_>, timeline: Option<TimelineId>) -> RestorePlan {
        let repository = Repository::open(&self.url()).unwrap();
        tokio::runtime::Runtime::new().unwrap().block_on(async {
            let plan = plan(&repository, target, timeline).await.unwrap();
            restore(&repository, &plan, &self.join(name), &RestoreOptions::default()).await.unwrap().0
        })
    }

    /// Runs the program once with `take_over(true)`.
    fn take_over(&self, name: &str) {
        let db = self.open(name);
        self.backups().take_over(true).start(&db).unwrap().flush(PATIENCE).unwrap();
    }

    /// Makes all files two minutes older.
    fn let_time_pass(&self) {
        age(self.0.path());
    }
}

fn age(path: &Path) {
    std::fs::read_dir(path).into_iter().flatten().for_each(|entry| age(&entry.unwrap().path()));
    let file = std::fs::File::open(path).unwrap();
    file.set_modified(file.metadata().unwrap().modified().unwrap() - Duration::from_secs(120)).unwrap();
}

fn is_protected(backups: &Backups) -> bool {
    backups.status().rpo == Some(Duration::ZERO)
}

#[test]
fn a_rolling_deploy_says_which_writes_it_leaves_behind() {
    let place = Place::new();
    let (old, backups) = place.running("old", "early");
    let timeline = place.restore_to("new", Target::Latest, None).timeline;
    old.put("late", "").unwrap();
    backups.flush(PATIENCE).unwrap();
    drop(old);
    assert!(!is_protected(&place.run("new", "new")));
    place.let_time_pass();
    assert!(place.run("new", "new").status().problem.unwrap().contains("take_over(true)"));
    place.take_over("new");
    let command = format!("--to-latest --timeline {timeline}");
    for _ in 0..2 {
        let status = place.run("new", "new").status();
        assert!(
            status.rpo.is_some() && status.problem.as_ref().is_some_and(|text| text.contains(&command)),
            "{status:?}"
        );
    }
    assert!(place.restore_to("latest", Target::Latest, None).problems.concat().contains(&command));
    place.restore_to("left", Target::Latest, Some(timeline));
    assert_eq!(keys(&place.open("left")), ["early", "late"]);
    // To go back there is a decision, and ends the report.
    assert_eq!(place.run("left", "back").status().problem, None);
}

#[test]
fn closing_gives_the_repository_up_only_to_data_that_is_restored_afterward() {
    let place = Place::new();
    let (old, _) = place.running("old", "old");
    drop(place.restore("before"));
    drop(old);
    assert!(place.run("before", "trial").status().problem.unwrap().contains("take_over"));
    drop(place.restore("after"));
    assert!(is_protected(&place.run("after", "new")));
    assert_eq!(keys(&place.restore("check")), ["new", "old"]);
}

#[test]
fn neither_a_rollback_nor_an_idle_run_leaves_anything_behind() {
    let place = Place::new();
    place.run("old", "good");
    place.run("old", "bad");
    place.restore_to("back", Target::Before("bad"), None);
    assert_eq!(place.run("back", "again").status().problem, None);
    drop(place.restore("new"));
    assert!(place.backups().start(&place.open("back")).is_ok());
    place.let_time_pass();
    place.take_over("new");
    assert_eq!(place.run("new", "new").status().problem, None);
    assert_eq!(keys(&place.restore("check")), ["again", "good", "new"]);
}

#[test]
fn a_database_confirms_nothing_after_a_copy_of_it_has_run() {
    let place = Place::new();
    let (db, backups) = place.running("data", "both");
    let copy_runs = |_| {
        place.copy("data", "copy");
        is_protected(&place.run("copy", "copy"))
    };
    // A heartbeat of the original makes the copy stale.
    assert!((0..10).any(copy_runs));
    db.put("original", "").unwrap();
    assert!(backups.flush(Duration::from_secs(3)).is_err());
    until_problem(&backups, "clone");
    assert_eq!(backups.status().rpo, None);
    drop(db);
    assert_eq!(keys(&place.restore("check")), ["both", "copy"]);
}

#[test]
fn a_database_that_was_taken_over_stops_uploading() {
    let place = Place::new();
    let (old, old_backups) = place.running("old", "old");
    let new = place.restore("new");
    let backups = place.backups().take_over(true).start(&new).unwrap();
    new.put("new", "").unwrap();
    backups.flush(PATIENCE).unwrap();
    old.put("fenced", "").unwrap();
    assert!(old_backups.flush(Duration::from_secs(3)).is_err());
    until_problem(&old_backups, "has taken over");
    drop(old);
    assert_eq!((old_backups.status().rpo, backups.status().problem), (None, None));
    assert_eq!(keys(&place.restore("check")), ["new", "old"]);
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "needs the feature slow-tests")]
fn a_start_costs_the_same_after_hundreds() {
    let place = Place::new();
    let bucket = Bucket::start();
    // More than one directory of fences.
    for start in 0..270 {
        let db = place.open("data");
        let bases = bucket.names("p/base/").len();
        let port = bucket.another_port();
        let backups = place.backups().keep("7d").within(in_bucket(&port, "p")).start(&db).unwrap();
        db.put("start", start.to_string()).unwrap();
        drop(db);
        let requests = port.requests().len();
        let has_upkeep = bucket.names("p/base/").len() > bases;
        println!("start {start}: {requests} requests");
        assert!(is_protected(&backups), "{:?}", backups.status());
        // A new directory of the inventory begins with the sum of the last one.
        let entries =
            port.requests().iter().filter(|r| r.method == "GET" && r.object().starts_with("p/inventory/")).count();
        assert!(entries as u64 <= ENTRIES_PER_GROUP);
        assert!(requests - entries <= if has_upkeep { 400 } else { 60 }, "{:#?}", port.requests());
    }
    assert_eq!(bucket.names("p/base/").len(), 6);
}

#[test]
fn lost_or_damaged_fences_stop_neither_a_restore_nor_the_next_start() {
    let place = Place::new();
    place.run("data", "first");
    for entry in std::fs::read_dir(place.join("bucket/owner/00000000000000")).unwrap() {
        std::fs::write(entry.unwrap().path(), "damaged").unwrap();
    }
    assert_eq!(keys(&place.restore("damaged")), ["first"]);
    assert!(is_protected(&place.run("data", "second")));
    // Now it is the repository of an older release, whose writers know their own epochs.
    place.copy("data", "copy");
    place.run("data", "third");
    std::fs::remove_dir_all(place.join("bucket/owner")).unwrap();
    assert!(!is_protected(&place.run("copy", "copy")) && is_protected(&place.run("data", "fourth")));
    assert_eq!(keys(&place.restore("check")), ["first", "fourth", "second", "third"]);
}

#[test]
fn no_repository_is_created_among_backups() {
    for kept in ["timeline", "wal", "base"] {
        let place = Place::new();
        place.run("old", "old");
        std::fs::rename(place.join("bucket"), place.join("lost")).unwrap();
        std::fs::create_dir(place.join("bucket")).unwrap();
        std::fs::rename(place.join("lost").join(kept), place.join("bucket").join(kept)).unwrap();
        assert!(place.run("empty", "new").status().problem.unwrap().contains("repo.json"), "{kept}");
        assert_eq!(std::fs::read_dir(place.join("bucket")).unwrap().count(), 1);
    }
}

#[test]
fn a_short_run_audits_and_prunes_when_that_is_due() {
    let place = Place::new();
    let bucket = Bucket::start();
    let clock = SimClock::new(Env::real().clock.wall());
    let run = |keep: &str| {
        let db = place.open("data");
        let port = bucket.another_port();
        let env = Env { clock: Arc::clone(&clock) as _, ..Env::real() };
        let backups = place.backups().keep(keep).within(in_bucket(&port, "p").with_env(env)).start(&db).unwrap();
        drop(db);
        assert!(is_protected(&backups), "{:?}", backups.status());
        // Only an audit lists the keys of a repository that has none, and only a prune lists its tables.
        ["p/keys/", "p/sst/"]
            .map(|prefix| port.requests().iter().any(|r| r.parameter("prefix").as_deref() == Some(prefix)))
    };
    assert_eq!([run("7d"), run("7d"), run("9d")], [[true, true], [false, false], [false, true]]);
    bucket.edit(|objects| objects.retain(|name, _| !name.contains("manifest/")));
    clock.advance(Duration::from_secs(3600));
    assert_eq!((run("9d")[0], bucket.names("p/base/").len()), (true, 2));
    assert_eq!(run("9d"), [false, false]);
    clock.advance(Duration::from_hours(7));
    assert_eq!(run("9d"), [true, true]);
}
