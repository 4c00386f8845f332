//! Writes the old values back, and names each key that it leaves alone.
//!
//! Clients go on writing meanwhile. A condition protects each key that exists, and the log shows what the condition "absent" misses.

use std::time::Duration;

use mainstay_client::{Condition, Write};

use super::decide::{Decision, Difference, Rules, decide};
use super::differences::Differences;
use super::later::LaterWrites;
use super::report::UndoReport;
use crate::data::bulk::BulkWriter;
use crate::data::clock::ClusterClock;
use crate::notation::Notation;
use crate::output;

pub(super) struct Reverter<'a> {
    pub(super) bulk: BulkWriter,
    pub(super) clock: &'a ClusterClock,
    pub(super) later: LaterWrites<'a>,
    pub(super) rules: Rules<'a>,
    pub(super) notation: Notation,
    pub(super) done: UndoReport,
}

impl Reverter<'_> {
    pub(super) async fn write_all(&mut self, mut differences: Differences) -> anyhow::Result<()> {
        self.later.rewind();
        self.later.catch_up(&mut [], None).await?;
        while let Some(mut batch) = differences.next_batch()? {
            self.later.mark(&mut batch).await?;
            self.write_batch(batch).await?;
        }
        self.bulk.confirm().await
    }

    /// Writes a batch atomically, without the keys that were written later. Reads the log up to its end afterwards.
    async fn write_batch(&mut self, mut batch: Vec<Difference>) -> anyhow::Result<()> {
        loop {
            let now_us = self.clock.now_us_if(batch.iter().any(Difference::has_expiry)).await?;
            let write = self.prepare(&mut batch, now_us);
            if batch.is_empty() {
                return Ok(());
            }
            let error = match self.bulk.write(write).await {
                Ok((written, skipped)) => return self.finish(batch, now_us, written.lsn, &skipped).await,
                Err(error) => error,
            };
            let Some(current) = error.current().filter(|current| current.condition < batch.len()) else {
                return Err(error.into());
            };
            // A node names only the first key whose condition fails. The log names the others.
            self.later.catch_up(&mut batch, None).await?;
            let Some(changed) = batch.get_mut(current.condition) else { continue };
            let is_absent = current.version.is_none();
            // If no write has removed the value, its time to live or its lease has ended.
            let has_ended = is_absent && changed.present.take().is_some() && !self.later.lacks_log;
            changed.is_written_later |= !has_ended;
        }
    }

    /// Returns the write for a batch. Counts and removes the keys that need none, so that each one left has one condition.
    fn prepare(&mut self, batch: &mut Vec<Difference>, now_us: u64) -> Write {
        let mut write = Write::new();
        batch.retain(|difference| {
            let key = &difference.key[..];
            match decide(difference, self.rules, now_us) {
                Decision::Put { old, expected } => {
                    let condition = expected.map_or_else(|| Condition::absent(key), |lsn| Condition::version(key, lsn));
                    let ttl = (old.expiry_us != 0).then(|| Duration::from_micros(old.expiry_us - now_us));
                    write = std::mem::take(&mut write).condition(condition).rewrite(
                        key,
                        &old.data[..],
                        ttl,
                        &old.metadata(),
                    );
                    true
                }
                Decision::Delete { expected } => {
                    write = std::mem::take(&mut write).condition(Condition::version(key, expected)).delete(key);
                    true
                }
                decision => {
                    self.leave(difference, decision);
                    false
                }
            }
        });
        write
    }

    fn leave(&mut self, difference: &Difference, decision: Decision<'_>) {
        self.done.count(decision);
        match decision {
            Decision::Keep => self.name(difference, "was changed meanwhile, and was left as it is"),
            Decision::Expired => name_expired(self.notation, difference),
            _ => {}
        }
    }

    fn name(&self, difference: &Difference, why: &str) {
        output::eprint(format!("{} {why}", self.notation.column(&difference.key)));
    }

    /// Counts a batch that was written at `lsn`. `skipped` has the numbers of the puts whose lease has ended.
    async fn finish(&mut self, batch: Vec<Difference>, now_us: u64, lsn: u64, skipped: &[usize]) -> anyhow::Result<()> {
        self.done.lsn = lsn;
        let mut revived = Vec::new();
        let mut puts = 0;
        for difference in batch {
            let decision = decide(&difference, self.rules, now_us);
            let Decision::Put { expected, .. } = decision else {
                self.done.count(decision);
                continue;
            };
            if skipped.contains(&puts) {
                self.done.lease_ended += 1;
                self.done.keeps_wrong_value |= expected.is_some();
                self.name(&difference, "was left as it is, because the lease of its old value has ended");
            } else {
                self.done.count(decision);
                revived.extend(expected.is_none().then_some(difference));
            }
            puts += 1;
        }
        // A client may have deleted a key between the last look at the log and this write.
        self.later.catch_up(&mut revived, Some(lsn)).await?;
        for difference in revived.iter().filter(|difference| difference.is_written_later) {
            self.delete_again(&difference.key, lsn).await?;
            self.done.put -= 1;
            self.leave(difference, Decision::Keep);
        }
        Ok(())
    }

    /// Deletes a key that this command has put at `lsn`, unless a client has written it since.
    async fn delete_again(&mut self, key: &[u8], lsn: u64) -> anyhow::Result<()> {
        match self.bulk.write(Write::new().condition(Condition::version(key, lsn)).delete(key)).await {
            Ok((written, _)) => self.done.lsn = written.lsn,
            Err(error) if error.current().is_some() => {}
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }
}

pub(super) fn name_expired(notation: Notation, difference: &Difference) {
    output::eprint(format!("{} would have expired by now, so it stays deleted", notation.column(&difference.key)));
}
