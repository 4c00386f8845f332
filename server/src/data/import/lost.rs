//! Imports the writes of `cluster lost-writes --export`. The cluster has continued without them, so they are older than all that
//! clients have written since.
//!
//! A write is applied as a whole, and only if none of its keys has changed since the cluster lost it. The version of a key shows
//! that. For a key that is missing, only the log shows whether a client has deleted it.

use std::collections::HashSet;

use futures::{StreamExt, TryStreamExt, stream};
use mainstay_backup::key_map::{KeyMap, to_span};
use mainstay_client::{Client, Condition, Entry, Error, Scan, Write, Written};
use mainstay_engine::{KeyBound, KeyRange};
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, OnceCell};

use super::quota::RetryQueue;
use super::record::{Operation, OperationKind};
use crate::data::bulk::{BulkWriter, BulkWritten};

/// Maximum memory for later deletes, and what each costs besides its keys.
const DELETES_BYTES_MAX: usize = 256 << 20;
const DELETE_BYTES: usize = 128;
/// Maximum number of keys of one write that are read at the same time.
const PARALLEL_READS: usize = 8;

/// Marks the lines of one lost write.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct LostWrite {
    /// The ID of the cluster that has lost the write.
    pub(crate) cluster: String,
    /// The position that the write had.
    pub(crate) epoch: u64,
    pub(crate) lsn: u64,
    /// The last record that the cluster has kept of the log before the write.
    pub(crate) kept_lsn: u64,
}

/// What has become of a lost write.
#[derive(Debug)]
pub(super) enum Outcome {
    /// The write was executed, except for the puts of these keys, whose lease has ended.
    Applied { written: Written, lease_ended: Vec<Vec<u8>> },
    /// The keys already are as the write would leave them.
    Present,
    /// The write was left out because of this key.
    LeftOut { key: Vec<u8>, why: &'static str },
}

const CHANGED: &str = "has changed since";
const MAY_BE_DELETED: &str = "may have been deleted since, and the log no longer tells; --if-absent writes it anyway";
const TOO_LARGE: &str = "starts a range that is too large to check";

/// The keys that were deleted after a record. `None` if that cannot be found out.
struct LaterDeletes {
    after: u64,
    keys: Option<KeyMap<()>>,
}

/// The cluster before the first write of an import.
struct ImportStart {
    /// The ID of the cluster.
    cluster: String,
    /// Its last LSN.
    lsn: u64,
}

/// Decides about the lost writes of one import.
pub(super) struct LostWriteJudge {
    bulk: BulkWriter,
    start: OnceCell<ImportStart>,
    deletes: Mutex<Option<LaterDeletes>>,
    /// The writes of this import, which do not count as changes.
    own: parking_lot::Mutex<HashSet<u64>>,
}

impl LostWriteJudge {
    pub(super) fn new(bulk: BulkWriter) -> Self {
        Self { bulk, start: OnceCell::new(), deletes: Mutex::default(), own: parking_lot::Mutex::default() }
    }

    /// Applies one write if its keys are unchanged. No other write of this import may touch them meanwhile.
    pub(super) async fn apply(
        &self,
        queue: &RetryQueue,
        lost: &LostWrite,
        operations: Vec<Operation>,
    ) -> Result<Outcome, Error> {
        let kept_lsn = self.kept_lsn(lost).await?;
        let states: Vec<_> = stream::iter(0..operations.len())
            .map(|at| self.read(&operations[at], kept_lsn))
            .buffered(PARALLEL_READS)
            .try_collect()
            .await?;
        if states.iter().all(|state| state.is_done) {
            return Ok(Outcome::Present);
        }
        let left_out = |at: usize, why| Outcome::LeftOut { key: operations[at].key.clone(), why };
        if let Some((at, why)) = states.iter().enumerate().find_map(|(at, state)| Some((at, state.obstacle?))) {
            return Ok(left_out(at, why));
        }
        let write = states.into_iter().fold(Write::new(), |write, state| write.condition(state.condition));
        let write = operations.iter().cloned().fold(write, |write, operation| operation.add_to(write));
        match queue.write(&self.bulk, write).await {
            Ok(BulkWritten { written, skipped }) => {
                self.own.lock().insert(written.lsn);
                let puts: Vec<_> =
                    operations.iter().filter(|put| matches!(put.kind, OperationKind::Put { .. })).collect();
                let lease_ended = skipped.iter().filter_map(|at| Some(puts.get(*at)?.key.clone())).collect();
                Ok(Outcome::Applied { written, lease_ended })
            }
            Err(error) => match (error.current(), operations.iter().position(Operation::is_range)) {
                (Some(current), _) if current.condition < operations.len() => Ok(left_out(current.condition, CHANGED)),
                (_, Some(range)) if error.code() == "LIMIT" => Ok(left_out(range, TOO_LARGE)),
                _ => Err(error),
            },
        }
    }

    /// Returns the operations without those whose key a client is known to have deleted since.
    pub(super) async fn without_deleted(
        &self,
        lost: &LostWrite,
        operations: Vec<Operation>,
    ) -> Result<Vec<Operation>, Error> {
        let kept_lsn = self.kept_lsn(lost).await?;
        let mut left = Vec::new();
        for operation in operations {
            if self.why_missing(&operation.key, kept_lsn).await? != Some(CHANGED) {
                left.push(operation);
            }
        }
        Ok(left)
    }

    /// Returns the last record before the changes that a lost write must not replace.
    async fn kept_lsn(&self, lost: &LostWrite) -> Result<u64, Error> {
        let cluster = &self.start().await?.cluster;
        // The LSNs of another cluster say nothing about this one, so everything here counts as a change.
        Ok(if *cluster == lost.cluster { lost.kept_lsn } else { 0 })
    }

    async fn start(&self) -> Result<&ImportStart, Error> {
        let client = &self.bulk.client;
        let ask = async || {
            let lsn = client.lsn_at(0).await?;
            let answers = mainstay_status::ask(client).await;
            let cluster = mainstay_status::primary(&answers).map(|(_, status)| status.cluster_id.clone());
            Ok(ImportStart { cluster: cluster.unwrap_or_default(), lsn })
        };
        self.start.get_or_try_init(ask).await
    }

    fn is_change(&self, entry: &Entry, kept_lsn: u64) -> bool {
        entry.version > kept_lsn && !self.own.lock().contains(&entry.version)
    }

    async fn read(&self, Operation { key, kind }: &Operation, kept_lsn: u64) -> Result<KeyState, Error> {
        if let OperationKind::DeleteRange(end) = kind {
            return self.read_range(KeyRange { start: key, end: end.borrowed() }, kept_lsn).await;
        }
        let found = self.bulk.client.get(&key[..]).await?;
        let is_done = match kind {
            OperationKind::Put { value, .. } => found.as_ref().is_some_and(|entry| entry.value == *value),
            _ => found.is_none(),
        };
        Ok(match found {
            Some(entry) => KeyState {
                is_done,
                obstacle: self.is_change(&entry, kept_lsn).then_some(CHANGED),
                condition: Condition::version(&key[..], entry.version),
            },
            None => KeyState {
                is_done,
                obstacle: self.why_missing(key, kept_lsn).await?,
                condition: Condition::absent(&key[..]),
            },
        })
    }

    async fn read_range(&self, range: KeyRange<&[u8]>, kept_lsn: u64) -> Result<KeyState, Error> {
        let start = range.start;
        let end = range.end.encoded();
        let mut entries = self.bulk.client.scan(Scan::range(start, end).keys_only()).await?;
        let mut keys = 0;
        let mut obstacle = None;
        while obstacle.is_none()
            && let Some(entry) = entries.next().await?
        {
            keys += 1;
            obstacle = self.is_change(&entry, kept_lsn).then_some(CHANGED);
        }
        Ok(KeyState { is_done: keys == 0, obstacle, condition: Condition::range(start, end, entries.lsn(), keys) })
    }

    /// Says why a missing key must stay so, unless no client has deleted it since `kept_lsn`.
    async fn why_missing(&self, key: &[u8], kept_lsn: u64) -> Result<Option<&'static str>, Error> {
        let mut known = self.deletes.lock().await;
        // The writes of one failover follow each other, so the log is read once for each.
        let deletes = match known.take().filter(|deletes| deletes.after == kept_lsn) {
            Some(deletes) => deletes,
            None => {
                let last = self.start().await?.lsn;
                let keys = deleted_keys(&self.bulk.client, kept_lsn, last).await?;
                LaterDeletes { after: kept_lsn, keys }
            }
        };
        Ok(match &known.insert(deletes).keys {
            Some(keys) => keys.contains_key(&KeyBound::Key(key.to_vec())).then_some(CHANGED),
            None => Some(MAY_BE_DELETED),
        })
    }
}

/// What the cluster has for the keys of one operation.
struct KeyState {
    /// Whether the operation would change nothing.
    is_done: bool,
    /// Why the operation must not be executed.
    obstacle: Option<&'static str>,
    /// Fails the write if a client changes the keys after this read.
    condition: Condition,
}

/// Returns the keys that the records after `after`, up to `last`, have deleted. Returns `None` if the log lacks some of these
/// records, if the user may not read all keys, or if the deletes are too many.
async fn deleted_keys(client: &Client, after: u64, last: u64) -> Result<Option<KeyMap<()>>, Error> {
    let mut keys = KeyMap::new();
    if last <= after {
        return Ok(Some(keys));
    }
    let read = async {
        let mut bytes = 0;
        let mut changes = client.watch(after + 1, "", last).await?;
        while bytes <= DELETES_BYTES_MAX
            && let Some(change) = changes.next().await?
        {
            for range in change.operations.iter().filter_map(deleted_range).filter(|range| !range.is_empty()) {
                bytes += DELETE_BYTES + range.start.len() + range.end.encoded().len();
                keys.insert(to_span(range), ());
            }
        }
        Ok::<_, Error>(bytes <= DELETES_BYTES_MAX)
    };
    match read.await {
        Ok(is_whole) => Ok(is_whole.then_some(keys)),
        Err(error) if matches!(error.code(), "LOG_GONE" | "PERMISSION_DENIED") => Ok(None),
        Err(error) => Err(error),
    }
}

fn deleted_range(operation: &mainstay_client::Operation) -> Option<KeyRange> {
    match operation {
        mainstay_client::Operation::Put { .. } => None,
        mainstay_client::Operation::Delete { key } => Some(KeyRange::only(key)),
        mainstay_client::Operation::DeleteRange { start, end } => Some(KeyRange::decode(start, end).to_vec()),
    }
}
