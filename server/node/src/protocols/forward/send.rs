//! Sends a request to the primary, and finds out what became of it.
//!
//! There are two proofs that an attempt was not executed: the primary says so, or this node takes the envelope back before
//! the connection has asked for it. An error of the connection proves nothing.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::middleware::Next;
use axum::response::Response;
use bytes::Bytes;
use http_body_util::{BodyExt, Limited};
use mainstay_engine::{Epoch, Lsn};
use mainstay_replication::driver::RoleName;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use xxhash_rust::xxh3::xxh3_64;

use super::envelope::{Envelope, cluster};
use super::{CHECKSUM, COMMITTED, ForwardableProtocol, ForwardedMarker, LENGTH, PATH, whole};
use crate::admin::Node;
use crate::limits::Limit;
use crate::net::{ChannelPool, Connection, MESSAGE_BYTES_MAX, ReplyBudget};
use crate::service::traffic::Ending;
use crate::service::{Code, Failure, RetryClass, deadline};

/// Maximum time that a request waits for a primary that takes it. An election usually takes much less.
pub(crate) const PRIMARY_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause between two attempts, unless the role of this node changes.
const PAUSE: Duration = Duration::from_millis(50);
/// How much longer than the primary itself this node waits for the outcome of a write.
const ANSWER_MARGIN: Duration = Duration::from_secs(2);
/// Time in which a primary that has handed over usually reports the outcomes of its last writes.
const SWITCHOVER_MARGIN: Duration = Duration::from_millis(300);
/// Maximum number of forwarded requests in progress. The primary allows as many on one connection.
const PERMITS: u32 = 1024;
/// A request takes one more permit for each this many bytes.
const PERMIT_BYTES: usize = 64 << 10;
/// Number of bytes of an answer that can arrive before this node has memory for all of it.
const WINDOW: u32 = 128 << 10;
const REFUSAL_BYTES_MAX: usize = 4 << 10;
const REFUSED: &str =
    "it does not accept this node; give all nodes the same access.admin_token_file, or valid certificates";

/// Decides whether a forwarded request can be sent again, and how long it may wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestEffect {
    /// The request changes no data, so it can always be sent again.
    Read,
    /// The request can be sent again only if it was provably not executed.
    Write,
    /// A write that its caller can safely repeat. So the caller learns early that a frozen primary was replaced.
    RepeatableWrite,
    /// A write that then waits for as long as its caller wants, such as for a lock.
    WriteAndWait,
}

enum AttemptError {
    NotExecuted(String),
    Unknown(String),
}

/// Forwards the requests of all ports of a node.
#[derive(Debug)]
pub(crate) struct Forwarder {
    node: Node,
    channels: ChannelPool,
    permits: Semaphore,
    /// Requests of several MiB take turns, so that they neither exceed `permits` nor use them up.
    huge: Semaphore,
    /// Requests that wait get only half of the permits, because other requests must end their wait.
    waiting: Semaphore,
    /// The highest commit LSN that came with an answer.
    answered: AtomicU64,
    /// Whether this node has already logged that a primary does not accept it.
    is_refused: AtomicBool,
}

impl Forwarder {
    pub(crate) fn new(node: Node) -> Self {
        // Answers that wait for memory must never fill the window of the connection, or the others could not finish.
        let channels = node.channels().with_windows(WINDOW, 2 * PERMITS * WINDOW);
        Self {
            node,
            channels,
            huge: Semaphore::new(PERMITS as usize * PERMIT_BYTES / MESSAGE_BYTES_MAX),
            permits: Semaphore::new(PERMITS as usize),
            waiting: Semaphore::new(PERMITS as usize / 2),
            answered: AtomicU64::new(0),
            is_refused: AtomicBool::new(false),
        }
    }

    pub(crate) const fn node(&self) -> &Node {
        &self.node
    }

    /// Whether this node answers a request by itself, even if it needs the primary.
    pub(crate) fn is_local(&self, request: &Request) -> bool {
        let role = self.node.service.role();
        let role = role.borrow();
        role.role == RoleName::Primary && !role.is_handing_over
            || request.extensions().get::<ForwardedMarker>().is_some()
            || self.node.archive.standby().is_some()
    }

    /// Waits until this node has applied everything that its forwarded answers contain, but not for long.
    pub(crate) async fn catch_up(&self) {
        let answered = self.answered.load(Relaxed);
        if timeout(PRIMARY_TIMEOUT, self.node.service.until_applied(Lsn(answered))).await.is_err() {
            // This node may be cut off. Do not let further requests wait for the same records.
            let _ = self.answered.compare_exchange(answered, 0, Relaxed, Relaxed);
        }
    }

    /// Returns the primary's response to a request. `local` executes it if this node is or becomes the primary.
    ///
    /// # Errors
    /// No primary took the request in time, too many are in progress, or the outcome is unknown.
    pub(crate) async fn send(
        &self,
        protocol: &ForwardableProtocol,
        effect: RequestEffect,
        head: &Parts,
        body: Bytes,
        local: &Next,
    ) -> Result<Response, Failure> {
        let service = &self.node.service;
        let from = head.extensions.get::<Connection>().ok_or_else(|| Failure::bad("the request has no connection"))?;
        let huge = service.arrivals().count_if_huge(body.len()).filter(|_| effect != RequestEffect::WriteAndWait);
        let _turn = match huge {
            Some(_) => Some(timeout_at(deadline(None), self.huge.acquire()).await.map_err(|_| overloaded())?),
            None => None,
        };
        let envelope = Envelope::new(cluster(service), protocol, from, head, body.clone()).seal();
        let places = u32::try_from(1 + envelope.len() / PERMIT_BYTES).unwrap_or(u32::MAX);
        let waiting = if effect == RequestEffect::WriteAndWait { places } else { 0 };
        let _waiting = self.waiting.try_acquire_many(waiting).map_err(|_| overloaded())?;
        let _places = self.permits.try_acquire_many(places).map_err(|_| overloaded())?;
        let end = Instant::now() + PRIMARY_TIMEOUT;
        let mut roles = service.role();
        loop {
            let role = roles.borrow_and_update().clone();
            let why = match &role.primary_client_addr {
                _ if role.role == RoleName::Primary => {
                    let response = local.clone().run(Request::from_parts(head.clone(), body.clone().into())).await;
                    if !(protocol.is_not_executed)(&response) || roles.borrow().role == RoleName::Primary {
                        return Ok(response);
                    }
                    "it has just changed".to_owned()
                }
                None => "none is known".to_owned(),
                Some(addr) => match self.attempt(addr, role.epoch, envelope.clone(), effect, from, end).await {
                    Ok(response) => return Ok(response),
                    Err(AttemptError::Unknown(why)) if effect != RequestEffect::Read => {
                        let text =
                            format!("the request was forwarded to the primary, and its outcome is unknown: {why}");
                        return Err(Failure::new(Code::Indeterminate, RetryClass::Indeterminate, text));
                    }
                    Err(AttemptError::Unknown(why) | AttemptError::NotExecuted(why)) => why,
                },
            };
            if Instant::now() + PAUSE >= end {
                let primary = role.primary_client_addr.filter(|_| role.role != RoleName::Primary).unwrap_or_default();
                let at = if primary.is_empty() { String::new() } else { format!(" at {primary}") };
                let text = format!("this node cannot forward the request to the primary{at}: {why}");
                let failure = Failure::new(Code::NotPrimary, RetryClass::NotExecuted, text);
                return Err(Failure { primary, epoch: role.epoch.0, ..failure });
            }
            let _ = timeout(PAUSE, roles.changed()).await;
        }
    }

    /// Sends an envelope to the primary of `epoch`. Takes it back if it has not left by `end`, or when there is a newer
    /// primary.
    async fn attempt(
        &self,
        addr: &str,
        epoch: Epoch,
        envelope: Bytes,
        effect: RequestEffect,
        from: &Connection,
        end: Instant,
    ) -> Result<Response, AttemptError> {
        let unsent = Arc::new(Mutex::new(Some(envelope)));
        let take = move || unsent.lock().take();
        let take_back = take.clone();
        let body = Body::from_stream(futures::stream::iter(std::iter::from_fn(take).map(Ok::<_, axum::Error>)));
        let replaced = || async {
            let _ = self.node.service.role().wait_for(|r| r.epoch > epoch && r.primary.is_some()).await;
        };
        let give_up = async {
            let _ = timeout_at(end, replaced()).await;
            if take_back().is_some() {
                return AttemptError::NotExecuted("it does not accept the connection".to_owned());
            }
            let late = deadline(None) + ANSWER_MARGIN;
            match effect {
                RequestEffect::Read => timeout_at(late, replaced()).await.unwrap_or_default(),
                // After a switchover, the old primary still reports the outcomes of its writes.
                RequestEffect::Write => sleep_until(late).await,
                RequestEffect::RepeatableWrite => {
                    let _ = timeout_at(late, replaced()).await;
                    sleep(SWITCHOVER_MARGIN).await;
                }
                // The pings of the connection notice a primary that has failed.
                RequestEffect::WriteAndWait => std::future::pending().await,
            }
            AttemptError::Unknown("it did not answer in time".to_owned())
        };
        let result = tokio::select! {
            biased;
            result = self.exchange(addr, body, from) => result,
            miss = give_up => Err(miss),
        };
        match result {
            Err(AttemptError::Unknown(why)) if take_back().is_some() => Err(AttemptError::NotExecuted(why)),
            other => other,
        }
    }

    async fn exchange(&self, addr: &str, body: Body, from: &Connection) -> Result<Response, AttemptError> {
        let request = Request::post(PATH).body(tonic::body::Body::new(body));
        let request = request.map_err(|e| AttemptError::NotExecuted(e.to_string()))?;
        let response = self.channels.send(addr, request).await;
        let response =
            response.map_err(|e| AttemptError::Unknown(format!("the connection failed ({})", e.root_cause())))?;
        let (mut head, body) = response.into_parts();
        let Some(length) = head.headers.remove(LENGTH).and_then(|length| length.to_str().ok()?.parse().ok()) else {
            if tonic::Status::from_header_map(&head.headers).is_some_and(|s| s.code() == tonic::Code::Unimplemented) {
                return Err(AttemptError::NotExecuted("its address is not the client port of a node".to_owned()));
            }
            if head.status == StatusCode::UNAUTHORIZED {
                if !self.is_refused.swap(true, Relaxed) {
                    tracing::warn!(addr, "cannot forward requests to the primary: {REFUSED}");
                }
                return Err(AttemptError::NotExecuted(REFUSED.to_owned()));
            }
            if !head.status.is_client_error() {
                return Err(AttemptError::Unknown(format!("it answered with status {}", head.status)));
            }
            let why = axum::body::to_bytes(Body::new(body), REFUSAL_BYTES_MAX).await.unwrap_or_default();
            return Err(AttemptError::NotExecuted(String::from_utf8_lossy(&why).trim().to_owned()));
        };
        // Take the whole answer, so that a slow client holds memory here and does not block the common connection.
        let answers = self.node.service.answers();
        if length > ReplyBudget::SMALL {
            answers.until_few().await;
        }
        let _arriving = answers.count(length);
        let damaged = || AttemptError::Unknown("its answer did not arrive intact".to_owned());
        let body = Limited::new(body, length).collect().await.map_err(|_| damaged())?;
        let trailers = body.trailers().cloned();
        let data = body.to_bytes();
        if head.headers.remove(CHECKSUM) != Some(xxh3_64(&data).into()) {
            self.channels.give_up(addr);
            return Err(damaged());
        }
        let committed = head.headers.remove(COMMITTED).and_then(|lsn| lsn.to_str().ok()?.parse().ok());
        self.answered.fetch_max(committed.unwrap_or(0), Relaxed);
        let mut response = Response::new(whole(answers.send(data, from), trailers));
        *response.status_mut() = head.status;
        *response.headers_mut() = head.headers;
        response.extensions_mut().insert(Ending::Elsewhere);
        Ok(response)
    }
}

fn overloaded() -> Failure {
    let mib = (PERMITS as usize * PERMIT_BYTES) >> 20;
    let text = format!("this node forwards at most {PERMITS} requests or {mib} MiB at a time; try again shortly");
    Failure::at_limit(Limit::Forwarding, text)
}
