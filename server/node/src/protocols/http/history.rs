//! `GET /v1/history`: the changes of a key, or of all keys with a prefix, from new to old.

use axum::Extension;
use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;
use mainstay_engine::KeyRange;
use serde_json::{Map, Value, json};

use super::json::{field, respond};
use super::query::QueryParameters;
use crate::access::{Action, Caller, KeyScope};
use crate::admin::Node;
use crate::net::Connection;
use crate::service::{Failure, HistoryQuery, KeyChange};

/// Default and maximum number of changes in a response.
const CHANGES: u32 = 100;
const CHANGES_MAX: u32 = 1000;

pub(super) async fn history(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    Extension(connection): Extension<Connection>,
    uri: Uri,
) -> Result<Response, Failure> {
    let query = QueryParameters::new(&uri, &["key", "prefix", "limit"])?;
    let range = match (query.bytes("key"), query.bytes("prefix")) {
        (Some(key), None) => KeyRange::only(key),
        (None, Some(prefix)) => KeyRange::prefix(prefix),
        _ => return Err(Failure::bad("the history needs either key or prefix; an empty prefix means all keys")),
    };
    let limit = query.number("limit")?.unwrap_or(CHANGES);
    if !(1..=CHANGES_MAX).contains(&limit) {
        return Err(Failure::limit_exceeded(format!("limit must be between 1 and {CHANGES_MAX}")));
    }
    caller.authorize(Action::Read, [KeyScope::Range(range.borrowed())])?;
    let found = node
        .service
        .history(caller.request_sender(), range.borrowed(), HistoryQuery { limit, ..HistoryQuery::default() })
        .await?;
    let mut answer = json!({ "more": found.more, "complete_since_us": found.complete_since.map(|ts| ts.0) });
    answer["changes"] = found.changes.iter().map(change).collect();
    Ok(respond(&node.service, &connection, &answer))
}

fn change(c: &KeyChange) -> Value {
    let kind = if c.value.is_some() { "put" } else { "delete" };
    let mut fields = Map::from_iter([field("key", &c.key)]);
    fields.insert("lsn".to_owned(), c.lsn.0.into());
    fields.insert("time_us".to_owned(), c.ts.map(|ts| ts.0).into());
    fields.insert("change".to_owned(), kind.into());
    if let Some(value) = &c.value {
        fields.extend([field("value", value), ("value_bytes".to_owned(), c.value_bytes.into())]);
    }
    fields.into()
}
