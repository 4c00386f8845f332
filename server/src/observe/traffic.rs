//! The tables of `mainstay top` that contain keys: the busiest keys, and the slow requests.

use mainstay_client::{BusyKey, Client, Error, Rates, SlowRequest, TrafficResponse};
use mainstay_engine::{KeyBound, KeyRange};
use mainstay_proto::typed::Role;
use mainstay_status::EndpointResponse;
use mainstay_status::format::size::{bytes, millis};
use mainstay_status::format::text::escaped;

use crate::output;
use crate::terminal::{Line, Span, Tone};

/// A key is not shortened to fewer characters.
const KEY_WIDTH_MIN: usize = 16;
/// A row names one caller for this many columns of the screen.
const COLUMNS_PER_CALLER: usize = 60;

/// The traffic of the nodes that have reported theirs, and the addresses of the others with their errors.
#[derive(Debug, Default)]
pub(super) struct ClusterTraffic {
    /// The combined traffic, or `None` if no node has reported any.
    pub(super) merged: Option<TrafficResponse>,
    pub(super) missing: Vec<(String, Error)>,
}

/// Asks the nodes that are up and have data.
pub(super) async fn ask(client: &Client, answers: &[EndpointResponse], separator: &str) -> ClusterTraffic {
    let nodes = answers.iter().filter(|(_, answer)| answer.as_ref().is_ok_and(|status| status.role() != Role::Witness));
    let asked =
        nodes.map(|(addr, _)| async move { client.traffic(addr, separator).await.map_err(|e| (addr.clone(), e)) });
    let mut all = Vec::new();
    let mut missing = Vec::new();
    for answer in futures::future::join_all(asked).await {
        answer.map_or_else(|failed| missing.push(failed), |traffic| all.push(traffic));
    }
    ClusterTraffic { merged: (!all.is_empty()).then(|| mainstay_status::traffic::merge(all)), missing }
}

fn caller(user: &str, address: &str) -> String {
    if user.is_empty() { address.to_owned() } else { format!("{user} at {address}") }
}

fn prefix(name: &[u8]) -> String {
    if name.is_empty() { "(any key)".to_owned() } else { format!("{}…", escaped(name)) }
}

/// Returns a table and an empty line, or nothing if it has no rows. The first column takes the width that the others leave. If that is too
/// little, the columns in `optional` are left out in their order: a figure that is cut off would look like another one.
fn table(head: &[&str], optional: &[&str], rows: Vec<Vec<String>>, columns: usize) -> Vec<Line> {
    if rows.is_empty() {
        return Vec::new();
    }
    let width = |n: usize| rows.iter().map(|row| row[n].chars().count()).fold(head[n].len(), usize::max);
    let left = |shown: &[usize]| columns.saturating_sub(shown.iter().map(|n| width(*n) + 2).sum());
    let mut shown = Vec::from_iter(1..head.len());
    for name in optional {
        if left(&shown) < width(0).min(KEY_WIDTH_MIN) {
            shown.retain(|n| head[*n] != *name);
        }
    }
    let cells = |row: &Vec<String>| {
        let key = output::shortened(&row[0], left(&shown).max(KEY_WIDTH_MIN));
        [key].into_iter().chain(shown.iter().map(|n| row[*n].clone())).collect()
    };
    let table =
        output::table(&Vec::from_iter([&0].into_iter().chain(&shown).map(|n| head[*n])), rows.iter().map(cells));
    let line =
        |(i, text): (usize, &str)| vec![Span::new(if i == 0 { Tone::Quiet } else { Tone::Plain }, text.to_owned())];
    table.lines().enumerate().map(line).chain([Line::new()]).collect()
}

pub(super) fn busiest_lines(keys: &[BusyKey], columns: usize) -> Vec<Line> {
    let number = |n: f64| format!("{n:.*}", usize::from(n > 0.0 && n < 10.0));
    let row = |key: &BusyKey| {
        let name = match key {
            BusyKey { is_rest: true, .. } => "(other keys)".to_owned(),
            BusyKey { is_prefix: true, .. } => prefix(&key.name),
            _ => escaped(&key.name),
        };
        let Rates { reads, writes, read_bytes, written_bytes } = key.rates.unwrap_or_default();
        let mut callers = Vec::from_iter(key.callers.iter().map(|c| caller(&c.user, &c.address)));
        let more = callers.drain(callers.len().min((columns / COLUMNS_PER_CALLER).max(1))..).count();
        vec![
            name,
            number(reads),
            number(writes),
            bytes((read_bytes + written_bytes).round() as u64),
            callers.join(", ") + &plus(more as u64),
        ]
    };
    table(
        &["busiest keys", "reads/s", "writes/s", "bytes/s", "callers"],
        &["reads/s"],
        keys.iter().map(row).collect(),
        columns,
    )
}

fn plus(more: u64) -> String {
    if more > 0 { format!(" +{more}") } else { String::new() }
}

/// Describes a range in the shortest way.
fn range_text(range: KeyRange<&[u8]>) -> String {
    let start = range.start;
    match range.end {
        _ if range == KeyRange::all() => "all keys".to_owned(),
        _ if range == KeyRange::prefix(start).borrowed() => prefix(start),
        _ if range == KeyRange::only(start).borrowed() => escaped(start),
        KeyBound::End => format!("from {}", escaped(start)),
        KeyBound::Key(end) => format!("{} to {}", escaped(start), escaped(end)),
    }
}

pub(super) fn slow_lines(requests: &[SlowRequest], columns: usize) -> Vec<Line> {
    let row = |r: &SlowRequest| {
        let keys = match &r.end {
            None => escaped(&r.key),
            Some(end) => range_text(KeyRange::decode(&r.key, end)),
        };
        let request = format!("{} {keys}{}", r.operation, plus(r.more_keys));
        let took = millis(r.duration_us / 1000);
        let took = if r.error.is_empty() { took } else { format!("{took}, {}", r.error) };
        let ago = if r.age_ms < 120_000 { format!("{} s", r.age_ms / 1000) } else { millis(r.age_ms) };
        vec![
            request,
            took,
            caller(&r.user, &r.address),
            r.returned.to_string(),
            r.skipped.to_string(),
            ago,
            r.node_id.to_string(),
        ]
    };
    let head = ["slow requests", "took", "caller", "returned", "skipped", "ago", "node"];
    table(&head, &["node", "returned", "skipped"], requests.iter().map(row).collect(), columns)
}
