//! The JSON gateway: `POST /v3/…` for clients without gRPC, such as Patroni.
//!
//! Each request becomes a gRPC call of this node's own services. So it has the same checks, limits and forwarding.

pub(crate) mod json;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header::{AUTHORIZATION, CONTENT_TYPE, ORIGIN};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::{any, post};
use axum::{Extension, Router};
use bytes::Bytes;
use futures::{StreamExt, stream};
use prost_reflect::{DescriptorPool, MethodDescriptor};
use serde_json::json;
use tonic::codegen::Service as _;
use tonic::{Code, Status};

use super::EtcdApi;
use super::error::status;
use super::forward::{KEEP_ALIVE, WATCH};
use super::frames::{MessageReader, PREFIX_BYTES};
use super::guard::{AUTHENTICATE, credential};
use super::large::DeliveryMode;
use crate::net::{Connection, MESSAGE_BYTES_MAX};
use crate::protocols::body::receive;

/// The paths after `/v3/`, and their calls.
const CALLS: &[(&str, &str)] = &[
    ("kv/range", "/etcdserverpb.KV/Range"),
    ("kv/put", "/etcdserverpb.KV/Put"),
    ("kv/deleterange", "/etcdserverpb.KV/DeleteRange"),
    ("kv/txn", "/etcdserverpb.KV/Txn"),
    ("kv/compaction", "/etcdserverpb.KV/Compact"),
    ("watch", WATCH),
    ("lease/grant", "/etcdserverpb.Lease/LeaseGrant"),
    ("lease/keepalive", KEEP_ALIVE),
    ("lease/revoke", "/etcdserverpb.Lease/LeaseRevoke"),
    ("lease/timetolive", "/etcdserverpb.Lease/LeaseTimeToLive"),
    ("lease/leases", "/etcdserverpb.Lease/LeaseLeases"),
    ("kv/lease/revoke", "/etcdserverpb.Lease/LeaseRevoke"),
    ("kv/lease/timetolive", "/etcdserverpb.Lease/LeaseTimeToLive"),
    ("kv/lease/leases", "/etcdserverpb.Lease/LeaseLeases"),
    ("cluster/member/list", "/etcdserverpb.Cluster/MemberList"),
    ("maintenance/alarm", "/etcdserverpb.Maintenance/Alarm"),
    ("maintenance/status", "/etcdserverpb.Maintenance/Status"),
    ("maintenance/defragment", "/etcdserverpb.Maintenance/Defragment"),
    ("maintenance/hashkv", "/etcdserverpb.Maintenance/HashKV"),
    ("maintenance/transfer-leadership", "/etcdserverpb.Maintenance/MoveLeader"),
    ("auth/status", "/etcdserverpb.Auth/AuthStatus"),
    ("auth/authenticate", AUTHENTICATE),
    ("lock/lock", "/v3lockpb.Lock/Lock"),
    ("lock/unlock", "/v3lockpb.Lock/Unlock"),
    ("election/campaign", "/v3electionpb.Election/Campaign"),
    ("election/proclaim", "/v3electionpb.Election/Proclaim"),
    ("election/leader", "/v3electionpb.Election/Leader"),
    ("election/observe", "/v3electionpb.Election/Observe"),
    ("election/resign", "/v3electionpb.Election/Resign"),
];

/// Maximum size of a login in bytes. Everybody may send one.
const LOGIN_BYTES_MAX: usize = 4 << 10;
/// Maximum time for the body of a login to arrive.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(5);
const JSON: [(axum::http::HeaderName, &str); 1] = [(CONTENT_TYPE, "application/json")];

/// A gRPC call behind a path.
struct Call {
    etcd: EtcdApi,
    services: Router,
    path: &'static str,
    method: MethodDescriptor,
}

/// Returns the gateway to the gRPC `services`.
pub(super) fn router(etcd: &EtcdApi, services: &Router) -> anyhow::Result<Router> {
    let pool = DescriptorPool::decode(mainstay_proto::etcd::DESCRIPTORS)?;
    let unknown = || async { refuse(&Status::unimplemented("mainstay: this is not a POST to a supported path")) };
    let mut router = Router::new().route("/{*other}", any(unknown));
    for (route, path) in CALLS {
        let (service, name) = path.trim_start_matches('/').split_once('/').unwrap_or_default();
        let method = pool.get_service_by_name(service).and_then(|s| s.methods().find(|m| m.name() == name));
        let method = method.with_context(|| format!("the etcd API has no call {path}"))?;
        let call = Arc::new(Call { etcd: etcd.clone(), services: services.clone(), path, method });
        router = router.route(&format!("/{route}"), post(answer).fallback(unknown).with_state(call));
    }
    Ok(Router::new().nest("/v3", router.clone()).nest("/v3beta", router))
}

async fn answer(State(call): State<Arc<Call>>, Extension(from): Extension<Connection>, request: Request) -> Response {
    call.execute(from, request).await.unwrap_or_else(|status| refuse(&status))
}

impl Call {
    async fn execute(self: Arc<Self>, from: Connection, request: Request) -> Result<Response, Status> {
        let request = self.request(&from, request).await?;
        let Ok(response) = self.services.clone().call(request).await;
        let mut frames = MessageReader::of_response(response)?;
        if !self.method.is_server_streaming() {
            let frame = frames.next().await?.ok_or_else(|| Status::internal("the call has no response"))?;
            let answer = self.json("", &frame, "")?;
            return Ok((JSON, self.etcd.service().answers().send(answer, &from)).into_response());
        }
        // If a keep-alive fails, the status must say so. Clients would otherwise conclude that their lease has ended.
        let first = if self.path == KEEP_ALIVE { frames.next().await? } else { None };
        // Some clients expect exactly one message in each chunk.
        let lines = stream::iter(first.map(Ok)).chain(frames.into_stream()).map(move |frame| {
            let line = frame.and_then(|frame| self.json("{\"result\":", &frame, "}\n"));
            Ok::<_, Infallible>(self.etcd.service().streams().send(line.unwrap_or_else(|s| last_line(&s)), &from))
        });
        Ok((JSON, Body::from_stream(lines)).into_response())
    }

    async fn request(&self, from: &Connection, request: Request) -> Result<Request, Status> {
        let (head, body) = request.into_parts();
        let mut call = Request::new(Body::empty());
        *call.method_mut() = head.method;
        *call.uri_mut() = axum::http::Uri::from_static(self.path);
        call.extensions_mut().insert(from.clone());
        call.extensions_mut().insert(DeliveryMode::Whole);
        let headers = call.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        for name in [AUTHORIZATION, ORIGIN] {
            headers.extend(head.headers.get(&name).map(|value| (name.clone(), value.clone())));
        }
        for name in ["token", "hasleader"] {
            if let Some(value) = head.headers.get(format!("grpc-metadata-{name}")) {
                headers.insert(name, value.clone());
            }
        }
        let bytes_max = if self.path == AUTHENTICATE {
            LOGIN_BYTES_MAX
        } else if self.etcd.gate.authenticate(credential(headers), Some(from), self.path).find_permissions().is_ok() {
            MESSAGE_BYTES_MAX
        } else {
            // The services refuse this caller, so do not spend memory on its body.
            return Ok(call);
        };
        let arriving = receive(self.etcd.service().arrivals(), Some(from), body, bytes_max);
        let json = if self.path == AUTHENTICATE {
            let arrived = tokio::time::timeout(LOGIN_TIMEOUT, arriving).await;
            arrived.map_err(|_| Status::resource_exhausted("mainstay: the login arrived too slowly"))?
        } else {
            arriving.await
        };
        let json = json.map_err(status)?;
        let messages = json::to_grpc(&self.method, &json)?;
        *call.body_mut() = match self.path {
            // The watches continue until the client closes the connection.
            WATCH => Body::from_stream(stream::iter([Ok::<_, Infallible>(messages)]).chain(stream::pending())),
            _ => messages.into(),
        };
        Ok(call)
    }

    /// Returns a response as JSON, between two texts.
    fn json(&self, before: &str, frame: &Bytes, after: &str) -> Result<Bytes, Status> {
        let _converting = self.etcd.service().answers().count(2 * frame.len());
        let mut text = before.to_owned();
        json::write(&mut text, &self.method.output(), &frame[PREFIX_BYTES..])
            .ok_or_else(|| Status::internal("the response cannot be written as JSON"))?;
        Ok((text + after).into())
    }
}

/// Returns the response to a failed call. Clients of etcd 3.5 read `error`, and those of 3.6 read `message`.
fn refuse(status: &Status) -> Response {
    let error = json!({ "error": status.message(), "code": status.code() as i32, "message": status.message() });
    (http_status(status.code()), JSON, error.to_string()).into_response()
}

/// Returns the line with which a stream fails, also for clients of both versions.
fn last_line(status: &Status) -> Bytes {
    let code = status.code() as i32;
    let http = http_status(status.code()).as_u16();
    let error = json!({ "error": { "code": code, "grpc_code": code, "http_code": http, "message": status.message() } });
    format!("{error}\n").into()
}

const fn http_status(code: Code) -> StatusCode {
    match code {
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    }
}
