//! Receives the whole body of a request, within the node's limit for unfinished requests.

use axum::body::Body;
use futures::StreamExt;

use crate::net::Arrivals;
use crate::service::{Class, Code, Failure};

/// Receives a body. Fails with `Limit` only if it is longer than `bytes_max`.
pub(super) async fn receive(arrivals: &Arrivals, body: Body, bytes_max: usize) -> Result<Vec<u8>, Failure> {
    let mut arrival = arrivals.register();
    let mut parts = body.into_data_stream();
    let mut whole = Vec::new();
    loop {
        let part = tokio::select! {
            part = parts.next() => part,
            () = arrival.dropped() => {
                let text = "the request arrived too slowly, and the node needs its memory for others; send it again";
                return Err(Failure::new(Code::Overloaded, Class::NotExecuted, text));
            }
        };
        let Some(part) = part else { return Ok(whole) };
        let part = part.map_err(|e| Failure::bad(format!("the body of the request did not arrive: {e}")))?;
        if whole.len() + part.len() > bytes_max {
            let text = format!("the body of the request is too long; the limit is {bytes_max} bytes");
            return Err(Failure::new(Code::Limit, Class::NeverRetry, text));
        }
        whole.extend_from_slice(&part);
        arrival.update(whole.len());
    }
}
