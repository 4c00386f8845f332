//! The writes between two LSNs, from the log of the primary, and from the archive as far as that log lacks them.

use mainstay_backup::restore::LogCursor;
use mainstay_client::{Change, Changes, Operation};
use mainstay_engine::record::Record;
use mainstay_engine::{KeyRange, Lsn};
use mainstay_node::service::watch::{ChangeOperation, RecordChange};
use prost::bytes::Bytes;

use super::Past;
use super::archive::explain;
use crate::progress::Progress;

/// Number of archived records between two updates of the progress.
const PROGRESS_RECORDS: u64 = 4096;

/// The writes to the keys with a prefix, in order.
pub(in crate::data) struct PastWrites<'a> {
    past: &'a Past<'a>,
    prefix: Vec<u8>,
    /// The first LSN that was not read yet, and the last one to read.
    next: u64,
    last: u64,
    may_open_archive: bool,
    source: Option<Source>,
}

enum Source {
    Primary(Changes),
    Archive(Box<ArchivedWrites>),
}

struct ArchivedWrites {
    log: LogCursor,
    last: Lsn,
    keys: KeyRange<Bytes>,
    records: u64,
    progress: Progress,
}

impl<'a> PastWrites<'a> {
    /// Reads the writes from `first` to `last`, which the cluster must have committed.
    pub(in crate::data) fn new(past: &'a Past<'a>, prefix: &[u8], first: u64, last: u64) -> Self {
        Self { past, prefix: prefix.to_vec(), next: first.max(1), last, may_open_archive: true, source: None }
    }

    /// For a search that is not worth asking for credentials: reads the archive only if the command already does.
    pub(in crate::data) fn without_opening_archive(self) -> Self {
        Self { may_open_archive: false, ..self }
    }

    pub(in crate::data) async fn next(&mut self) -> anyhow::Result<Option<Change>> {
        while self.next <= self.last {
            let refusal = match &mut self.source {
                None => match self.past.client.watch(self.next, &self.prefix[..], self.last).await {
                    Ok(changes) => {
                        self.source = Some(Source::Primary(changes));
                        continue;
                    }
                    Err(refusal) => refusal,
                },
                Some(Source::Primary(changes)) => match changes.next().await {
                    Ok(change) => {
                        self.next = change.as_ref().map_or(self.last, |change| change.lsn) + 1;
                        return Ok(change);
                    }
                    Err(refusal) => refusal,
                },
                Some(Source::Archive(archived)) => {
                    if let Some(change) = archived.next().await? {
                        return Ok(Some(change));
                    }
                    self.next = archived.last.0 + 1;
                    self.source = None;
                    continue;
                }
            };
            self.source = Some(Source::Archive(Box::new(self.open_archive(refusal).await?)));
        }
        Ok(None)
    }

    async fn open_archive(&self, refusal: mainstay_client::Error) -> anyhow::Result<ArchivedWrites> {
        if !self.may_open_archive && !self.past.reads_archive() {
            return Err(refusal.into());
        }
        let archive = self.past.archive_after(refusal).await?;
        let last = archive.reach_lsn(self.next).await?.min(Lsn(self.last));
        Ok(ArchivedWrites {
            log: LogCursor::new(&archive.reader, Lsn(self.next - 1), last),
            last,
            keys: KeyRange::prefix(&self.prefix).map(Bytes::from),
            records: 0,
            progress: Progress::records("read the log", 0),
        })
    }
}

impl ArchivedWrites {
    async fn next(&mut self) -> anyhow::Result<Option<Change>> {
        while let Some(record) = self.log.next_upto(self.last).await.map_err(explain)? {
            self.records += 1;
            if self.records.is_multiple_of(PROGRESS_RECORDS) {
                self.progress.update(self.records, 0, String::new);
            }
            if let Some(change) = change_of(&record, &self.keys)? {
                return Ok(Some(change));
            }
        }
        Ok(None)
    }
}

/// Returns what a watch of the keys would show of a record.
fn change_of(record: &Record<'_>, keys: &KeyRange<Bytes>) -> anyhow::Result<Option<Change>> {
    let Some(change) = RecordChange::decode(record)?.within(keys).filter(|change| !change.operations.is_empty()) else {
        return Ok(None);
    };
    let operations = change.operations.into_iter().map(|operation| match operation {
        ChangeOperation::Put(key, value) => {
            Operation::Put { key: key.into(), ttl_ms: value.ttl_ms(change.ts), value: value.data.into() }
        }
        ChangeOperation::Delete(key) => Operation::Delete { key: key.into() },
        ChangeOperation::DeleteRange(range) => {
            Operation::DeleteRange { start: range.start.into(), end: range.end.into_encoded().into() }
        }
    });
    Ok(Some(Change {
        lsn: change.lsn.0,
        epoch: change.epoch.0,
        commit_ts_us: change.ts.0,
        operations: operations.collect(),
        is_expiry: change.is_expiry,
    }))
}
