//! Evaluates a checked transaction on a view: fills a batch, and builds the response.
//!
//! As in etcd, all comparisons see the state before the transaction, also nested ones, and a range sees the operations before
//! it. The check has made sure that no other operation changes a key that is put.

use std::cell::Cell;
use std::collections::BTreeMap;

use mainstay_engine::Lsn;
use mainstay_engine::batch::{Batch, Keyspace, Op};
use mainstay_engine::tree::View;
use mainstay_engine::value::Value;
use mainstay_proto::etcd::compare::{CompareResult, CompareTarget, TargetUnion};
use mainstay_proto::etcd::request_op::Request;
use mainstay_proto::etcd::response_op::Response;
use mainstay_proto::etcd::{
    Compare, DeleteRangeRequest, DeleteRangeResponse, KeyValue, PutRequest, PutResponse, RangeRequest, RangeResponse,
    ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
};

use crate::protocols::etcd::EtcdApi;
use crate::protocols::etcd::collect::RangeCollector;
use crate::protocols::etcd::error::Error;
use crate::protocols::etcd::keys::{DecodedValue, KeySpan, decode, key_value, revision};
use crate::service::metadata::{EtcdMetadata, PortableMetadata};
use crate::service::{Abort, detach_from_lease, lease_exists, put_next_version};

/// Bytes that each key that is read costs in the budget, in addition to its size.
const KEY_COST: usize = 256;
/// A transaction deletes single keys until it has read this many bytes of them, and then whole ranges. Watches must read the
/// keys of a deleted range again.
const SINGLE_DELETES_BYTES: usize = 2 << 20;

type StepResult<T> = Result<T, Abort<Error>>;

impl From<Error> for Abort<Error> {
    fn from(error: Error) -> Self {
        Self::Refused(error)
    }
}

/// Limits how much the evaluation of a transaction may read and return.
#[derive(Clone, Copy, Debug)]
pub(super) struct EvaluationBudget {
    /// Maximum size of the keys that are read, in bytes. With a limit, the keys of a large deleted range are not counted.
    pub(super) read: Option<usize>,
    /// Maximum size of the keys in the response, in bytes.
    pub(super) answer: usize,
}

#[derive(Debug)]
pub(super) struct EvaluationResult {
    pub(super) response: TxnResponse,
    /// Size of the keys in the response.
    pub(super) bytes: usize,
    /// Whether a count of deleted keys is too low. An evaluation without a read limit has the right count.
    pub(super) is_incomplete: bool,
    /// Whether a request for a range has deleted keys.
    pub(super) deletes_range: bool,
    /// Number of entries that the evaluation has read in ranges.
    pub(super) examined: u64,
}

/// Evaluates a transaction. The batch must become the record that follows the view.
pub(super) fn evaluate(
    etcd: &EtcdApi,
    view: &View,
    txn: &TxnRequest,
    budget: EvaluationBudget,
    batch: &mut Batch,
) -> StepResult<EvaluationResult> {
    let mut evaluation = Evaluation {
        etcd,
        view,
        batch,
        deleted: Vec::new(),
        deleted_bytes: 0,
        budget,
        read_bytes: Cell::new(0),
        answer_bytes: Cell::new(0),
        examined: Cell::new(0),
        is_incomplete: false,
        deletes_range: false,
    };
    let response = evaluation.txn(txn)?;
    let Evaluation { is_incomplete, deletes_range, answer_bytes, examined, .. } = evaluation;
    Ok(EvaluationResult { response, bytes: answer_bytes.get(), is_incomplete, deletes_range, examined: examined.get() })
}

struct Evaluation<'a> {
    etcd: &'a EtcdApi,
    view: &'a View,
    batch: &'a mut Batch,
    deleted: Vec<KeySpan<'a>>,
    deleted_bytes: usize,
    budget: EvaluationBudget,
    read_bytes: Cell<usize>,
    answer_bytes: Cell<usize>,
    examined: Cell<u64>,
    is_incomplete: bool,
    deletes_range: bool,
}

impl<'a> Evaluation<'a> {
    fn txn(&mut self, txn: &'a TxnRequest) -> StepResult<TxnResponse> {
        let mut succeeded = true;
        for compare in &txn.compare {
            succeeded = succeeded && self.holds(compare)?;
        }
        let operations = if succeeded { &txn.success } else { &txn.failure };
        let mut responses = Vec::with_capacity(operations.len());
        for request in operations.iter().filter_map(|operation| operation.request.as_ref()) {
            let response = match request {
                Request::RequestRange(range) => Response::ResponseRange(self.range(range)?),
                Request::RequestPut(put) => Response::ResponsePut(self.put(put)?),
                Request::RequestDeleteRange(delete) => Response::ResponseDeleteRange(self.delete(delete)?),
                Request::RequestTxn(txn) => Response::ResponseTxn(self.txn(txn)?),
            };
            responses.push(ResponseOp { response: Some(response) });
        }
        Ok(TxnResponse { header: Some(ResponseHeader::default()), succeeded, responses })
    }

    /// Returns the header of an operation. It has only the revision, which grows with the first change.
    fn header(&self) -> Option<ResponseHeader> {
        let lsn = if self.batch.is_empty() { self.view.lsn() } else { self.view.lsn().next() };
        Some(ResponseHeader { revision: revision(lsn), ..ResponseHeader::default() })
    }

    /// Calls `visit` with the key, the LSN and the envelope of each key in a span, while it returns true.
    fn read(
        &self,
        view: &View,
        span: KeySpan<'_>,
        mut visit: impl FnMut(&[u8], Lsn, &[u8]) -> StepResult<bool>,
    ) -> StepResult<()> {
        let mut visit = |key: &[u8], lsn, envelope: &[u8]| {
            if self.budget.read.is_some_and(|max| self.read_bytes.get() > max) {
                return Err(Error::TooManyReads.into());
            }
            self.read_bytes.set(self.read_bytes.get() + cost(key, envelope));
            visit(key, lsn, envelope)
        };
        match span {
            KeySpan::One(key) => {
                view.get_with(Keyspace::USER, key, |lsn, envelope| visit(key, lsn, envelope))?.transpose()?;
            }
            KeySpan::Between(range) => {
                let mut scan = view.scan(Keyspace::USER, range, false);
                while let Some(found) = scan.next_entry()?
                    && visit(found.key, found.lsn, found.envelope)?
                {
                    self.examined.update(|examined| examined + 1);
                }
                self.examined.update(|examined| examined + scan.passed_over());
            }
            KeySpan::Nothing => {}
        }
        Ok(())
    }

    fn is_deleted(&self, key: &[u8]) -> bool {
        self.deleted.iter().any(|span| span.contains(key))
    }

    /// Copies a key for the response.
    fn previous(&self, key: &[u8], lsn: Lsn, envelope: &[u8]) -> StepResult<KeyValue> {
        self.answer_bytes.set(self.answer_bytes.get() + size_of::<KeyValue>() + key.len() + envelope.len());
        if self.answer_bytes.get() > self.budget.answer {
            return Err(Error::ResponseTooLarge.into());
        }
        Ok(key_value(key, lsn, envelope)?)
    }

    /// Whether a comparison holds for all keys in its range.
    fn holds(&self, compare: &Compare) -> StepResult<bool> {
        // Without a key, all numbers are 0, and there is no value to compare.
        let mut holds = compare.target() != CompareTarget::Value && is_true(compare, &KeyValue::default(), &[]);
        self.read(self.view, KeySpan::new(&compare.key, &compare.range_end), |_, lsn, envelope| {
            let DecodedValue { numbers, value } = decode(lsn, envelope)?;
            holds = is_true(compare, &numbers, value);
            Ok(holds)
        })?;
        Ok(holds)
    }

    fn range(&self, request: &RangeRequest) -> StepResult<RangeResponse> {
        let span = KeySpan::new(&request.key, &request.range_end);
        let mut collector = RangeCollector::new(request, self.budget.answer - self.answer_bytes.get());
        if request.revision > revision(self.view.lsn()) {
            return Err(Error::FutureRevision.into());
        } else if request.revision > 0 {
            let view = self.etcd.view_at(request.revision)?;
            self.read(&view, span, |key, lsn, envelope| Ok(collector.push(key, lsn, envelope)?))?;
        } else {
            self.collect_changed(span, &mut collector)?;
        }
        self.answer_bytes.set(self.answer_bytes.get() + collector.bytes());
        Ok(RangeResponse { header: self.header(), ..collector.finish() })
    }

    /// Collects the keys of a span as the operations so far have left them.
    fn collect_changed(&self, span: KeySpan<'_>, collector: &mut RangeCollector<'_>) -> StepResult<()> {
        let written = self.view.lsn().next();
        let puts = self.batch.iter().filter_map(|op| match op {
            Op::Put { keyspace: Keyspace::USER, key, envelope } if span.contains(key) => Some((key, envelope)),
            _ => None,
        });
        let mut puts = puts.collect::<BTreeMap<_, _>>().into_iter().peekable();
        self.read(self.view, span, |key, lsn, envelope| {
            while let Some((put, envelope)) = puts.next_if(|(put, _)| *put < key) {
                collector.push(put, written, envelope)?;
            }
            let is_replaced = puts.peek().is_some_and(|(put, _)| *put == key);
            Ok(is_replaced || self.is_deleted(key) || collector.push(key, lsn, envelope)?)
        })?;
        for (put, envelope) in puts {
            collector.push(put, written, envelope)?;
        }
        Ok(())
    }

    fn put(&mut self, request: &PutRequest) -> StepResult<PutResponse> {
        let mut previous = None;
        let mut prev_kv = None;
        let mut kept = None;
        self.read(self.view, KeySpan::One(&request.key), |key, lsn, envelope| {
            let value = Value::decode(envelope)?;
            previous = Some(EtcdMetadata::read(value.metadata, lsn)?);
            prev_kv = request.prev_kv.then(|| self.previous(key, lsn, envelope)).transpose()?;
            if request.ignore_value {
                kept = Some((PortableMetadata::of(value.metadata)?.fields, value.data.to_vec()));
            }
            Ok(true)
        })?;
        let lease = match previous {
            None if request.ignore_value || request.ignore_lease => return Err(Error::KeyNotFound.into()),
            Some(previous) if request.ignore_lease => previous.lease,
            _ => request.lease.cast_unsigned(),
        };
        if lease != 0 && !lease_exists(self.view, lease)? {
            return Err(Error::LeaseNotFound.into());
        }
        let value = match &kept {
            Some((metadata, data)) => Value { expiry: None, metadata, data },
            None => Value::plain(&request.value),
        };
        put_next_version(self.batch, &request.key, value, previous, lease)?;
        Ok(PutResponse { header: self.header(), prev_kv })
    }

    fn delete(&mut self, request: &'a DeleteRangeRequest) -> StepResult<DeleteRangeResponse> {
        let span = KeySpan::new(&request.key, &request.range_end);
        let needs_all = request.prev_kv || self.budget.read.is_none();
        let mut response = DeleteRangeResponse::default();
        let mut bytes = self.deleted_bytes;
        let mut singles = Vec::new();
        let mut range = None;
        self.read(self.view, span, |key, lsn, envelope| {
            if self.is_deleted(key) {
                return Ok(true);
            }
            response.deleted += 1;
            if request.prev_kv {
                response.prev_kvs.push(self.previous(key, lsn, envelope)?);
            }
            match span {
                KeySpan::Between(whole) if bytes > SINGLE_DELETES_BYTES => range = Some(whole),
                _ => singles.push((key.to_vec(), decode(lsn, envelope)?.numbers.lease.cast_unsigned())),
            }
            bytes += cost(key, envelope);
            Ok(range.is_none() || needs_all)
        })?;
        if let Some(range) = range {
            self.batch.delete_range_in(Keyspace::USER, range)?;
            self.is_incomplete |= !needs_all;
        } else {
            for (key, lease) in singles {
                self.batch.delete(&key)?;
                detach_from_lease(self.batch, &key, lease)?;
            }
        }
        self.deletes_range |= matches!(span, KeySpan::Between(..)) && response.deleted > 0;
        self.deleted.push(span);
        self.deleted_bytes = bytes;
        Ok(DeleteRangeResponse { header: self.header(), ..response })
    }
}

const fn cost(key: &[u8], envelope: &[u8]) -> usize {
    KEY_COST + key.len() + envelope.len()
}

/// Whether a comparison holds for one key. An operand that does not belong to the target counts as 0 or empty.
fn is_true(compare: &Compare, numbers: &KeyValue, value: &[u8]) -> bool {
    let (number, bytes) = match (compare.target(), &compare.target_union) {
        (CompareTarget::Version, Some(TargetUnion::Version(n)))
        | (CompareTarget::Create, Some(TargetUnion::CreateRevision(n)))
        | (CompareTarget::Mod, Some(TargetUnion::ModRevision(n)))
        | (CompareTarget::Lease, Some(TargetUnion::Lease(n))) => (*n, &[][..]),
        (CompareTarget::Value, Some(TargetUnion::Value(bytes))) => (0, &bytes[..]),
        _ => (0, &[][..]),
    };
    let order = match compare.target() {
        CompareTarget::Version => numbers.version.cmp(&number),
        CompareTarget::Create => numbers.create_revision.cmp(&number),
        CompareTarget::Mod => numbers.mod_revision.cmp(&number),
        CompareTarget::Lease => numbers.lease.cmp(&number),
        CompareTarget::Value => value.cmp(bytes),
    };
    match compare.result() {
        CompareResult::Equal => order.is_eq(),
        CompareResult::NotEqual => order.is_ne(),
        CompareResult::Greater => order.is_gt(),
        CompareResult::Less => order.is_lt(),
    }
}
