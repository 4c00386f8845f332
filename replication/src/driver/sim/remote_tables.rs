//! A stand-in for the repository after an instant restore, and the stories of nodes that use it.
//!
//! A node copies the tables that its transfer has left out when it starts. The stories choose what it says about its progress.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Weak};

use async_trait::async_trait;
use mainstay_engine::fs::sim::OpClass;
use mainstay_engine::fs::{Fs, read_file, write_atomic};
use mainstay_engine::store::Store;
use mainstay_engine::table::{TableFile, table_name};
use mainstay_engine::tree::Tree;
use mainstay_engine::{Env, Error, Options, Result};
use tokio::time::sleep;

use super::ms;
use super::stories::{play, until_all_vote};
use super::world::{DIR, World};
use crate::driver::{BaseOffer, OfferError, TableSource, TableState, install_transfer};
use crate::rule::{DiskId, Mode, Part};
use crate::survival::DurabilityImpact;

/// The file that lists the tables that a transfer has left out.
const LIST: &str = "REMOTE";

#[derive(Default)]
pub(super) struct Repository {
    /// The tables of the base backup, by name. Primaries offer it if there are any.
    tables: BTreeMap<String, Vec<u8>>,
    /// The disks that have a restore point.
    points: BTreeSet<DiskId>,
    /// The nodes that do not say that their tables are local.
    states: BTreeMap<u64, TableState>,
    /// The method of [`TableSource`] that fails.
    fails: &'static str,
    declined: Vec<String>,
    /// Whether a disk is full even with the space that is reserved for its tables.
    is_disk_full: bool,
    /// What each node has last said about the size of its transfer.
    transferred: BTreeMap<u64, u64>,
}

/// One node's view of the shared repository.
#[derive(Debug)]
pub(super) struct Source(pub(super) Weak<World>, pub(super) u64);

impl Source {
    fn with<T>(&self, f: impl FnOnce(&mut Repository) -> T) -> T {
        f(&mut self.0.upgrade().unwrap().repository.lock())
    }

    fn fail(&self, method: &str) -> std::result::Result<(), OfferError> {
        if self.with(|r| r.fails == method) { Err(OfferError::Repository(format!("{method} fails"))) } else { Ok(()) }
    }

    fn copy(&self, fs: &dyn Fs, dir: &Path, names: &[String]) -> Result<()> {
        names.iter().try_for_each(|name| Ok(write_atomic(fs, dir, name, &self.with(|r| r.tables[name].clone()))?))
    }

    /// Does what a node does before it starts its driver.
    pub(super) fn start(&self, env: &Env) -> Result<()> {
        if self.with(|r| r.tables.is_empty() && r.states.is_empty()) {
            return Ok(());
        }
        let fs = &*env.fs;
        let staged = Path::new(DIR).join("incoming/tables");
        let own = Path::new(DIR).join("tables");
        let listed = |dir: &Path| {
            let list = read_file(fs, &dir.join(LIST), u64::MAX).unwrap_or_default();
            String::from_utf8(list).unwrap().lines().map(str::to_owned).collect::<Vec<_>>()
        };
        // A real node has these only in its memory.
        listed(&staged).iter().for_each(|name| _ = fs.remove_file(&staged.join(name)));
        if install_transfer(env, Path::new(DIR))? {
            self.with(|r| r.states.remove(&self.1));
        }
        let names = listed(&own);
        if !names.is_empty() {
            assert!(self.with(|r| !r.points.is_empty()), "nothing keeps the tables in the repository");
            self.copy(fs, &own, &names)?;
            fs.remove_file(&own.join(LIST))
                .and_then(|()| fs.sync_dir(&own))
                .map_err(|e| Error::io("remove", &own, e))?;
        }
        Ok(())
    }
}

#[async_trait]
impl TableSource for Source {
    fn state(&self) -> TableState {
        self.with(|r| r.states.get(&self.1).copied()).unwrap_or(TableState::Local)
    }

    fn free_bytes_with_reserved(&self, _: &Path) -> Option<u64> {
        self.with(|r| r.is_disk_full.then_some(0))
    }

    fn set_transferred_bytes(&self, bytes: u64) {
        self.with(|r| r.transferred.insert(self.1, bytes));
    }

    fn base_to_offer(&self, _: &Store) -> Option<u128> {
        Some(1)
    }

    fn accepts_offer(&self) -> bool {
        self.with(|r| !r.tables.is_empty() && r.declined.is_empty())
    }

    async fn table_hashes(&self, _: BaseOffer, _: DiskId) -> std::result::Result<Vec<[u8; 32]>, OfferError> {
        self.fail("tables")?;
        Ok(self.with(|r| r.tables.values().map(|table| blake3::hash(table).into()).collect()))
    }

    async fn attach_tables(
        &self,
        _: BaseOffer,
        disk: DiskId,
        dir: &Path,
        tables: &[TableFile],
    ) -> std::result::Result<Arc<dyn Fs>, OfferError> {
        self.with(|r| r.points.insert(disk));
        let fs = self.0.upgrade().unwrap().fs(self.1);
        let dir = dir.join("tables");
        let names: Vec<_> = tables.iter().map(|table| table_name(table.id)).collect();
        let listed = write_atomic(&*fs, &dir, LIST, names.join("\n").as_bytes());
        self.fail("attach")?;
        if self.fail("open").is_ok()
            && listed.map_err(Error::from).and_then(|()| self.copy(&*fs, &dir, &names)).is_err()
        {
            // The node has crashed.
            std::future::pending::<()>().await;
        }
        Ok(fs)
    }

    fn decline(&self, _: BaseOffer, disk: DiskId, why: &OfferError) {
        if !self.0.upgrade().unwrap().fs(self.1).power_is_off() {
            self.with(|r| (r.points.remove(&disk), r.declined.push(why.to_string())));
        }
    }
}

/// Voters with a few tables, which no longer change. Returns the primary, too.
async fn cluster(voters: usize) -> (Arc<World>, u64) {
    let w = World::new(&vec![Part::Voter; voters], Mode::Quorum, 1);
    for n in w.nodes() {
        let options = Options { table_bytes: 1, level0_tables: 8, ..w.machine(n).settings.options.clone() };
        w.machine(n).settings.options = options;
        w.start(n);
    }
    w.writes(20).await;
    until_all_vote(&w).await;
    let primary = w.settle().await;
    for n in w.nodes() {
        let merge = |tree: &Tree| tree.flush_all().and_then(|()| tree.compact_all());
        w.ask(n, async move |driver| merge(driver.store().unwrap().tree()).unwrap()).await;
    }
    sleep(ms(3_000)).await;
    w.network.lock().sent_tables.clear();
    (w, primary)
}

/// A cluster whose primary has the tables of the base backup, and some newer ones. Returns the primary, too.
async fn restored(voters: usize) -> (Arc<World>, u64) {
    let (w, primary) = cluster(voters).await;
    let fs = w.fs(primary);
    let files = fs.files().into_iter().filter(|file| file.starts_with(Path::new(DIR).join("tables")));
    let table = |file: &Path| (file.file_name().unwrap().to_str().unwrap().to_owned(), fs.read_all(file).unwrap());
    w.repository.lock().tables = files.map(|file| table(&file)).collect();
    w.writes(1).await;
    (w, primary)
}

/// Waits until all nodes have the data. Returns how many tables of the base backup were sent.
async fn sent_of_base(w: &World) -> usize {
    until_all_vote(w).await;
    w.settle().await;
    let sent = w.network.lock().sent_tables.iter().map(|id| table_name(*id)).collect::<BTreeSet<_>>();
    sent.iter().filter(|name| w.repository.lock().tables.contains_key(*name)).count()
}

fn epoch(w: &World) -> u64 {
    w.driver(w.primary().unwrap()).unwrap().promise().epoch.0
}

#[test]
fn an_empty_node_gets_no_table_of_the_base_backup_although_it_crashes_at_any_step() {
    for class in [OpClass::Write, OpClass::SyncData, OpClass::SyncDir, OpClass::Name] {
        for nth in (1..).step_by(if cfg!(feature = "slow-tests") { 1 } else { 9 }) {
            let mut has_crashed = false;
            play(async {
                let (w, _) = restored(1).await;
                let learner = w.add(Part::Learner);
                let fs = w.fs(learner);
                // The count goes on when the node restarts to install the transfer.
                w.machine(learner).crash_in_total = Some((class, nth));
                w.start(learner);
                assert_eq!(sent_of_base(&w).await, 0, "{class:?} {nth}");
                let Repository { points, declined, .. } = &*w.repository.lock();
                assert_eq!((points.len(), declined.len()), (1, 0), "{class:?} {nth}");
                has_crashed = fs.class_count(class) >= nth;
            });
            if !has_crashed {
                assert!(nth > 10, "{class:?} {nth}");
                break;
            }
        }
    }
}

#[test]
fn a_node_that_cannot_use_the_base_backup_says_why_and_takes_a_full_transfer() {
    for (fails, why) in [("tables", "tables fails"), ("attach", "attach fails"), ("open", ".table")] {
        play(async {
            let (w, _) = restored(1).await;
            w.repository.lock().fails = fails;
            let learner = w.add(Part::Learner);
            w.start(learner);
            let sent = sent_of_base(&w).await;
            let Repository { tables, points, declined, .. } = &*w.repository.lock();
            assert!(matches!(&declined[..], [said] if said.contains(why)), "{declined:?}");
            assert_eq!((sent, points.len()), (tables.len(), 0));
            assert!(!w.fs(learner).exists(&Path::new(DIR).join("tables").join(LIST)).unwrap());
            assert_eq!(w.ledger.lock().seen.transfers, 0, "it has restarted");
        });
    }
}

#[test]
fn a_repair_uses_a_full_transfer() {
    play(async {
        let (w, primary) = restored(3).await;
        w.damage_tables(primary % 3 + 1).await;
        w.until("the repair", || (w.ledger.lock().seen.transfers > 0).then_some(())).await;
        let sent = sent_of_base(&w).await;
        let Repository { tables, points, declined, .. } = &*w.repository.lock();
        assert_eq!((sent, points.len(), declined.len()), (tables.len(), 0, 0));
    });
}

#[test]
fn a_primary_that_cannot_fetch_hands_over_to_a_complete_node_and_takes_a_full_transfer() {
    for distance in [1, 2] {
        play(async {
            let (w, primary) = cluster(3).await;
            let [complete, fetching] = [distance, 3 - distance].map(|i| (primary + i - 1) % 3 + 1);
            let before = epoch(&w);
            w.repository.lock().states = [(primary, TableState::Fetching), (fetching, TableState::Fetching)].into();
            sleep(ms(5_000)).await;
            assert_eq!(w.driver(primary).unwrap().cluster().with_remote_tables.len(), 2);
            w.repository.lock().states.insert(primary, TableState::Stalled);
            w.until("the transfer", || (!w.repository.lock().states.contains_key(&primary)).then_some(())).await;
            until_all_vote(&w).await;
            assert_eq!((w.settle().await, epoch(&w)), (complete, before + 1));
            assert_eq!(w.ledger.lock().seen.transfers, 1);
        });
    }
}

#[test]
fn a_transfer_that_replaces_a_stalled_download_uses_its_reserved_space() {
    play(async {
        // The primary hands over, and then needs a transfer.
        let (w, stalled) = cluster(3).await;
        w.repository.lock().is_disk_full = true;
        w.repository.lock().states.insert(stalled, TableState::Stalled);
        sleep(ms(20_000)).await;
        assert!(w.repository.lock().states.contains_key(&stalled), "the transfer has ignored the free space");
        w.repository.lock().is_disk_full = false;
        let has_told = || w.repository.lock().transferred.get(&stalled).is_some_and(|bytes| *bytes > 0);
        w.until("the use of the reserved space", || has_told().then_some(())).await;
        w.until("the transfer", || (!w.repository.lock().states.contains_key(&stalled)).then_some(())).await;
    });
}

#[test]
fn an_outage_of_the_repository_causes_no_hand_over_and_leaves_no_trouble() {
    play(async {
        let (w, primary) = cluster(3).await;
        let before = epoch(&w);
        let set = |n, state| w.repository.lock().states.insert(n, state);
        w.nodes().for_each(|n| _ = set(n, TableState::Fetching));
        // The nodes notice the outage and its end at different times, and it returns.
        for state in [TableState::Stalled, TableState::Fetching].repeat(3) {
            for i in if state == TableState::Stalled { [0, 1, 2] } else { [2, 1, 0] } {
                sleep(ms(20_000)).await;
                set((primary + i - 1) % 3 + 1, state);
            }
            w.writes(2).await;
            sleep(ms(5_000)).await;
            let survival = w.driver(primary).unwrap().survival().unwrap();
            let safe = survival.nodes().filter(|(_, impact)| impact.durability == DurabilityImpact::Safe).count();
            assert_eq!(safe, if state == TableState::Stalled { 0 } else { 3 });
        }
        assert_eq!((w.settle().await, epoch(&w), w.ledger.lock().seen.transfers), (primary, before, 0));
        for n in w.nodes() {
            assert_eq!(w.driver(n).unwrap().status.role().trouble, None);
            assert!(!w.fs(n).exists(&Path::new(DIR).join("incoming")).unwrap());
        }
        assert!(w.repository.lock().transferred.values().all(|bytes| *bytes == 0));
    });
}
