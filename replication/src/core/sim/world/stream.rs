//! The streams that carry records from a primary to its replicas.

use mainstay_engine::Epoch;

use super::{Input, Record, SimNode, World};
use crate::rule::{DiskId, Member, Part};

/// A replica asks its primary for records, and says what it has.
#[derive(Clone)]
pub(super) struct Pull {
    pub(super) from: usize,
    pub(super) disk: DiskId,
    pub(super) epoch: Epoch,
    /// Counts the starts of the replica.
    pub(super) starts: u64,
    /// Length of its log.
    pub(super) len: usize,
    /// Length of the log that both have, and how much of it is on disk; `None` before the logs were compared.
    pub(super) matched: Option<(usize, usize)>,
    pub(super) commit: usize,
}

pub(super) struct Batch {
    /// The stream ends when the replica is started again, so this is for nobody after that.
    pub(super) starts: u64,
    pub(super) primary: DiskId,
    pub(super) epoch: Epoch,
    /// The records after this many.
    pub(super) after: usize,
    pub(super) records: Vec<Record>,
    pub(super) commit: usize,
}

impl World {
    pub(super) fn pull(&mut self, i: usize) {
        let SimNode { disk, process: Some(process), start, life, .. } = &mut self.nodes[i] else { return };
        if start.part == Part::Witness || process.is_paused || process.saving.is_some() {
            return;
        }
        let Some((_, Member { addr, .. })) = process.core.follows() else { return };
        let addr = addr.clone();
        let me = process.core.me();
        let epoch = process.core.promise().epoch;
        let matched = process.matched.filter(|(e, ..)| *e == epoch);
        process.pulled = self.now;
        let matched = matched.map(|(_, _, len)| (len, len.min(disk.synced)));
        let starts = *life;
        let len = disk.records().len();
        let pull = Pull { from: i, disk: me.disk, epoch, starts, len, matched, commit: disk.commit };
        if let Some(to) = self.nodes.iter().position(|n| n.start.addr == addr) {
            self.send(i, to, Input::Pull(pull));
        }
    }

    pub(super) fn answer_pulls(&mut self, i: usize) {
        let SimNode { disk, process: Some(process), .. } = &mut self.nodes[i] else { return };
        let (Some(epoch), Some(log)) = (process.core.leads(), &disk.log) else { return process.pulls.clear() };
        let has_news = |p: &Pull| p.matched.is_none_or(|(len, _)| log.len() > len || disk.commit.min(len) > p.commit);
        let primary = disk.promise.disk;
        let commit = disk.commit;
        let batch = |p: &Pull| {
            let after = p.matched.map_or(0, |(len, _)| len);
            let records = log.get(after..).unwrap_or_default().to_vec();
            (p.from, Batch { starts: p.starts, primary, epoch, after, records, commit })
        };
        let ready: Vec<_> = process.pulls.values().filter(|p| has_news(p)).map(batch).collect();
        ready.iter().for_each(|(to, _)| _ = process.pulls.remove(to));
        for (to, batch) in ready {
            self.send(i, to, Input::Batch(batch));
        }
    }

    pub(super) fn append_batch(&mut self, i: usize, batch: &Batch) {
        // Sometimes only a part arrives.
        let part = if self.chance(50) { 1 + usize::try_from(self.below(3)).unwrap() } else { 100 };
        let most = self.batch.unwrap_or(part);
        let SimNode { disk, process: Some(process), life, .. } = &mut self.nodes[i] else { return };
        if *life != batch.starts || !process.core.accepts(batch.epoch, batch.primary) {
            return;
        }
        let log = disk.log.get_or_insert_default();
        let matched = process.matched.filter(|(epoch, ..)| *epoch == batch.epoch).map_or(0, |(_, _, len)| len);
        if batch.after > matched {
            return;
        }
        let same = log[batch.after..].iter().zip(&batch.records).take_while(|(a, b)| a == b).count();
        let common = batch.after + same;
        let end = batch.after + batch.records.len();
        if common == end && common < log.len() && log[common..].iter().all(|r| r.epoch == batch.epoch) {
            // Newer records have overtaken this message.
            return;
        }
        if common < log.len() {
            if common < disk.commit {
                self.ledger.violation = Some(format!("node {} cuts committed records", i + 1));
            }
            log.truncate(common);
            disk.synced = disk.synced.min(common);
            if let Some(sync) = &mut process.sync {
                sync.len = sync.len.min(common);
            }
        }
        log.extend(batch.records[same..].iter().take(most));
        let len = log.len();
        if batch.commit <= len && log[..batch.commit].last().is_some_and(|r| r.epoch == batch.epoch) {
            process.catches_up = Some((batch.epoch, batch.commit));
        }
        disk.commit = disk.commit.max(batch.commit.min(len));
        process.matched = Some((batch.epoch, batch.primary, len));
        self.sync(i, None);
    }
}
