//! Decides what `mainstay undo` must leave of the keys under a prefix, and finds the good writes that it has reverted.
//!
//! The decision uses only the ledger and the receipts, and shares no code with the command.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use serde::Serialize;

use super::FoundKeys;
use crate::ledger::{Attempt, KeyChange, fnv};
use crate::workload::receipt_key;

/// A mistake, as the arguments of `mainstay undo` describe it.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Mistake {
    pub(crate) prefix: String,
    /// The last good moment, and the last wrong write.
    pub(crate) to_lsn: u64,
    pub(crate) until_lsn: u64,
    /// The LSNs of the wrong writes. All other writes are good.
    #[serde(skip)]
    pub(crate) wrong_lsns: BTreeSet<u64>,
}

/// An acknowledged good write that lay between the wrong ones, and was lost with them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct RevertedWrite {
    /// The ID of the write in the ledger.
    pub(crate) id: u64,
    pub(crate) lsn: u64,
    /// The keys that are no longer as this write has left them.
    pub(crate) keys: Vec<String>,
}

/// The keys under the prefix, compared with what the undo must leave.
#[derive(Clone, Debug, Default)]
pub(crate) struct UndoCheck {
    /// The keys whose last change was in the range. The undo may write them without a receipt, so only this check can judge them.
    pub(crate) keys_in_range: BTreeSet<String>,
    /// The good writes that are lost by design, in the order of the log.
    pub(crate) reverted: Vec<RevertedWrite>,
    /// Keys of `keys_in_range` that are not as they were before the mistake.
    pub(crate) unrepaired: Vec<String>,
    /// Keys that exist, although a client has deleted them after the mistake.
    pub(crate) revived: Vec<String>,
    /// Keys that lack the value that a client has put after the mistake.
    pub(crate) overwritten: Vec<String>,
}

/// A change of a key. `hash` is `None` for a delete.
#[derive(Clone, Copy)]
struct Version<'a> {
    write: &'a Attempt,
    lsn: u64,
    hash: Option<u64>,
}

/// Returns all changes of each key under the prefix, oldest first. A write without a receipt has not happened.
fn versions<'a>(attempts: &'a [Attempt], found: &FoundKeys, prefix: &str) -> BTreeMap<&'a str, Vec<Version<'a>>> {
    let with_lsn = |write: &'a Attempt| Some((found.get(&receipt_key(write.id))?.version, write));
    let mut log: Vec<_> = attempts.iter().filter_map(with_lsn).collect();
    log.sort_by_key(|(lsn, _)| *lsn);
    let mut keys = BTreeMap::<&str, Vec<Version<'_>>>::new();
    for (lsn, write) in log {
        let delete = Version { write, lsn, hash: None };
        for change in &write.changes {
            match change {
                KeyChange::Put { key, hash, .. } => {
                    keys.entry(key).or_default().push(Version { hash: Some(*hash), ..delete })
                }
                KeyChange::Delete { key } => keys.entry(key).or_default().push(delete),
                KeyChange::DeleteRange { start, end } => {
                    let range = (Bound::Included(start.as_str()), Bound::Excluded(end.as_str()));
                    keys.range_mut::<str, _>(range).for_each(|(_, versions)| versions.push(delete));
                }
            }
        }
    }
    keys.retain(|key, _| key.starts_with(prefix));
    keys
}

/// Checks each key under the prefix that has changed since the mistake began.
pub(crate) fn check(attempts: &[Attempt], found: &FoundKeys, mistake: &Mistake) -> UndoCheck {
    let mut out = UndoCheck::default();
    let mut reverted = BTreeMap::new();
    for (key, versions) in versions(attempts, found, &mistake.prefix) {
        let (before, since) = versions.split_at(versions.partition_point(|v| v.lsn <= mistake.to_lsn));
        let Some(last) = since.last() else { continue };
        let present = found.get(key).map(|found| fnv(&found.value));
        if last.lsn > mistake.until_lsn {
            match last.hash {
                hash if hash == present => {}
                Some(_) => out.overwritten.push(key.to_owned()),
                None => out.revived.push(key.to_owned()),
            }
            continue;
        }
        out.keys_in_range.insert(key.to_owned());
        if present != before.last().and_then(|v| v.hash) {
            out.unrepaired.push(key.to_owned());
        }
        // Without the mistake, the key would be as the last good write has left it.
        let good = since.iter().rfind(|v| !mistake.wrong_lsns.contains(&v.lsn));
        if let Some(good) = good.filter(|good| good.hash != present && good.write.acked().is_some()) {
            let write = RevertedWrite { id: good.write.id, lsn: good.lsn, keys: Vec::new() };
            reverted.entry(good.lsn).or_insert(write).keys.push(key.to_owned());
        }
    }
    out.reverted = reverted.into_values().collect();
    out
}
