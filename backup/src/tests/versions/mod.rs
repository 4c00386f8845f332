//! A model of a bucket with versions. After a random history, somebody deletes, overwrites and adds objects. For each earlier second:
//!
//! 1. The repository as of that second equals a copy from then, and nothing is written to it.
//! 2. A restore has every write that was confirmed before that second, and none that was sent later.
//! 3. After some deleted versions have expired, a restore gives the same keys or fails.
//!
//! As of a second during the accident, a restore has every confirmed write or fails.

mod restoring;
mod store;
mod world;

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use futures::TryStreamExt;
use mainstay_engine::rng::Rng;
use mainstay_engine::{CommitTs, Epoch, Lsn};
use mainstay_tasks::sim::seeds;
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStoreExt};

use crate::names::{ObjectName, WalName};
use crate::restore::plan::{last_intact, plan_with_versions};
use crate::sim::{OMITTED, OmittedRule};
use crate::testing::names;
use crate::{Error, Target, verify};
use store::Copy;
use world::{World, restored_keys};

/// Number of histories that every run plays. It then tries new ones for `MAINSTAY_SIM_SECONDS`.
const HISTORIES: u64 = if cfg!(feature = "slow-tests") { 40 } else { 15 };

/// The result of a check. The error says which guarantee is violated.
type Checked<T = ()> = Result<T, String>;

/// Numbers of the restores that had all writes, and of those that failed because the log had lost its end.
type Tally = [usize; 2];

fn ensure(holds: bool, what: impl FnOnce() -> String) -> Checked {
    if holds { Ok(()) } else { Err(what()) }
}

impl World {
    /// Deletes, overwrites and adds objects, in an order that may be that of their names.
    async fn ruin(&mut self) {
        let mut all = names(&self.store.current, "").await;
        let kinds = 1 + self.below(2) * 3;
        let percent = [20, 60, 100][self.below(3)];
        match self.below(3) {
            0 => all.reverse(),
            1 => all.sort_by_cached_key(|_| self.rng.next_u64()),
            _ => {}
        }
        self.note(format!("the accident begins, and hits {percent} % of the objects in {kinds} ways"));
        for name in all {
            let stray = match ObjectName::parse(&name) {
                Some(ObjectName::Wal(WalName { timeline, epoch, last, .. })) => {
                    let epoch = Epoch(epoch.0 + self.rng.below(2));
                    ObjectName::Wal(WalName::new(timeline, epoch, last.next(), Lsn(last.0 + 7))).to_string()
                }
                Some(ObjectName::Keys(n)) => ObjectName::Keys(n + 1).to_string(),
                _ => [format!("{name}.locked"), format!("wal/{:016x}/README", self.rng.next_u64())][self.below(2)]
                    .clone(),
            };
            let garbage = || vec![7; 300].into();
            match (self.below(100) < percent).then(|| self.below(kinds)) {
                Some(0 | 1) => self.store.delete(&Path::from(name)).await.unwrap(),
                Some(2) => _ = self.store.put(&Path::from(name), garbage()).await.unwrap(),
                Some(_) => _ = self.store.put(&Path::from(stray), garbage()).await.unwrap(),
                None => {}
            }
        }
        self.store.pass(1).await;
    }

    /// Removes the versions below some delete markers, as a lifecycle rule does.
    fn expire(&self) {
        let percent = [10, 40, 100][self.below(3)];
        // Whole kinds of objects often expire alone, because the accident has spared the others.
        let only = ["", "wal/", "wal/"][self.below(3)];
        for (name, versions) in self.store.versions.lock().iter_mut() {
            let marker = versions.iter().rposition(|version| version.bytes.is_none());
            versions.drain(..marker.filter(|_| name.starts_with(only) && self.below(100) < percent).unwrap_or(0));
        }
    }

    async fn check_objects(&self, copy: &Copy, time: CommitTs) -> Checked {
        let access = self.open_at(time).await.stored(false).await.unwrap();
        let store = access.store();
        let all: Vec<_> = self.store.versions.lock().keys().map(|name| Path::from(name.as_str())).collect();
        let brief = |meta: &ObjectMeta| (meta.location.clone(), meta.size, meta.last_modified);
        // Some reads come before the listings, which remember versions.
        for name in all.iter().filter(|_| self.below(4) == 0).cloned().chain(all.iter().step_by(9).cloned()) {
            let read = retried(async || store.get(&name).await?.bytes().await).await.ok();
            ensure(read.as_deref() == copy.objects.get(name.as_ref()).map(Vec::as_slice), || {
                format!("an object differs: {name}")
            })?;
            let dir: Path = name.parts().take(self.below(4)).collect();
            let after = [Path::default(), name.clone(), Path::from(format!("{name}0"))][self.below(3)].clone();
            if self.below(6) > 0 {
                continue;
            }
            let listed: Vec<_> =
                retried(async || store.list_with_offset(Some(&dir), &after).try_collect().await).await.unwrap();
            let inside =
                || copy.listing.iter().filter(|meta| meta.location.prefix_matches(&dir) && meta.location != dir);
            let expected = inside().filter(|meta| meta.location > after).map(brief);
            ensure(listed.iter().map(brief).eq(expected), || format!("an object differs in {dir} after {after}"))?;
            // Directories may be empty.
            let level = retried(async || store.list_with_delimiter(Some(&dir)).await).await.unwrap();
            let is_deeper =
                |meta: &&ObjectMeta| level.common_prefixes.iter().any(|dir| meta.location.prefix_matches(dir));
            let expected = inside().filter(|meta| !is_deeper(meta)).map(brief);
            ensure(level.objects.iter().map(brief).eq(expected), || format!("an object differs directly in {dir}"))?;
        }
        Ok(())
    }

    /// Restores as of a time, and checks the keys unless that fails.
    async fn check_restore(&self, time: CommitTs, tally: &mut Tally) -> Checked<crate::Result<BTreeSet<String>>> {
        let restored = restored_keys(self.open_at(time).await).await;
        match &restored {
            Ok(keys) => {
                let missing: Vec<_> =
                    self.confirmed.iter().filter(|(key, at)| **at < time && !keys.contains(*key)).collect();
                ensure(missing.is_empty(), || format!("confirmed writes are missing: {missing:?}"))?;
                ensure(keys.iter().all(|key| self.sent[key] < time), || format!("it has later writes: {keys:?}"))?;
                tally[0] += 1;
            }
            Err(Error::LogCut { .. }) => tally[1] += 1,
            Err(_) => {}
        }
        Ok(restored)
    }

    async fn check(&mut self, tally: &mut Tally) -> Checked {
        let began = self.store.pass(1).await;
        let lost_end = plan_with_versions(&self.open(), Target::Latest, None, None).await.unwrap().lost_end;
        ensure(lost_end.is_none(), || format!("prunes and merges look like an accident: {lost_end:?}"))?;
        self.ruin().await;
        let changes = self.store.changes.load(Ordering::Relaxed);
        let copies = std::mem::take(&mut *self.store.copies.lock());
        let at = |time: CommitTs| move |what| format!("{what}\nas of {} s", time.0 / 1_000_000);
        let mut restored = Vec::new();
        for copy in &copies {
            let time = copy.times[self.below(2)];
            self.check_objects(copy, time).await.map_err(at(time))?;
            match self.check_restore(time, tally).await.map_err(at(time))? {
                Ok(keys) => restored.push((time, keys)),
                Err(e) if time <= began && self.confirmed.values().any(|at| *at < time) => {
                    return Err(at(time)(format!("a restore fails: {e}")));
                }
                Err(_) => {}
            }
        }
        let findings = verify(&self.open_at(began).await, 1.0, |_, _| ()).await.unwrap().findings;
        ensure(findings.is_empty(), || format!("verify finds later damage: {findings:?}"))?;
        let found =
            last_intact(&self.open(), self.store.now(), Target::Latest, None).await.map(|found| found.plan.landing_lsn);
        // The search gives up if a step takes it to the time of another key.
        let is_excused = found.is_none() && self.keys.len() > 1;
        ensure(found == Some(self.history.end().lsn) || is_excused, || {
            format!("the search finds a time that ends at {found:?}")
        })?;
        self.expire();
        for (time, keys) in restored {
            if let Ok(now) = self.check_restore(time, tally).await.map_err(at(time))? {
                // A base backup that was ahead of the archive has writes that nobody was promised.
                let is_same = keys.symmetric_difference(&now).all(|key| self.early.contains(key));
                ensure(is_same, || {
                    at(time)(format!("after versions have expired, it has {now:?} instead of {keys:?}"))
                })?;
            }
        }
        ensure(self.store.changes.load(Ordering::Relaxed) == changes, || "the store was changed".to_owned())
    }
}

/// Repeats a request until it does not fail by chance.
async fn retried<T>(request: impl AsyncFn() -> object_store::Result<T>) -> object_store::Result<T> {
    loop {
        match request().await {
            Err(object_store::Error::Generic { .. }) => {}
            answer => return answer,
        }
    }
}

fn play(seed: u64, tally: &mut Tally) -> Checked {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    runtime.block_on(async {
        let mut world = World::new(seed, true, seed.is_multiple_of(2)).await;
        for _ in 0..3 + world.below(14) {
            world.step().await;
        }
        world.write();
        world.archive().await;
        let checked = world.check(tally).await;
        checked.map_err(|what| format!("{what}\nMAINSTAY_SEED={seed}\n{}", world.story.join("\n")))
    })
}

#[test]
fn a_repository_can_be_restored_as_of_each_second() {
    let mut tally = Tally::default();
    let mut histories = 0;
    for seed in seeds::chosen(0..HISTORIES) {
        println!("MAINSTAY_SEED={seed}");
        play(seed, &mut tally).unwrap_or_else(|story| panic!("{story}"));
        histories += 1;
    }
    let [complete, cut] = tally;
    println!(
        "{histories} histories: {complete} restores had all writes, and {cut} failed because the log had lost its end"
    );
    assert!(seeds::is_given() || (complete > 0 && cut > 0));
}

#[test]
fn the_model_notices_each_rule_that_is_left_out() {
    for (rule, says) in [
        (OmittedRule::DeleteMarkers, "an object differs"),
        (OmittedRule::NameAcrossPages, "an object differs"),
        (OmittedRule::BeyondTheEnd, "confirmed writes are missing"),
    ] {
        OMITTED.set(Some(rule));
        let seed = (0..100).find(|seed| play(*seed, &mut Tally::default()).is_err_and(|what| what.starts_with(says)));
        println!("without {rule:?}: MAINSTAY_SEED={}", seed.unwrap_or_else(|| panic!("{rule:?} is not missed")));
    }
}
