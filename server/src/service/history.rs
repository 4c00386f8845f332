//! The changes of keys, from the old versions that this node still has.

use std::collections::BTreeMap;

use mainstay_engine::batch::Keyspace;
use mainstay_engine::tree::View;
use mainstay_engine::value::Value;
use mainstay_engine::{CommitTs, Error, Lsn};

use super::drop_history::dropped_before;
use super::{Failure, ReadAt, Service};

/// Default and maximum number of changes in a response.
const LIMIT: usize = 1000;
const LIMIT_MAX: usize = 10_000;
/// Maximum total length of the keys in a response. It must fit into a message.
const KEY_BYTES_MAX: usize = 8 << 20;
/// Maximum length of the part of a value that a change shows.
const VALUE_BYTES_MAX: usize = 256;

/// The changes of some keys, from new to old.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct History {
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
    /// LSN of the record that changed it.
    pub lsn: Lsn,
    /// Commit timestamp of that record, if it is still known.
    pub ts: Option<CommitTs>,
    /// The first bytes of the new value, or `None` if the key was deleted.
    pub value: Option<Vec<u8>>,
    /// Length of the whole value.
    pub value_bytes: usize,
}

impl Service {
    /// Returns the newest changes of the keys in `start..end` since a time. A `limit` of 0 means the default.
    ///
    /// # Errors
    /// This node is not the primary, or reading the data failed.
    pub async fn history(&self, start: &[u8], end: &[u8], since: CommitTs, limit: u32) -> Result<History, Failure> {
        let (view, _) = self.view(ReadAt::default()).await?;
        self.answers.until_few().await;
        let limit = if limit == 0 { LIMIT } else { usize::try_from(limit).unwrap_or(LIMIT_MAX).min(LIMIT_MAX) };
        tokio::task::block_in_place(|| read(&view, start, end, since, limit)).map_err(|e| self.read_failed(e))
    }
}

fn read(view: &View, start: &[u8], end: &[u8], since: CommitTs, limit: usize) -> Result<History, Error> {
    let mut newest = BTreeMap::new();
    let mut more = false;
    let mut key_bytes = 0;
    let dropped = dropped_before(view)?;
    // The key whose remaining changes were given up.
    let mut finished = None;
    for change in view.changes(Keyspace::USER, start, end) {
        let change = change?;
        if finished.as_ref() == Some(&change.key) {
            continue;
        }
        finished = (change.lsn <= dropped).then(|| change.key.clone());
        let value = change.envelope.as_deref().map(Value::decode).transpose()?.map(|v| v.data);
        let shown = value.map(|v| v.get(..VALUE_BYTES_MAX).unwrap_or(v).to_vec());
        key_bytes += change.key.len();
        newest.insert((change.lsn, change.key), (shown, value.map_or(0, <[u8]>::len)));
        while newest.len() > limit || key_bytes > KEY_BYTES_MAX {
            let Some(((_, key), _)) = newest.pop_first() else { break };
            (key_bytes, more) = (key_bytes - key.len(), true);
        }
    }
    let mut times: BTreeMap<Lsn, Option<CommitTs>> = newest.keys().map(|(lsn, _)| (*lsn, None)).collect();
    view.find_times(&mut times)?;
    let changes = newest.into_iter().rev().map(|((lsn, key), (value, value_bytes))| {
        let ts = times.get(&lsn).copied().flatten();
        KeyChange { key, lsn, ts, value, value_bytes }
    });
    let mut changes: Vec<KeyChange> = changes.collect();
    // A change without a time is older than all times that are known.
    let recent = changes.iter().take_while(|c| since == CommitTs(0) || c.ts.is_some_and(|ts| ts >= since)).count();
    more &= recent == changes.len();
    changes.truncate(recent);
    let (floor, ts) = view.history_floor();
    let complete_since = (floor > Lsn::ZERO).then_some(ts);
    Ok(History { changes, complete_since, more })
}
