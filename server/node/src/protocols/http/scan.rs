//! `GET /v1/scan`: a range of keys as JSON, one page for each request.
//!
//! A page contains the request for the next one. That names the LSN of the first page, so all pages show the same moment.

use axum::Extension;
use axum::extract::State;
use axum::http::Uri;
use axum::response::{IntoResponse, Response};
use mainstay_engine::{KeyBound, KeyRange, Lsn};
use serde_json::json;

use super::query::QueryParameters;
use super::{LSN, conditions, json};
use crate::access::{Action, Caller, KeyScope};
use crate::admin::Node;
use crate::net::{Connection, ReplyBudget};
use crate::service::{Entry, Failure, ReadOptions, ScanRange, ScannedRange};

pub(super) const PATH: &str = "/v1/scan";
const PARAMETERS: [&str; 11] =
    ["prefix", "start", "end", "limit", "reverse", "keys_only", "lsn", "transaction", "stale", "max_lag", "settled"];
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

impl Page {
    /// Returns the part of the range whose keys are all on this page.
    fn covered(&self, range: &ScanRange) -> ScannedRange {
        let mut covered = range.keys.clone();
        match self.entries.last().filter(|_| self.has_more) {
            None => {}
            Some(last) if range.reverse => covered.start = last.key.to_vec(),
            Some(last) => covered.end = KeyBound::Key([&last.key[..], &[0]].concat()),
        }
        ScannedRange { range: covered, lsn: self.lsn, keys: self.entries.len() as u64 }
    }
}

pub(super) async fn scan(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    Extension(connection): Extension<Connection>,
    uri: Uri,
) -> Result<Response, Failure> {
    let mut query = QueryParameters::new(&uri, &PARAMETERS)?;
    let range = range(&query)?;
    caller.authorize(Action::Read, [KeyScope::Range(range.keys.borrowed())])?;
    // Every scan has the acknowledged writes of all keys, so it needs no time for that.
    let at = ReadOptions { time: None, ..query.read_at()? };
    let is_transaction = query.switch("transaction")?;
    let mut page = page(&node, &caller, &range, at).await?;
    // A transaction that takes the only job of a queue must not conflict with the next job.
    page.has_more |= is_transaction && page.entries.len() as u64 == range.limit;
    // Nothing comes before the empty key, and as the end of the next page it would mean the end of the keyspace.
    page.has_more &= !(range.reverse && page.entries.last().is_some_and(|last| last.key.is_empty()));
    if page.bytes > ReplyBudget::SMALL {
        node.service.answers().until_few().await;
    }
    let mut answer = json!({ "lsn": page.lsn.0 });
    let covered = page.covered(&range);
    if is_transaction {
        answer["conditions"] = json!([conditions::of_range(&covered)]);
    }
    if page.has_more {
        match range.reverse {
            true => query.set("end", covered.range.start),
            false => query.set("start", covered.range.end.into_encoded()),
        }
        query.set("lsn", page.lsn.0.to_string().into_bytes());
        answer["next_page"] = format!("{PATH}?{query}").into();
    }
    let line = json::line_with_entries(&page.entries, range.keys_only, &answer);
    Ok(([(LSN, page.lsn.0)], json::respond_with_line(&node.service, &connection, line)).into_response())
}

/// Returns the keys that have the prefix and lie between the start and the end.
fn range(query: &QueryParameters) -> Result<ScanRange, Failure> {
    let limit = query.number("limit")?.unwrap_or(ENTRIES);
    if !(1..=ENTRIES_MAX).contains(&limit) {
        let text = format!("limit must be between 1 and {ENTRIES_MAX}; next_page in the answer leads to more");
        return Err(Failure::limit_exceeded(text));
    }
    let key = |name| query.bytes(name).unwrap_or_default();
    let with_prefix = KeyRange::prefix(key("prefix"));
    let start = key("start").to_vec().max(with_prefix.start);
    let end = KeyBound::decode(key("end").to_vec()).min(with_prefix.end);
    // A transaction sends the range back as a condition, which must not end before its start.
    let end = end.map(|end| end.max(start.clone()));
    Ok(ScanRange {
        keys: KeyRange { start, end },
        limit,
        reverse: query.switch("reverse")?,
        keys_only: query.switch("keys_only")?,
    })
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
            if entry.value.len() > ReplyBudget::SMALL {
                entry.value = bytes::Bytes::copy_from_slice(&entry.value);
            }
            page.entries.push(entry);
        }
    }
    Ok(page)
}
