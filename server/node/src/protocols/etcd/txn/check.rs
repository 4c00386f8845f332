//! Checks a transaction without looking at the data. As in etcd, both branches must be valid and permitted.

use std::collections::BTreeSet;

use mainstay_proto::etcd::compare::{CompareResult, CompareTarget};
use mainstay_proto::etcd::request_op::Request;
use mainstay_proto::etcd::{PutRequest, RequestOp, TxnRequest};

use crate::protocols::etcd::collect;
use crate::protocols::etcd::error::Error;
use crate::protocols::etcd::keys::KeySpan;
use crate::protocols::etcd::range::TraceSubject;
use crate::service::Failure;
use crate::service::traffic::Kind;

/// Maximum number of comparisons, and of operations in a branch. A nested transaction gets what its parent leaves.
const OPERATIONS_MAX: usize = 128;
/// Maximum number of comparisons and operations with all nested ones. The search for duplicates compares all pairs.
const TOTAL_MAX: usize = 2048;

/// The keys that a transaction may use.
#[derive(Debug, Default)]
pub(super) struct UsedKeys<'a> {
    pub(super) reads: Vec<KeySpan<'a>>,
    pub(super) writes: Vec<Write<'a>>,
    /// The leases that the transaction may attach keys to.
    pub(super) leases: BTreeSet<u64>,
}

impl<'a> UsedKeys<'a> {
    /// Returns what is kept of the transaction if it is slow: the keys that it may write, or else those that it reads.
    pub(super) fn summary(&self) -> TraceSubject {
        if !self.writes.is_empty() {
            let keys = self.writes.iter().filter_map(|write| write.span().target()).collect();
            return TraceSubject { kind: Kind::Write, keys };
        }
        let kind =
            if self.reads.iter().any(|span| matches!(span, KeySpan::Between(..))) { Kind::Scan } else { Kind::Get };
        TraceSubject { kind, keys: self.reads.iter().filter_map(|span| span.target()).collect() }
    }

    /// Returns the keys that are not in a range. A write reads its key, too.
    pub(super) fn single_keys(&self) -> Vec<&'a [u8]> {
        let spans = self.reads.iter().copied().chain(self.writes.iter().map(|write| write.span()));
        spans.filter_map(|span| if let KeySpan::One(key) = span { Some(key) } else { None }).collect()
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Write<'a> {
    Put(&'a [u8]),
    Delete(KeySpan<'a>),
}

impl<'a> Write<'a> {
    pub(super) const fn span(self) -> KeySpan<'a> {
        match self {
            Self::Put(key) => KeySpan::One(key),
            Self::Delete(span) => span,
        }
    }

    fn conflicts_with(self, other: Self) -> bool {
        match (self, other) {
            (Self::Put(key), write) | (write, Self::Put(key)) => write.span().contains(key),
            (Self::Delete(_), Self::Delete(_)) => false,
        }
    }
}

/// Checks a transaction, and returns the keys that it may use.
pub(super) fn check(txn: &TxnRequest) -> Result<UsedKeys<'_>, Error> {
    let mut check = Check::default();
    check.txn(txn, OPERATIONS_MAX)?;
    // etcd reports all other errors first.
    if check.has_duplicate { Err(Error::DuplicateKey) } else { Ok(check.used) }
}

#[derive(Default)]
struct Check<'a> {
    used: UsedKeys<'a>,
    total: usize,
    has_duplicate: bool,
}

impl<'a> Check<'a> {
    fn txn(&mut self, txn: &'a TxnRequest, max: usize) -> Result<(), Error> {
        self.total += txn.compare.len() + txn.success.len() + txn.failure.len();
        let longest = txn.compare.len().max(txn.success.len()).max(txn.failure.len());
        if longest > max || self.total > TOTAL_MAX {
            return Err(Error::TooManyOperations);
        }
        for compare in &txn.compare {
            self.used.reads.push(span(&compare.key, &compare.range_end)?);
            if CompareResult::try_from(compare.result).is_err() || CompareTarget::try_from(compare.target).is_err() {
                return Err(Failure::bad("a comparison has an unknown result or target").into());
            }
        }
        self.branch(&txn.success, max - longest)?;
        self.branch(&txn.failure, max - longest)
    }

    fn branch(&mut self, operations: &'a [RequestOp], nested_max: usize) -> Result<(), Error> {
        let first = self.used.writes.len();
        for operation in operations {
            let before = self.used.writes.len();
            match operation.request.as_ref().ok_or(Error::KeyNotFound)? {
                Request::RequestRange(range) => {
                    collect::check(range)?;
                    self.used.reads.push(KeySpan::new(&range.key, &range.range_end));
                }
                Request::RequestPut(request) => {
                    self.used.writes.push(put(request)?);
                    self.used.leases.extend((request.lease != 0).then_some(request.lease.cast_unsigned()));
                }
                Request::RequestDeleteRange(d) => self.used.writes.push(Write::Delete(span(&d.key, &d.range_end)?)),
                Request::RequestTxn(txn) => self.txn(txn, nested_max)?,
            }
            // The two branches of a nested transaction may write the same key, because only one of them runs.
            let (earlier, added) = self.used.writes[first..].split_at(before - first);
            self.has_duplicate |= added.iter().any(|a| earlier.iter().any(|e| a.conflicts_with(*e)));
        }
        Ok(())
    }
}

fn span<'a>(key: &'a [u8], range_end: &'a [u8]) -> Result<KeySpan<'a>, Error> {
    if key.is_empty() { Err(Error::EmptyKey) } else { Ok(KeySpan::new(key, range_end)) }
}

fn put(request: &PutRequest) -> Result<Write<'_>, Error> {
    if request.key.is_empty() {
        Err(Error::EmptyKey)
    } else if request.ignore_value && !request.value.is_empty() {
        Err(Error::ValueProvided)
    } else if request.ignore_lease && request.lease != 0 {
        Err(Error::LeaseProvided)
    } else {
        Ok(Write::Put(&request.key))
    }
}
