//! The changes of keys, from the old versions that this node still has.

use std::collections::BTreeMap;

use mainstay_engine::batch::Keyspace;
use mainstay_engine::tree::View;
use mainstay_engine::value::Value;
use mainstay_engine::{CommitTs, Error, KeyRange, Lsn};
use mainstay_tasks::block_in_place;

use super::drop_history::dropped_before;
use super::traffic::{Kind, OperationKeys, RequestSender, RequestTrace};
use super::{Failure, ReadOptions, Service};

/// Default and maximum number of changes in a response.
const LIMIT: usize = 1000;
const LIMIT_MAX: usize = 10_000;
/// Maximum total length of the keys in a response. It must fit into a message.
const KEY_BYTES_MAX: usize = 8 << 20;
/// Maximum length of the part of a value that a change shows.
pub const HISTORY_VALUE_BYTES: usize = 256;

/// The changes of some keys, from new to old.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyHistory {
    /// The changes.
    pub changes: Vec<KeyChange>,
    /// Time since when no change is missing. `None` if the data has its whole history.
    pub complete_since: Option<CommitTs>,
    /// Whether there are older changes than those in `changes`.
    pub more: bool,
}

/// One change of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyChange {
    /// The key.
    pub key: Vec<u8>,
    /// LSN of the record that changed the key.
    pub lsn: Lsn,
    /// Commit timestamp of the record that changed the key, if it is still known.
    pub ts: Option<CommitTs>,
    /// The first bytes of the new value, or `None` if the key was deleted.
    pub value: Option<Vec<u8>>,
    /// Length of the whole value.
    pub value_bytes: usize,
    /// For a group of deletes: the number of keys after `key`.
    pub more_keys: u64,
    /// For a group of deletes: the last key. Empty if there are no more keys.
    pub last_key: Vec<u8>,
}

/// Which changes to return.
#[derive(Clone, Copy, Debug, Default)]
pub struct HistoryQuery {
    /// Only changes from this time on are returned.
    pub since: CommitTs,
    /// Maximum number of changes, or 0 for the default.
    pub limit: u32,
    /// Whether all deletes of one write count as one change.
    pub groups_deletes: bool,
}

impl Service {
    /// Returns the newest changes of the keys in a range.
    ///
    /// # Errors
    /// This node is not the primary, or reading the data failed.
    pub async fn history(
        &self,
        origin: RequestSender,
        range: KeyRange<&[u8]>,
        query: HistoryQuery,
    ) -> Result<KeyHistory, Failure> {
        let trace = self.trace(Kind::History, origin, [OperationKeys::Range(range)].into_iter().collect());
        let _timer = trace.timer();
        let result = async {
            let view = self.committed_view(ReadOptions::default(), None).await?.view;
            self.reply_budget.until_few().await;
            let found = block_in_place(|| self.large_reads.run(|| read(&view, range, query, &trace)));
            found.map_err(Failure::of_read)
        };
        let result = result.await;
        trace.end(result.as_ref().err().map(|f| f.code));
        result
    }
}

fn read(view: &View, range: KeyRange<&[u8]>, query: HistoryQuery, trace: &RequestTrace) -> Result<KeyHistory, Error> {
    let HistoryQuery { since, limit, groups_deletes } = query;
    let limit = if limit == 0 { LIMIT } else { usize::try_from(limit).unwrap_or(LIMIT_MAX).min(LIMIT_MAX) };
    // The key of a group is `None`.
    let mut newest = BTreeMap::<(Lsn, Option<Vec<u8>>), KeyChange>::new();
    // The newest change that was left out. A group must not return with a part of its keys.
    let mut left_out = None;
    let mut key_bytes = 0;
    let dropped = dropped_before(view)?;
    let mut all = view.changes(Keyspace::USER, range);
    while let Some(change) = all.next().transpose()? {
        trace.examined(1);
        // The further changes of this key are older still.
        if change.lsn <= dropped || left_out.as_ref().is_some_and(|(lsn, _)| change.lsn <= *lsn) {
            all.skip_key();
        }
        let value = change.envelope.as_deref().map(Value::decode).transpose()?.map(|v| v.data);
        let place = (change.lsn, (value.is_some() || !groups_deletes).then(|| change.key.clone()));
        if left_out.as_ref().is_some_and(|left_out| place <= *left_out) {
            continue;
        }
        key_bytes += change.key.len();
        if let Some(group) = newest.get_mut(&place) {
            key_bytes -= std::mem::replace(&mut group.last_key, change.key).len();
            group.more_keys += 1;
        } else {
            let value_bytes = value.map_or(0, <[u8]>::len);
            let value = value.map(|v| v.get(..HISTORY_VALUE_BYTES).unwrap_or(v).to_vec());
            let key = change.key;
            let lsn = change.lsn;
            newest.insert(place, KeyChange { key, lsn, ts: None, value, value_bytes, more_keys: 0, last_key: vec![] });
        }
        while newest.len() > limit || key_bytes > KEY_BYTES_MAX {
            let Some((place, oldest)) = newest.pop_first() else { break };
            key_bytes -= oldest.key.len() + oldest.last_key.len();
            left_out = Some(place);
        }
    }
    let mut times: BTreeMap<Lsn, Option<CommitTs>> = newest.keys().map(|(lsn, _)| (*lsn, None)).collect();
    view.find_times(&mut times)?;
    let changes = newest.into_values().rev().map(|c| KeyChange { ts: times.get(&c.lsn).copied().flatten(), ..c });
    let mut changes: Vec<KeyChange> = changes.collect();
    // A change without a time is older than all times that are known.
    let recent = changes.iter().take_while(|c| since == CommitTs(0) || c.ts.is_some_and(|ts| ts >= since)).count();
    let more = left_out.is_some() && recent == changes.len();
    changes.truncate(recent);
    trace.returned_page(recent, changes.iter().map(|c| c.key.len() + c.value.as_ref().map_or(0, Vec::len)).sum());
    let floor = view.history_floor();
    let complete_since = (floor.lsn > Lsn::ZERO).then_some(floor.ts);
    Ok(KeyHistory { changes, complete_since, more })
}
