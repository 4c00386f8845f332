//! The backups of an embedded database, as its program sees them.

#![allow(clippy::disallowed_methods, reason = "the tests move real directories, and wait for real threads")]

mod opening;
mod owners;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use mainstay_engine::batch::{Batch, Keyspace};
use mainstay_engine::value::Value;
use mainstay_engine::{Db, Durability, Options};

use crate::embedded::Builder;
use crate::{Backups, Key, Repository, RestoreOptions, Target, plan, restore};

const PATIENCE: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

struct Place(tempfile::TempDir);

impl Place {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn join(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn url(&self) -> String {
        format!("file://{}", self.join("bucket").display())
    }

    fn open(&self, name: &str) -> Db {
        Db::open_with(self.join(name), &Options { retained_log_bytes: 256 << 10, ..Options::tiny() }).unwrap()
    }

    fn backups(&self) -> Builder {
        Backups::builder(self.url())
    }

    /// Writes a key in a run of the program.
    fn run(&self, name: &str, key: &str) -> Backups {
        let db = self.open(name);
        let backups = self.backups().start(&db).unwrap();
        db.put(key, "").unwrap();
        backups
    }

    fn restore_with(&self, name: &str, key: Option<Key>) -> Db {
        let repository = Repository::open_with(&self.url(), key).unwrap();
        tokio::runtime::Runtime::new().unwrap().block_on(async {
            let plan = plan(&repository, Target::Latest, None).await.unwrap();
            restore(&repository, &plan, &self.join(name), &RestoreOptions::default()).await.unwrap();
        });
        self.open(name)
    }

    fn restore(&self, name: &str) -> Db {
        self.restore_with(name, None)
    }

    fn copy(&self, from: &str, to: &str) {
        // The threads of a running database may rename a file meanwhile.
        let copies = || {
            let _ = std::fs::remove_dir_all(self.join(to));
            std::process::Command::new("cp")
                .arg("-r")
                .args([self.join(from), self.join(to)])
                .status()
                .unwrap()
                .success()
        };
        assert!((0..10).any(|_| copies()));
    }
}

fn keys(db: &Db) -> Vec<String> {
    db.iter().map(|entry| String::from_utf8(entry.unwrap().into_inner().0).unwrap()).collect()
}

/// Overwrites one key with this many KiB, and waits until the log that nobody retains is released.
fn churn(db: &Db, kib: usize) {
    let fast = db.with_durability(Durability::Written);
    (0..kib).for_each(|n| _ = fast.put("churn", [n as u8; 1024]).unwrap());
    db.store().tree().flush_all().unwrap();
    db.store().log().release(db.store().tree().flushed().lsn).unwrap();
}

/// Repeats an attempt until it succeeds. The limit is a time, because the backups notice some changes only by a timer.
fn until(backups: &Backups, attempt: impl Fn() -> bool) {
    let began = Instant::now();
    while !attempt() {
        assert!(began.elapsed() < PATIENCE, "{:?}", backups.status());
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Waits until the backups report a problem with this text.
fn until_problem(backups: &Backups, says: &str) {
    until(backups, || backups.flush(POLL_INTERVAL).is_err_and(|e| e.to_string().contains(says)));
}

#[test]
fn a_program_that_runs_briefly_is_backed_up_when_it_closes() {
    let place = Place::new();
    let db = place.open("data");
    // Its first records are no longer in the log.
    churn(&db, 100);
    let backups = place.backups().start(&db).unwrap();
    assert!(place.backups().start(&db).unwrap_err().to_string().contains("running already"));
    db.with_durability(Durability::Buffered).put("first", "").unwrap();
    drop(db);
    let status = backups.status();
    assert!(status.rpo == Some(Duration::ZERO) && status.last_base.is_some() && status.problem.is_none(), "{status:?}");
    backups.flush(PATIENCE).unwrap();
    assert_eq!(place.run("data", "second").status().last_base, status.last_base);
    assert_eq!(keys(&place.restore("new")), ["churn", "first", "second"]);
}

#[tokio::test]
async fn it_starts_and_closes_inside_a_runtime() {
    let place = Place::new();
    assert_eq!(place.run("data", "key").status().rpo, Some(Duration::ZERO));
}

#[test]
fn a_lost_repository_blocks_no_write_and_gets_everything_when_it_is_back() {
    let place = Place::new();
    place.run("data", "before");
    std::fs::rename(place.join("bucket"), place.join("away")).unwrap();
    let status = place.run("data", "meanwhile").status();
    assert!(status.rpo.is_none() && status.problem.as_ref().unwrap().contains("disappeared"), "{status:?}");
    assert!(!place.join("bucket").exists());
    // A run without backups keeps the log for them, too.
    churn(&place.open("data"), 100);
    std::fs::rename(place.join("away"), place.join("bucket")).unwrap();
    place.run("data", "after");
    assert_eq!(keys(&place.restore("new")), ["after", "before", "churn", "meanwhile"]);
    let bases = tokio::runtime::Runtime::new().unwrap().block_on(Repository::open(&place.url()).unwrap().bases());
    assert_eq!(bases.unwrap().len(), 1, "there was a gap");
}

#[test]
fn the_rpo_counts_the_writes_of_the_program_and_is_unknown_without_the_repository() {
    let place = Place::new();
    let db = place.open("data");
    let backups = place.backups().start(&db).unwrap();
    db.put("safe", "").unwrap();
    backups.flush(PATIENCE).unwrap();
    let own = db.store().log().last().epoch;
    db.store().append(own, Batch::new().put_with(Keyspace::SYSTEM, b"a", &Value::plain(b"")).unwrap(), &[]).unwrap();
    assert_eq!(backups.status().rpo, Some(Duration::ZERO));
    std::fs::rename(place.join("bucket"), place.join("away")).unwrap();
    db.put("unsafe", "").unwrap();
    assert_ne!(backups.status().rpo, Some(Duration::ZERO));
    until_problem(&backups, "disappeared");
    drop(db);
    assert_eq!(backups.status().rpo, None);
}

#[test]
fn a_repository_that_hangs_holds_back_neither_writes_nor_the_next_start() {
    let place = Place::new();
    std::fs::create_dir(place.join("bucket")).unwrap();
    // Opening it blocks.
    assert!(std::process::Command::new("mkfifo").arg(place.join("bucket/repo.json")).status().unwrap().success());
    let db = place.open("data");
    let backups = place.backups().start(&db).unwrap();
    churn(&db, 600);
    assert!(backups.flush(Duration::from_millis(100)).is_err());
    db.close().unwrap();
    assert_eq!(backups.status().rpo, None);
    assert_eq!(keys(&place.open("data")), ["churn"]);
}

#[test]
fn the_archive_continues_after_a_gap() {
    let place = Place::new();
    place.run("data", "before");
    churn(&place.open("data"), 600);
    let db = place.open("data");
    let backups = place.backups().start(&db).unwrap();
    backups.flush(PATIENCE).unwrap();
    db.put("after", "").unwrap();
    backups.flush(PATIENCE).unwrap();
    assert_eq!(backups.status().problem, None);
    assert_eq!(keys(&place.restore("new")), ["after", "before", "churn"]);
}

#[test]
fn a_restored_database_waits_for_the_old_one_and_then_replaces_it() {
    let place = Place::new();
    place.run("old", "old");
    let trial = place.restore("trial");
    // It runs again, so its earlier close has given nothing up.
    let old = place.open("old");
    place.backups().start(&old).unwrap().flush(PATIENCE).unwrap();
    let waiting = place.backups().start(&trial).unwrap();
    trial.put("trial", "").unwrap();
    until_problem(&waiting, "has written since");
    assert_eq!(waiting.status().rpo, None);
    drop((trial, old));

    let new = place.restore("new");
    place.backups().take_over(true).start(&new).unwrap();
    new.put("new", "").unwrap();
    drop(new);
    assert!(place.run("old", "returned").status().problem.unwrap().contains("has taken over"));
    assert_eq!(keys(&place.restore("check")), ["new", "old"]);
}

#[test]
fn a_copied_directory_never_archives_over_the_original() {
    let place = Place::new();
    place.run("data", "both");
    place.copy("data", "closed");
    let db = place.open("data");
    let backups = place.backups().start(&db).unwrap();
    backups.flush(PATIENCE).unwrap();
    place.copy("data", "running");
    db.put("original", "").unwrap();
    drop(db);
    for copy in ["closed", "running"] {
        assert!(place.run(copy, "copy").status().problem.unwrap().contains("it is a clone"), "{copy}");
        // Now its log no longer has the records that would show the difference.
        churn(&place.open(copy), 600);
        assert!(place.run(copy, "copy").status().problem.unwrap().contains("it is a clone"), "{copy}");
    }
    assert_eq!(keys(&place.restore("new")), ["both", "original"]);
    assert!(place.run("other", "other").status().problem.unwrap().contains("belongs to cluster"));
}

#[test]
fn of_two_copies_that_start_together_one_is_backed_up() {
    let place = Place::new();
    place.run("a", "both");
    place.copy("a", "b");
    let place = &place;
    let is_safe = |name| place.run(name, name).status().rpo.is_some().then_some(name);
    let runs =
        std::thread::scope(|s| ["a", "b"].map(|name| s.spawn(move || is_safe(name))).map(|run| run.join().unwrap()));
    let safe = runs[0].xor(runs[1]).unwrap_or_else(|| panic!("{runs:?}"));
    let mut restored = keys(&place.restore("new"));
    restored.retain(|key| key != "both");
    assert_eq!(restored, [safe]);
}

#[test]
fn options_are_checked_at_once_and_a_key_encrypts() {
    let place = Place::new();
    let db = place.open("data");
    for (builder, says) in [
        (Backups::builder("bucket"), "invalid repository URL"),
        (Backups::builder("file:bucket"), "must be absolute"),
        (Backups::builder(format!("file://{}", place.join("data/bucket").display())), "lost together"),
        (place.backups().schedule("daily"), "invalid schedule"),
        (place.backups().keep("a week"), "invalid keep"),
        (place.backups().keep("6m"), "6 months"),
        (place.backups().key_file(place.join("none")), "none"),
    ] {
        let error = builder.start(&db).unwrap_err().to_string();
        assert!(error.contains(says), "{error}");
    }
    std::fs::write(place.join("key"), "ab".repeat(32)).unwrap();
    place.backups().key_file(place.join("key")).keep("7d").start(&db).unwrap();
    db.put("secret", "").unwrap();
    drop(db);
    assert!(place.run("data", "unsaved").status().problem.unwrap().contains("encrypted"));
    assert_eq!(keys(&place.restore_with("new", Some(Key::read(&place.join("key")).unwrap()))), ["secret"]);
}
