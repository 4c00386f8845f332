//! What all writes over HTTP have in common: the body, the checks, and the key that makes a repeated request safe.

use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use mainstay_engine::batch::Condition;
use mainstay_engine::limits::VALUE_BYTES_MAX;
use mainstay_engine::store::WriteId;

use super::LSN;
use super::failure::HttpError;
use crate::access::{Action, Caller, KeyScope};
use crate::admin::Node;
use crate::net::Connection;
use crate::protocols::body;
use crate::service::{Ack, AcknowledgedWrite, Code, Failure, Operation, Precondition, Write, deadline};

/// Whether the write may have fewer copies than the mode intends.
const DEGRADED: HeaderName = HeaderName::from_static("mainstay-degraded");
const EPOCH: HeaderName = HeaderName::from_static("mainstay-epoch");
/// In a request: what the write waits for. In a response: what it has reached.
const ACK: HeaderName = HeaderName::from_static("mainstay-ack");
const IDEMPOTENCY_KEY: &str = "idempotency-key";
const IDEMPOTENCY_KEY_BYTES_MAX: usize = 256;

pub(super) async fn receive(node: &Node, from: Option<&Connection>, body: Body) -> Result<bytes::Bytes, HttpError> {
    body::receive(node.service.arrivals(), from, body, VALUE_BYTES_MAX).await.map_err(|failure| match failure.code {
        Code::Limit => HttpError(StatusCode::PAYLOAD_TOO_LARGE, failure),
        _ => failure.into(),
    })
}

/// Executes operations atomically, if the caller may use the keys of the operations and of the conditions.
pub(super) async fn execute(
    node: &Node,
    caller: &Caller,
    headers: &HeaderMap,
    conditions: Vec<Condition>,
    operations: &[(KeyScope<'_>, Operation<'_>)],
) -> Result<AcknowledgedWrite, HttpError> {
    let keys = operations.iter().map(|(keys, _)| *keys);
    caller.authorize(Action::Write, keys.chain(conditions.iter().map(|c| KeyScope::Prefix(&c.key))))?;
    let (ack, replicated) = level(headers)?;
    let conditions = conditions.into_iter().map(Precondition::Key).collect();
    let mut write = Write::new(conditions, ack, deadline(None), id(caller, headers)?);
    if replicated {
        write.wait_for_replicas();
    }
    let (now, origin) = (node.service.now(), caller.request_sender());
    for (_, operation) in operations {
        write.add(*operation, now)?;
        node.service.traffic().write(&origin, *operation);
    }
    write.set_caller(|| caller.describe());
    let keys = operations.iter().map(|(_, operation)| operation.target().0).collect();
    node.service.write_for(origin, keys, write).await.map_err(|failure| {
        // This caller knows nothing of sessions.
        if failure.is_idempotency_conflict {
            let text = "this idempotency-key belongs to a different request; use a new one for each request";
            return HttpError(StatusCode::UNPROCESSABLE_ENTITY, Failure::bad(text));
        }
        failure.into()
    })
}

/// Returns the headers that say where a write is in the log, and how safe it is.
pub(super) fn position(written: &AcknowledgedWrite) -> [(HeaderName, HeaderValue); 4] {
    let degraded = HeaderValue::from_static(if written.degraded { "true" } else { "false" });
    let level = HeaderValue::from_static(written.level);
    [(LSN, written.position.lsn.0.into()), (EPOCH, written.position.epoch.0.into()), (ACK, level), (DEGRADED, degraded)]
}

/// Returns what a write waits for, and whether it also waits for the replicas.
fn level(headers: &HeaderMap) -> Result<(Ack, bool), Failure> {
    Ok(match headers.get(ACK).map(HeaderValue::as_bytes) {
        Some(b"local") => (Ack::Local, false),
        None | Some(b"committed") => (Ack::Committed, false),
        Some(b"replicated") => (Ack::Committed, true),
        Some(b"archived") => (Ack::Archived, false),
        Some(_) => {
            return Err(Failure::bad("the header mainstay-ack must be local, committed, replicated or archived"));
        }
    })
}

/// Turns an idempotency key into a session with a single write. All versions of the server must compute the same one.
fn id(caller: &Caller, headers: &HeaderMap) -> Result<WriteId, Failure> {
    let Some(key) = headers.get(IDEMPOTENCY_KEY) else { return Ok(WriteId::default()) };
    if key.is_empty() || key.len() > IDEMPOTENCY_KEY_BYTES_MAX {
        return Err(Failure::bad(format!("an idempotency-key must have 1 to {IDEMPOTENCY_KEY_BYTES_MAX} bytes")));
    }
    // Different callers can choose the same key. A header cannot contain a zero byte.
    let name = caller.name().unwrap_or_default();
    let mut hash = blake3::Hasher::new().update(key.as_bytes()).update(&[0]).update(name.as_bytes()).finalize_xof();
    let mut number = || {
        let mut bytes = [0; 8];
        hash.fill(&mut bytes);
        u64::from_le_bytes(bytes).max(1)
    };
    // If two keys get the same session, their fingerprints still differ. So one write is never taken for the other.
    Ok(WriteId { session: number(), sequence: 1, request: number() })
}
