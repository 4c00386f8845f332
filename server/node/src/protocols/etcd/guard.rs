//! Checks who sends a call, and whether the role of this caller allows it. Handlers must also check the keys.

use axum::extract::{Request, State};
use axum::http::header::{AUTHORIZATION, CONTENT_TYPE, ORIGIN};
use axum::http::{HeaderMap, Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use tonic::Status;

use super::error::{Error, status, verbatim};
use super::{EtcdApi, forward, unsupported};
use crate::access::{Action, Caller, Credential};
use crate::net::Connection;
use crate::protocols::counted::OpenRequest;
use crate::protocols::guard::{is_call, route};
use crate::service::{Code, Failure};

/// Besides health checks, the only call that everybody may send.
pub(super) const AUTHENTICATE: &str = "/etcdserverpb.Auth/Authenticate";

/// Returns the action of a call. Calls that are not listed are reserved for administrators.
fn action(service: &str, method: &str) -> Action {
    match (service, method) {
        // The handler of a transaction checks its writes.
        ("KV", "Range" | "RangeStream" | "Txn")
        | ("Watch", _)
        | ("Lease", "LeaseTimeToLive" | "LeaseLeases")
        | ("Election", "Leader" | "Observe") => Action::Read,
        ("KV" | "Lease" | "Lock" | "Election", _) => Action::Write,
        ("Cluster", "MemberList") | ("Maintenance", "Status" | "Alarm") | ("Auth", "AuthStatus") => Action::Observe,
        _ => Action::Administer,
    }
}

/// Checks and counts a call. These are not two layers, because each layer clones all below it twice for each call.
pub(super) async fn check(State(etcd): State<EtcdApi>, request: Request, next: Next) -> Response {
    let open = OpenRequest::of_client(etcd.service(), &request);
    let response = open.run(execute_if_allowed(etcd, request, next)).await;
    open.end(&response);
    response
}

/// Executes a call only if its caller may send it. Records administrative actions and refusals in the audit log.
async fn execute_if_allowed(etcd: EtcdApi, mut request: Request, next: Next) -> Response {
    // gRPC would report an unknown path with status 200, which other clients take for success.
    let is_grpc = request.headers().get(CONTENT_TYPE).is_some_and(|t| t.as_bytes().starts_with(b"application/grpc"));
    if request.method() != Method::POST || !is_grpc {
        return (StatusCode::NOT_FOUND, "this port serves the etcd v3 API, with JSON at /v3/\n").into_response();
    }
    // A browser lets any page send a POST to this port, and always adds this header to it.
    if request.headers().contains_key(ORIGIN) {
        return Status::permission_denied("mainstay: a web page may not use the etcd API").into_http();
    }
    let path = request.uri().path();
    if path == AUTHENTICATE || path.starts_with("/grpc.health.v1.Health/") {
        // Without a caller, the call has the limits for anonymous callers.
        return next.run(request).await;
    }
    let (service, method) = path.split_once('.').and_then(|(_, call)| call.split_once('/')).unwrap_or_default();
    if let Some(refusal) = unsupported::refusal(service, method) {
        return refusal.into_http();
    }
    if !is_call(path) {
        return Status::unimplemented("mainstay: unknown service or method").into_http();
    }
    let action = action(service, method);
    etcd.gate.until_users_are_known(action).await;
    let credential = credential(request.headers());
    let has_token = credential != Credential::None;
    let connection = request.extensions().get::<Connection>();
    let refusal = |failure: Failure| {
        if failure.code != Code::Unauthenticated || has_token {
            status(failure)
        } else if connection.is_some_and(|c| c.certificate.is_some()) {
            // Another login would not help, so the operator needs the reason.
            verbatim(&failure)
        } else {
            Error::NoUser.into()
        }
    };
    let caller = match etcd.gate.enter(credential, connection, route(path), action) {
        Ok(caller) => caller,
        Err(failure) => return refusal(failure).into_http(),
    };
    if needs_primary(request.headers()) && !etcd.has_primary().await {
        return Status::from(Error::NoLeader).into_http();
    }
    let audited = action.is_audited().then(|| caller.clone());
    request.extensions_mut().insert(caller);
    // Not a layer of its own either.
    let response = forward::to_primary(etcd, request, next).await;
    if let Some(caller) = audited {
        caller.record(match Status::from_header_map(response.headers()).map(|s| s.code()) {
            None | Some(tonic::Code::Ok) => "ok",
            Some(tonic::Code::Unavailable) => Code::Indeterminate.as_str(),
            Some(_) => Code::Refused.as_str(),
        });
    }
    response
}

/// Whether a client prefers an error to a node without a primary.
pub(super) fn needs_primary(headers: &HeaderMap) -> bool {
    headers.get("hasleader").is_some_and(|value| value == "true")
}

pub(super) fn credential(headers: &HeaderMap) -> Credential {
    let value = headers.get("token").or_else(|| headers.get(AUTHORIZATION)).filter(|value| !value.is_empty());
    value.map_or(Credential::None, |value| {
        let token = value.as_bytes();
        Credential::Token(token.strip_prefix(b"Bearer ").unwrap_or(token).to_vec())
    })
}

/// Returns the caller of a request that has passed [`check`].
pub(super) fn caller<T>(request: &tonic::Request<T>) -> Result<Caller, Error> {
    Ok(crate::protocols::guard::caller(request.extensions())?)
}
