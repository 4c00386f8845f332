//! Counts what an undo does, for its preview and for its result.

use serde::Serialize;

use super::decide::{Damage, Decision, Difference};

/// Where the old values come from.
#[derive(Clone, Copy, Debug, Default, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Source {
    #[default]
    History,
    Archive,
}

/// Number of keys for each kind of damage.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(super) struct DamageCounts {
    pub(super) deleted: u64,
    pub(super) changed: u64,
    pub(super) created: u64,
}

#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(super) struct UndoReport {
    /// The LSN whose values are restored.
    pub(super) to_lsn: u64,
    /// The last LSN of the mistake.
    pub(super) until_lsn: u64,
    pub(super) source: Source,
    /// What the mistake has done. Each of these keys is also in one of the numbers below.
    pub(super) mistake: DamageCounts,
    pub(super) put: u64,
    pub(super) deleted: u64,
    /// Number of keys that were written after the mistake, and that this command has not changed.
    pub(super) changed_meanwhile: u64,
    /// Number of keys that had their old value.
    pub(super) already_done: u64,
    /// Number of keys that `--only` has left out.
    pub(super) left_out: u64,
    /// Number of keys that were not written, because their lease has ended.
    pub(super) lease_ended: u64,
    /// Whether a key counted in `lease_ended` still has its wrong value.
    #[serde(skip)]
    pub(super) keeps_wrong_value: bool,
    /// Number of keys that are gone, and whose old values would have expired by now.
    pub(super) expired: u64,
    /// LSN of the last write.
    pub(super) lsn: u64,
}

impl UndoReport {
    pub(super) fn count_damage(&mut self, difference: &Difference) {
        match difference.damage() {
            Damage::Deleted => self.mistake.deleted += 1,
            Damage::Changed => self.mistake.changed += 1,
            Damage::Created => self.mistake.created += 1,
        }
    }

    pub(super) const fn count(&mut self, decision: Decision<'_>) {
        match decision {
            Decision::LeftOut => self.left_out += 1,
            Decision::Done => self.already_done += 1,
            Decision::Expired => self.expired += 1,
            Decision::Keep => self.changed_meanwhile += 1,
            Decision::Put { .. } => self.put += 1,
            Decision::Delete { .. } => self.deleted += 1,
        }
    }

    /// Returns the report to which the writes add their keys. It has the keys that need no further attention.
    pub(super) fn before_writes(&self) -> Self {
        Self { put: 0, deleted: 0, changed_meanwhile: 0, expired: 0, ..*self }
    }
}
