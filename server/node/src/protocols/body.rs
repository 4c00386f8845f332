//! Receives the whole body of a request, within the node's limit for unfinished requests.

use std::future::poll_fn;
use std::task::{Poll, ready};

use axum::body::{Body, HttpBody};
use bytes::Bytes;
use futures::StreamExt;

use crate::net::{Connection, IncompleteRequests};
use crate::service::{Code, Failure, RetryClass};

/// Returns the failure of a request that [`IncompleteRequests`] has dropped.
pub(super) fn no_memory() -> Failure {
    let text = "the node has no memory for this request, because too many are arriving or it arrives too slowly; send it again";
    Failure::new(Code::Overloaded, RetryClass::NotExecuted, text)
}

/// Receives a body. Fails with `Limit` only if it is longer than `bytes_max`.
pub(super) async fn receive(
    arrivals: &IncompleteRequests,
    from: Option<&Connection>,
    body: Body,
    bytes_max: usize,
) -> Result<Bytes, Failure> {
    let too_long =
        || Failure::limit_exceeded(format!("the body of the request is too long; the limit is {bytes_max} bytes"));
    let announced = usize::try_from(body.size_hint().lower()).ok().filter(|n| *n <= bytes_max).ok_or_else(too_long)?;
    let mut arrival = arrivals.register(from);
    let mut parts = body.into_data_stream();
    let mut whole = Vec::new();
    loop {
        let part = poll_fn(|cx| match ready!(arrival.poll_may_read(cx)) {
            true => parts.poll_next_unpin(cx).map(Ok),
            false => Poll::Ready(Err(no_memory())),
        });
        let Some(part) = part.await? else { return Ok(whole.into()) };
        let part = part.map_err(|e| Failure::bad(format!("the body of the request did not arrive: {e}")))?;
        if whole.len() + part.len() > bytes_max {
            return Err(too_long());
        }
        if whole.is_empty() && part.len() == announced && parts.is_end_stream() {
            return Ok(part);
        }
        whole.extend_from_slice(&part);
        match announced {
            0 => arrival.update_unannounced(whole.len(), bytes_max),
            length => arrival.update(whole.len(), length),
        }
    }
}
