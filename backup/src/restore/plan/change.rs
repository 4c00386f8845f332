//! Decides which write has last changed a key, or removed several under a prefix, from the writes in reverse order.
//!
//! A write only changes something if the state before it differs. That state follows from an older write, or from a base backup.

use mainstay_engine::batch::{Keyspace, Op};
use mainstay_engine::tree::View;
use mainstay_engine::value::Value;
use mainstay_engine::{CommitTs, Lsn, Result};

use super::removals::RemovalSearch;
use crate::author::Author;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct KeyChange {
    pub(super) lsn: Lsn,
    pub(super) ts: CommitTs,
    pub(super) kind: ChangeKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ChangeKind {
    Put,
    Delete,
}

/// What a client can see of a value.
#[derive(Clone, Debug, PartialEq, Eq)]
struct VisibleValue {
    data: Vec<u8>,
    expiry: Option<CommitTs>,
}

/// The value of a key, or `None` if the key does not exist.
type State = Option<VisibleValue>;

fn state(envelope: Option<&[u8]>) -> Result<State> {
    Ok(envelope
        .map(Value::decode)
        .transpose()?
        .map(|value| VisibleValue { data: value.data.to_vec(), expiry: value.expiry }))
}

/// A search for one text, as a key and as a prefix.
#[derive(Clone, Debug, Default)]
pub(super) struct ChangeSearch {
    key: Vec<u8>,
    /// The state of the key after all that is still to be seen. `None` until a write or a base backup has shown it.
    state: Option<State>,
    /// The write that has set this state, unless it is known to have changed nothing.
    write: Option<KeyChange>,
    has_existed: bool,
    /// Whether a removal under the prefix goes before a change of the key.
    prefers_prefix: bool,
    changed: Option<KeyChange>,
    pub(super) prefix: RemovalSearch,
}

impl ChangeSearch {
    pub(super) fn new(key: &[u8], prefers_prefix: bool) -> Self {
        Self { key: key.to_vec(), prefers_prefix, prefix: RemovalSearch::new(key), ..Self::default() }
    }

    /// Processes the next older write.
    pub(super) fn see_write(&mut self, lsn: Lsn, ts: CommitTs, author: Author, ops: &[Op<'_>]) -> Result<()> {
        if let Some(envelope) = ops.iter().rev().find_map(|op| op.change_of(Keyspace::USER, &self.key)) {
            self.see_state(state(envelope)?);
            self.write = Some(KeyChange {
                lsn,
                ts,
                kind: if envelope.is_some() { ChangeKind::Put } else { ChangeKind::Delete },
            });
        }
        if self.is_key() { Ok(()) } else { self.prefix.see_write(lsn, ts, author, ops) }
    }

    fn see_state(&mut self, before: State) {
        self.has_existed |= before.is_some();
        let write = self.write.take().filter(|_| self.state.as_ref() != Some(&before));
        self.changed = self.changed.or(write);
        self.state = Some(before);
    }

    /// Whether the answer depends on the state before the writes that were seen.
    pub(super) fn needs_state(&self) -> bool {
        (self.changed.is_none() && self.write.is_some()) || (!self.is_key() && self.prefix.needs_state())
    }

    const fn is_key(&self) -> bool {
        self.has_existed && !self.prefers_prefix
    }

    /// Whether the last change of the key is known, and is the answer.
    pub(super) const fn has_ended(&self) -> bool {
        self.changed.is_some() && self.is_key()
    }

    /// Processes the data before the writes that were seen. `None` if there was none.
    pub(super) fn see_base(&mut self, data: Option<&View>) -> Result<()> {
        let found = data.map(|view| view.get(Keyspace::USER, &self.key)).transpose()?.flatten();
        self.see_state(state(found.as_ref().map(|found| found.envelope.as_slice()))?);
        if self.is_key() { Ok(()) } else { self.prefix.see_base(data) }
    }

    /// Returns the last change of the key, as soon as that is certain.
    pub(super) const fn changed(&self) -> Option<KeyChange> {
        self.changed
    }

    /// Returns what was removed under the prefix, unless the text counts as a key.
    pub(super) fn removals(&self) -> Option<&RemovalSearch> {
        (!self.is_key()).then_some(&self.prefix)
    }
}
