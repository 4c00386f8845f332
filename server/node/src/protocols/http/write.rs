//! What all writes over HTTP have in common: the body, the checks, and the key that makes a repeated request safe.

use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use bytes::Bytes;
use mainstay_engine::limits::VALUE_BYTES_MAX;
use mainstay_engine::store::WriteId;

use super::LSN;
use super::failure::HttpError;
use crate::access::{Action, Caller, KeyScope};
use crate::admin::Node;
use crate::net::{Connection, MESSAGE_BYTES_MAX};
use crate::protocols::body;
use crate::service::traffic::OperationKeys;
use crate::service::{Ack, AckLevel, AcknowledgedWrite, Code, Failure, Operation, Precondition, Write, deadline};

/// Whether the write may have fewer copies than the mode intends.
const DEGRADED: HeaderName = HeaderName::from_static("mainstay-degraded");
const EPOCH: HeaderName = HeaderName::from_static("mainstay-epoch");
/// In a request: what the write waits for. In a response: what it has reached.
const ACK: HeaderName = HeaderName::from_static("mainstay-ack");
/// In a request: the number of earlier attempts whose outcome is unknown. In a refusal: none of them is ever executed.
pub(super) const UNANSWERED: HeaderName = HeaderName::from_static("mainstay-unanswered");
pub(super) const IDEMPOTENCY_KEY: &str = "idempotency-key";
const IDEMPOTENCY_KEY_BYTES_MAX: usize = 256;

/// How long the key of a put exists.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Lifetime {
    Forever,
    Ttl(Duration),
    Lease(u64),
}

impl Lifetime {
    pub(super) fn new(ttl: Option<Duration>, lease: Option<u64>) -> Result<Self, &'static str> {
        match (ttl, lease) {
            (None, None) => Ok(Self::Forever),
            (Some(ttl), None) => Ok(Self::Ttl(ttl)),
            (None, Some(lease)) => Ok(Self::Lease(lease)),
            (Some(_), Some(_)) => Err("a put has both a time to live and a lease; choose one"),
        }
    }

    pub(super) const fn put<'a>(self, key: &'a [u8], value: &'a [u8]) -> Operation<'a> {
        match self {
            Self::Forever => Operation::Put(key, value, None),
            Self::Ttl(ttl) => Operation::Put(key, value, Some(ttl)),
            Self::Lease(lease) => Operation::PutLeased(key, value, lease),
        }
    }
}

/// Receives a body that is a value.
pub(super) async fn receive_value(node: &Node, from: Option<&Connection>, body: Body) -> Result<Bytes, HttpError> {
    receive(node, from, body, VALUE_BYTES_MAX).await
}

/// Receives a body with room for the largest value in base64.
pub(super) async fn receive_json(node: &Node, from: Option<&Connection>, body: Body) -> Result<Bytes, HttpError> {
    receive(node, from, body, MESSAGE_BYTES_MAX).await
}

async fn receive(node: &Node, from: Option<&Connection>, body: Body, bytes_max: usize) -> Result<Bytes, HttpError> {
    body::receive(node.service.arrivals(), from, body, bytes_max).await.map_err(|failure| match failure.code {
        Code::Limit => HttpError { status: StatusCode::PAYLOAD_TOO_LARGE, ..failure.into() },
        _ => failure.into(),
    })
}

/// Executes operations atomically, if the caller may use the keys of the operations and of the conditions.
pub(super) async fn execute(
    node: &Node,
    caller: &Caller,
    headers: &HeaderMap,
    conditions: Vec<Precondition>,
    operations: &[Operation<'_>],
) -> Result<AcknowledgedWrite, HttpError> {
    caller.authorize(Action::Write, scopes(&conditions, operations))?;
    let level = level(headers)?;
    let ack = match level {
        AckLevel::Local => Ack::Local,
        AckLevel::Committed | AckLevel::Replicated => Ack::Committed,
        AckLevel::Archived => Ack::Archived,
    };
    let unanswered = unanswered(headers)?;
    let mut write = Write::new(conditions, ack, deadline(None), id(caller, headers)?);
    write.set_unanswered(unanswered);
    if level == AckLevel::Replicated {
        write.wait_for_replicas();
    }
    let now = node.service.now();
    let origin = caller.request_sender();
    for operation in operations {
        write.add(*operation, now)?;
        node.service.traffic().write(&origin, *operation);
    }
    write.set_caller(|| caller.describe());
    let keys = operations.iter().map(|operation| operation.keys()).collect();
    node.service.write_for(origin, keys, write).await.map_err(|failure| refusal(failure, unanswered))
}

/// Returns the keys and the leases that a write needs.
fn scopes<'a>(conditions: &'a [Precondition], operations: &'a [Operation<'a>]) -> impl Iterator<Item = KeyScope<'a>> {
    let read = conditions.iter().map(|condition| match condition {
        Precondition::Key(condition) => KeyScope::Prefix(&condition.key),
        Precondition::Range(scanned) => KeyScope::Range(scanned.range.borrowed()),
    });
    let written = operations.iter().map(|operation| match operation.keys() {
        OperationKeys::Key(key) => KeyScope::Prefix(key),
        OperationKeys::Range(range) => KeyScope::Range(range),
    });
    // The check of a lease may read all its keys, so a series of puts with one lease shares it.
    let mut last = 0;
    let leases = operations.iter().filter_map(move |operation| match *operation {
        Operation::PutLeased(_, _, lease) if std::mem::replace(&mut last, lease) != lease => {
            Some(KeyScope::Lease(lease))
        }
        _ => None,
    });
    written.chain(read).chain(leases)
}

/// Converts the failure of a write that the service has received.
fn refusal(failure: Failure, unanswered: u32) -> HttpError {
    // This caller knows nothing of sessions.
    if failure.is_idempotency_conflict {
        let text = "this idempotency-key belongs to a different request, or a later attempt with it was refused; use a new one for \
                    each request";
        return HttpError { status: StatusCode::UNPROCESSABLE_ENTITY, ..Failure::bad(text).into() };
    }
    let fenced_attempts = (unanswered > 0 && failure.depends_on_data()).then_some(unanswered);
    HttpError { fenced_attempts, ..failure.into() }
}

fn unanswered(headers: &HeaderMap) -> Result<u32, Failure> {
    let Some(text) = headers.get(UNANSWERED) else { return Ok(0) };
    if !headers.contains_key(IDEMPOTENCY_KEY) {
        return Err(Failure::bad(
            "the header mainstay-unanswered needs an idempotency-key, which identifies the attempts",
        ));
    }
    let number = text.to_str().ok().and_then(|text| text.parse().ok());
    number.ok_or_else(|| Failure::bad("the header mainstay-unanswered must be a number of attempts"))
}

/// Returns the headers that say where a write is in the log, and how safe it is.
pub(super) fn position(written: &AcknowledgedWrite) -> [(HeaderName, HeaderValue); 4] {
    let degraded = HeaderValue::from_static(if written.degraded { "true" } else { "false" });
    let level = HeaderValue::from_static(written.level.as_str());
    [(LSN, written.position.lsn.0.into()), (EPOCH, written.position.epoch.0.into()), (ACK, level), (DEGRADED, degraded)]
}

/// Returns the level that a write waits for.
fn level(headers: &HeaderMap) -> Result<AckLevel, Failure> {
    Ok(match headers.get(ACK).map(HeaderValue::as_bytes) {
        Some(b"local") => AckLevel::Local,
        None | Some(b"committed") => AckLevel::Committed,
        Some(b"replicated") => AckLevel::Replicated,
        Some(b"archived") => AckLevel::Archived,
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
