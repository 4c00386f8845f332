//! The queue behind a lock or an election: each client has a key `NAME/LEASE`, and the oldest key wins.
//!
//! The Go client builds the same queue from transactions and watches, so both kinds of clients exclude each other.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures::{TryStreamExt, stream};
use mainstay_engine::{KeyRange, Lsn};
use mainstay_proto::etcd::compare::{CompareTarget, TargetUnion};
use mainstay_proto::etcd::range_request::{SortOrder, SortTarget};
use mainstay_proto::etcd::request_op::Request;
use mainstay_proto::etcd::response_op::Response;
use mainstay_proto::etcd::v3electionpb::LeaderKey;
use mainstay_proto::etcd::{Compare, DeleteRangeRequest, PutRequest, RangeRequest, ResponseHeader, TxnRequest};
use tonic::Status;

use crate::access::{Action, Caller, KeyScope};
use crate::protocols::etcd::EtcdApi;
use crate::protocols::etcd::error::{Error, status};
use crate::protocols::etcd::txn::unconditional;
use crate::service::Failure;

/// Time to live of the lease that a client without one gets, as in etcd. Nothing keeps it alive.
const DEFAULT_TTL: Duration = Duration::from_secs(60);

/// Returns a request for the first key of a queue. Its field `key` is the prefix of the queue.
pub(super) fn first(name: &[u8]) -> RangeRequest {
    let prefix = [name, b"/"].concat();
    RangeRequest {
        range_end: KeyRange::prefix(&prefix).end.into_encoded().into(),
        key: prefix.into(),
        limit: 1,
        sort_order: SortOrder::Ascend.into(),
        sort_target: SortTarget::Create.into(),
        ..RangeRequest::default()
    }
}

/// Returns a transaction that executes a request only while a key has its place in the queue.
pub(super) fn while_queued(place: &LeaderKey, request: Request) -> TxnRequest {
    only_if(&place.key, CompareTarget::Create, TargetUnion::CreateRevision(place.rev), request)
}

fn only_if(key: &Bytes, target: CompareTarget, equals: TargetUnion, request: Request) -> TxnRequest {
    let compare = Compare { key: key.clone(), target: target.into(), target_union: Some(equals), ..Compare::default() };
    TxnRequest { compare: vec![compare], ..unconditional([request]) }
}

pub(super) fn delete(key: &Bytes) -> Request {
    Request::RequestDeleteRange(DeleteRangeRequest { key: key.clone(), ..DeleteRangeRequest::default() })
}

/// Returns the first LSN that a response does not include.
pub(super) fn after(header: Option<ResponseHeader>) -> Lsn {
    Lsn(header.unwrap_or_default().revision.cast_unsigned()).next()
}

/// Removes a key from its queue if the client cancels its call. Otherwise, the client would get a lock without knowing it.
struct WaiterGuard<'a> {
    etcd: &'a EtcdApi,
    caller: &'a Caller,
    leave: Option<TxnRequest>,
}

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        let Some(leave) = self.leave.take() else { return };
        let etcd = self.etcd.clone();
        let caller = self.caller.clone();
        // If this fails, the key ends with its lease.
        tokio::spawn(async move { drop(etcd.execute(&caller, leave).await) });
    }
}

/// A key that is the first of its queue.
pub(super) struct Acquired {
    pub(super) header: Option<ResponseHeader>,
    pub(super) place: LeaderKey,
}

impl EtcdApi {
    /// Adds a key to a queue, and waits until it is the first. A repeated call with the same lease keeps its place.
    pub(super) async fn acquire(
        &self,
        caller: &Caller,
        name: Bytes,
        mut lease: i64,
        value: Bytes,
    ) -> Result<Acquired, Status> {
        let prefix = first(&name).key;
        caller.authorize(Action::Write, [KeyScope::Prefix(&prefix)]).map_err(status)?;
        if lease == 0 {
            let owner = caller.lease_owner().map_err(status)?;
            lease = self.service().ensure_lease(0, DEFAULT_TTL, owner).await.map_err(status)?.id.cast_signed();
        }
        let id = format!("{}{:x}", if lease < 0 { "-" } else { "" }, lease.unsigned_abs());
        let key = Bytes::from([&prefix[..], id.as_bytes()].concat());
        let put = PutRequest { key: key.clone(), value, lease, prev_kv: true, ..PutRequest::default() };
        let put = self.put_key(caller, put).await?;
        let written = put.header.unwrap_or_default().revision;
        let place = LeaderKey { name, key, rev: put.prev_kv.map_or(written, |kv| kv.create_revision), lease };
        // A later call with this lease writes the key again, and is then responsible for it.
        let leave = only_if(&place.key, CompareTarget::Mod, TargetUnion::ModRevision(written), delete(&place.key));
        // With an older key, the client may hold the lock already.
        let mut waiting = WaiterGuard { etcd: self, caller, leave: (place.rev == written).then(|| leave.clone()) };
        loop {
            let older = RangeRequest {
                sort_order: SortOrder::Descend.into(),
                max_create_revision: place.rev - 1,
                keys_only: true,
                ..first(&place.name)
            };
            let mut found = self.execute(caller, while_queued(&place, Request::RequestRange(older))).await?;
            let Some(Response::ResponseRange(older)) = found.responses.pop().and_then(|op| op.response) else {
                return Err(Status::unknown("mutex: session is expired"));
            };
            waiting.leave = (!older.kvs.is_empty()).then(|| leave.clone());
            // Only the client right behind a key wakes up when that key is deleted.
            let Some(ahead) = older.kvs.first() else { return Ok(Acquired { header: found.header, place }) };
            self.until_changed(&ahead.key, &place.key, after(found.header)).await?;
        }
    }

    /// Waits until a key with one of two prefixes has changed at `from` or later.
    async fn until_changed(&self, one: &[u8], other: &[u8], from: Lsn) -> Result<(), Error> {
        let watch = |prefix| self.service().watch(from, Lsn::ZERO, KeyRange::prefix(prefix));
        let changes = stream::select(watch(one)?, watch(other)?);
        let mut changes = pin!(changes.try_filter(|change| std::future::ready(!change.operations.is_empty())));
        let end = self.end.clone();
        tokio::select! {
            changed = changes.try_next() => Ok(changed.map(drop)?),
            () = end.cancelled() => Err(Failure::not_ready("the node is stopping").into()),
        }
    }
}
