//! What has happened in the cluster as a whole, and whether it was allowed to.

use std::collections::BTreeMap;

use mainstay_engine::Epoch;

use super::world::Record;
use crate::configuration::{Configuration, ConfigurationId, StoredConfiguration, add_predecessor};
use crate::core::Promise;
use crate::rule::{CommitRule, DiskId};

struct Configured {
    configuration: Configuration,
    was_confirmed: bool,
    /// The configuration that this one was derived from.
    base: Option<ConfigurationId>,
}

#[derive(Default)]
pub(super) struct Ledger {
    /// The first rule that was broken.
    pub(super) violation: Option<String>,
    /// Acknowledged records in the order of their LSN, with the epoch that acknowledged them first.
    acknowledged: Vec<(Record, Epoch)>,
    /// The log with which each epoch started.
    started: BTreeMap<Epoch, (DiskId, Vec<Record>)>,
    configured: BTreeMap<ConfigurationId, Configured>,
    last: Option<StoredConfiguration>,
    pub(super) reads: usize,
    /// The node that has answered the last read, and how many records that saw.
    pub(super) last_read: Option<(usize, usize)>,
    pub(super) early: super::bounded_loss::EarlyAckLedger,
}

impl Ledger {
    fn violated(&mut self, text: String) {
        self.violation.get_or_insert(text);
    }

    pub(super) const fn acknowledged(&self) -> usize {
        self.acknowledged.len()
    }

    /// Whether a log has every committed record.
    pub(super) fn is_in(&self, log: &[Record]) -> bool {
        self.acknowledged.iter().enumerate().all(|(i, (record, _))| log.get(i) == Some(record))
    }

    /// The epoch that acknowledged the last record.
    pub(super) fn last_epoch(&self) -> Option<Epoch> {
        self.acknowledged.last().map(|(_, epoch)| *epoch)
    }

    pub(super) fn epochs(&self) -> usize {
        self.started.len()
    }

    /// An operator accepts the loss of all records after the first `len`.
    pub(super) fn give_up_after(&mut self, len: usize) {
        self.acknowledged.truncate(len);
    }

    /// A primary starts an epoch with this log.
    pub(super) fn started(&mut self, epoch: Epoch, disk: DiskId, log: Vec<Record>) {
        let lacks = |(i, (record, by)): &(usize, &(Record, Epoch))| *by < epoch && log.get(*i) != Some(record);
        if let Some((i, (record, by))) = self.acknowledged.iter().enumerate().find(lacks) {
            let text = format!("epoch {epoch} starts without {record:?} at LSN {}, acknowledged in epoch {by}", i + 1);
            self.violated(text);
        }
        if let Err(text) = self.early.started(epoch, &log) {
            self.violated(text);
        }
        if let Some((other, _)) = self.started.insert(epoch, (disk, log)) {
            self.violated(format!("epoch {epoch} is started by {disk} and by {other}"));
        }
    }

    /// The primary of `epoch` has committed the records of `log`; those before `from` earlier.
    pub(super) fn acknowledge(&mut self, epoch: Epoch, from: usize, log: &[Record]) {
        for (i, record) in log.iter().enumerate().skip(from) {
            if let Some((known, by)) = self.acknowledged.get(i) {
                if known != record {
                    let text =
                        format!("LSN {} is {known:?} in epoch {by}, but epoch {epoch} commits {record:?}", i + 1);
                    self.violated(text);
                }
                continue;
            }
            self.acknowledged.push((*record, epoch));
            if let Err(text) = self.early.committed(i, *record) {
                self.violated(text);
            }
            let mut later = self.started.range(epoch.next()..);
            if let Some((later, _)) = later.find(|(_, (_, log))| log.get(i) != Some(record)) {
                let text = format!("epoch {epoch} commits LSN {}, which epoch {later} lacks", i + 1);
                self.violated(text);
            }
        }
    }

    pub(super) fn read(&mut self, node: usize, sees: usize, required: usize) {
        self.reads += 1;
        self.last_read = Some((node, sees));
        if sees < required {
            self.violated(format!("node {} serves a read at LSN {sees}, but {required} is acknowledged", node + 1));
        }
    }

    fn ancestors(&self, id: ConfigurationId) -> impl Iterator<Item = ConfigurationId> {
        std::iter::successors(Some(id), |n| self.configured.get(n)?.base)
    }

    fn derives(&self, id: ConfigurationId, from: ConfigurationId) -> bool {
        self.ancestors(id).take_while(|n| *n >= from).any(|n| n == from)
    }

    /// A node has stored this promise. No other node receives a configuration before its primary has stored it.
    pub(super) fn stored(&mut self, promise: &Promise) {
        let Promise { disk, epoch, primary, configuration, .. } = promise;
        let is_own = primary.is_some_and(|p| p.disk == *disk);
        if let Some(own) = configuration.as_ref().filter(|c| c.id.epoch == *epoch && is_own) {
            self.configured(own);
        }
    }

    /// Notes a primary's configuration. Every configuration must derive from all confirmed ones with a lower ID.
    fn configured(&mut self, configuration: &Configuration) {
        if self.last == Some(configuration.stored()) {
            return;
        }
        self.last = Some(configuration.stored());
        let id = configuration.id;
        if !self.configured.contains_key(&id) {
            let base = self.base(configuration);
            let configuration = configuration.clone();
            self.configured.insert(id, Configured { configuration, was_confirmed: false, base });
            let mut confirmed = self.configured.range(..id).rev().filter(|(_, c)| c.was_confirmed);
            // The newest one derives from all others.
            if let Some((c, _)) = confirmed.next().filter(|(c, _)| !self.derives(id, **c)) {
                let text = format!("{id:?} does not derive from the confirmed {c:?}");
                self.violated(text);
            }
        }
        if configuration.confirmed {
            self.configured.get_mut(&id).unwrap().was_confirmed = true;
            if let Some((n, _)) = self.configured.range(id..).find(|(n, _)| !self.derives(**n, id)) {
                let text = format!("{id:?} is confirmed, and {n:?} does not derive from it");
                self.violated(text);
            }
        }
    }

    fn base(&self, new: &Configuration) -> Option<ConfigurationId> {
        let normalized = |rules: &mut dyn Iterator<Item = &CommitRule>| {
            let mut all = Vec::new();
            rules.for_each(|rule| assert!(add_predecessor(&mut all, rule)));
            all
        };
        let mut earlier = self.configured.range(..new.id).rev();
        if new.id.version > 0 {
            let (id, previous) = earlier.next()?;
            return if previous.was_confirmed { Some(*id) } else { previous.base };
        }
        // A candidate may have heard that the configuration is confirmed, or not.
        let is_base = |c: &Configured| {
            let rule = &c.configuration.rule;
            normalized(&mut std::iter::once(rule)) == new.predecessors
                || normalized(&mut std::iter::once(rule).chain(&c.configuration.predecessors)) == new.predecessors
        };
        earlier.find(|(_, c)| new.confirmed || is_base(c)).map(|(id, _)| *id)
    }
}
