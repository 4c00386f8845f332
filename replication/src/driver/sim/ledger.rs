//! The one history that a cluster commits, and the checks of each node against it. A violation is a panic.

use std::collections::BTreeMap;
use std::time::Duration;

use mainstay_engine::batch::Keyspace;
use mainstay_engine::fs::sim::SimFs;
use mainstay_engine::store::Store;
use mainstay_engine::value::Value;
use mainstay_engine::{Epoch, Lsn, Position, Result};
use mainstay_tasks::sim;

use super::client::AckKind;
use crate::driver::{Driver, RoleName};
use crate::rule::{CommitRule, DiskId, NodeId};

/// What a story has reached, so that a search cannot pass by missing the hard paths.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CoverageCounts {
    pub(super) writes: u64,
    pub(super) epochs: u64,
    pub(super) transfers: u64,
    /// Requests for a transfer that have named tables.
    pub(super) resumed: u64,
    pub(super) truncations: u64,
    pub(super) torn: u64,
    pub(super) forced: u64,
    pub(super) promised_failovers: u64,
}

/// A key and its new value. `None` deletes it.
pub(super) type Write = (Vec<u8>, Option<Vec<u8>>);

#[derive(Default)]
pub(super) struct Ledger {
    pub(super) seen: CoverageCounts,
    /// An operator has accepted that a new timeline may lack committed records.
    pub(super) accepts_loss: bool,
    /// A primary has reported that it may lack writes which were acknowledged before their commit.
    may_lack_early_writes: bool,
    /// Every record that any node has taken for committed.
    history: BTreeMap<Lsn, Position>,
    /// What an accepted loss has removed from the history.
    given_up: Vec<Position>,
    primaries: BTreeMap<Epoch, NodeId>,
    /// The highest LSN that has been durable on each disk, while its log ended in each epoch.
    durable: BTreeMap<(DiskId, Epoch), Lsn>,
    /// The highest LSN that has been both committed and durable on each disk.
    copies: BTreeMap<DiskId, Lsn>,
    writes: BTreeMap<(Epoch, Lsn), Write>,
    /// When clients were told that their writes are committed.
    acknowledged: BTreeMap<Lsn, Duration>,
    /// The writes that were acknowledged before their commit.
    early: Vec<Position>,
}

impl Ledger {
    pub(super) fn end(&self) -> Position {
        self.history.last_key_value().map(|(_, end)| *end).unwrap_or_default()
    }

    fn has(&self, record: &Position) -> bool {
        record.lsn == Lsn::ZERO || self.history.get(&record.lsn) == Some(record)
    }

    /// Checks the present state of a node.
    pub(super) fn observe(&mut self, driver: &Driver, fs: &SimFs) {
        let Some(store) = driver.store() else { return };
        let leads =
            Some(driver.status.role()).filter(|r| r.role == RoleName::Primary).map(|r| (r.epoch, r.epoch_start));
        let durable = self.durable.entry((driver.inner().core.me().disk, store.log().last().epoch)).or_default();
        *durable = store.durable().get().max(*durable);
        self.check_kept(driver, store);
        if let Some((epoch, _)) = leads {
            self.may_lack_early_writes |= driver.failover().is_some();
            self.check_copies(driver, epoch, store.committed().get());
        }
        let read = leads.map_or(Ok(()), |(epoch, _)| self.note_primary(driver.me(), epoch, store));
        if let Err(e) = read.and_then(|()| self.note_commits(store)) {
            return assert!(fs.power_is_off(), "the log cannot be read: {e}");
        }
        let applied = store.tree().applied();
        if self.given_up.contains(&applied) {
            return;
        }
        assert!(
            self.has(&applied),
            "LSN {} of epoch {} is applied, but another record is committed",
            applied.lsn,
            applied.epoch
        );
        assert!(applied.lsn <= store.durable().get(), "LSN {} is applied before it is durable", applied.lsn);
        let committed = store.committed().get();
        let end = self.end().lsn;
        if committed < end && leads.is_some_and(|(_, start)| committed >= start) {
            assert!(!driver.is_fresh(driver.now()), "a fresh read would see LSN {committed}, but {end} is committed");
        }
        if let Some((lsn, at)) = self.acknowledged.range(applied.lsn.next()..).next()
            && let Some(age) = driver.data_age()
        {
            let missing = sim::now() - *at;
            // The clock of a machine can be some nanoseconds ahead.
            assert!(
                missing < age + super::ms(1),
                "the data counts as {age:?} old, but has lacked LSN {lsn} for {missing:?}"
            );
        }
    }

    /// Checks that a disk keeps its committed records, also through a transfer (R40).
    fn check_kept(&mut self, driver: &Driver, store: &Store) {
        let had = self.copies.entry(driver.inner().core.me().disk).or_default();
        let has = store.durable().get();
        assert!(has >= *had || self.accepts_loss, "the log ends at LSN {has}, but had the committed LSN {had}");
        *had = has.min(store.committed().get()).max(*had);
    }

    /// Checks that the disks really hold a new commit. Otherwise, only a crash at the right moment would show that they do not.
    fn check_copies(&self, primary: &Driver, epoch: Epoch, committed: Lsn) {
        if committed > self.end().lsn {
            let holds =
                |rule: &CommitRule| rule.commits(rule.set(|disk| self.durable.get(&(disk, epoch)) >= Some(&committed)));
            let is_safe = primary.inner().core.configuration().unwrap().active().any(holds);
            assert!(is_safe, "LSN {committed} is committed before it is on enough disks");
        }
    }

    /// Checks that an epoch has one primary, which begins with all that older epochs have committed.
    fn note_primary(&mut self, node: NodeId, epoch: Epoch, store: &Store) -> Result<()> {
        if let Some(known) = self.primaries.insert(epoch, node) {
            assert_eq!(known, node, "epoch {epoch} has two primaries");
            return Ok(());
        }
        self.seen.epochs += 1;
        loop {
            let end = self.end();
            let is_applied = end.lsn <= store.applied().get();
            if end.epoch > epoch || is_applied || store.log().position_at(end.lsn)? == Some(end) {
                return Ok(());
            }
            assert!(self.accepts_loss, "epoch {epoch} begins without the committed LSN {}", end.lsn);
            self.history.pop_last();
            self.acknowledged.remove(&end.lsn);
            self.given_up.push(end);
        }
    }

    /// Adds the records that this node is the first to commit.
    fn note_commits(&mut self, store: &Store) -> Result<()> {
        let committed = store.committed().get();
        if committed <= self.end().lsn || self.given_up.iter().any(|record| record.lsn == committed) {
            return Ok(());
        }
        let mut reader = store.log().reader(self.end().lsn.next())?;
        while let Some(chunk) = reader.next(committed, usize::MAX)? {
            for record in chunk.records() {
                let record = record?;
                let end = self.end();
                assert!(
                    record.follows(&end).is_ok(),
                    "LSN {committed} is committed without the committed LSN {}",
                    end.lsn
                );
                self.history.insert(record.header.lsn, record.position());
            }
        }
        Ok(())
    }

    pub(super) fn appended(&mut self, at: Position, write: Write) {
        assert!(self.writes.insert((at.epoch, at.lsn), write).is_none(), "two writes have LSN {} in one epoch", at.lsn);
    }

    pub(super) fn acknowledge(&mut self, at: Position, level: AckKind) {
        self.seen.writes += 1;
        match level {
            AckKind::Early => self.early.push(at),
            AckKind::Committed => {
                assert!(self.has(&at), "LSN {} is acknowledged, but not committed", at.lsn);
                self.acknowledged.insert(at.lsn, sim::now());
            }
        }
    }

    /// Checks a node that has caught up: its keys and values are those that the committed writes leave.
    pub(super) fn check_data(&self, store: &Store) {
        assert_eq!(store.tree().applied(), self.end(), "the cluster has lost committed records");
        let lost = self.early.iter().find(|write| !self.has(write));
        assert!(
            lost.is_none() || self.accepts_loss || self.may_lack_early_writes,
            "{lost:?} was acknowledged, and is lost"
        );
        let writes = self.history.values().filter_map(|at| self.writes.get(&(at.epoch, at.lsn)));
        let mut expected: BTreeMap<_, _> = writes.cloned().collect();
        for entry in store.view().scan_prefix(Keyspace::USER, b"", false) {
            let entry = entry.unwrap();
            let value = expected.remove(&entry.key).flatten();
            assert!(
                value.as_deref() == Some(Value::decode(&entry.envelope).unwrap().data),
                "key {:?} is wrong",
                entry.key
            );
        }
        assert!(expected.values().all(Option::is_none), "keys are missing");
    }
}
