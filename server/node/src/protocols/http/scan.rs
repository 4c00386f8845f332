//! `GET /v1/scan`: a range of keys as JSON, one page for each request.
//!
//! A page contains the request for the next one. That names the LSN of the first page, so all pages show the same moment.

use axum::Extension;
use axum::extract::State;
use axum::http::header::{CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use axum::http::{HeaderValue, Uri};
use axum::response::{IntoResponse, Response};
use mainstay_engine::Lsn;
use mainstay_status::format::text::base64;
use serde_json::{Map, Value, json};

use super::LSN;
use super::query::QueryParameters;
use crate::access::{Action, Caller, KeyScope};
use crate::admin::Node;
use crate::net::{Connection, ReplyBudget};
use crate::service::{Entry, Failure, ReadOptions, ScanRange, prefix_end};

pub(super) const PATH: &str = "/v1/scan";
const PARAMETERS: [&str; 10] =
    ["prefix", "start", "end", "limit", "reverse", "keys_only", "lsn", "stale", "max_lag", "settled"];
/// Default number of entries in a page.
const ENTRIES: u64 = 1000;
const ENTRIES_MAX: u64 = 10_000;
/// Size of keys and values from which a page takes no further entry, in bytes.
const PAGE_BYTES: usize = 1 << 20;

#[derive(Default)]
struct Page {
    entries: Vec<Entry>,
    bytes: usize,
    lsn: Lsn,
    has_more: bool,
}

pub(super) async fn scan(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    Extension(connection): Extension<Connection>,
    uri: Uri,
) -> Result<Response, Failure> {
    let mut query = QueryParameters::new(&uri, &PARAMETERS)?;
    let range = range(&query)?;
    caller.authorize(Action::Read, [KeyScope::Range(&range.start, &range.end)])?;
    let page = page(&node, &caller, &range, query.read_at()?).await?;
    let answers = node.service.answers();
    if page.bytes > ReplyBudget::SMALL {
        answers.until_few().await;
    }
    let mut answer = json!({ "lsn": page.lsn.0 });
    answer["entries"] = page.entries.iter().map(|e| entry(e, range.keys_only)).collect();
    if let Some(last) = page.entries.last().filter(|_| page.has_more) {
        match range.reverse {
            true => query.set("end", last.key.to_vec()),
            false => query.set("start", [&last.key[..], &[0]].concat()),
        }
        query.set("lsn", page.lsn.0.to_string().into_bytes());
        answer["next_page"] = format!("{PATH}?{query}").into();
    }
    let headers = [
        (LSN, page.lsn.0.into()),
        (CONTENT_TYPE, HeaderValue::from_static("application/json")),
        (X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff")),
    ];
    Ok((headers, answers.send(format!("{answer}\n").into(), &connection)).into_response())
}

/// Returns the keys that have the prefix and lie between the start and the end.
fn range(query: &QueryParameters) -> Result<ScanRange, Failure> {
    let limit = query.number("limit")?.unwrap_or(ENTRIES);
    if !(1..=ENTRIES_MAX).contains(&limit) {
        let text = format!("limit must be between 1 and {ENTRIES_MAX}; next_page in the answer leads to more");
        return Err(Failure::limit_exceeded(text));
    }
    let key = |name| query.bytes(name).unwrap_or_default().to_vec();
    let start = key("start").max(key("prefix"));
    let end = [key("end"), prefix_end(&key("prefix"))].into_iter().filter(|end| !end.is_empty()).min();
    let end = end.map(|end| end.max(start.clone())).unwrap_or_default();
    Ok(ScanRange { start, end, limit, reverse: query.switch("reverse")?, keys_only: query.switch("keys_only")? })
}

async fn page(node: &Node, caller: &Caller, range: &ScanRange, at: ReadOptions) -> Result<Page, Failure> {
    // One more entry shows whether there is another page.
    let mut parts =
        node.service.scan(caller.request_sender(), ScanRange { limit: range.limit + 1, ..range.clone() }, at).await?;
    let mut page = Page::default();
    while let Some(part) = parts.recv().await {
        let part = part?;
        page.lsn = part.lsn;
        for mut entry in part.entries {
            if page.entries.len() as u64 == range.limit {
                return Ok(Page { has_more: true, ..page });
            }
            page.bytes += entry.key.len() + entry.value.len();
            if page.bytes >= PAGE_BYTES {
                page.entries.push(entry);
                return Ok(Page { has_more: true, ..page });
            }
            // The scan may have to wait for memory. Release this value from its budget, or it could wait for itself.
            entry.value = bytes::Bytes::copy_from_slice(&entry.value);
            page.entries.push(entry);
        }
    }
    Ok(page)
}

fn entry(entry: &Entry, keys_only: bool) -> Value {
    let mut fields = Map::from_iter([field("key", &entry.key), ("version".to_owned(), entry.version.0.into())]);
    fields.extend((!keys_only).then(|| field("value", &entry.value)));
    fields.extend((entry.expiry_us != 0).then(|| ("expiry_us".to_owned(), entry.expiry_us.into())));
    fields.into()
}

/// Returns a field with text, or with base64 if the bytes are not text. JSON needs six bytes for a control character.
pub(crate) fn field(name: &str, bytes: &[u8]) -> (String, Value) {
    match str::from_utf8(bytes) {
        Ok(text) if bytes.iter().all(|b| *b >= b' ' || b.is_ascii_whitespace()) => (name.to_owned(), text.into()),
        _ => (format!("{name}_base64"), base64(bytes).into()),
    }
}
