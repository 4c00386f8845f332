//! Writes the old values back, and names each key that it leaves alone.
//!
//! Clients go on writing meanwhile. A condition protects each key that exists, and the log shows what the condition "absent" misses.

use std::time::Duration;

use futures::future::join_all;
use mainstay_client::{Condition, Write};

use super::decide::{Decision, Difference, Rules, decide};
use super::later::LaterWrites;
use super::report::UndoReport;
use super::spool::Spool;
use crate::data::bulk::{BulkWriter, BulkWritten};
use crate::data::clock::ClusterClock;
use crate::notation::Notation;
use crate::output;

/// Maximum size of a write, in keys and in bytes.
pub(super) const WRITE_KEYS: usize = 1000;
const WRITE_BYTES: usize = 1 << 20;

/// What a write does with a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    /// Puts a key that is absent.
    Revive,
    Replace,
    Delete,
}

/// A write for adjacent keys of a batch. Each key has one condition.
#[derive(Debug, Default)]
struct PreparedWrite {
    write: Write,
    actions: Vec<Action>,
    bytes: usize,
}

impl PreparedWrite {
    fn add(&mut self, difference: &Difference, action: Action, operation: impl FnOnce(Write) -> Write) {
        self.write = operation(std::mem::take(&mut self.write));
        self.actions.push(action);
        self.bytes += difference.bytes();
    }

    const fn is_full(&self) -> bool {
        self.actions.len() >= WRITE_KEYS || self.bytes >= WRITE_BYTES
    }
}

pub(super) struct Reverter<'a> {
    pub(super) bulk: BulkWriter,
    pub(super) clock: &'a ClusterClock,
    pub(super) later: LaterWrites<'a>,
    pub(super) rules: Rules<'a>,
    pub(super) notation: Notation,
    pub(super) done: UndoReport,
}

impl Reverter<'_> {
    pub(super) async fn write_all(&mut self, mut differences: Spool) -> anyhow::Result<()> {
        self.later.rewind();
        self.later.catch_up(&mut [], &[]).await?;
        while let Some(mut batch) = differences.next_batch()? {
            self.later.mark(&mut batch).await?;
            while !batch.is_empty() {
                batch = self.write_batch(batch).await?;
            }
        }
        self.bulk.confirm().await
    }

    /// Sends the writes of a batch at once, and then reads the log up to its end. Returns the keys of the writes whose condition has failed.
    async fn write_batch(&mut self, mut batch: Vec<Difference>) -> anyhow::Result<Vec<Difference>> {
        let now_us = self.clock.now_us_if(batch.iter().any(Difference::has_expiry)).await?;
        let mut writes = self.prepare(&mut batch, now_us);
        let results = join_all(writes.iter_mut().map(|next| self.bulk.write(std::mem::take(&mut next.write)))).await;
        let own_lsns: Vec<_> = results.iter().flatten().map(|done| done.written.lsn).collect();
        // Clients may have written since the last look at the log. A node names only the first key whose condition fails.
        let mut outcome = self.later.catch_up(&mut batch, &own_lsns).await;
        let mut failed = Vec::new();
        let mut batch = batch.into_iter();
        for (PreparedWrite { actions, .. }, result) in writes.into_iter().zip(results) {
            let mut keys: Vec<_> = batch.by_ref().take(actions.len()).collect();
            let next = match result {
                Ok(BulkWritten { written, skipped }) => self.finish(&keys, &actions, written.lsn, &skipped).await,
                Err(error) => self.note_failure(&mut keys, error).map(|()| failed.append(&mut keys)),
            };
            // The other writes must be finished even after an error, because a second run would take their keys as done.
            outcome = outcome.and(next);
        }
        outcome.map(|()| failed)
    }

    /// Returns the writes for a batch. Counts and removes the keys that need none.
    fn prepare(&mut self, batch: &mut Vec<Difference>, now_us: u64) -> Vec<PreparedWrite> {
        let mut writes = Vec::new();
        let mut open = PreparedWrite::default();
        batch.retain(|difference| {
            let key = &difference.key[..];
            match decide(difference, self.rules, now_us) {
                Decision::Put { old, expected } => {
                    let action = if expected.is_some() { Action::Replace } else { Action::Revive };
                    let condition = expected.map_or_else(|| Condition::absent(key), |lsn| Condition::version(key, lsn));
                    let ttl = (old.expiry_us != 0).then(|| Duration::from_micros(old.expiry_us - now_us));
                    let put =
                        |write: Write| write.condition(condition).rewrite(key, &old.data[..], ttl, &old.metadata());
                    open.add(difference, action, put);
                }
                Decision::Delete { expected } => {
                    let delete = |write: Write| write.condition(Condition::version(key, expected)).delete(key);
                    open.add(difference, Action::Delete, delete);
                }
                decision => {
                    self.leave(difference, decision);
                    return false;
                }
            }
            if open.is_full() {
                writes.push(std::mem::take(&mut open));
            }
            true
        });
        writes.extend(Some(open).filter(|open| !open.actions.is_empty()));
        writes
    }

    /// Learns from a failed condition what has happened to its key. Returns any other error.
    fn note_failure(&self, keys: &mut [Difference], error: mainstay_client::Error) -> anyhow::Result<()> {
        let Some(current) = error.current() else { return Err(error.into()) };
        let Some(changed) = keys.get_mut(current.condition) else { return Err(error.into()) };
        // If no write has removed the value, its time to live or its lease has ended.
        let has_ended = current.version.is_none() && changed.present.take().is_some() && !self.later.lacks_log;
        changed.is_written_later |= !has_ended;
        Ok(())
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

    /// Counts the keys of a write at `lsn`. `skipped` has the numbers of its puts whose lease has ended.
    async fn finish(
        &mut self,
        keys: &[Difference],
        actions: &[Action],
        lsn: u64,
        skipped: &[usize],
    ) -> anyhow::Result<()> {
        self.done.lsn = self.done.lsn.max(lsn);
        let puts = keys.iter().zip(actions).filter(|(_, action)| **action != Action::Delete);
        self.done.deleted += (keys.len() - puts.clone().count()) as u64;
        for (number, (difference, action)) in puts.enumerate() {
            if skipped.contains(&number) {
                self.done.lease_ended += 1;
                self.done.keeps_wrong_value |= *action == Action::Replace;
                self.name(difference, "was left as it is, because the lease of its old value has ended");
            } else if *action == Action::Revive
                && difference.is_written_later
                && self.take_back(difference, lsn).await?
            {
                self.leave(difference, Decision::Keep);
            } else {
                self.done.put += 1;
            }
        }
        Ok(())
    }

    /// Deletes a key that this command has put at `lsn`, because a client had deleted it just before. Returns false if the write of that
    /// client has come after the put, so that nothing is wrong.
    async fn take_back(&mut self, difference: &Difference, lsn: u64) -> anyhow::Result<bool> {
        let key = &difference.key[..];
        match self.bulk.write(Write::new().condition(Condition::version(key, lsn)).delete(key)).await {
            Ok(deleted) => self.done.lsn = deleted.written.lsn,
            Err(error) if error.current().is_some() => return Ok(false),
            Err(error) => return Err(error.into()),
        }
        Ok(true)
    }
}

pub(super) fn name_expired(notation: Notation, difference: &Difference) {
    output::eprint(format!("{} would have expired by now, so it stays deleted", notation.column(&difference.key)));
}
