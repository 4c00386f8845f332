//! Encodes the messages of gRPC streams that can carry large values.
//!
//! Tonic's encoder keeps its buffer as long as the stream, so every idle watch would hold its largest message. Here, each part of the body
//! has memory of its own, which is freed when the client has taken it.

use std::sync::Arc;
use std::task::{Context, Poll};

use axum::http::HeaderMap;
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt};
use http_body_util::StreamBody;
use hyper::body::Frame;
use parking_lot::Mutex;
use prost::Message;
use tonic::body::Body;
use tonic::{Response, Status};

/// Messages that are ready share a part of the body up to this size, in bytes.
const PART_BYTES: usize = 32 << 10;

/// In the extensions of a response: its real body.
#[derive(Clone)]
struct EncodedBody(Arc<Mutex<Body>>);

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
    /// `None` after the last message or an error.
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
                Ok(message) => mainstay_proto::frames::put(&message, &mut part),
                Err(status) => (self.messages, self.end) = (None, Some(status)),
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
    use http_body_util::BodyExt;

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
}
