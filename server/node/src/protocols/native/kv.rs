//! The gRPC service for reading and writing data, `mainstay.v1.Kv`. It only converts messages.

use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::batch::{Condition, Expect, Keyspace};
use mainstay_engine::store::WriteId;
use mainstay_engine::{CommitTs, Epoch, KeyRange, Lsn};
use mainstay_proto::v1::kv_server::Kv;
use mainstay_proto::v1::operation::Op;
use mainstay_proto::{frames, v1};
use mainstay_replication::driver::RoleName;
use tokio::time::Instant;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status, Streaming};

use super::{pipeline, status};
use crate::access::{Action, Caller, KeyScope};
use crate::links::LinkManager;
use crate::metrics::RequestKind as Call;
use crate::net::{Connection, grpc_timeout};
use crate::protocols::guard;
use crate::protocols::streaming;
use crate::service::traffic::{KeySummary, RequestSender};
use crate::service::watch::SeenRecord;
use crate::service::{
    Ack, AcknowledgedWrite, ChangeOperation, Entry, Failure, GetResult, HistoryQuery, Lease, Operation, Precondition,
    ReadOptions, RecordChange, ScanRange, ScannedRange, Service, Write, deadline,
};

/// Implements `mainstay.v1.Kv`.
#[derive(Clone, Debug)]
pub struct KvApi {
    /// The node's service.
    pub service: Service,
    /// The links of the cluster.
    pub links: Arc<LinkManager>,
    /// Canceled when the node stops.
    pub end: CancellationToken,
}

type Answer<T> = Result<Response<T>, Status>;
type BoxStream<T> = std::pin::Pin<Box<dyn futures::Stream<Item = Result<T, Status>> + Send>>;

fn condition(c: v1::Condition) -> Result<Precondition, Failure> {
    if let Some(v1::ScannedRange { end, lsn, keys }) = c.range {
        if c.expect.is_some() {
            return Err(Failure::bad("a condition has both a range and an expectation for a key; choose one"));
        }
        let range = KeyRange::decode(c.key.to_vec(), end.to_vec());
        return Ok(Precondition::Range(ScannedRange { range, lsn: Lsn(lsn), keys }));
    }
    let expect = match c.expect {
        Some(v1::condition::Expect::Exists(true)) => Expect::Exists,
        Some(v1::condition::Expect::Exists(false)) => Expect::Absent,
        Some(v1::condition::Expect::Version(v)) => Expect::Version(Lsn(v)),
        Some(v1::condition::Expect::Value(v)) => Expect::Value(v.to_vec()),
        // The Rust and Python clients recognize a server without range conditions by the words "no expectation".
        None => return Err(Failure::bad("the condition has no expectation")),
    };
    Ok(Precondition::Key(Condition { keyspace: Keyspace::USER, key: c.key.to_vec(), expect }))
}

/// Returns the consistency and the position of a get.
pub(super) fn get_at(r: &v1::GetRequest) -> Result<ReadOptions, Failure> {
    let at = read_at(r.consistency, r.at_lsn, r.max_lag_ms, r.settled)?;
    Ok(ReadOptions { time: (r.at_time_us != 0).then_some(CommitTs(r.at_time_us)), ..at })
}

fn read_at(consistency: i32, at_lsn: u64, max_lag_ms: u64, settled: bool) -> Result<ReadOptions, Failure> {
    let consistency = v1::Consistency::try_from(consistency).map_err(|_| Failure::bad("unknown consistency"))?;
    let stale = consistency == v1::Consistency::Stale;
    let max_lag = (max_lag_ms != 0).then(|| Duration::from_millis(max_lag_ms));
    if stale && settled {
        return Err(Failure::bad("a stale read cannot wait for the outcome of all writes; read from the primary"));
    }
    Ok(ReadOptions { stale, max_lag, settled, lsn: (at_lsn != 0).then_some(Lsn(at_lsn)), ..ReadOptions::default() })
}

fn lease(l: Lease) -> Response<v1::Lease> {
    Response::new(v1::Lease { id: l.id, ttl_ms: u64::try_from(l.ttl.as_millis()).unwrap_or(u64::MAX) })
}

/// Returns the keys that a read needs.
pub(super) fn read_keys(r: &v1::GetRequest) -> impl Iterator<Item = KeyScope<'_>> {
    r.keys.iter().map(|key| KeyScope::Prefix(key))
}

/// Returns the keys that a write needs, with those of its conditions.
pub(super) fn written_keys(r: &v1::WriteRequest) -> impl Iterator<Item = KeyScope<'_>> {
    let operations = r.operations.iter().filter_map(|operation| {
        Some(match operation.op.as_ref()? {
            Op::Put(p) => KeyScope::Prefix(&p.key),
            Op::Increment(i) => KeyScope::Prefix(&i.key),
            Op::Delete(d) => KeyScope::Prefix(&d.key),
            Op::DeleteRange(d) => KeyScope::Range(KeyRange::decode(&d.start, &d.end)),
        })
    });
    let mut last = 0;
    let leases = r.operations.iter().filter_map(move |operation| match &operation.op {
        Some(Op::Put(p)) if std::mem::replace(&mut last, p.lease) != p.lease => Some(KeyScope::Lease(p.lease)),
        _ => None,
    });
    let conditions = r.conditions.iter().map(|condition| match &condition.range {
        Some(range) => KeyScope::Range(KeyRange::decode(&condition.key, &range.end)),
        None => KeyScope::Prefix(&condition.key),
    });
    conditions.chain(operations).chain(leases)
}

fn caller<T>(request: &Request<T>) -> Result<Caller, Status> {
    guard::caller(request.extensions()).map_err(status)
}

/// Converts a write request. The client stops waiting at `deadline`. Times to live start at `now`. Counts its operations for the busiest
/// keys, and adds them to `keys`.
pub(super) fn write(
    service: &Service,
    r: v1::WriteRequest,
    caller: &Caller,
    origin: &RequestSender,
    deadline: Instant,
    now: CommitTs,
    keys: &mut KeySummary,
) -> Result<Write, Failure> {
    let ack = match v1::Ack::try_from(r.ack).map_err(|_| Failure::bad("unknown acknowledgement level"))? {
        v1::Ack::Committed => Ack::Committed,
        v1::Ack::Local => Ack::Local,
        v1::Ack::Archived => Ack::Archived,
    };
    let conditions = r.conditions.into_iter().map(condition).collect::<Result<_, _>>()?;
    let id = WriteId { session: r.session, sequence: r.sequence, request: 0 };
    let mut write = Write::new(conditions, ack, deadline, id);
    write.set_unanswered(r.unanswered);
    if r.replicated {
        write.wait_for_replicas();
    }
    write.reserve_rewrites(r.operations.iter().filter_map(|operation| match &operation.op {
        Some(Op::Put(p)) if p.rewrite => Some(p.key.len() + p.value.len()),
        _ => None,
    }));
    let ttl = |p: &v1::Put| (p.ttl_ms != 0).then(|| Duration::from_millis(p.ttl_ms));
    for operation in &r.operations {
        let op = match operation.op.as_ref().ok_or_else(|| Failure::bad("the write contains an empty operation"))? {
            Op::Put(p) if p.lease != 0 && p.ttl_ms != 0 => {
                return Err(Failure::bad("a put has both a time to live and a lease; choose one"));
            }
            Op::Put(p) if p.rewrite => {
                Operation::Rewrite { key: &p.key, value: &p.value, ttl: ttl(p), lease: p.lease, fields: &p.metadata }
            }
            Op::Put(p) if !p.metadata.is_empty() => return Err(Failure::bad("a put with metadata must be a rewrite")),
            Op::Put(p) if p.lease != 0 => Operation::PutLeased(&p.key, &p.value, p.lease),
            Op::Put(p) => Operation::Put(&p.key, &p.value, ttl(p)),
            Op::Increment(i) => Operation::Increment(&i.key, i.by),
            Op::Delete(d) => Operation::Delete(&d.key),
            Op::DeleteRange(d) => Operation::DeleteRange(KeyRange::decode(&d.start, &d.end)),
        };
        write.add(op, now)?;
        service.traffic().write(origin, op);
        keys.add(op.keys());
    }
    write.set_caller(|| caller.describe());
    Ok(write)
}

pub(super) fn written(w: AcknowledgedWrite) -> v1::WriteResponse {
    v1::WriteResponse {
        commit_lsn: w.commit.0,
        epoch: w.position.epoch.0,
        lsn: w.position.lsn.0,
        level: w.level.as_str().to_owned(),
        degraded: w.degraded,
        commit_ts_us: w.position.ts.0,
        incremented: w.incremented,
        skipped: w.skipped,
    }
}

/// Returns an upper bound for the age of stale data. Call this before the read, so that the data is at least that fresh.
pub(super) fn age(service: &Service, at: ReadOptions) -> Option<Duration> {
    if at.stale { service.data_age() } else { None }
}

pub(super) fn found(entries: Vec<Entry>, lsn: Lsn, epoch: Epoch, age: Option<Duration>) -> v1::GetResponse {
    // Round up, because this is an upper bound.
    let age_ms = age.map(|a| u64::try_from(a.as_micros().div_ceil(1000)).unwrap_or(u64::MAX));
    let found = entries.into_iter().map(key_value).collect();
    v1::GetResponse { found, lsn: lsn.0, epoch: epoch.0, age_ms, time_us: 0 }
}

fn key_value(e: Entry) -> v1::KeyValue {
    v1::KeyValue {
        key: e.key,
        value: e.value,
        version: e.version.0,
        expiry_us: e.expiry_us,
        lease: e.metadata.lease,
        metadata: e.metadata.fields.into(),
    }
}

pub(super) fn event(c: RecordChange) -> v1::WatchEvent {
    let operations = c.operations.into_iter().map(|o| {
        let op = match o {
            ChangeOperation::Put(key, value) => {
                let ttl_ms = value.ttl_ms(c.ts);
                Op::Put(v1::Put { key, value: value.data, ttl_ms, ..Default::default() })
            }
            ChangeOperation::Delete(key) => Op::Delete(v1::Delete { key }),
            ChangeOperation::DeleteRange(range) => {
                Op::DeleteRange(v1::DeleteRange { start: range.start, end: range.end.into_encoded() })
            }
        };
        v1::Operation { op: Some(op) }
    });
    let history = c.seen.map(SeenRecord::encode).unwrap_or_default();
    v1::WatchEvent {
        lsn: c.lsn.0,
        epoch: c.epoch.0,
        commit_ts_us: c.ts.0,
        operations: operations.collect(),
        history,
        is_expiry: c.is_expiry,
    }
}

#[tonic::async_trait]
impl Kv for KvApi {
    type PipelineStream = BoxStream<v1::Replies>;
    type ScanStream = BoxStream<v1::ScanPage>;
    type WatchStream = BoxStream<v1::WatchEvent>;

    async fn write(&self, request: Request<v1::WriteRequest>) -> Answer<v1::WriteResponse> {
        let deadline = deadline(grpc_timeout(request.metadata().as_ref()));
        let caller = caller(&request)?;
        let request = request.into_inner();
        caller.authorize(Action::Write, written_keys(&request)).map_err(status)?;
        let origin = caller.request_sender();
        let mut keys = KeySummary::default();
        let write =
            write(&self.service, request, &caller, &origin, deadline, self.service.now(), &mut keys).map_err(status)?;
        let done = self.service.write_for(origin, keys, write).await.map_err(status)?;
        Ok(Response::new(written(done)))
    }

    async fn pipeline(&self, request: Request<Streaming<v1::Requests>>) -> Answer<Self::PipelineStream> {
        let caller = caller(&request)?;
        let offer = request.extensions().get::<Connection>().and_then(Connection::offer_of_frames);
        let mut response = streaming::respond(pipeline::serve(self.service.clone(), caller, request, self.end.clone()));
        if let Some(offer) = offer {
            response.metadata_mut().insert(frames::OFFER, MetadataValue::from_static(offer));
        }
        Ok(response)
    }

    async fn grant_lease(&self, request: Request<v1::GrantLeaseRequest>) -> Answer<v1::Lease> {
        let caller = caller(&request)?;
        let r = request.into_inner();
        caller.authorize(Action::Write, [KeyScope::Lease(r.id)]).map_err(status)?;
        let owner = caller.lease_owner().map_err(status)?;
        self.service.ensure_lease(r.id, Duration::from_millis(r.ttl_ms), owner).await.map(lease).map_err(status)
    }

    async fn keep_lease_alive(&self, request: Request<v1::KeepLeaseAliveRequest>) -> Answer<v1::Lease> {
        let id = request.get_ref().id;
        caller(&request)?.authorize(Action::Write, [KeyScope::Lease(id)]).map_err(status)?;
        self.service.keep_lease_alive(id).await.map(lease).map_err(status)
    }

    async fn revoke_lease(&self, request: Request<v1::RevokeLeaseRequest>) -> Answer<v1::RevokeLeaseResponse> {
        caller(&request)?.revoke_lease(&self.service, request.get_ref().id).await.map_err(status)?;
        Ok(Response::new(v1::RevokeLeaseResponse {}))
    }

    async fn find_primary(&self, request: Request<v1::FindPrimaryRequest>) -> Answer<v1::FindPrimaryResponse> {
        let is_authenticated = caller(&request).is_ok();
        let after = Epoch(request.into_inner().after_epoch);
        let answer = self.service.find_primary(after).await.map(|role| v1::FindPrimaryResponse {
            is_primary: role.role == RoleName::Primary,
            epoch: role.epoch.0,
            member_addrs: match role.role {
                RoleName::Primary if is_authenticated => self.service.other_client_addrs(),
                _ => Vec::new(),
            },
            primary_addr: role.primary_client_addr.unwrap_or_default(),
            ..self.links.links_for_clients()
        });
        Ok(Response::new(answer.unwrap_or_default()))
    }

    async fn get(&self, request: Request<v1::GetRequest>) -> Answer<v1::GetResponse> {
        let caller = caller(&request)?;
        let r = request.into_inner();
        caller.authorize(Action::Read, read_keys(&r)).map_err(status)?;
        let at = get_at(&r).map_err(status)?;
        let age = age(&self.service, at);
        let GetResult { entries, lsn, epoch } =
            self.service.get_for(caller.request_sender(), &r.keys, at).await.map_err(status)?;
        // Reading the clock takes a lock, which reads of keys do not need.
        let time_us = if r.keys.is_empty() { self.service.now().0 } else { 0 };
        Ok(Response::new(v1::GetResponse { time_us, ..found(entries, lsn, epoch, age) }))
    }

    async fn scan(&self, request: Request<v1::ScanRequest>) -> Answer<Self::ScanStream> {
        let caller = caller(&request)?;
        // A relay forwards no streams, so its client sends it a stale scan instead of a fresh one.
        let is_for_primary = request.metadata().contains_key(super::forward::HEADER);
        let r = request.into_inner();
        let origin = caller.request_sender();
        let keys = KeyRange::decode(r.start.clone(), r.end.clone());
        let check = move || caller.authorize(Action::Read, [KeyScope::Range(keys.borrowed())]).map_err(status);
        check()?;
        let at = read_at(r.consistency, r.at_lsn, r.max_lag_ms, r.settled).map_err(status)?;
        let range = ScanRange {
            keys: KeyRange::decode(r.start.to_vec(), r.end.to_vec()),
            limit: r.limit,
            reverse: r.reverse,
            keys_only: r.keys_only,
        };
        let pages = self.service.scan(origin, range, ReadOptions { is_for_primary, ..at }).await.map_err(status)?;
        let pages = ReceiverStream::new(pages).map(move |page| {
            check()?;
            let page = page.map_err(status)?;
            Ok(v1::ScanPage { entries: page.entries.into_iter().map(key_value).collect(), lsn: page.lsn.0 })
        });
        Ok(streaming::respond(pages))
    }

    async fn history(&self, request: Request<v1::HistoryRequest>) -> Answer<v1::HistoryResponse> {
        let caller = caller(&request)?;
        let r = request.into_inner();
        let range = KeyRange::decode(&r.start[..], &r.end[..]);
        caller.authorize(Action::Read, [KeyScope::Range(range)]).map_err(status)?;
        let query = HistoryQuery { since: CommitTs(r.since_us), limit: r.limit, groups_deletes: r.group_deletes };
        let found = self.service.history(caller.request_sender(), range, query).await.map_err(status)?;
        let changes = found.changes.into_iter().map(|c| v1::KeyChange {
            key: c.key.into(),
            lsn: c.lsn.0,
            commit_ts_us: c.ts.map_or(0, |ts| ts.0),
            value: c.value.map(Into::into),
            value_bytes: c.value_bytes as u64,
            more_keys: c.more_keys,
            last_key: c.last_key.into(),
        });
        let complete_since_us = found.complete_since.map_or(0, |ts| ts.0);
        Ok(Response::new(v1::HistoryResponse { changes: changes.collect(), complete_since_us, more: found.more }))
    }

    async fn usage(&self, request: Request<v1::UsageRequest>) -> Answer<v1::UsageResponse> {
        let caller = caller(&request)?;
        let r = request.into_inner();
        caller.authorize(Action::Read, [KeyScope::Prefix(&r.prefix)]).map_err(status)?;
        let at = read_at(r.consistency, 0, 0, false).map_err(status)?;
        self.service.usage(r.prefix, r.separator, r.limit, at).await.map(Response::new).map_err(status)
    }

    async fn watch(&self, request: Request<v1::WatchRequest>) -> Answer<Self::WatchStream> {
        let caller = caller(&request)?;
        let r = request.into_inner();
        let prefix = r.prefix.clone();
        // Each change is checked again, so that a watch ends with the permission.
        let check = move || caller.authorize(Action::Read, [KeyScope::Prefix(&prefix)]).map_err(status);
        check()?;
        let watch = async {
            self.service.check_seen(&r.history).await?;
            self.service.watch(Lsn(r.from_lsn), Lsn(r.to_lsn), KeyRange::prefix(&r.prefix))
        };
        let changes = self.service.counted(Call::Watch, watch).await.map_err(status)?;
        let events = changes.map(move |c| {
            check()?;
            c.map(event).map_err(status)
        });
        Ok(streaming::respond(events))
    }
}
