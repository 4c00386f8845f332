//! Writes the old values back, and names each key that it leaves alone.

use anyhow::Context;
use mainstay_client::{Client, Write};
use mainstay_status::format::plural::counted;
use serde::Serialize;

use super::covered::CoveredKeys;
use super::differences::{Difference, DifferenceScan, MomentPair, WRITE_BYTES, WRITE_KEYS};
use crate::data::bulk::BulkWriter;
use crate::data::clock::ClusterClock;
use crate::data::put::AckLevel;
use crate::notation::Notation;
use crate::output;

#[derive(Debug, Default, Serialize)]
pub(super) struct UndoReport {
    /// The LSN whose values are restored.
    pub(super) to_lsn: u64,
    pub(super) put: u64,
    pub(super) deleted: u64,
    /// Number of keys that were changed meanwhile, and that this command has not changed.
    pub(super) changed_meanwhile: u64,
    /// Number of keys that were not written, because their lease has ended.
    pub(super) lease_ended: u64,
    /// Whether a key counted in `lease_ended` still has its new value.
    #[serde(skip)]
    pub(super) keeps_wrong_value: bool,
    /// Number of keys that are gone, and whose old values would have expired by now.
    pub(super) expired: u64,
    /// LSN of the last write.
    pub(super) lsn: u64,
}

impl UndoReport {
    pub(super) fn at(to_lsn: u64) -> Self {
        Self { to_lsn, ..Self::default() }
    }

    pub(super) const fn count(&mut self, difference: &Difference) {
        match difference.old {
            _ if difference.has_changed_later => self.changed_meanwhile += 1,
            _ if difference.has_ended() => self.expired += 1,
            Some(_) => self.put += 1,
            None => self.deleted += 1,
        }
    }
}

pub(super) struct RevertPlan<'a> {
    pub(super) client: &'a Client,
    pub(super) clock: &'a ClusterClock,
    /// The moments to compare, newest first.
    pub(super) steps: &'a [MomentPair],
    pub(super) covered: Option<CoveredKeys>,
    pub(super) notation: Notation,
}

impl RevertPlan<'_> {
    pub(super) fn new_report(&self) -> UndoReport {
        UndoReport::at(self.steps.last().map_or(0, |step| step.old))
    }

    /// Reads the later deletes from the log, up to its end.
    pub(super) async fn catch_up(&mut self) -> anyhow::Result<()> {
        match &mut self.covered {
            Some(covered) => covered.catch_up(self.client).await,
            None => Ok(()),
        }
    }

    /// Marks a key as changed later if a later delete has covered it.
    pub(super) fn mark(&self, difference: &mut Difference) {
        difference.has_changed_later |= self.covered.as_ref().is_some_and(|covered| covered.has(difference));
    }

    fn name(&self, difference: &Difference, why: &str) {
        output::eprint(format!("{} {why}", self.notation.column(&difference.key)));
    }

    pub(super) fn name_expired(&self, difference: &Difference) {
        self.name(difference, "would have expired by now, so it stays deleted");
    }

    pub(super) async fn write_back(&mut self) -> anyhow::Result<UndoReport> {
        let mut done = self.new_report();
        let mut differences = DifferenceScan::new(self.client, self.clock, self.steps);
        let bulk = BulkWriter::new(self.client.clone(), AckLevel::Committed);
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while let Some(difference) = differences.next().await? {
            bytes += difference.bytes();
            batch.push(difference);
            if batch.len() >= WRITE_KEYS || bytes >= WRITE_BYTES {
                self.write_batch(&bulk, std::mem::take(&mut batch), &mut done).await?;
                bytes = 0;
            }
        }
        self.write_batch(&bulk, batch, &mut done).await?;
        bulk.confirm().await?;
        Ok(done)
    }

    /// Writes a batch atomically, without the keys that were changed meanwhile.
    async fn write_batch(
        &mut self,
        bulk: &BulkWriter,
        mut batch: Vec<Difference>,
        done: &mut UndoReport,
    ) -> anyhow::Result<()> {
        let stopped = |done: &UndoReport| format!("stopped after {}", counted(done.put + done.deleted, "key"));
        self.catch_up().await.map_err(|e| e.context(stopped(done)))?;
        batch.iter_mut().for_each(|difference| self.mark(difference));
        loop {
            for left in batch.extract_if(.., |difference| difference.has_changed_later || difference.has_ended()) {
                done.count(&left);
                match left.has_changed_later {
                    true => self.name(&left, "was changed meanwhile, and was left as it is"),
                    false => self.name_expired(&left),
                }
            }
            if batch.is_empty() {
                return Ok(());
            }
            let has_expiry = batch.iter().any(Difference::has_expiry);
            let now_us = self.clock.now_us_if(has_expiry).await.with_context(|| stopped(done))?;
            let write = batch.iter().fold(Write::new(), |write, next| next.add_to(write, now_us));
            let error = match bulk.write(write).await {
                Ok((written, skipped)) => {
                    done.lsn = written.lsn;
                    self.count_written(&batch, &skipped, done);
                    return Ok(());
                }
                Err(error) => error,
            };
            let Some(changed) = error.current().and_then(|current| batch.get_mut(current.condition)) else {
                return Err(anyhow::Error::new(error).context(stopped(done)));
            };
            let now_us = self.clock.now_us_if(has_expiry).await.with_context(|| stopped(done))?;
            changed.has_changed_later = !changed.note_expiry(now_us);
        }
    }

    /// Adds a written batch to the report. `skipped` has the indexes of the puts whose lease has ended.
    fn count_written(&self, batch: &[Difference], skipped: &[usize], done: &mut UndoReport) {
        batch.iter().for_each(|difference| done.count(difference));
        let puts: Vec<_> = batch.iter().filter(|difference| difference.old.is_some()).collect();
        for left in skipped.iter().filter_map(|number| puts.get(*number)) {
            (done.put, done.lease_ended) = (done.put - 1, done.lease_ended + 1);
            done.keeps_wrong_value |= left.version.is_some();
            self.name(left, "was left as it is, because the lease of its old value has ended");
        }
    }
}
