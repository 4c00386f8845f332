//! Evaluates a `Range` request: filters, order, limit and count. Transactions use it, too.
//!
//! Memory depends on the answer, not on the range: a sorted request keeps at most twice its limit.

use bytes::Bytes;
use mainstay_engine::Lsn;
use mainstay_engine::batch::Keyspace;
use mainstay_engine::tree::View;
use mainstay_proto::etcd::range_request::{SortOrder, SortTarget};
use mainstay_proto::etcd::{KeyValue, RangeRequest, RangeResponse};

use super::error::Error;
use super::keys::{DecodedValue, KeySpan, decode};
use crate::service::Failure;

/// Maximum number of keys that are read after a complete page, only to count them. `count` is then a lower bound.
const COUNTED_KEYS_MAX: usize = 100_000;
/// Maximum size of the keys and values that are read after a complete page, only to count them, in bytes.
const COUNTED_BYTES_MAX: usize = 256 << 20;

/// Checks the fields of a request.
///
/// # Errors
/// `EmptyKey` or `InvalidSort`.
pub fn check(request: &RangeRequest) -> Result<(), Error> {
    if request.key.is_empty() {
        return Err(Error::EmptyKey);
    }
    if SortOrder::try_from(request.sort_order).is_err() || SortTarget::try_from(request.sort_target).is_err() {
        return Err(Error::InvalidSort);
    }
    Ok(())
}

/// Builds the answer to a request from the keys in its range.
#[derive(Debug)]
pub struct RangeCollector<'a> {
    request: &'a RangeRequest,
    limit: usize,
    /// Whether the keys arrive in the order of the answer.
    is_ordered: bool,
    kvs: Vec<KeyValue>,
    more: bool,
    count: usize,
    /// Number and size of the keys after a complete page.
    counted_keys: usize,
    counted_bytes: usize,
    bytes: usize,
    bytes_max: usize,
    /// Maximum number of keys to read.
    pub(super) keys_max: usize,
    /// The count of an earlier page for this range, or 0.
    pub(super) known_count: usize,
    /// Whether a page that is too large ends before its limit, with `more`, and does not fail.
    pub(super) may_end_early: bool,
    /// Size from which no further key is added, so that another collector can continue after the last one.
    pub(super) part_bytes: usize,
}

impl<'a> RangeCollector<'a> {
    /// Starts an answer that may need `bytes_max` bytes of memory.
    #[must_use]
    pub fn new(request: &'a RangeRequest, bytes_max: usize) -> Self {
        Self {
            request,
            limit: usize::try_from(request.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX),
            is_ordered: request.sort_target() == SortTarget::Key && request.sort_order() != SortOrder::Descend,
            kvs: Vec::new(),
            more: false,
            count: 0,
            counted_keys: 0,
            counted_bytes: 0,
            bytes: 0,
            bytes_max,
            keys_max: usize::MAX,
            known_count: 0,
            may_end_early: false,
            part_bytes: usize::MAX,
        }
    }

    /// Adds the next key of the range, in ascending order. Returns whether further keys can change the answer.
    ///
    /// # Errors
    /// `ResponseTooLarge`, or the value is damaged.
    pub fn push(&mut self, key: &[u8], lsn: Lsn, envelope: &[u8]) -> Result<bool, Error> {
        let request = self.request;
        self.count += 1;
        if self.count > self.keys_max {
            return Err(Error::ResponseTooLarge);
        }
        if request.count_only {
            return Ok(true);
        }
        if self.is_ordered && self.more {
            self.counted_keys += 1;
            self.counted_bytes += key.len() + envelope.len();
            let may_count = self.counted_keys < COUNTED_KEYS_MAX && self.counted_bytes < COUNTED_BYTES_MAX;
            return Ok(may_count && self.count > self.known_count);
        }
        let DecodedValue { numbers, value } = decode(lsn, envelope)?;
        if !is_within(numbers.mod_revision, request.min_mod_revision, request.max_mod_revision)
            || !is_within(numbers.create_revision, request.min_create_revision, request.max_create_revision)
        {
            return Ok(true);
        }
        let value = if request.keys_only && request.sort_target() != SortTarget::Value { &[] } else { value };
        let fits = self.bytes + memory(key, value) <= self.bytes_max;
        let ends_early = !fits && self.may_end_early && request.limit > 0 && !self.kvs.is_empty();
        if self.is_ordered && (self.kvs.len() == self.limit || ends_early) {
            self.more = true;
            return Ok(true);
        }
        if !fits {
            return Err(Error::ResponseTooLarge);
        }
        self.bytes += memory(key, value);
        self.kvs.push(KeyValue { key: Bytes::copy_from_slice(key), value: Bytes::copy_from_slice(value), ..numbers });
        if self.kvs.len() / 2 >= self.limit {
            self.keep_best();
        }
        Ok(!self.is_only_a_part())
    }

    /// Whether the collector has stopped because of `part_bytes`.
    pub(super) const fn is_only_a_part(&self) -> bool {
        self.bytes >= self.part_bytes && self.kvs.len() < self.limit
    }

    /// Adds all keys of the range from a view. Returns the number of entries that it has read.
    ///
    /// # Errors
    /// Those of [`Self::push`], or reading failed.
    pub fn read(&mut self, view: &View) -> Result<u64, Error> {
        let request = self.request;
        let mut passed_over = 0;
        match KeySpan::new(&request.key, &request.range_end) {
            KeySpan::One(key) => {
                let found = view.get_with(Keyspace::USER, key, |lsn, envelope| self.push(key, lsn, envelope));
                found.map_err(Failure::of_read)?.transpose()?;
            }
            KeySpan::Between(range) => {
                self.is_ordered = request.sort_target() == SortTarget::Key;
                let reverse = self.is_ordered && request.sort_order() == SortOrder::Descend;
                let mut scan = view.scan(Keyspace::USER, range, reverse);
                while let Some(found) = scan.next_entry().map_err(Failure::of_read)?
                    && self.push(found.key, found.lsn, found.envelope)?
                {}
                passed_over = scan.passed_over();
            }
            KeySpan::Nothing => {}
        }
        Ok(self.count as u64 + passed_over)
    }

    /// Returns the memory of the answer so far, in bytes.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the answer, without a header.
    #[must_use]
    pub fn finish(mut self) -> RangeResponse {
        if !self.is_ordered {
            self.keep_best();
        }
        if self.request.keys_only {
            self.kvs.iter_mut().for_each(|kv| kv.value = Bytes::new());
        }
        let count = i64::try_from(self.count.max(self.known_count)).unwrap_or(i64::MAX);
        RangeResponse { header: None, kvs: self.kvs, more: self.more, count }
    }

    /// Sorts the keys and applies the limit. Equal ones stay in the order of their keys.
    fn keep_best(&mut self) {
        let target = self.request.sort_target();
        let descends = self.request.sort_order() == SortOrder::Descend;
        self.kvs.sort_by(|a, b| {
            let order = match target {
                SortTarget::Key => a.key.cmp(&b.key),
                SortTarget::Version => a.version.cmp(&b.version),
                SortTarget::Create => a.create_revision.cmp(&b.create_revision),
                SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
                SortTarget::Value => a.value.cmp(&b.value),
            };
            if descends { order.reverse() } else { order }
        });
        if self.kvs.len() > self.limit {
            self.more = true;
            self.bytes -= self.kvs.drain(self.limit..).map(|kv| memory(&kv.key, &kv.value)).sum::<usize>();
        }
    }
}

const fn is_within(revision: i64, min: i64, max: i64) -> bool {
    revision >= min && (max == 0 || revision <= max)
}

/// Returns the size of the keys and values in a response.
pub(super) fn returned_bytes(response: &RangeResponse) -> usize {
    response.kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum()
}

const fn memory(key: &[u8], value: &[u8]) -> usize {
    size_of::<KeyValue>() + key.len() + value.len()
}
