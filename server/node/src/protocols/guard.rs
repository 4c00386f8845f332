//! Checks who sends a request, and whether this caller may send it.
//!
//! [`check`] handles every request of the ports for clients and for HTTP, before anything else sees it. Handlers get the
//! [`Caller`] from the extensions of the request.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use axum::extract::{Request, State};
use axum::http::header::{AUTHORIZATION, CONTENT_TYPE, WWW_AUTHENTICATE};
use axum::http::{Extensions, HeaderValue, Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use mainstay_proto::v1::ErrorDetail;
use mainstay_status::format::text::unbase64;
use prost::Message;
use prost_types::FileDescriptorSet;
use tonic::Status;

use super::http::same_site::CONSOLE_HEADER;
use super::http::{Route, openapi};
use super::native::status;
use crate::access::{AccessGate, Action, Caller, Credential, unauthenticated};
use crate::net::Connection;
use crate::service::{Code, Failure, Service};

/// The HTTP paths that an entry of the audit log can contain, besides those of a [`Route`].
const PATHS: [&str; 7] =
    ["/metrics", "/v1/cluster", "/v1/trend", "/v1/events", "/v1/backups", "/v1/switchover", "/v1/traffic"];

/// The paths of all gRPC calls.
static CALLS: LazyLock<BTreeSet<String>> = LazyLock::new(|| {
    let sets = [mainstay_proto::DESCRIPTORS, mainstay_proto::etcd::DESCRIPTORS];
    let files: Vec<_> =
        sets.into_iter().flat_map(|set| FileDescriptorSet::decode(set).unwrap_or_default().file).collect();
    let services = files.iter().flat_map(|f| f.service.iter().map(|s| (f.package(), s)));
    let calls = services.flat_map(|(package, service)| {
        service.method.iter().map(move |m| format!("/{package}.{}/{}", service.name(), m.name()))
    });
    calls.collect()
});

/// Whether this is the path of a call of Mainstay's or etcd's API.
pub(super) fn is_call(path: &str) -> bool {
    CALLS.contains(path)
}

/// Returns the name of a request for the log. It contains nothing that the caller can choose freely: a path can contain a
/// key, and many different paths would use up the limit for refusals.
pub(super) fn route(path: &str) -> &'static str {
    if let Some(call) = CALLS.get(path) {
        return call.trim_start_matches("/mainstay.v1.");
    }
    let of_keys = Route::find(&Method::GET, path).map(Route::name);
    of_keys.or_else(|| PATHS.into_iter().find(|known| path == *known)).unwrap_or("other")
}

/// Returns the action of a request, or `None` if everybody may send it.
///
/// Requests that are not listed are reserved for administrators. So a new one is safe until it gets its own line.
fn action(method: &Method, path: &str) -> Option<Action> {
    if let Some(route) = Route::find(method, path) {
        return Some(route.rules.action);
    }
    let reads = matches!(*method, Method::GET | Method::HEAD);
    Some(match path {
        // For load balancers, supervisors, and clients that look for the primary.
        "/livez" | "/readyz" | "/primary" | "/replica" | "/mainstay.v1.Kv/FindPrimary" => return None,
        "/grpc.health.v1.Health/Check" | "/grpc.health.v1.Health/Watch" => return None,
        // The handler checks the secret of the invitation.
        super::links::ACCEPT => return None,
        "/mainstay.v1.Links/Follow" => Action::Follow,
        "/mainstay.v1.Links/ListLinks" => Action::Observe,
        // The page itself contains no data. It asks for a token if the requests below need one.
        "/" | "/console.css" | "/console.js" if reads => return None,
        // The document is the same for every node of a release.
        openapi::PATH if reads => return None,
        // These are pages of the manual, and a link cannot send a token.
        _ if reads && path.starts_with("/runbooks/") => return None,
        "/v1/cluster" | "/v1/trend" | "/v1/events" | "/v1/backups" if reads => Action::Observe,
        "/v1/backups" => Action::Backup,
        "/metrics" | "/mainstay.v1.Admin/Status" | "/mainstay.v1.Admin/Diagnose" => Action::Observe,
        "/mainstay.v1.Kv/Get" | "/mainstay.v1.Kv/Scan" | "/mainstay.v1.Kv/Watch" | "/mainstay.v1.Kv/History" => {
            Action::Read
        }
        // The handler accepts only nodes, and then checks the request in it like any other.
        super::forward::PATH => Action::Observe,
        // The handlers also check the keys.
        "/v1/traffic" | "/mainstay.v1.Kv/Usage" | "/mainstay.v1.Admin/Traffic" => Action::Read,
        // The pipeline also checks each of its requests.
        "/mainstay.v1.Kv/Pipeline" => Action::Read,
        "/mainstay.v1.Kv/Write"
        | "/mainstay.v1.Kv/GrantLease"
        | "/mainstay.v1.Kv/KeepLeaseAlive"
        | "/mainstay.v1.Kv/RevokeLease" => Action::Write,
        "/mainstay.v1.Admin/CreateBackup" | "/mainstay.v1.Admin/WaitArchived" | "/mainstay.v1.Admin/RecordDrill" => {
            Action::Backup
        }
        _ => Action::Administer,
    })
}

/// Executes a request only if its caller may send it. Records administrative actions and refusals in the audit log.
pub async fn check(State(gate): State<AccessGate>, mut request: Request, next: Next) -> Response {
    let is_grpc = request.headers().get(CONTENT_TYPE).is_some_and(|t| t.as_bytes().starts_with(b"application/grpc"));
    if is_grpc && request.uri().path().starts_with("/mainstay.v1.") && !is_call(request.uri().path()) {
        return Status::unimplemented("this release does not know the call").into_http();
    }
    // A rolling restart must end at the first node that serves nobody.
    if request.uri().path() == "/readyz"
        && let Err(closed) = gate.check_open()
    {
        return (StatusCode::SERVICE_UNAVAILABLE, format!("{closed}\n")).into_response();
    }
    let changes = !matches!(*request.method(), Method::GET | Method::HEAD);
    let route = route(request.uri().path());
    let credentials = request.headers().get(AUTHORIZATION).map(credentials);
    let connection = request.extensions().get::<Connection>();
    let Some(action) = action(request.method(), request.uri().path()) else {
        // The port for clients has stricter limits for callers that it does not know.
        let credential = credentials
            .map_or(Credential::None, |c| c.map_or(Credential::Malformed, |login| Credential::Token(login.password)));
        let caller = gate.authenticate(credential, connection, route);
        if is_grpc && caller.find_permissions().is_ok() {
            request.extensions_mut().insert(caller);
        }
        return next.run(request).await;
    };
    gate.until_users_are_known(action).await;
    let credential = match credentials {
        Some(Some(Login { user, password })) => {
            Box::pin(gate.log_in(&user, &password, connection)).await.map(Credential::Token)
        }
        Some(None) => Ok(Credential::Malformed),
        None => Ok(Credential::None),
    };
    let caller = match credential.and_then(|credential| gate.enter(credential, connection, route, action)) {
        Ok(caller) => caller,
        Err(failure) if is_grpc => return status(failure).into_http(),
        // The console has its own form for a token.
        Err(failure) if request.headers().contains_key(CONSOLE_HEADER) => return failure.into_response(),
        Err(failure) => return refuse(&failure),
    };
    request.extensions_mut().insert(caller.clone());
    let response = next.run(request).await;
    if changes && action.is_audited() {
        caller.record(&result(&response));
    }
    response
}

/// Refuses other nodes while this one [keeps its data closed](AccessGate::check_open), because any local user can start a node that
/// joins. A cluster that has other members already goes on replicating.
pub async fn check_peer(
    State((gate, service)): State<(AccessGate, Service)>,
    request: Request,
    next: Next,
) -> Response {
    let is_alone = || service.cluster().configuration.as_ref().is_none_or(|c| c.rule.members.len() == 1);
    match gate.check_open() {
        Err(failure) if is_alone() => status(failure).into_http(),
        _ => next.run(request).await,
    }
}

/// Tells a gRPC client that has connected to the HTTP port, in a form that it understands.
pub async fn refuse_grpc(request: Request, next: Next) -> Response {
    if request.uri().path().starts_with("/mainstay.v1.") {
        return Status::unimplemented("this is the HTTP port; use the port for clients, 7400 by default").into_http();
    }
    next.run(request).await
}

/// Returns the response to a refused HTTP request.
fn refuse(failure: &Failure) -> Response {
    // A browser then asks for a name and a password.
    let how = "Basic realm=\"Mainstay: use a name and its password, or a token as the password\"";
    let challenge = (failure.code == Code::Unauthenticated).then_some([(WWW_AUTHENTICATE, how)]);
    (challenge, failure.clone()).into_response()
}

/// Returns the caller of a request.
///
/// # Errors
/// The request did not pass [`check`], which is a bug. It must not be executed.
pub fn caller(extensions: &Extensions) -> Result<Caller, Failure> {
    extensions.get::<Caller>().cloned().ok_or_else(|| unauthenticated("the node has not checked this request"))
}

struct Login {
    user: String,
    password: Vec<u8>,
}

/// Returns the name and the password in the header `authorization`. A bearer token is a password without a name.
fn credentials(value: &HeaderValue) -> Option<Login> {
    let value = value.to_str().ok()?;
    if let Some(token) = value.strip_prefix("Bearer ") {
        return Some(Login { user: String::new(), password: token.as_bytes().to_vec() });
    }
    let login = unbase64(value.strip_prefix("Basic ")?.trim())?;
    let colon = login.iter().position(|byte| *byte == b':')?;
    Some(Login { user: String::from_utf8_lossy(&login[..colon]).into_owned(), password: login[colon + 1..].to_vec() })
}

/// Returns the result of an action for the audit log.
fn result(response: &Response) -> String {
    let code = |s: Status| ErrorDetail::decode(s.details()).map(|d| d.code).unwrap_or_default();
    match Status::from_header_map(response.headers()) {
        Some(status) if status.code() != tonic::Code::Ok => code(status),
        None if !response.status().is_success() => response.status().as_u16().to_string(),
        _ => "ok".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_a_bearer_token_or_a_password() {
        let found = |text: &'static str| credentials(&HeaderValue::from_static(text)).map(|login| login.password);
        assert_eq!(found("Bearer secret"), Some(b"secret".to_vec()));
        assert_eq!(found("Basic OnNlY3JldA=="), Some(b"secret".to_vec()));
        assert_eq!(found("Basic YW55OnNlY3JldA=="), Some(b"secret".to_vec()));
        for bad in ["secret", "Basic !", "Basic c2VjcmV0", "Basic", "Digest secret"] {
            assert_eq!(found(bad), None, "{bad}");
        }
    }

    #[test]
    fn unknown_requests_are_for_administrators() {
        for path in ["/mainstay.v1.Admin/SomethingNew", "/v1/new", "/mainstay.v1.Users/CreateToken", "//metrics", ""] {
            assert_eq!(action(&Method::GET, path), Some(Action::Administer), "{path}");
        }
        assert_eq!(action(&Method::POST, "/"), Some(Action::Administer));
        let of_runbook = [Method::GET, Method::POST].map(|method| action(&method, "/runbooks/no-primary"));
        assert_eq!(of_runbook, [None, Some(Action::Administer)]);
    }

    #[test]
    fn a_caller_cannot_choose_what_the_log_contains() {
        for (path, expected) in [
            ("/mainstay.v1.Kv/Get", "Kv/Get"),
            ("/mainstay.v1.Users/CreateToken", "Users/CreateToken"),
            ("/mainstay.v1.Kv/Secret", "other"),
            ("/metrics", "/metrics"),
            ("/metrics/secret", "other"),
            ("/v1/kv/secret", "/v1/kv/"),
            ("//v1/kv/secret", "other"),
        ] {
            assert_eq!(route(path), expected, "{path}");
        }
    }
}
