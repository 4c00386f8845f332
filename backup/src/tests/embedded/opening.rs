//! `Builder::open`: a program that may start on an empty disk.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, SystemTime};

use mainstay_bucket::{Answer, Bucket, Request};
use mainstay_engine::batch::Keyspace;
use mainstay_engine::rng::{Rng, SeededRng};
use mainstay_engine::{Db, Env, Options};

use super::{PATIENCE, POLL_INTERVAL, Place, churn, keys, until, until_problem};
use crate::embedded::Builder;
use crate::tests::in_bucket;
use crate::{Backups, Error, Result};

/// Directories, and a repository in a bucket.
struct Site {
    place: Place,
    bucket: Bucket,
}

/// A run of the program, with its own port of the bucket.
struct Run {
    db: Db,
    backups: Backups,
    port: Bucket,
}

impl Site {
    fn new() -> Self {
        Self { place: Place::new(), bucket: Bucket::start() }
    }

    fn builder(&self, port: &Bucket) -> Builder {
        self.place.backups().keep("7d").within(in_bucket(port, "p"))
    }

    fn open_by(&self, port: Bucket, name: &str, take_over: bool) -> Result<Run> {
        let (db, backups) = self.builder(&port).take_over(take_over).open(self.place.join(name))?;
        Ok(Run { db, backups, port })
    }

    fn open(&self, name: &str, take_over: bool) -> Result<Run> {
        self.open_by(self.bucket.another_port(), name, take_over)
    }

    /// Writes a key in a run that closes. Returns all keys.
    fn run(&self, name: &str, key: &str) -> Vec<String> {
        let Run { db, backups, port: _port } = self.open(name, false).unwrap();
        db.put(key, "").unwrap();
        let keys = keys(&db);
        backups.close(db).unwrap();
        keys
    }

    /// Ages all objects until the owner counts as silent and its pins have expired.
    fn let_time_pass(&self) {
        self.bucket.edit(|objects| objects.values_mut().for_each(|object| object.written -= Duration::from_secs(240)));
    }

    /// Asserts that opening fails with this text, and changes neither the bucket nor the keys of the directory.
    fn is_refused(&self, name: &str, says: &str) {
        let before = (self.bucket.names(""), keys(&Db::open(self.place.join(name)).unwrap()));
        let error = self.open(name, false).err().unwrap().to_string();
        assert!(error.contains(says) && error.contains(name) && error.contains("s3://bucket/p"), "{error}");
        assert_eq!((self.bucket.names(""), keys(&Db::open(self.place.join(name)).unwrap())), before);
    }
}

/// Lets this many more requests reach the bucket. For the repository, that is the same as the death of the program.
fn cut_after(port: &Bucket, requests: u64) {
    let left = AtomicI64::new(requests.cast_signed());
    port.answer(move |_| {
        (left.fetch_sub(1, Ordering::Relaxed) <= 0).then(|| Answer::refusal(403, "AccessDenied", "cut"))
    });
}

impl Run {
    fn confirm(&self, key: &str) {
        self.db.put(key, "").unwrap();
        self.backups.flush(PATIENCE).unwrap();
    }

    fn kill(self) {
        cut_after(&self.port, 0);
    }

    fn until_fenced(&self) {
        let is_fenced = || matches!(self.db.put("lost", ""), Err(mainstay_engine::Error::Fenced(_)));
        until(&self.backups, || is_fenced() || self.backups.flush(POLL_INTERVAL).is_ok() && is_fenced());
    }
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "needs the feature slow-tests")]
fn thirty_generations_on_empty_disks_lose_no_flushed_write_and_cost_the_same() {
    let seed = mainstay_tasks::sim::seeds::one(Env::real().rng.next_u64());
    let site = Site::new();
    let rng = SeededRng::new(seed);
    let mut confirmed = BTreeSet::new();
    let mut requests = Vec::new();
    let mut running = None::<Arc<Run>>;
    for generation in 1..=30 {
        let name = format!("{generation}");
        let port = site.bucket.another_port();
        // The two that are compared close, and so do those before them.
        let is_compared = [1, 2, 29, 30].contains(&generation);
        let end = if is_compared { 0 } else { rng.below(4) };
        if running.is_none() && !is_compared && rng.below(3) == 0 {
            // An attempt dies at any request of its start.
            let port = site.bucket.another_port();
            cut_after(&port, rng.below(90));
            drop(site.open_by(port, &format!("{name}-died"), true).map(Run::kill));
            site.let_time_pass();
        }
        let run = std::thread::scope(|scope| {
            let old = running.take().map(|old| {
                // One write is confirmed after the download, just before the fence. Others race with everything.
                let last = Arc::downgrade(&old);
                let key = format!("{name}-before-the-fence");
                confirmed.insert(key.clone());
                port.answer(move |request| {
                    let is_fence = request.method == "PUT" && request.object().contains("owner/");
                    last.upgrade().filter(|old| is_fence && old.db.get(&key).unwrap().is_none())?.confirm(&key);
                    None
                });
                let keys: Vec<_> = (0..5).map(|n| format!("{name}-racing-{n}")).collect();
                scope.spawn(move || {
                    let is_safe =
                        |key: &String| old.db.put(key, "").is_ok() && old.backups.flush(Duration::from_secs(1)).is_ok();
                    (keys.into_iter().take_while(is_safe).collect::<Vec<_>>(), old)
                })
            });
            // Without `take_over`, each start after a crash would watch the store for 15 s.
            let run = site.open_by(port, &name, old.is_some() || !is_compared).unwrap();
            if let Some((raced, old)) = old.map(|old| old.join().unwrap()) {
                confirmed.extend(raced);
                old.until_fenced();
            }
            run
        });
        let found = BTreeSet::from_iter(keys(&run.db));
        assert!(confirmed.is_subset(&found), "generation {generation} lacks {:?}", &confirmed - &found);
        for key in [format!("{name}-a"), format!("{name}-b")] {
            run.confirm(&key);
            confirmed.insert(key);
        }
        run.db.put(format!("{name}-last"), "").unwrap();
        match end {
            0 | 1 => {
                run.backups.close(run.db).unwrap();
                confirmed.insert(format!("{name}-last"));
                requests.push((generation, run.port.requests().len()));
            }
            2 => {
                cut_after(&run.port, rng.below(30));
                drop(run);
                site.let_time_pass();
            }
            _ => running = Some(Arc::new(run)),
        }
    }
    println!("requests of the generations that closed: {requests:?}");
    let of = |wanted| requests.iter().find(|(generation, _)| *generation == wanted).unwrap().1;
    assert!(of(30) <= 2 * of(2));
    assert!(confirmed.is_subset(&BTreeSet::from_iter(site.run("check", "check"))));
}

#[test]
fn a_start_costs_the_same_if_every_run_is_killed_after_its_first_flush() {
    let site = Site::new();
    let requests = (0..12).map(|generation| {
        let run = site.open(&format!("{generation}"), true).unwrap();
        run.confirm(&format!("{generation}"));
        let requests = run.port.requests().len();
        run.kill();
        site.let_time_pass();
        requests
    });
    let requests: Vec<_> = requests.collect();
    // On a busy machine, a base backup can take so long that `flush` does without it.
    assert!(requests[8..].iter().min().unwrap() <= &(2 * requests[1]), "{requests:?}");
    assert_eq!(site.run("check", "check").len(), 13);
}

#[test]
fn an_empty_directory_never_becomes_an_empty_database_by_mistake() {
    let site = Site::new();
    assert_eq!(site.run("first", "first"), ["first"]);
    drop(Db::open(site.place.join("blank")).unwrap());
    for name in ["empty", "blank"] {
        let port = site.bucket.another_port();
        cut_after(&port, 0);
        assert!(matches!(site.open_by(port, name, true), Err(Error::Store { .. })), "{name}");
    }
    assert!(!site.place.join("empty").exists());
    assert_eq!(site.run("blank", "second"), ["first", "second"]);
    for lost in [&["p/wal/", "p/base/"][..], &["p/repo.json"]] {
        site.bucket.edit(|objects| objects.retain(|name, _| lost.iter().all(|lost| !name.starts_with(lost))));
        assert!(site.open("empty", true).is_err(), "{lost:?}");
    }
}

#[test]
fn the_first_run_may_die_at_any_request() {
    let die_after = |requests| {
        let site = Site::new();
        let port = site.bucket.another_port();
        cut_after(&port, requests);
        drop(site.open_by(port, "died", false));
        site.let_time_pass();
        let name = if requests % 2 == 0 { "died" } else { "other" };
        assert_eq!((site.run(name, "a"), site.run("next", "b")), (vec!["a".into()], vec!["a".into(), "b".into()]));
    };
    // Most of them wait until they have seen the store work.
    std::thread::scope(|scope| {
        for requests in (0..70).step_by(if cfg!(feature = "slow-tests") { 3 } else { 9 }) {
            scope.spawn(move || die_after(requests));
        }
    });
}

#[test]
fn a_directory_that_is_behind_gets_the_latest_state_unless_it_has_writes_of_its_own() {
    let site = Site::new();
    site.run("blue", "1");
    site.place.copy("blue", "copy");
    site.run("blue", "2");
    std::fs::write(site.place.join("copy/notes.txt"), "").unwrap();
    // It is behind on its own timeline, and then each is behind the other's.
    assert_eq!(site.run("copy", "3"), ["1", "2", "3"]);
    assert!(site.place.join("copy/notes.txt").exists());
    assert_eq!(site.run("blue", "4"), ["1", "2", "3", "4"]);
    Db::open(site.place.join("copy")).unwrap().put("own", "").unwrap();
    site.is_refused("copy", "move the directory away");

    let killed = site.open("blue", false).unwrap();
    killed.confirm("5");
    cut_after(&killed.port, 0);
    killed.db.put("unconfirmed", "").unwrap();
    assert!(matches!(killed.backups.close(killed.db), Err(Error::Unprotected(_))));
    site.let_time_pass();
    assert_eq!(site.run("green", "6"), ["1", "2", "3", "4", "5", "6"]);
    site.is_refused("blue", "move the directory away");

    Db::open(site.place.join("foreign")).unwrap().put("own", "").unwrap();
    site.is_refused("foreign", "another database");
}

#[test]
fn two_copies_with_other_writes_at_the_same_lsn_are_told_apart() {
    let site = Site::new();
    site.run("a", "both");
    site.place.copy("a", "b");
    for name in ["a", "b"] {
        Db::open(site.place.join(name)).unwrap().put(name, "").unwrap();
    }
    site.run("a", "more");
    site.is_refused("b", "move the directory away");
}

#[test]
fn a_directory_with_data_opens_without_its_repository_until_it_learns_that_it_is_behind() {
    let site = Site::new();
    site.run("data", "before");
    let offline = || {
        let port = site.bucket.another_port();
        cut_after(&port, 0);
        site.open_by(port, "data", false).unwrap()
    };
    let run = offline();
    assert!(run.backups.status().problem.is_some());
    run.db.put("meanwhile", "").unwrap();
    run.port.answer(|_| None);
    run.backups.flush(PATIENCE).unwrap();
    run.backups.close(run.db).unwrap();
    assert_eq!(site.run("other", "other"), ["before", "meanwhile", "other"]);
    let stale = offline();
    stale.port.answer(|_| None);
    stale.until_fenced();
    assert!(stale.db.contains_key("before").unwrap());
}

#[test]
fn it_accepts_writes_again_if_the_other_writer_gives_up() {
    let site = Site::new();
    let old = site.open("old", false).unwrap();
    old.confirm("old");
    // The new one can create its fence, but cannot read on.
    let port = site.bucket.another_port();
    let is_fenced = AtomicI64::new(0);
    port.answer(move |request| {
        is_fenced
            .fetch_add(i64::from(request.method == "PUT" && request.object().contains("owner/")), Ordering::Relaxed);
        (is_fenced.load(Ordering::Relaxed) > 0 && request.method != "PUT")
            .then(|| Answer::refusal(403, "AccessDenied", "cut"))
    });
    assert!(site.open_by(port, "new", true).is_err());
    until(&old.backups, || {
        let is_written = old.db.put("again", "").is_ok();
        old.backups.flush(POLL_INTERVAL).is_ok() && is_written
    });
    old.backups.close(old.db).unwrap();
    assert_eq!(site.run("new", "new"), ["again", "new", "old"]);
}

#[test]
fn a_fenced_database_closes_without_an_error_only_if_all_its_writes_were_confirmed() {
    for writes_more in [false, true] {
        let site = Site::new();
        let old = site.open("old", false).unwrap();
        old.db.put_with_ttl("expiring", "", Duration::from_secs(3)).unwrap();
        old.confirm("old");
        cut_after(&old.port, 0);
        let index = [mainstay_engine::expiry::INDEX];
        until(&old.backups, || old.db.store().view().scan_prefix(Keyspace::SYSTEM, &index, false).next().is_none());
        let _new = site.open("new", true).unwrap();
        if writes_more {
            old.db.put("lost", "").unwrap();
        }
        old.port.answer(|_| None);
        until_problem(&old.backups, "opening it again");
        assert_eq!(old.backups.close(old.db).is_err(), writes_more);
    }
}

#[test]
fn the_policy_applies_to_earlier_generations_unless_they_have_writes_of_their_own() {
    let site = Site::new();
    for generation in 1..=4 {
        site.run(&format!("{generation}"), &format!("{generation}"));
    }
    let Run { db, backups, port } = site.open("5", false).unwrap();
    backups.flush(PATIENCE).unwrap();
    let lsn = db.put("5", "").unwrap();
    db.put("rolled back", "").unwrap();
    backups.close(db).unwrap();
    site.builder(&port).restore_to_lsn(site.place.join("6"), lsn).unwrap();
    let back = site.open("6", true).unwrap();
    back.backups.close(back.db).unwrap();
    site.run("7", "7");

    let clock = mainstay_engine::clock::SimClock::new(Env::real().clock.wall());
    clock.advance(Duration::from_secs(10 * 86_400));
    let repository = in_bucket(&port, "p").with_env(Env { clock, ..Env::real() });
    let pruned = tokio::runtime::Runtime::new().unwrap().block_on(crate::upkeep::prune::prune(
        &repository,
        None,
        &"7d".parse().unwrap(),
        true,
    ));
    let is_kept: Vec<_> = pruned.unwrap().bases.iter().map(|base| !base.kept_for.is_empty()).collect();
    assert_eq!(is_kept, [false, false, false, false, true, false, true]);
}

#[test]
fn a_writer_that_is_fenced_before_it_has_caught_up_leaves_no_damage() {
    let site = Site::new();
    site.run("old", "old");
    Db::open(site.place.join("old")).unwrap().put("unconfirmed", "").unwrap();
    // Its next run says where its epoch begins, but uploads nothing.
    let port = site.bucket.another_port();
    let (refused, was_refused) = std::sync::mpsc::channel();
    port.answer(move |request| {
        let is_log = request.method == "PUT" && request.object().contains("wal/");
        is_log.then(|| refused.send(())).map(|_| Answer::refusal(403, "AccessDenied", "cut"))
    });
    let old = site.open_by(port, "old", false).unwrap();
    was_refused.recv().unwrap();
    old.kill();
    site.let_time_pass();
    site.run("new", "new");
    let repository = in_bucket(&site.bucket, "p");
    let verified = tokio::runtime::Runtime::new().unwrap().block_on(crate::verify(&repository, 1.0, |_, _| ()));
    assert_eq!(verified.unwrap().findings, []);
}

#[test]
fn it_waits_until_the_owner_has_closed() {
    let site = Site::new();
    let old = site.open("old", false).unwrap();
    old.confirm("early");
    let port = site.bucket.another_port();
    let (asked, has_asked) = std::sync::mpsc::channel();
    // It reads the clock of the store only if the owner has not closed.
    port.answer(move |request| request.object().contains("probe/").then(|| asked.send(())).and(None));
    std::thread::scope(|scope| {
        let new = scope.spawn(|| keys(&site.open_by(port, "new", false).unwrap().db));
        has_asked.recv().unwrap();
        old.confirm("late");
        old.backups.close(old.db).unwrap();
        assert_eq!(new.join().unwrap(), ["early", "late"]);
    });
}

#[test]
fn a_program_restores_a_moment_and_continues_from_it_only_on_request() {
    let site = Site::new();
    site.run("first", "1");
    let Run { db, backups, port } = site.open("second", false).unwrap();
    let lsn = db.put("2", "").unwrap();
    let time = SystemTime::now();
    db.delete_prefix("").unwrap();
    backups.close(db).unwrap();
    site.builder(&port).restore_to_time(site.place.join("closed"), SystemTime::now()).unwrap();
    site.run("third", "after");
    site.builder(&port).restore_to_time(site.place.join("time"), time).unwrap();
    assert_eq!(site.builder(&port).restore_to_lsn(site.place.join("lsn"), lsn).unwrap(), lsn);
    assert_eq!(keys(&Db::open(site.place.join("time")).unwrap()), ["1", "2"]);
    site.is_refused("lsn", "take_over(true)");
    let back = site.open("lsn", true).unwrap();
    back.backups.close(back.db).unwrap();
    assert_eq!(
        (back.backups.status().problem, site.run("next", "3")),
        (None, vec!["1".into(), "2".into(), "3".into()])
    );
    site.is_refused("third", "move the directory away");
}

#[test]
fn a_directory_from_the_restore_command_is_used_if_it_is_the_latest() {
    let place = Place::new();
    let run = |name: &str| {
        let (db, backups) = place.backups().open(place.join(name)).unwrap();
        db.put(name, "").unwrap();
        let found = keys(&db);
        backups.close(db).unwrap();
        found
    };
    run("first");
    for name in ["stale", "latest"] {
        place.restore_to(name, crate::Target::Latest, None);
    }
    drop(Db::open(place.join("stale")).unwrap());
    Db::open(place.join("latest")).unwrap().put("own", "").unwrap();
    assert_eq!(run("latest"), ["first", "latest", "own"]);
    assert_eq!(run("stale"), ["first", "latest", "own", "stale"]);
}

#[test]
fn the_writes_of_a_trial_do_not_replace_a_database_that_has_outlived_its_restore() {
    let place = Place::new();
    let (db, backups) = place.backups().open(place.join("production")).unwrap();
    db.put("real", "").unwrap();
    backups.flush(PATIENCE).unwrap();
    place.restore("trial").put("test", "").unwrap();
    backups.close(db).unwrap();
    let refused = place.backups().open(place.join("trial")).map(drop);
    assert!(matches!(refused, Err(Error::NotOpened { .. })), "{refused:?}");
    assert_eq!(keys(&place.restore("check")), ["real"]);
}

#[test]
fn a_lost_document_hides_no_write() {
    for lost in ["p/fence/", "p/timeline/"] {
        let site = Site::new();
        for key in ["1", "2"] {
            site.run("data", key);
        }
        let newest = site.bucket.names(lost).pop().unwrap();
        site.bucket.edit(|objects| objects.remove(&newest));
        assert_eq!(site.run("new", "3"), ["1", "2", "3"], "{newest}");
    }
}

#[test]
fn a_gap_is_reported_while_the_repository_is_down() {
    let site = Site::new();
    let port = site.bucket.another_port();
    let options = Options { retained_log_bytes: 64 << 10, ..Options::tiny() };
    let (db, backups) = site.builder(&port).options(options).open(site.place.join("data")).unwrap();
    backups.flush(PATIENCE).unwrap();
    port.answer(|_| Some(Answer::refusal(503, "SlowDown", "down")));
    churn(&db, 300);
    until_problem(&backups, "gap");
    port.answer(|_| None);
    backups.flush(PATIENCE).unwrap();
    backups.close(db).unwrap();
    assert_eq!(site.run("new", "new"), ["churn", "new"]);
}

#[test]
fn an_outage_that_begins_during_a_prune_does_not_delay_the_next_base_backup() {
    let site = Site::new();
    let port = site.bucket.another_port();
    let bucket = site.bucket.another_port();
    // The first base backup is followed by a prune. Only the name of a prune's pin counts milliseconds, and begins like this.
    port.answer(move |_| (!bucket.names("p/pin/01").is_empty()).then(|| Answer::refusal(503, "SlowDown", "down")));
    let options = Options { retained_log_bytes: 64 << 10, ..Options::tiny() };
    let (db, backups) = site.builder(&port).options(options).open(site.place.join("data")).unwrap();
    until(&backups, || backups.status().problem.is_some_and(|problem| problem.contains("SlowDown")));
    churn(&db, 300);
    until_problem(&backups, "gap");
    port.answer(|_| None);
    // A pin takes longer than this to expire.
    backups.flush(PATIENCE).unwrap();
    backups.close(db).unwrap();
    assert_eq!(site.run("new", "new"), ["churn", "new"]);
}

#[test]
fn the_warnings_of_its_restore_are_a_problem() {
    let site = Site::new();
    site.run("old", "old");
    site.bucket.edit(|objects| objects.retain(|name, _| !name.starts_with("p/manifest/")));
    let new = site.open("new", false).unwrap();
    new.confirm("new");
    assert!(new.backups.status().problem.unwrap().contains("the restore does without it"));
    assert_eq!(keys(&new.db), ["new", "old"]);
}

#[test]
fn restored_data_that_opens_without_its_repository_decides_when_that_is_back() {
    for (is_rollback, is_behind, take_over, succeeds) in
        [(false, false, false, true), (false, true, true, false), (true, true, false, false), (true, true, true, true)]
    {
        let site = Site::new();
        let Run { db, backups, port } = site.open("old", false).unwrap();
        let lsn = db.put("old", "").unwrap();
        backups.close(db).unwrap();
        let builder = site.builder(&port);
        let dir = site.place.join("new");
        if is_rollback { builder.restore_to_lsn(dir, lsn) } else { builder.restore_to_time(dir, SystemTime::now()) }
            .unwrap();
        if is_behind {
            site.run("old", "later");
        }
        cut_after(&port, 0);
        let new = site.open_by(port, "new", take_over).unwrap();
        new.db.put("alone", "").unwrap();
        new.port.answer(|_| None);
        if succeeds {
            new.confirm("back")
        } else {
            new.until_fenced()
        }
        assert_eq!(new.backups.close(new.db).is_ok(), succeeds);
        assert!(Db::open(site.place.join("new")).unwrap().contains_key("alone").unwrap());
        let expected: &[_] = if succeeds { &["alone", "back", "old"] } else { &["later", "old"] };
        assert_eq!(site.run("check", "old"), expected);
    }
}

#[test]
fn an_outage_of_the_bucket_does_not_let_a_second_program_oust_the_owner() {
    let site = Site::new();
    let old = site.open("old", false).unwrap();
    old.confirm("early");
    cut_after(&old.port, 0);
    old.db.put("late", "").unwrap();
    site.let_time_pass();
    let port = site.bucket.another_port();
    let (asked, has_asked) = std::sync::mpsc::channel();
    port.answer(move |request| request.object().contains("manifest/").then(|| asked.send(())).and(None));
    std::thread::scope(|scope| {
        let new = scope.spawn(|| keys(&site.open_by(port, "new", false).unwrap().db));
        // It downloads while it waits.
        has_asked.recv().unwrap();
        old.port.answer(|_| None);
        old.backups.flush(PATIENCE).unwrap();
        old.backups.close(old.db).unwrap();
        assert_eq!(new.join().unwrap(), ["early", "late"]);
    });
}

#[test]
fn a_prune_skips_the_log_of_kept_generations_and_leaves_no_pin_if_it_is_cut_off() {
    let site = Site::new();
    for generation in 1..=8 {
        site.run(&format!("{generation}"), "key");
    }
    let lists = |request: &Request, part: &str| request.parameter("prefix").is_some_and(|prefix| prefix.contains(part));
    let port = site.bucket.another_port();
    let (asked, has_asked) = std::sync::mpsc::channel();
    // Only a prune lists the tables. That request hangs until the test ends.
    let hang = Arc::new(parking_lot::Mutex::new(()));
    let _held = hang.lock();
    let hanging = Arc::clone(&hang);
    port.answer(move |request| lists(request, "sst/").then(|| (asked.send(()), drop(hanging.lock()))).and(None));
    let (db, backups) = site.builder(&port).keep("8d").open(site.place.join("8")).unwrap();
    has_asked.recv().unwrap();
    backups.close(db).unwrap();
    assert_eq!(site.bucket.names("p/pin/"), [""; 0]);

    let port = site.bucket.another_port();
    let keep = "8d".parse().unwrap();
    tokio::runtime::Runtime::new()
        .unwrap()
        .block_on(crate::upkeep::prune::prune(&in_bucket(&port, "p"), None, &keep, false))
        .unwrap();
    assert_eq!(port.requests().iter().filter(|request| lists(request, "wal/")).count(), 1);
}
