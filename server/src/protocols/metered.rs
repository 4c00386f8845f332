//! Counts the calls that read or write keys on the meter of their caller, and holds them to the caller's quota.
//!
//! This must run after the decision to forward a call, so that only the node that executes it counts it. It refuses a call
//! before its handler starts, so the call is provably not executed \[I1\].

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::http::{Request, Response};
use axum::middleware::Next;
use axum::response::IntoResponse;
use bytes::Bytes;
use futures::future::{BoxFuture, Either};
use futures::{FutureExt, StreamExt};
use hyper::body::{Body, Frame, SizeHint};
use tokio::time::{Sleep, sleep};
use tonic::Status;
use tonic::codegen::Service;
use tonic::server::NamedService;

use crate::access::{Caller, Tally, WAIT_MAX};
use crate::net::MESSAGE_BYTES_MAX;
use crate::service::Failure;

/// Maximum time to read the body of a refused HTTP request.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);

/// How a call counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// One request that is in flight until its answer is sent.
    Single,
    /// The same, and its answers are sent at the rate of the quota.
    Scan,
    /// Like a scan, but it stays open for a long time, so it is not in flight.
    Watch,
    /// One request that can wait for a long time, so it is not in flight.
    Lock,
    /// A stream that admits each of its requests itself. Only its answers count here.
    Pipeline,
    /// It counts, but never waits. A user must not lose its locks because of its other requests.
    KeepAlive,
}

fn kind(path: &str) -> Option<Kind> {
    Some(match path {
        "/mainstay.v1.Kv/FindPrimary" => return None,
        "/mainstay.v1.Kv/Pipeline" => Kind::Pipeline,
        "/mainstay.v1.Kv/Scan" => Kind::Scan,
        "/mainstay.v1.Kv/KeepLeaseAlive" | "/etcdserverpb.Lease/LeaseKeepAlive" => Kind::KeepAlive,
        "/mainstay.v1.Kv/Watch" | "/etcdserverpb.Watch/Watch" | "/v3electionpb.Election/Observe" => Kind::Watch,
        "/v3lockpb.Lock/Lock" | "/v3electionpb.Election/Campaign" => Kind::Lock,
        _ => Kind::Single,
    })
}

/// A call that may be executed after `wait`.
struct Admitted {
    kind: Kind,
    tally: Tally,
    wait: Duration,
    /// The caller, if the answers are sent at the rate of its quota.
    paced: Option<Caller>,
}

/// Returns `None` for a call that does not count.
fn admit<B>(request: &Request<B>) -> Result<Option<Admitted>, Failure> {
    let (Some(kind), Some(caller)) = (kind(request.uri().path()), request.extensions().get::<Caller>()) else {
        return Ok(None);
    };
    let mut tally = caller.tally();
    let wait = match kind {
        Kind::Single | Kind::Scan => tally.admit(0, true, WAIT_MAX)?,
        Kind::Watch | Kind::Lock => tally.admit(0, false, WAIT_MAX)?,
        Kind::Pipeline => Duration::ZERO,
        Kind::KeepAlive => {
            tally.count(1, 0);
            Duration::ZERO
        }
    };
    let paced = matches!(kind, Kind::Scan | Kind::Watch).then(|| caller.clone());
    Ok(Some(Admitted { kind, tally, wait, paced }))
}

impl Admitted {
    fn incoming<B>(&self, body: B) -> Counted<B> {
        Counted { body, tally: self.tally.clone(), paced: None, pause: None }
    }

    /// The call is in flight until the result is dropped.
    fn outgoing<B>(self, body: B) -> Counted<B> {
        Counted { body, tally: self.tally, paced: self.paced, pause: None }
    }
}

/// Meters a request of the HTTP port.
pub(super) async fn http(request: axum::extract::Request, next: Next) -> axum::response::Response {
    let admitted = match admit(&request) {
        Ok(Some(admitted)) => admitted,
        Ok(None) => return next.run(request).await,
        Err(failure) => {
            // Closing a connection with an unread body resets it, and the client would not learn that it can retry.
            let body = http_body_util::Limited::new(request.into_body(), MESSAGE_BYTES_MAX);
            let mut parts = http_body_util::BodyExt::into_data_stream(body);
            let _ =
                tokio::time::timeout(DISCARD_TIMEOUT, async { while let Some(Ok(_)) = parts.next().await {} }).await;
            return ([(axum::http::header::RETRY_AFTER, "1")], failure).into_response();
        }
    };
    if !admitted.wait.is_zero() {
        sleep(admitted.wait).await;
    }
    let response = next.run(request.map(|body| axum::body::Body::new(admitted.incoming(body)))).await;
    response.map(|body| axum::body::Body::new(admitted.outgoing(body)))
}

/// A gRPC service whose calls are metered, and the function that reports a failure in its protocol.
#[derive(Clone, Debug)]
pub struct Metered<S>(pub S, pub fn(Failure) -> Status);

impl<S: NamedService> NamedService for Metered<S> {
    const NAME: &'static str = S::NAME;
}

type GrpcBody = tonic::body::Body;

impl<S> Service<Request<GrpcBody>> for Metered<S>
where
    S: Service<Request<GrpcBody>, Response = Response<GrpcBody>, Error = Infallible> + Clone + Send + 'static,
    S::Future: Send + 'static,
{
    type Response = Response<GrpcBody>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<GrpcBody>, Infallible>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<GrpcBody>) -> Self::Future {
        let admitted = match admit(&request) {
            Ok(Some(admitted)) => admitted,
            Ok(None) => return self.0.call(request).boxed(),
            Err(failure) => return std::future::ready(Ok((self.1)(failure).into_http())).boxed(),
        };
        if admitted.kind != Kind::Pipeline {
            request = request.map(|body| GrpcBody::new(admitted.incoming(body)));
        }
        let response = if admitted.wait.is_zero() {
            Either::Left(self.0.call(request))
        } else {
            // The call starts only after the wait, so that it takes no place that other callers could use.
            let mut service = self.0.clone();
            Either::Right(sleep(admitted.wait).then(move |()| service.call(request)).boxed())
        };
        response.map(|response| Ok(response?.map(|body| GrpcBody::new(admitted.outgoing(body))))).boxed()
    }
}

/// A body whose bytes count for its caller.
struct Counted<B> {
    body: B,
    tally: Tally,
    paced: Option<Caller>,
    /// The current step of a pause, and the time after it.
    pause: Option<(Pin<Box<Sleep>>, Duration)>,
}

impl<B> Counted<B> {
    /// Pauses in steps, so that a higher quota ends a long pause.
    fn owe(&mut self, time: Duration) {
        if self.paced.is_some() && !time.is_zero() {
            let step = time.min(WAIT_MAX);
            self.pause = Some((Box::pin(sleep(step)), time - step));
        }
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for Counted<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let this = self.get_mut();
        while let Some((step, rest)) = &mut this.pause {
            ready!(step.as_mut().poll(cx));
            let rest = *rest;
            this.pause = None;
            // If the caller is no longer valid, the handler ends the stream.
            let Some(Ok(permissions)) = this.paced.as_ref().map(Caller::find_permissions) else { break };
            this.tally.set_quota(permissions.quota);
            // Later requests of the user must not extend the pause, or the stream could starve.
            this.owe(rest.min(this.tally.charge(0)));
        }
        let frame = ready!(Pin::new(&mut this.body).poll_frame(cx));
        match frame.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref()) {
            Some(data) => {
                let debt = this.tally.charge(data.len());
                this.owe(debt);
            }
            // The client may send its next request before this body is dropped.
            None => this.tally.keep(0),
        }
        if this.body.is_end_stream() {
            this.tally.keep(0);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
