//! Rebuilds changes from the versions in the tree, for records that this node's log lacks.
//!
//! A replica that has fetched the data has no log up to the revision that its first reads return. The tree has the effect of each
//! record on each key, but not its operations or their order. That is enough only for [effects](super::effects).

use std::collections::BTreeMap;

use bytes::Bytes;
use mainstay_engine::batch::Keyspace;
use mainstay_engine::store::Store;
use mainstay_engine::{Error, KeyRange, Lsn};

use super::change::{ChangeOperation, RecordChange, StoredValue};
use crate::service::read::oldest_readable;

/// Maximum memory of the rebuilt changes of a watch, in bytes. They are one page, because each page would read the whole range.
const BYTES_MAX: usize = 4 << 20;

/// Returns the changes of a range from LSN `first` to `last`, or `None` if the tree may lack some or they are too large.
pub(super) fn rebuild(
    store: &Store,
    range: &KeyRange<Bytes>,
    first: Lsn,
    last: Lsn,
) -> Result<Option<Vec<RecordChange>>, Error> {
    let view = store.view();
    if first <= view.history_floor().lsn || first < oldest_readable(store) {
        return Ok(None);
    }
    let mut changes = BTreeMap::new();
    let mut total = 0;
    let mut all = view.changes(Keyspace::USER, range.borrowed());
    while let Some(found) = all.next().transpose()? {
        if found.lsn <= first {
            all.skip_key();
        }
        if !(first..=last).contains(&found.lsn) {
            continue;
        }
        let bytes = size_of::<RecordChange>() + found.key.len() + found.envelope.as_ref().map_or(0, Vec::len);
        total += bytes;
        if total > BYTES_MAX {
            return Ok(None);
        }
        let change =
            changes.entry(found.lsn).or_insert_with(|| RecordChange { lsn: found.lsn, ..RecordChange::default() });
        change.bytes += bytes;
        change.operations.push(match found.envelope {
            Some(envelope) => ChangeOperation::Put(found.key.into(), StoredValue::decode(&Bytes::from(envelope))?),
            None => ChangeOperation::Delete(found.key.into()),
        });
    }
    Ok(Some(changes.into_values().collect()))
}
