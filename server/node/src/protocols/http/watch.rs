//! `GET /v1/watch`: committed changes as server-sent events. Each node serves them from its own log.
//!
//! The ID of an event is `TIMELINE/LSN/HISTORY`. Clients store it and send it back to any node, so all releases must understand it.

use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use axum::http::{HeaderMap, HeaderName, Uri};
use axum::response::{IntoResponse, Response};
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt};
use mainstay_engine::{KeyRange, Lsn, TimelineId};
use mainstay_status::format::text::{hex, unhex};
use serde_json::{Map, Value, json};
use tokio_util::sync::CancellationToken;

use super::failure::ErrorBody;
use super::json::{field, line};
use super::query::QueryParameters;
use crate::access::{Action, Caller, KeyScope};
use crate::admin::Node;
use crate::metrics::RequestKind;
use crate::net::Connection;
use crate::service::watch::WatchPosition;
use crate::service::{ChangeOperation, Failure, RecordChange, Service};

/// Maximum silence of a stream. Clients leave a node that is silent for much longer, because it may be frozen.
const HEARTBEAT: Duration = Duration::from_secs(1);
/// How long a node with old data waits for news from the cluster. Its clients lose nothing if they go to another node.
const CUT_OFF_PATIENCE: Duration = Duration::from_millis(500);
const LAST_EVENT_ID: &str = "last-event-id";
/// Without this header, nginx would hold events back.
const PROXY_BUFFERING: HeaderName = HeaderName::from_static("x-accel-buffering");

/// In the extensions of a request: canceled when the node stops.
#[derive(Clone, Debug)]
pub(super) struct NodeEnd(pub(super) CancellationToken);

pub(super) async fn watch(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    Extension(connection): Extension<Connection>,
    Extension(NodeEnd(end)): Extension<NodeEnd>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, Failure> {
    let query = QueryParameters::new(&uri, &["key", "prefix", "after", "stale"])?;
    let range = match (query.bytes("key"), query.bytes("prefix")) {
        (Some(key), None) => KeyRange::only(key),
        (None, Some(prefix)) => KeyRange::prefix(prefix),
        _ => return Err(Failure::bad("a watch needs either key or prefix; an empty prefix means all keys")),
    };
    let prefix = range.start.clone();
    caller.authorize(Action::Read, [KeyScope::Prefix(&prefix)])?;
    let after = start(&query, &headers)?;
    let accepts_stale = query.switch("stale")?;
    let service = node.service.clone();
    let started = async {
        if !accepts_stale {
            service.check_contact(CUT_OFF_PATIENCE).await?;
        }
        service.watch_after(after, range).await
    };
    let changes = service.counted(RequestKind::Watch, started).await?.boxed();
    let cut_off = match accepts_stale {
        true => pending().boxed(),
        false => service.clone().until_cut_off(CUT_OFF_PATIENCE).boxed(),
    };
    let events = EventStream { service, caller, connection, prefix, changes, cut_off, end };
    let headers = [
        (CONTENT_TYPE, "text/event-stream"),
        (CACHE_CONTROL, "no-store"),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (PROXY_BUFFERING, "no"),
    ];
    Ok((headers, events.into_body()).into_response())
}

/// Returns where a watch starts. The header wins, because a browser that connects again repeats its first URL.
fn start(query: &QueryParameters, headers: &HeaderMap) -> Result<Option<WatchPosition>, Failure> {
    let after = query.number("after")?.map(|lsn| WatchPosition { timeline: None, lsn: Lsn(lsn), seen: Vec::new() });
    let Some(id) = headers.get(LAST_EVENT_ID).filter(|id| !id.is_empty()) else { return Ok(after) };
    let malformed = || Failure::bad("last-event-id is malformed; pass the id of an event as it was received");
    id.to_str().ok().and_then(parse_id).map(Some).ok_or_else(malformed)
}

fn parse_id(id: &str) -> Option<WatchPosition> {
    let (timeline, rest) = id.split_once('/')?;
    let (lsn, seen) = rest.split_once('/')?;
    let timeline = TimelineId(u64::from_str_radix(timeline, 16).ok()?);
    Some(WatchPosition { timeline: Some(timeline), lsn: Lsn(lsn.parse().ok()?), seen: unhex(seen)? })
}

struct EventStream {
    service: Service,
    caller: Caller,
    connection: Connection,
    /// What the caller must be allowed to read.
    prefix: Vec<u8>,
    changes: BoxStream<'static, Result<RecordChange, Failure>>,
    cut_off: BoxFuture<'static, Failure>,
    end: CancellationToken,
}

impl EventStream {
    /// Returns the events. The last one says why the stream ends.
    fn into_body(self) -> Body {
        Body::from_stream(stream::unfold(Some(self), async |events| {
            let mut events = events?;
            let (text, is_last) = match events.next().await {
                Ok(text) => (text, false),
                Err(failure) => (format!("event: failure\ndata: {}\n", ErrorBody::from(failure).line()).into(), true),
            };
            let text = events.service.streams().send(text.into(), &events.connection);
            Some((Ok::<_, Infallible>(text), (!is_last).then_some(events)))
        }))
    }

    /// Returns the next event, or a comment as a heartbeat.
    async fn next(&mut self) -> Result<Vec<u8>, Failure> {
        let stopping = || Failure::not_ready("the node is stopping");
        let change = tokio::select! {
            biased;
            () = self.end.cancelled() => return Err(stopping()),
            change = self.changes.next() => Some(change.ok_or_else(stopping)??),
            failure = &mut self.cut_off => return Err(failure),
            () = tokio::time::sleep(HEARTBEAT) => None,
        };
        // A watch ends with the permission.
        self.caller.authorize(Action::Read, [KeyScope::Prefix(&self.prefix)])?;
        match change {
            Some(change) => Ok(event(self.service.timeline()?, &change)),
            None => Ok(b":\n\n".to_vec()),
        }
    }
}

/// Returns an event. That of a write has no name, so that it reaches `onmessage` in a browser.
fn event(timeline: TimelineId, change: &RecordChange) -> Vec<u8> {
    let mut data = json!({ "lsn": change.lsn.0 });
    let name = if change.operations.is_empty() {
        "event: progress\n"
    } else {
        data["time_us"] = change.ts.0.into();
        data["is_expiry"] = change.is_expiry.into();
        data["operations"] = change.operations.iter().map(operation).collect();
        ""
    };
    let seen = change.seen.map(|seen| hex(&seen.encode())).unwrap_or_default();
    let head = format!("{name}id: {timeline}/{}/{seen}\ndata: ", change.lsn.0);
    [head.as_bytes(), &line(&data), b"\n"].concat()
}

fn operation(operation: &ChangeOperation) -> Value {
    let mut fields = Map::new();
    let name = match operation {
        ChangeOperation::Put(key, value) => {
            fields.extend([field("key", key), field("value", &value.data)]);
            fields.extend(value.expiry.map(|expiry| ("expiry_us".to_owned(), expiry.0.into())));
            "put"
        }
        ChangeOperation::Delete(key) => {
            fields.extend([field("key", key)]);
            "delete"
        }
        ChangeOperation::DeleteRange(range) => {
            fields.extend([field("start", &range.start), field("end", range.end.encoded())]);
            "delete_range"
        }
    };
    fields.insert("op".to_owned(), name.into());
    fields.into()
}
