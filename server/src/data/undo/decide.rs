//! Decides what an undo does with one key. These functions are pure, and do not know whether a value came from the cluster's history or
//! from the archive.

use mainstay_client::{Entry, Metadata};
use prost::bytes::Bytes;
use serde::Serialize;

/// An undo writes a time to live, so the expiry moves by the time that the write takes. A second undo must find nothing to do.
const EXPIRY_TOLERANCE_US: u64 = 2_000_000;

/// A value, with all that is stored beside it.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct StoredValue {
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) data: Bytes,
    /// The expiry, or 0.
    #[prost(uint64, tag = "2")]
    pub(super) expiry_us: u64,
    #[prost(uint64, tag = "3")]
    lease: u64,
    #[prost(bytes = "vec", tag = "4")]
    fields: Vec<u8>,
    /// The LSN of the write that has set the value. It is known only for a present value.
    #[prost(uint64, tag = "5")]
    pub(super) version: u64,
}

impl StoredValue {
    pub(super) fn new(entry: Entry, Metadata { lease, fields }: Metadata) -> Self {
        Self { data: entry.value.into(), expiry_us: entry.expiry_us, lease, fields, version: entry.version }
    }

    pub(super) fn metadata(&self) -> Metadata {
        Metadata { lease: self.lease, fields: self.fields.clone() }
    }

    pub(super) fn has_expired_at(&self, time_us: u64) -> bool {
        (1..=time_us).contains(&self.expiry_us)
    }

    fn is_same(&self, other: &Self, tolerance_us: u64) -> bool {
        self.data == other.data
            && self.lease == other.lease
            && self.fields == other.fields
            && self.expiry_us.abs_diff(other.expiry_us) <= tolerance_us
    }
}

/// What a mistake has done to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, clap::ValueEnum, prost::Enumeration)]
#[serde(rename_all = "lowercase")]
pub(super) enum Damage {
    /// The mistake deleted the key
    Deleted = 0,
    /// The mistake gave the key another value or time to live
    Changed = 1,
    /// The mistake created the key
    Created = 2,
}

impl Damage {
    pub(super) const ALL: [Self; 3] = [Self::Deleted, Self::Changed, Self::Created];

    /// Returns `None` if the key is the same at both moments.
    pub(super) fn between(before: Option<&StoredValue>, after: Option<&StoredValue>) -> Option<Self> {
        match (before, after) {
            (None, None) => None,
            (Some(_), None) => Some(Self::Deleted),
            (None, Some(_)) => Some(Self::Created),
            (Some(before), Some(after)) => (!before.is_same(after, 0)).then_some(Self::Changed),
        }
    }

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Deleted => "deleted",
            Self::Changed => "changed",
            Self::Created => "created",
        }
    }
}

/// All that is known about a key which the mistake has damaged.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct Difference {
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) key: Bytes,
    #[prost(enumeration = "Damage", tag = "2")]
    pub(super) damage: i32,
    /// The LSN at which the mistake has ended for this key.
    #[prost(uint64, tag = "3")]
    pub(super) until_lsn: u64,
    /// The value before the mistake.
    #[prost(message, optional, tag = "4")]
    pub(super) old: Option<StoredValue>,
    /// The value in the running cluster.
    #[prost(message, optional, tag = "5")]
    pub(super) present: Option<StoredValue>,
    /// The expiry of the value that the mistake has left, or 0.
    #[prost(uint64, tag = "6")]
    pub(super) wrong_expiry_us: u64,
    /// Whether a client or a link has put or deleted the key after `until_lsn`, even if that changed nothing.
    #[prost(bool, tag = "7")]
    pub(super) is_written_later: bool,
}

impl Difference {
    /// Whether the decision depends on the time.
    pub(super) fn has_expiry(&self) -> bool {
        self.old.iter().chain(&self.present).any(|value| value.expiry_us != 0)
    }

    pub(super) fn bytes(&self) -> usize {
        self.key.len() + self.old.iter().chain(&self.present).map(|value| value.data.len()).sum::<usize>()
    }
}

/// What the user has asked for.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rules<'a> {
    /// The kinds of damage to repair.
    pub(super) only: &'a [Damage],
    /// Whether all writes up to now count as the mistake. Those of an earlier undo are then among them.
    pub(super) is_open_ended: bool,
}

/// What an undo does with a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Decision<'a> {
    /// `--only` leaves this kind of damage out.
    LeftOut,
    /// The key has its old value.
    Done,
    /// The key is gone, and its old value would have expired by now.
    Expired,
    /// A later write stays.
    Keep,
    /// Write the old value, if the key still has this version, or is still absent.
    Put { old: &'a StoredValue, expected: Option<u64> },
    /// Delete the key, if it still has this version.
    Delete { expected: u64 },
}

/// Decides for one key, at the cluster's time `now_us`.
pub(super) fn decide<'a>(difference: &'a Difference, rules: Rules<'_>, now_us: u64) -> Decision<'a> {
    if !rules.only.contains(&difference.damage()) {
        return Decision::LeftOut;
    }
    let wanted = difference.old.as_ref().filter(|old| !old.has_expired_at(now_us));
    let present = difference.present.as_ref().filter(|present| !present.has_expired_at(now_us));
    let is_written_later =
        difference.is_written_later || difference.present.as_ref().is_some_and(|p| p.version > difference.until_lsn);
    // The value of the mistake itself was not written by an undo, so even a small change of its expiry counts.
    let tolerance_us = if is_written_later || rules.is_open_ended { EXPIRY_TOLERANCE_US } else { 0 };
    match (wanted, present) {
        // The writes of an interrupted undo are later writes, too. So the old value goes before a later write.
        (Some(wanted), Some(present)) if wanted.is_same(present, tolerance_us) => Decision::Done,
        (None, None) if difference.old.is_some() && !is_written_later => Decision::Expired,
        (None, None) => Decision::Done,
        _ if is_written_later => Decision::Keep,
        (Some(old), present) => Decision::Put { old, expected: present.map(|present| present.version) },
        (None, Some(present)) => Decision::Delete { expected: present.version },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNTIL: u64 = 10;
    const NOW_S: u64 = 100;

    /// Reads `DATA`, `DATA@EXPIRY_SECONDS`, or `-` for no value.
    fn value(text: &str, version: u64) -> Option<StoredValue> {
        let (data, expiry_s) = text.split_once('@').unwrap_or((text, "0"));
        let expiry_us = expiry_s.parse::<u64>().unwrap() * 1_000_000;
        (text != "-").then(|| StoredValue {
            data: data.to_owned().into(),
            expiry_us,
            version,
            ..StoredValue::default()
        })
    }

    fn decided(values: &str, is_written_later: bool, rules: Rules<'_>) -> String {
        let [old, wrong, present] = values.split(' ').collect::<Vec<_>>()[..] else { panic!("{values}") };
        let old = value(old, 0);
        let damage = Damage::between(old.as_ref(), value(wrong, 0).as_ref()).unwrap().into();
        let present = value(present, UNTIL);
        let difference = Difference { damage, until_lsn: UNTIL, old, present, is_written_later, ..Default::default() };
        match decide(&difference, rules, NOW_S * 1_000_000) {
            Decision::Put { expected: Some(UNTIL), .. } => "Replace".to_owned(),
            Decision::Put { expected: None, .. } => "Create".to_owned(),
            Decision::Delete { expected: UNTIL } => "Delete".to_owned(),
            other => format!("{other:?}"),
        }
    }

    #[test]
    fn only_a_key_without_a_later_write_gets_its_old_value() {
        let rules = Rules { only: &Damage::ALL, is_open_ended: false };
        // The old, the wrong and the present value; the decision without a later write, and with one.
        for (values, without, with) in [
            ("a - -", "Create", "Keep"),
            ("a b b", "Replace", "Keep"),
            ("- b b", "Delete", "Keep"),
            ("a b a", "Done", "Done"),
            ("- b -", "Done", "Done"),
            // The time to live or the lease of the wrong value has ended.
            ("a b@50 -", "Create", "Keep"),
            ("a b@50 b@50", "Create", "Keep"),
            // The old value would have expired.
            ("a@50 - -", "Expired", "Done"),
            ("a@50 b b", "Delete", "Keep"),
            // Only the expiry differs, by little and by much.
            ("a@200 a@201 a@201", "Replace", "Done"),
            ("a@200 a@300 a@300", "Replace", "Keep"),
        ] {
            assert_eq!([false, true].map(|later| decided(values, later, rules)), [without, with], "{values}");
        }
        assert_eq!(decided("a@200 a@201 a@201", false, Rules { is_open_ended: true, ..rules }), "Done");
    }

    #[test]
    fn a_logout_stays_a_logout_without_deleted() {
        let rules = Rules { only: &[Damage::Changed, Damage::Created], is_open_ended: false };
        let decisions = ["a - -", "a b b", "- b b"].map(|values| decided(values, false, rules));
        assert_eq!(decisions, ["LeftOut", "Replace", "Delete"]);
    }
}
