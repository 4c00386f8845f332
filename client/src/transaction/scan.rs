//! The scans of a transaction. They merge the stored keys with its own writes, and note how far the function has read.
//!
//! Each page is a request of its own. So a scan continues after a failover, and holds nothing at the node while the function works.

use std::collections::VecDeque;
use std::ops::Bound;

use futures::Stream;
use mainstay_proto::v1;
use prost::bytes::Bytes;
use tonic::Status;

use super::Transaction;
use super::handle::{BufferedWrites, unsent_entry};
use super::view::{Page, ReadAt};
use crate::attempt::Attempt;
use crate::error::{Error, ErrorClass, Result};
use crate::nodes::CallKind;
use crate::range::{KeyRange, successor};
use crate::read::{Entry, ReadOptions, Scan};

/// Number of entries in the first page of a scan without a limit. Many functions take only the first entry.
const FIRST_PAGE_ENTRIES: u64 = 16;
/// Each page has this many times the entries of the one before.
const PAGE_GROWTH: u64 = 8;
const PAGE_ENTRIES_MAX: u64 = 8192;
/// Size from which a page takes no further entries, in bytes.
const PAGE_BYTES: usize = 1 << 20;

struct Cursor {
    tx: Transaction,
    /// The whole range. Its limit is that of the next page.
    request: v1::ScanRequest,
    /// The part that was not fetched yet.
    unfetched: Option<KeyRange<Bytes>>,
    fetched: VecDeque<v1::KeyValue>,
    /// The transaction's writes from before the scan. The scan removes each key that it passes.
    changes: BufferedWrites,
    /// Number of entries that the scan may still return.
    left: u64,
    /// The LSN of the stored keys, and how many of them the scan has passed.
    lsn: u64,
    passed: u64,
    /// Index of this scan's condition in `TransactionRun::ranges`.
    index: Option<usize>,
}

impl Transaction {
    /// Iterates over a range of keys, with the writes that this run has made before. Read it with `try_next` or `try_collect` of
    /// [`futures::TryStreamExt`].
    ///
    /// Only the part up to the last entry that you have taken can cause a conflict. That includes keys that are added to it.
    ///
    /// # Errors
    /// The stream has those of [`Transaction::get`], and `BAD_REQUEST` if the scan has [options](Scan::read).
    pub fn scan(&self, scan: Scan) -> impl Stream<Item = Result<Entry>> + Send + Unpin + use<> {
        let Scan { request, options } = scan;
        let range = KeyRange::new(request.start.clone(), request.end.clone());
        let own = &self.run().changes;
        let keys = own.keys.range((Bound::Included(range.start.clone()), Bound::Unbounded));
        let keys = keys.take_while(|(key, _)| range.contains(key)).map(|(key, put)| (key.clone(), put.clone()));
        let changes = BufferedWrites { keys: keys.collect(), deleted_ranges: own.deleted_ranges.clone() };
        let (left, limit) = match request.limit {
            0 => (u64::MAX, FIRST_PAGE_ENTRIES),
            limit => (limit, limit.min(PAGE_ENTRIES_MAX)),
        };
        let cursor = Cursor {
            tx: self.clone(),
            request: v1::ScanRequest { limit, ..request },
            unfetched: Some(range),
            fetched: VecDeque::new(),
            changes,
            left,
            lsn: 0,
            passed: 0,
            index: None,
        };
        Box::pin(futures::stream::try_unfold(cursor, move |mut cursor| async move {
            if options != ReadOptions::default() {
                let text =
                    "a scan in a transaction reads from the primary at the transaction's LSN; remove its options";
                return Err(Error::new(ErrorClass::NeverRetry, "BAD_REQUEST", text));
            }
            Ok(cursor.next().await?.map(|entry| (entry, cursor)))
        }))
    }
}

impl Cursor {
    async fn next(&mut self) -> Result<Option<Entry>> {
        while self.left > 0 {
            if self.fetched.is_empty() {
                self.fetch().await?;
            }
            let Some(key) = self.next_key() else {
                self.note_read(self.request.start.clone(), self.request.end.clone());
                break;
            };
            let stored =
                if self.fetched.front().is_some_and(|e| e.key == key) { self.fetched.pop_front() } else { None };
            self.passed += u64::from(stored.is_some());
            let entry = match self.changes.keys.remove(&key) {
                Some(put) => put.as_ref().map(unsent_entry),
                None => stored.filter(|_| !self.changes.is_in_deleted_range(&key)).map(Entry::from),
            };
            let Some(entry) = entry else { continue };
            self.left -= 1;
            match self.request.reverse {
                true => self.note_read(key, self.request.end.clone()),
                false => self.note_read(self.request.start.clone(), successor(&key)),
            }
            return Ok(Some(if self.request.keys_only { Entry { value: Vec::new(), ..entry } } else { entry }));
        }
        Ok(None)
    }

    /// Returns the next key that is stored, or that the transaction has written.
    fn next_key(&self) -> Option<Bytes> {
        let stored = self.fetched.front().map(|entry| &entry.key).into_iter();
        let mut own = self.changes.keys.keys();
        if self.request.reverse { stored.chain(own.next_back()).max() } else { stored.chain(own.next()).min() }.cloned()
    }

    /// Makes the commit depend on this part of the range.
    fn note_read(&mut self, start: Bytes, end: Bytes) {
        let range = Some(v1::ScannedRange { end, lsn: self.lsn, keys: self.passed });
        let condition = v1::Condition { key: start, expect: None, range };
        let ranges = &mut self.tx.run().ranges;
        let index = *self.index.get_or_insert(ranges.len());
        match ranges.get_mut(index) {
            Some(earlier) => *earlier = condition,
            None => ranges.push(condition),
        }
    }

    async fn fetch(&mut self) -> Result<()> {
        let Some(range) = self.unfetched.take() else { return Ok(()) };
        let request = v1::ScanRequest { start: range.start.clone(), end: range.end.clone(), ..self.request.clone() };
        let page = self.tx.read(CallKind::Scan, |a, at| fetch_page(a, request.clone(), at)).await?;
        self.unfetched = page.entries.last().filter(|_| !page.is_last).and_then(|last| match request.reverse {
            true => range.before(&last.key),
            false => Some(range.after(&last.key)),
        });
        self.request.limit = (request.limit * PAGE_GROWTH).min(PAGE_ENTRIES_MAX);
        self.fetched = page.entries.into();
        self.lsn = page.lsn;
        Ok(())
    }
}

async fn fetch_page(a: Attempt, request: v1::ScanRequest, at: ReadAt) -> std::result::Result<Page, Status> {
    let limit = request.limit;
    let mut stream = a.scan(v1::ScanRequest { at_lsn: at.at_lsn, settled: at.settled, ..request }).await?;
    let mut page = Page { entries: Vec::new(), lsn: 0, is_last: false };
    let mut bytes = 0;
    while bytes < PAGE_BYTES {
        let Some(part) = stream.message().await? else {
            return Ok(Page { is_last: (page.entries.len() as u64) < limit, ..page });
        };
        bytes += part.entries.iter().map(|entry| entry.key.len() + entry.value.len()).sum::<usize>();
        page.entries.extend(part.entries);
        page.lsn = part.lsn;
    }
    Ok(page)
}
