//! Decides which calls go to the primary. The handlers know nothing of this.
//!
//! A member of etcd answers a request only after it has applied the result. Clients rely on that when they then watch or read
//! at the same member. So these calls first wait until this node has the data of its forwarded answers.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::HeaderMap;
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use axum::http::request::Parts;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use http_body_util::StreamBody;
use hyper::body::Frame;
use mainstay_engine::Lsn;
use mainstay_proto::etcd::RangeRequest;
use prost::Message;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};
use tonic::Status;

use super::EtcdApi;
use super::error::{NOT_EXECUTED, status};
use super::frames::{MessageReader, PREFIX_BYTES};
use super::large::{DeliveryMode, READ_AT};
use crate::limits::Limit;
use crate::net::MESSAGE_BYTES_MAX;
use crate::protocols::body::receive;
use crate::protocols::forward::{ForwardableProtocol, ForwardedMarker, PRIMARY_TIMEOUT, RequestEffect};
use crate::service::Failure;

pub(crate) const PROTOCOL: ForwardableProtocol = ForwardableProtocol {
    name: "etcd",
    is_not_executed: |response| {
        Status::from_header_map(response.headers()).is_some_and(|s| s.message() == NOT_EXECUTED)
    },
};

const RANGE: &str = "/etcdserverpb.KV/Range";
const RANGE_STREAM: &str = "/etcdserverpb.KV/RangeStream";
pub(super) const WATCH: &str = "/etcdserverpb.Watch/Watch";
pub(super) const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";

/// A keep-alive contains only a number.
const KEEP_ALIVE_BYTES_MAX: usize = 256;
/// Number of keep-alives of one stream that are in progress at a time.
const KEEP_ALIVES_AT_ONCE: usize = 8;
const KEEP_ALIVE_PAUSE: Duration = Duration::from_millis(50);
/// One permit for each open stream of keep-alives. A client needs one stream for all its leases.
static KEEP_ALIVE_STREAMS: Semaphore = Semaphore::const_new(16_384);

/// Lets the primary answer the calls that need it.
pub(super) async fn to_primary(etcd: EtcdApi, request: Request, next: Next) -> Response {
    let effect = match request.uri().path() {
        WATCH => return next.run(request.map(|body| after_catching_up(etcd, body))).await,
        // Also on the primary, because the stream can outlast its role.
        KEEP_ALIVE if request.extensions().get::<ForwardedMarker>().is_none() => {
            return keep_alive(etcd, request, next);
        }
        _ if etcd.forwarder.is_local(&request) => return next.run(request).await,
        "/etcdserverpb.Maintenance/Status" | "/etcdserverpb.Maintenance/HashKV" => {
            etcd.forwarder.catch_up().await;
            return next.run(request).await;
        }
        RANGE
        | RANGE_STREAM
        | "/etcdserverpb.Lease/LeaseTimeToLive"
        | "/etcdserverpb.Lease/LeaseLeases"
        | "/v3electionpb.Election/Leader" => RequestEffect::Read,
        "/etcdserverpb.KV/Put"
        | "/etcdserverpb.KV/DeleteRange"
        | "/etcdserverpb.KV/Txn"
        | "/etcdserverpb.KV/Compact"
        | "/etcdserverpb.Lease/LeaseGrant"
        | "/etcdserverpb.Lease/LeaseRevoke"
        | "/v3lockpb.Lock/Unlock"
        | "/v3electionpb.Election/Proclaim"
        | "/v3electionpb.Election/Resign" => RequestEffect::Write,
        "/v3lockpb.Lock/Lock" | "/v3electionpb.Election/Campaign" => RequestEffect::WriteAndWait,
        _ => return next.run(request).await,
    };
    // Boxed, so that calls at the primary do not pay for the size of this future.
    Box::pin(single(&etcd, effect, request, next)).await.unwrap_or_else(|failure| status(failure).into_http())
}

async fn single(etcd: &EtcdApi, effect: RequestEffect, request: Request, next: Next) -> Result<Response, Failure> {
    let (mut head, body) = request.into_parts();
    let body =
        receive(etcd.service().arrivals(), head.extensions.get(), body, PREFIX_BYTES + MESSAGE_BYTES_MAX).await?;
    head.headers.remove(READ_AT);
    if matches!(head.uri.path(), RANGE | RANGE_STREAM) && etcd.service().identity().is_some() {
        let is_serializable = |message| RangeRequest::decode(message).is_ok_and(|range| range.serializable);
        if body.get(PREFIX_BYTES..).is_some_and(is_serializable) {
            etcd.forwarder.catch_up().await;
            return Ok(next.run(Request::from_parts(head, body.into())).await);
        }
        if head.extensions.get::<DeliveryMode>().is_none() {
            head.headers.insert(READ_AT, 0.into());
            let response = etcd.forwarder.send(&PROTOCOL, effect, &head, body.clone(), &next).await?;
            let Some(lsn) = read_at(&response) else { return Ok(response) };
            // The data is then at least as new as that of the primary was during this call.
            if timeout(PRIMARY_TIMEOUT, etcd.service().until_applied(lsn)).await.is_ok() {
                head.extensions.insert(DeliveryMode::CaughtUp);
                return Ok(next.run(Request::from_parts(head, body.into())).await);
            }
            head.headers.remove(READ_AT);
        }
    }
    let response = etcd.forwarder.send(&PROTOCOL, effect, &head, body, &next).await?;
    let behind = || Failure::not_ready("this node lacks the data for the range");
    if read_at(&response).is_some() { Err(behind()) } else { Ok(response) }
}

/// Returns the LSN from which on this node can read a range that is too large to be forwarded.
fn read_at(response: &Response) -> Option<Lsn> {
    response.headers().get(READ_AT)?.to_str().ok()?.parse().ok().map(Lsn)
}

/// Delays each request of a stream until this node has caught up.
fn after_catching_up(etcd: EtcdApi, body: Body) -> Body {
    Body::from_stream(body.into_data_stream().then(move |part| {
        let etcd = etcd.clone();
        async move {
            etcd.forwarder.catch_up().await;
            part
        }
    }))
}

/// Sends each keep-alive of a stream as a call of its own. So the stream stays open when the primary changes.
fn keep_alive(etcd: EtcdApi, request: Request, next: Next) -> Response {
    let Ok(permit) = KEEP_ALIVE_STREAMS.try_acquire() else {
        return status(Failure::at_limit(Limit::Forwarding, "too many streams of keep-alives")).into_http();
    };
    let (mut head, body) = request.into_parts();
    head.headers.remove(CONTENT_LENGTH);
    let head = Arc::new(head);
    let end = etcd.end.clone();
    let answers = MessageReader::new(body, KEEP_ALIVE_BYTES_MAX)
        .into_stream()
        .map_ok(move |request| keep_alive_once(etcd.clone(), Arc::clone(&head), request, next.clone()))
        .try_buffered(KEEP_ALIVES_AT_ONCE)
        .boxed();
    let frames = stream::unfold(Some((answers, end, permit)), |open| async {
        let (mut answers, end, permit) = open?;
        let answer = tokio::select! {
            answer = answers.next() => answer.unwrap_or_else(|| Err(Status::ok(""))),
            () = end.cancelled() => Err(Status::unavailable(NOT_EXECUTED)),
        };
        Some(match answer {
            Ok(answer) => (Frame::data(answer), Some((answers, end, permit))),
            Err(status) => {
                let mut trailers = HeaderMap::new();
                status.add_header(&mut trailers).ok()?;
                (Frame::trailers(trailers), None)
            }
        })
    });
    let body = Body::new(StreamBody::new(frames.map(Ok::<_, Infallible>)));
    ([(CONTENT_TYPE, "application/grpc")], body).into_response()
}

/// Renews a lease at the primary. Fails if there is none for a while, so the client can try another node in time.
async fn keep_alive_once(etcd: EtcdApi, head: Arc<Parts>, request: Bytes, next: Next) -> Result<Bytes, Status> {
    let end = Instant::now() + PRIMARY_TIMEOUT;
    loop {
        let response = etcd.forwarder.send(&PROTOCOL, RequestEffect::Read, &head, request.clone(), &next).await;
        let failed = match MessageReader::of_response(response.map_err(status)?)?.next().await {
            Ok(Some(answer)) => return Ok(answer),
            // A primary that stops ends its streams.
            Ok(None) => Status::unavailable(NOT_EXECUTED),
            Err(status) => status,
        };
        if failed.code() != tonic::Code::Unavailable || Instant::now() >= end {
            return Err(failed);
        }
        tokio::time::sleep(KEEP_ALIVE_PAUSE).await;
    }
}
