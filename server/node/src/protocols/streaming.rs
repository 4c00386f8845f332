//! Encodes and decodes the messages of gRPC streams that can carry large values.
//!
//! Tonic keeps its buffers as long as the stream, so every idle watch and client would hold its largest message. Here, the memory of a
//! large message is freed with it. The bodies get past Tonic in the extensions of the request and the response.

use std::sync::Arc;
use std::task::{Context, Poll};

use axum::http::{Extensions, HeaderMap};
use bytes::{Bytes, BytesMut};
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use mainstay_proto::frames;
use parking_lot::Mutex;
use prost::Message;
use tonic::body::Body;
use tonic::{Response, Status};

use crate::net::MESSAGE_BYTES_MAX;

/// Messages that are ready share a part of the body up to this size, in bytes.
const PART_BYTES: usize = 32 << 10;
/// Maximum size of the buffer that a stream of requests keeps, in bytes.
const BUFFER_BYTES_MAX: usize = 256 << 10;
/// The call whose requests [`requests`] decodes.
const PIPELINE: &str = "/mainstay.v1.Kv/Pipeline";

/// In the extensions of a request or a response: its real body.
#[derive(Clone)]
struct EncodedBody(Arc<Mutex<Body>>);

/// Sets the body of a request aside if [`requests`] decodes it. Others stay unchanged.
pub(super) fn without_encoded_body(mut request: axum::http::Request<Body>) -> axum::http::Request<Body> {
    if request.uri().path() == PIPELINE {
        let body = std::mem::take(request.body_mut());
        request.extensions_mut().insert(EncodedBody(Arc::new(Mutex::new(body))));
    }
    request
}

/// Returns the messages of a call that has passed [`without_encoded_body`]. They end after an error.
pub(super) fn requests<M: Message + Default>(call: &mut Extensions) -> impl Stream<Item = Result<M, Status>> + use<M> {
    let body = call.remove().map_or_else(Body::empty, |EncodedBody(body)| std::mem::take(&mut body.lock()));
    stream::try_unfold((body, BytesMut::new()), |(mut body, mut buffer)| async move {
        loop {
            if buffer
                .first_chunk::<5>()
                .is_some_and(|[_, length @ ..]| u32::from_be_bytes(*length) as usize > MESSAGE_BYTES_MAX)
            {
                return Err(Status::out_of_range(format!(
                    "the message is too large; the limit is {MESSAGE_BYTES_MAX} bytes"
                )));
            }
            let before = buffer.len();
            if let Some(message) =
                frames::take(&mut buffer, MESSAGE_BYTES_MAX).map_err(|e| Status::internal(e.to_string()))?
            {
                let rest = if before - buffer.len() > BUFFER_BYTES_MAX { BytesMut::from(&*buffer) } else { buffer };
                return Ok(Some((message, (body, rest))));
            }
            match body.frame().await {
                Some(part) => buffer.extend_from_slice(&part?.into_data().unwrap_or_default()),
                None if buffer.is_empty() => return Ok(None),
                None => return Err(Status::internal("the stream ends in the middle of a message")),
            }
        }
    })
}

/// Returns a response with these messages. It must pass [`with_encoded_body`], as those of all services with limits do.
pub(super) fn respond<M: Message + 'static>(
    messages: impl Stream<Item = Result<M, Status>> + Send + 'static,
) -> Response<BoxStream<'static, Result<M, Status>>> {
    let mut encoder = Encoder { messages: Some(messages.boxed()), end: None };
    let body = Body::new(StreamBody::new(stream::poll_fn(move |cx| encoder.poll_frame(cx))));
    let mut response = Response::new(stream::iter([Err(Status::internal("the stream has no encoder"))]).boxed());
    response.extensions_mut().insert(EncodedBody(Arc::new(Mutex::new(body))));
    response
}

/// Gives a response of [`respond`] its body. Others stay unchanged.
pub(super) fn with_encoded_body(mut response: axum::http::Response<Body>) -> axum::http::Response<Body> {
    if let Some(EncodedBody(body)) = response.extensions_mut().remove() {
        *response.body_mut() = std::mem::take(&mut body.lock());
    }
    response
}

struct Encoder<M> {
    /// The messages to encode, or `None` after the last one or an error.
    messages: Option<BoxStream<'static, Result<M, Status>>>,
    /// The status, until it is sent.
    end: Option<Status>,
}

impl<M: Message> Encoder<M> {
    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let mut part = Vec::new();
        while part.len() < PART_BYTES
            && let Some(Poll::Ready(next)) = self.messages.as_mut().map(|messages| messages.poll_next_unpin(cx))
        {
            match next.unwrap_or_else(|| Err(Status::ok(""))) {
                Ok(message) => frames::put(&message, &mut part),
                Err(status) => {
                    self.messages = None;
                    self.end = Some(status);
                }
            }
        }
        if !part.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(part.into()))));
        }
        if self.messages.is_some() {
            return Poll::Pending;
        }
        let mut trailers = HeaderMap::new();
        Poll::Ready(self.end.take().map(|status| status.add_header(&mut trailers).map(|()| Frame::trailers(trailers))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_stream_keeps_nothing_of_what_it_has_sent_and_ends_with_its_status() {
        let messages = [Ok(vec![7u8; 1 << 20]), Ok(vec![1]), Ok(vec![2]), Err(Status::aborted("")), Ok(vec![3])];
        let mut response = axum::http::Response::new(Body::empty());
        *response.extensions_mut() = respond(stream::iter(messages)).into_parts().2;
        let mut body = with_encoded_body(response).into_body();
        let mut next = async || body.frame().await.map(Result::unwrap);
        let large = next().await.unwrap().into_data().unwrap();
        assert!(large.len() > 1 << 20 && large.is_unique());
        assert_eq!(*next().await.unwrap().into_data().unwrap(), [0, 0, 0, 0, 3, 10, 1, 1, 0, 0, 0, 0, 3, 10, 1, 2]);
        assert_eq!(next().await.unwrap().into_trailers().unwrap()["grpc-status"], "10");
        assert!(next().await.is_none());
    }

    #[tokio::test]
    async fn a_stream_keeps_nothing_of_a_large_request_and_refuses_a_broken_one() {
        for (end, code) in [([0, 9, 0, 0, 0], tonic::Code::OutOfRange), ([0, 0, 0, 0, 1], tonic::Code::Internal)] {
            let mut sent = Vec::new();
            [vec![7u8; 1 << 20], vec![1]].iter().for_each(|message| frames::put(message, &mut sent));
            sent.extend(end);
            let call = axum::http::Request::post(PIPELINE).body(Body::new(axum::body::Body::from(sent))).unwrap();
            let mut messages = requests::<Bytes>(without_encoded_body(call).extensions_mut()).boxed();
            let large = messages.next().await.unwrap().unwrap();
            assert!(large.len() == 1 << 20 && large.is_unique());
            assert_eq!(*messages.next().await.unwrap().unwrap(), [1]);
            assert_eq!(messages.next().await.unwrap().unwrap_err().code(), code);
        }
    }
}
