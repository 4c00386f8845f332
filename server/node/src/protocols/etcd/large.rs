//! Sends large ranges in parts, so that a node holds only a few of them in memory.
//!
//! `RangeStream` sends each part as a message. The answer of `Range` is one message that starts with its length. So the range is read
//! twice from the same view: once for the length, and once to send it. Protobuf merges encoded parts that follow each other.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::http::{Extensions, HeaderMap, Request, Response};
use bytes::Bytes;
use futures::future::MapOk;
use futures::{Stream, StreamExt, TryFutureExt, TryStreamExt, stream};
use http_body_util::StreamBody;
use hyper::body::Frame;
use mainstay_proto::etcd::range_request::{SortOrder, SortTarget};
use mainstay_proto::etcd::{RangeRequest, RangeResponse, ResponseHeader};
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::server::NamedService;

use super::EtcdApi;
use super::collect::{RangeCollector, returned_bytes};
use super::error::Error;
use super::frames::prefix;
use super::range::PreparedRange;
use crate::protocols::forward::ForwardedMarker;

/// Size from which a part is sent, in bytes.
const PART_BYTES: usize = 512 << 10;
/// Clients accept no larger message.
const MESSAGE_BYTES_MAX: usize = i32::MAX as usize;
/// Maximum time that a client has to take a part. The view keeps old memtables and tables meanwhile.
const PART_TIMEOUT: Duration = Duration::from_secs(60);

/// In a forwarded request: the replica can read a large range itself. In the answer: the LSN that it needs for that.
pub(super) const READ_AT: &str = "mainstay-read-at";

/// How the answer to a request gets to its client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DeliveryMode {
    /// The answer goes in parts, as the client takes them.
    Direct,
    /// The answer goes in parts, from a replica that has reached the LSN which the primary has named.
    CaughtUp,
    /// The replica that has forwarded the request can read the range itself.
    ByReplica,
    /// The answer is collected on its way.
    Whole,
}

impl DeliveryMode {
    pub(super) fn of(extensions: &Extensions, headers: &HeaderMap) -> Self {
        match extensions.get::<ForwardedMarker>() {
            Some(_) if headers.contains_key(READ_AT) => Self::ByReplica,
            Some(_) => Self::Whole,
            None => extensions.get().copied().unwrap_or(Self::Direct),
        }
    }
}

/// Whether the answer has the keys in ascending order, so that one part can continue after another.
pub(super) fn has_parts(request: &RangeRequest) -> bool {
    request.sort_target() == SortTarget::Key && request.sort_order() != SortOrder::Descend
}

#[derive(Clone)]
pub(super) struct RangePartReader {
    pub(super) etcd: EtcdApi,
    pub(super) rest: PreparedRange,
    pub(super) header: Option<ResponseHeader>,
    /// Number of keys in the earlier parts.
    pub(super) counted: i64,
}

struct RangePart {
    part: RangeResponse,
    /// Number of entries that were read for it.
    examined: u64,
}

impl RangePartReader {
    /// Reads the next part. Only the last one has a header.
    async fn next(&mut self) -> Result<RangePart, Error> {
        let rest = self.rest.clone();
        let read = move |etcd: &EtcdApi| {
            let mut collector = RangeCollector::new(&rest.request, usize::MAX);
            collector.part_bytes = PART_BYTES;
            collector.known_count = rest.known_count;
            let examined = collector.read(&rest.view)?;
            let is_last = !collector.is_only_a_part() || rest.request.range_end.is_empty();
            if !is_last {
                collector.known_count = 0;
            }
            Ok((etcd.finish(collector), is_last, examined))
        };
        let (part, is_last, examined) = self.etcd.in_turn(&self.etcd.ranges.medium, read).await?;
        self.counted += part.count;
        let PreparedRange { request, view, known_count, .. } = &mut self.rest;
        let Some(last) = part.kvs.last().filter(|_| !is_last) else {
            self.etcd.ranges.keep_count(view.lsn(), request, &part);
            return Ok(RangePart {
                part: RangeResponse { header: self.header, count: self.counted, ..part },
                examined,
            });
        };
        request.key = [&last.key[..], &[0]].concat().into();
        if request.limit > 0 {
            request.limit -= part.kvs.len() as i64;
        }
        *known_count = known_count.saturating_sub(part.count as usize);
        Ok(RangePart { part: RangeResponse { count: 0, ..part }, examined })
    }

    /// Reads the next part for the client, and counts it.
    async fn next_to_send(&mut self) -> Result<RangeResponse, Error> {
        let trace = Arc::clone(&self.rest.trace);
        let _timer = trace.timer();
        let RangePart { part, examined } = self.next().await.inspect_err(|error| trace.end(Some(error.code())))?;
        trace.examined(examined);
        trace.returned_page(part.kvs.len(), returned_bytes(&part));
        Ok(part)
    }

    /// Returns the parts. The stream ends with an error if the last one is missing.
    pub(super) fn into_stream(mut self) -> impl Stream<Item = Result<RangeResponse, Status>> {
        let (parts, taken) = mpsc::channel(2);
        let last = parts.clone().try_reserve_owned();
        tokio::spawn(async move {
            let failed = loop {
                let Ok(Ok(permit)) = tokio::time::timeout(PART_TIMEOUT, parts.reserve()).await else {
                    break Status::unavailable("mainstay: the client has stopped reading the range");
                };
                match self.next_to_send().await {
                    Ok(part) if part.header.is_some() => return permit.send(Ok(part)),
                    Ok(part) => permit.send(Ok(part)),
                    Err(error) => break error.into(),
                }
            };
            let _ = last.map(|last| last.send(Err(failed)));
        });
        ReceiverStream::new(taken)
    }

    /// Returns the answer to a `Range` call, or `None` if no client would accept it.
    pub(super) async fn measure(self) -> Result<Option<LargeResponse>, Error> {
        let mut first = self.clone();
        let mut bytes = 0;
        while bytes <= MESSAGE_BYTES_MAX {
            let part = first.next().await?.part;
            bytes += part.encoded_len();
            if part.header.is_some() && bytes <= MESSAGE_BYTES_MAX {
                return Ok(Some(LargeResponse { parts: self, bytes }));
            }
        }
        Ok(None)
    }
}

/// In the extensions of a response: the message that replaces its body.
#[derive(Clone)]
pub(super) struct LargeResponse {
    parts: RangePartReader,
    bytes: usize,
}

impl LargeResponse {
    fn into_body(self) -> Body {
        let parts = self.parts.into_stream().map_ok(|part| Bytes::from(part.encode_to_vec()));
        let data = stream::iter([Ok(Bytes::copy_from_slice(&prefix(self.bytes)))]).chain(parts).map_ok(Frame::data);
        let mut trailers = HeaderMap::new();
        let end = Status::ok("").add_header(&mut trailers).map(|()| Frame::trailers(trailers));
        // An error in the middle of a message can only reset the stream.
        Body::new(StreamBody::new(data.chain(stream::iter([end]))))
    }
}

/// A gRPC service whose responses can be [`LargeResponse`].
#[derive(Clone, Debug)]
pub(super) struct LargeResponseService<S>(pub(super) S);

impl<S: NamedService> NamedService for LargeResponseService<S> {
    const NAME: &'static str = S::NAME;
}

impl<S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>> Service<Request<Body>>
    for LargeResponseService<S>
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = MapOk<S::Future, fn(Response<Body>) -> Response<Body>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        self.0.call(request).map_ok(|mut response| {
            if let Some(large) = response.extensions_mut().remove::<LargeResponse>() {
                *response.body_mut() = large.into_body();
            }
            response
        })
    }
}
