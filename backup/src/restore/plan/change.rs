//! Decides which write has last changed a key, or removed one under a prefix, from the writes in reverse order.
//!
//! A write only changes something if the state before it differs. That state follows from an older write, or from a base backup.

use std::collections::BTreeMap;

use mainstay_engine::batch::{Keyspace, Op};
use mainstay_engine::tree::View;
use mainstay_engine::value::Value;
use mainstay_engine::{CommitTs, Lsn, Result};

/// Maximum number of deletes to remember while it is open whether a later range delete has removed anything.
const DELETES_MAX: usize = 1_000_000;

/// A write that has changed something.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Change {
    pub(super) lsn: Lsn,
    pub(super) ts: CommitTs,
    pub(super) what: What,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum What {
    Put,
    Delete,
    /// It removed keys under the prefix.
    RangeDelete,
}

/// What a client can see of a key: its data and its expiry, unless it does not exist.
type State = Option<(Vec<u8>, Option<CommitTs>)>;

fn state(envelope: Option<&[u8]>) -> Result<State> {
    Ok(envelope.map(Value::decode).transpose()?.map(|value| (value.data.to_vec(), value.expiry)))
}

/// A search for one text, as a key and as a prefix.
#[derive(Clone, Debug, Default)]
pub(super) struct Search {
    key: Vec<u8>,
    /// The state of the key after all that is still to be seen. `None` until a write or a base backup has shown it.
    state: Option<State>,
    /// The write that has set this state, unless it is known to have changed nothing.
    write: Option<Change>,
    has_existed: bool,
    changed: Option<Change>,
    prefix: Removals,
}

/// The search for the last range delete that removed a key under a prefix.
#[derive(Clone, Debug, Default)]
struct Removals {
    /// The range deletes since the last base backup that was seen, newest first. Of equal ones, only the oldest is
    /// still open. An empty end means no end.
    ranges: Vec<(Vec<u8>, Vec<u8>, Change)>,
    /// The first delete of single keys that these contain.
    deletes: BTreeMap<Vec<u8>, Lsn>,
    found: Option<Change>,
    is_final: bool,
    /// There were too many deletes.
    has_failed: bool,
}

impl Search {
    pub(super) fn new(key: &[u8]) -> Self {
        Self { key: key.to_vec(), ..Self::default() }
    }

    /// Looks at the next older write.
    pub(super) fn see_write(&mut self, lsn: Lsn, ts: CommitTs, ops: &[Op<'_>]) -> Result<()> {
        if let Some(envelope) = ops.iter().rev().find_map(|op| op.change_of(Keyspace::USER, &self.key)) {
            self.see_state(state(envelope)?);
            self.write = Some(Change { lsn, ts, what: if envelope.is_some() { What::Put } else { What::Delete } });
        }
        if !self.has_existed && !self.prefix.is_final {
            let change = Change { lsn, ts, what: What::RangeDelete };
            ops.iter().rev().for_each(|op| self.prefix.see(&self.key, change, op));
        }
        Ok(())
    }

    fn see_state(&mut self, before: State) {
        self.has_existed |= before.is_some();
        let write = self.write.take().filter(|_| self.state.as_ref() != Some(&before));
        self.changed = self.changed.or(write);
        self.state = Some(before);
    }

    /// Whether the answer depends on the state before the writes that were seen.
    pub(super) fn needs_state(&self) -> bool {
        let is_prefix_open = !self.prefix.ranges.is_empty() || (self.prefix.found.is_some() && self.state.is_none());
        self.changed.is_none() && (self.write.is_some() || (!self.has_existed && is_prefix_open))
    }

    /// Looks at the data before the writes that were seen. `None` if there was none.
    pub(super) fn see_base(&mut self, data: Option<&View>) -> Result<()> {
        let found = data.map(|view| view.get(Keyspace::USER, &self.key)).transpose()?.flatten();
        self.see_state(state(found.as_ref().map(|found| found.envelope.as_slice()))?);
        if let Some(view) = data.filter(|_| !self.has_existed) {
            self.prefix.see_base(&self.key, view)?;
        }
        self.prefix.settle();
        Ok(())
    }

    /// Returns the last change of the key, as soon as that is certain.
    pub(super) const fn changed(&self) -> Option<Change> {
        self.changed
    }

    /// Returns the last range delete that removed a key under the prefix, unless the prefix was seen as a key.
    pub(super) fn removed(&self) -> Option<Change> {
        self.prefix.found.filter(|_| !self.has_existed && self.prefix.is_final && !self.prefix.has_failed)
    }

    /// Whether there were too many deletes to decide that.
    pub(super) const fn has_failed(&self) -> bool {
        self.prefix.has_failed && !self.has_existed
    }
}

impl Removals {
    fn see(&mut self, prefix: &[u8], change: Change, op: &Op<'_>) {
        match *op {
            _ if self.is_final => {}
            Op::DeleteRange { keyspace: Keyspace::USER, start, end } => {
                let start = start.max(prefix);
                if start.starts_with(prefix) && (end.is_empty() || start < end) {
                    self.ranges.retain(|(other_start, other_end, _)| (&**other_start, &**other_end) != (start, end));
                    self.ranges.push((start.to_vec(), end.to_vec(), change));
                }
            }
            Op::Delete { keyspace: Keyspace::USER, key } if key.starts_with(prefix) && self.range_of(key).is_some() => {
                self.deletes.insert(key.to_vec(), change.lsn);
            }
            Op::Put { keyspace: Keyspace::USER, key, .. } if key.starts_with(prefix) => {
                // Nobody has seen a key that the same write removes again.
                self.found = self.found.max(self.remover(key).filter(|remover| remover.lsn > change.lsn));
            }
            _ => {}
        }
        self.has_failed |= self.ranges.len() + self.deletes.len() > DELETES_MAX;
        if self.has_failed || self.ranges.first().is_some_and(|(.., newest)| self.found >= Some(*newest)) {
            self.settle();
        }
    }

    /// Returns the first range delete that contains a key.
    fn range_of(&self, key: &[u8]) -> Option<&(Vec<u8>, Vec<u8>, Change)> {
        self.ranges.iter().rfind(|(start, end, _)| **start <= *key && (end.is_empty() || *key < **end))
    }

    /// Returns the range delete that removes a key which exists before the writes that were seen.
    fn remover(&self, key: &[u8]) -> Option<Change> {
        let (.., change) = self.range_of(key)?;
        self.deletes.get(key).is_none_or(|deleted| *deleted >= change.lsn).then_some(*change)
    }

    fn see_base(&mut self, prefix: &[u8], view: &View) -> Result<()> {
        for (start, end, change) in &self.ranges {
            let mut scan = view.scan(Keyspace::USER, start, end, false);
            while self.found < Some(*change) {
                let Some(key) = scan.next_entry()?.map(|entry| entry.key).filter(|key| key.starts_with(prefix)) else {
                    break;
                };
                self.found = self.found.max(self.remover(key));
                // All keys up to the end of an earlier range delete were gone by then.
                match self.range_of(key).filter(|(.., earlier)| earlier < change) {
                    Some((_, skip, _)) if skip.is_empty() || (!end.is_empty() && skip >= end) => break,
                    Some((_, skip, _)) => scan = view.scan(Keyspace::USER, skip, end, false),
                    None => {}
                }
            }
        }
        Ok(())
    }

    /// Forgets the deletes that were seen, because all is known about them.
    fn settle(&mut self) {
        let (found, has_failed) = (self.found, self.has_failed);
        *self = Self { found, has_failed, is_final: found.is_some() || has_failed, ..Self::default() };
    }
}
