//! Gets a [`CallPermit`] for each call of HTTP or gRPC that reads or writes keys, and counts its bytes.
//!
//! This must run after the decision to forward a call, so that only the node that executes it counts it.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::http::{Method, Request, Response};
use axum::middleware::Next;
use axum::response::IntoResponse;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, Either};
use hyper::body::{Body, Frame, SizeHint};
use tokio::time::{Sleep, sleep};
use tonic::Status;
use tonic::codegen::Service;
use tonic::server::NamedService;

use super::http::Route;
use crate::access::{CallKind, CallPermit, Caller};
use crate::service::Failure;

fn kind(method: &Method, path: &str) -> Option<CallKind> {
    if let Some(route) = Route::find(method, path) {
        return Some(route.rules.quota);
    }
    Some(match path {
        "/mainstay.v1.Kv/FindPrimary" => return None,
        "/mainstay.v1.Kv/Pipeline" => CallKind::Pipeline,
        "/mainstay.v1.Kv/Scan" | "/etcdserverpb.KV/RangeStream" => CallKind::Scan,
        "/mainstay.v1.Kv/KeepLeaseAlive" | "/etcdserverpb.Lease/LeaseKeepAlive" => CallKind::KeepAlive,
        "/mainstay.v1.Kv/Watch" | "/etcdserverpb.Watch/Watch" | "/v3electionpb.Election/Observe" => CallKind::Watch,
        "/v3lockpb.Lock/Lock" | "/v3electionpb.Election/Campaign" => CallKind::Lock,
        _ => CallKind::Single,
    })
}

struct MeteredCall {
    kind: CallKind,
    permit: CallPermit,
}

/// Returns the kind and the permit of a call, or `None` if the call is not metered.
fn admit<B>(request: &Request<B>) -> Result<Option<MeteredCall>, Failure> {
    let call = kind(request.method(), request.uri().path()).zip(request.extensions().get::<Caller>());
    let Some((kind, caller)) = call else { return Ok(None) };
    Ok(Some(MeteredCall { kind, permit: caller.admit(kind)? }))
}

/// Meters a request of the HTTP port.
pub(super) async fn http(request: axum::extract::Request, next: Next) -> axum::response::Response {
    let permit = match admit(&request) {
        Ok(Some(call)) => call.permit,
        Ok(None) => return next.run(request).await,
        Err(failure) => return ([(axum::http::header::RETRY_AFTER, "1")], failure).into_response(),
    };
    if !permit.wait.is_zero() {
        sleep(permit.wait).await;
    }
    let response =
        next.run(request.map(|body| axum::body::Body::new(MeteredBody::new(body, permit.for_request())))).await;
    response.map(|body| axum::body::Body::new(MeteredBody::new(body, permit)))
}

/// A gRPC service whose calls are metered, and the function that reports a failure in its protocol.
#[derive(Clone, Debug)]
pub struct MeteredService<S>(pub S, pub fn(Failure) -> Status);

impl<S: NamedService> NamedService for MeteredService<S> {
    const NAME: &'static str = S::NAME;
}

type GrpcBody = tonic::body::Body;

impl<S> Service<Request<GrpcBody>> for MeteredService<S>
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
        let MeteredCall { kind, permit } = match admit(&request) {
            Ok(Some(admitted)) => admitted,
            Ok(None) => return self.0.call(request).boxed(),
            Err(failure) => return std::future::ready(Ok((self.1)(failure).into_http())).boxed(),
        };
        if kind != CallKind::Pipeline {
            request = request.map(|body| GrpcBody::new(MeteredBody::new(body, permit.for_request())));
        }
        let response = if permit.wait.is_zero() {
            Either::Left(self.0.call(request))
        } else {
            // The call starts only after the wait, so that it takes no slot that other callers could use.
            let mut service = self.0.clone();
            Either::Right(sleep(permit.wait).then(move |()| service.call(request)).boxed())
        };
        response.map(|response| Ok(response?.map(|body| GrpcBody::new(MeteredBody::new(body, permit))))).boxed()
    }
}

/// A body whose bytes count towards the quota of its caller.
struct MeteredBody<B> {
    body: B,
    permit: CallPermit,
    pause: Option<Pin<Box<Sleep>>>,
}

impl<B> MeteredBody<B> {
    const fn new(body: B, permit: CallPermit) -> Self {
        Self { body, permit, pause: None }
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for MeteredBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let this = self.get_mut();
        while let Some(pause) = &mut this.pause {
            ready!(pause.as_mut().poll(cx));
            this.pause = this.permit.resume().map(|step| Box::pin(sleep(step)));
        }
        let frame = ready!(Pin::new(&mut this.body).poll_frame(cx));
        match frame.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref()) {
            Some(data) => this.pause = this.permit.transferred(data.len()).map(|step| Box::pin(sleep(step))),
            // The client may send its next request before this body is dropped.
            None => this.permit.finish(),
        }
        if this.body.is_end_stream() {
            this.permit.finish();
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
