//! Executes `Txn`. `Put` and `DeleteRange` are transactions with one operation.
//!
//! Other writes wait while a transaction that may write is evaluated, so its reads have a limit. A transaction without
//! writes only needs a view.

mod check;
mod evaluate;

use mainstay_engine::batch::Batch;
use mainstay_engine::tree::View;
use mainstay_proto::etcd::request_op::Request;
use mainstay_proto::etcd::response_op::Response;
use mainstay_proto::etcd::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RequestOp, TxnRequest, TxnResponse,
};
use prost::Message;

use super::EtcdApi;
use super::collect::returned_bytes;
use super::error::Error;
use super::keys::KeySpan;
use super::range::{MEDIUM_BYTES, SMALL_BYTES, TraceSubject};
use crate::access::{Action, Caller, KeyScope};
use crate::net::{ReplyBudget, ReplyMemoryGuard};
use crate::service::traffic::RequestTrace;
use crate::service::{
    Abort, AdmissionRequest, Failure, Operation, ReadOptions, WriteSource, check_range_not_torn, deadline,
};
use check::UsedKeys;
use evaluate::{EvaluationBudget, EvaluationResult, evaluate};

/// Maximum size of the keys that a transaction with writes reads, in bytes.
const WRITER_READS_MAX: usize = 48 << 20;

/// What the evaluation of a transaction with writes leaves for the time after its commit.
struct PendingResponse {
    response: TxnResponse,
    /// The response needs its memory while the write commits.
    memory: ReplyMemoryGuard,
    /// Set if a count of deleted keys is too low: the view in which they must be counted.
    incomplete: Option<View>,
    deletes_range: bool,
}

/// Returns a transaction with these operations and no comparison.
pub(super) fn unconditional(requests: impl IntoIterator<Item = Request>) -> TxnRequest {
    let success = requests.into_iter().map(|request| RequestOp { request: Some(request) }).collect();
    TxnRequest { success, ..TxnRequest::default() }
}

impl EtcdApi {
    pub(super) async fn put_key(&self, caller: &Caller, request: PutRequest) -> Result<PutResponse, Error> {
        let mut done = self.execute(caller, unconditional([Request::RequestPut(request)])).await?;
        match done.responses.pop().and_then(|op| op.response) {
            Some(Response::ResponsePut(put)) => Ok(PutResponse { header: done.header, ..put }),
            _ => unreachable!("each operation has a response of its kind"),
        }
    }

    pub(super) async fn delete_keys(
        &self,
        caller: &Caller,
        request: DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse, Error> {
        let mut done = self.execute(caller, unconditional([Request::RequestDeleteRange(request)])).await?;
        match done.responses.pop().and_then(|op| op.response) {
            Some(Response::ResponseDeleteRange(deleted)) => Ok(DeleteRangeResponse { header: done.header, ..deleted }),
            _ => unreachable!("each operation has a response of its kind"),
        }
    }

    pub(super) async fn execute(&self, caller: &Caller, txn: TxnRequest) -> Result<TxnResponse, Error> {
        let used = check::check(&txn)?;
        let permissions = caller.permissions()?;
        caller.authorize_with(&permissions, Action::Read, used.reads.iter().filter_map(|span| span.keys()))?;
        if !used.writes.is_empty() {
            let keys = used.writes.iter().filter_map(|write| write.span().keys());
            caller.authorize_with(
                &permissions,
                Action::Write,
                keys.chain(used.leases.iter().copied().map(KeyScope::Lease)),
            )?;
        }
        let TraceSubject { kind, keys } = used.summary();
        // The metrics count whole calls, and a lock runs several transactions.
        let trace = self.service().trace_part(kind, caller.request_sender(), keys);
        let _timer = trace.timer();
        let result = match used.writes.is_empty() {
            true => self.service().past_overdue(ReadOptions::default(), || self.read_only(&txn, &used, &trace)).await,
            false => self.read_and_write(caller, &txn, &used, &trace).await,
        };
        trace.end(result.as_ref().err().map(Error::code));
        self.count_operations(&trace, &txn, result.as_ref().ok());
        result
    }

    /// Counts the operations of the branch that has run for the busiest keys. Without a response, that is the first branch.
    fn count_operations(&self, trace: &RequestTrace, txn: &TxnRequest, response: Option<&TxnResponse>) {
        let traffic = self.service().traffic();
        let origin = trace.sender();
        let operations = if response.is_none_or(|r| r.succeeded) { &txn.success } else { &txn.failure };
        for (n, operation) in operations.iter().enumerate() {
            match (&operation.request, response.and_then(|r| r.responses.get(n)?.response.as_ref())) {
                (Some(Request::RequestPut(put)), _) => {
                    traffic.write(origin, Operation::Put(&put.key, &put.value, None))
                }
                (Some(Request::RequestDeleteRange(delete)), _) => match KeySpan::new(&delete.key, &delete.range_end) {
                    KeySpan::One(key) => traffic.write(origin, Operation::Delete(key)),
                    KeySpan::Between(range) => traffic.write(origin, Operation::DeleteRange(range)),
                    KeySpan::Nothing => {}
                },
                (Some(Request::RequestRange(range)), Some(Response::ResponseRange(found))) => {
                    trace.returned(found.kvs.len());
                    let target = KeySpan::new(&range.key, &range.range_end).target();
                    target.into_iter().for_each(|target| traffic.read(origin, target, returned_bytes(found)));
                }
                (Some(Request::RequestTxn(txn)), Some(Response::ResponseTxn(done))) => {
                    self.count_operations(trace, txn, Some(done))
                }
                _ => {}
            }
        }
    }

    async fn read_and_write(
        &self,
        caller: &Caller,
        txn: &TxnRequest,
        used: &UsedKeys<'_>,
        trace: &RequestTrace,
    ) -> Result<TxnResponse, Error> {
        let answers = self.service().answers();
        let mut admission = AdmissionRequest::new(WriteSource::Client, txn.encoded_len(), deadline(None));
        admission.only_deletes = used.writes.iter().all(|write| matches!(write, check::Write::Delete(_)));
        let mut may_be_behind = true;
        let decided = loop {
            let mut lacks_memory = false;
            let attempt = self.service().transact_on(
                admission,
                || used.single_keys(),
                |newest, batch| {
                    lacks_memory = answers.are_too_many();
                    let answer = if lacks_memory { ReplyBudget::SMALL } else { self.ranges.bytes_max };
                    let view = newest.view();
                    let done =
                        evaluate(self, view, txn, EvaluationBudget { read: Some(WRITER_READS_MAX), answer }, batch)?;
                    trace.examined(done.examined);
                    Ok(PendingResponse {
                        response: done.response,
                        memory: answers.count(done.bytes),
                        incomplete: done.is_incomplete.then(|| view.clone()),
                        deletes_range: done.deletes_range,
                    })
                },
            );
            match attempt.await {
                Err(Error::ResponseTooLarge) if lacks_memory => answers.until_few().await,
                // A new primary may not have applied an acknowledged revision yet. The refusal has waited for that.
                Err(Error::FutureRevision) if may_be_behind => may_be_behind = false,
                other => break other?,
            }
        };
        let PendingResponse { mut response, memory, incomplete, deletes_range } = decided.result;
        drop(memory);
        if deletes_range {
            self.service().report_range_delete(&caller.describe(), decided.lsn);
        }
        if let Some(view) = incomplete {
            // Count the deleted keys now that no write waits. The client must not take an error for "not executed" [I1].
            response.responses.clear();
            let done = Box::pin(self.respond_in_turn(view, txn)).await.map_err(|_| Error::TimedOut)?;
            trace.examined(done.examined);
            response = done.response;
        }
        Ok(TxnResponse { header: self.header(decided.lsn), ..response })
    }

    async fn read_only(
        &self,
        txn: &TxnRequest,
        used: &UsedKeys<'_>,
        trace: &RequestTrace,
    ) -> Result<TxnResponse, Error> {
        let view = self.service().view(ReadOptions::default()).await?.view;
        if let Some(range) = KeySpan::around(&used.reads) {
            check_range_not_torn(&view, ReadOptions::default(), range.borrowed())?;
        }
        let header = self.header(view.lsn());
        let answer = if self.service().answers().are_too_many() { ReplyBudget::SMALL } else { SMALL_BYTES };
        let input = (view, txn.clone());
        let budget = EvaluationBudget { read: Some(SMALL_BYTES), answer };
        let done = match self.read_small(&input, move |etcd, (view, txn)| etcd.respond(view, txn, budget)).await {
            Err(Error::ResponseTooLarge | Error::TooManyReads) => Box::pin(self.respond_in_turn(input.0, txn)).await?,
            other => other?,
        };
        trace.examined(done.examined);
        Ok(TxnResponse { header, ..done.response })
    }

    /// Returns the response of a transaction on a view. Writes nothing.
    fn respond(&self, view: &View, txn: &TxnRequest, budget: EvaluationBudget) -> Result<EvaluationResult, Error> {
        evaluate(self, view, txn, budget, &mut Batch::new()).map_err(|abort| match abort {
            Abort::Refused(error) => error,
            Abort::Store(e) => Failure::of_read(e).into(),
        })
    }

    /// Returns the response of a transaction on a view, without a limit for reads, on a thread of its own.
    async fn respond_in_turn(&self, view: View, txn: &TxnRequest) -> Result<EvaluationResult, Error> {
        for (permits, answer) in [(&self.ranges.medium, MEDIUM_BYTES), (&self.ranges.large, self.ranges.bytes_max)] {
            let view = view.clone();
            let txn = txn.clone();
            let budget = EvaluationBudget { read: None, answer };
            let result = self.in_turn(permits, move |etcd| etcd.respond(&view, &txn, budget)).await;
            if !matches!(result, Err(Error::ResponseTooLarge)) {
                return result;
            }
        }
        Err(Error::ResponseTooLarge)
    }
}
