//! Receives the whole body of a request, within the node's limit for unfinished requests.

use axum::body::{Body, HttpBody};
use bytes::Bytes;
use futures::StreamExt;

use crate::net::Arrivals;
use crate::service::{Class, Code, Failure};

/// Returns the failure of a request that [`Arrivals`] has dropped.
pub(super) fn too_slow() -> Failure {
    let text = "the request arrived too slowly, and the node needs its memory for others; send it again";
    Failure::new(Code::Overloaded, Class::NotExecuted, text)
}

/// Receives a body. Fails with `Limit` only if it is longer than `bytes_max`.
pub(super) async fn receive(arrivals: &Arrivals, body: Body, bytes_max: usize) -> Result<Bytes, Failure> {
    let too_long = || {
        let text = format!("the body of the request is too long; the limit is {bytes_max} bytes");
        Failure::new(Code::Limit, Class::NeverRetry, text)
    };
    let announced = usize::try_from(body.size_hint().lower()).ok().filter(|n| *n <= bytes_max).ok_or_else(too_long)?;
    let mut arrival = arrivals.register();
    let mut parts = body.into_data_stream();
    let mut whole = Vec::new();
    loop {
        let part = tokio::select! {
            part = parts.next() => part,
            () = arrival.dropped() => return Err(too_slow()),
        };
        let Some(part) = part else { return Ok(whole.into()) };
        let part = part.map_err(|e| Failure::bad(format!("the body of the request did not arrive: {e}")))?;
        if whole.len() + part.len() > bytes_max {
            return Err(too_long());
        }
        if whole.is_empty() && part.len() == announced && parts.is_end_stream() {
            return Ok(part);
        }
        whole.extend_from_slice(&part);
        arrival.update(whole.len());
    }
}
