//! The tables of `mainstay top` that contain keys: the busiest keys, and the slow requests.

use mainstay_client::{BusyKey, Client, Error, SlowRequest, TrafficResponse};
use mainstay_node::service::prefix_end;
use mainstay_status::Answer;
use mainstay_status::format::size::{bytes, millis};
use mainstay_status::format::text::escaped;

use crate::output;
use crate::terminal::{Line, Tone};

/// The traffic of the nodes that have reported theirs, and the addresses of the others with their errors.
#[derive(Debug, Default)]
pub(super) struct Traffic {
    /// `None` if no node has.
    pub(super) merged: Option<TrafficResponse>,
    pub(super) missing: Vec<(String, Error)>,
}

/// Asks the nodes that are up and have data.
pub(super) async fn ask(client: &Client, answers: &[Answer], separator: &str) -> Traffic {
    let nodes = answers.iter().filter(|(_, answer)| answer.as_ref().is_ok_and(|status| status.role != "witness"));
    let asked =
        nodes.map(|(addr, _)| async move { client.traffic(addr, separator).await.map_err(|e| (addr.clone(), e)) });
    let (mut all, mut missing) = (Vec::new(), Vec::new());
    for answer in futures::future::join_all(asked).await {
        answer.map_or_else(|failed| missing.push(failed), |traffic| all.push(traffic));
    }
    Traffic { merged: (!all.is_empty()).then(|| mainstay_status::traffic::merge(all)), missing }
}

fn caller(user: &str, address: &str) -> String {
    if user.is_empty() { address.to_owned() } else { format!("{user} at {address}") }
}

fn prefix(name: &[u8]) -> String {
    if name.is_empty() { "(any key)".to_owned() } else { format!("{}…", escaped(name)) }
}

/// Shortens a text to what a screen with this many columns has left beside the figures. Its end often tells keys apart.
fn shortened(text: &str, columns: usize) -> String {
    let (chars, width) = (Vec::from_iter(text.chars()), columns.saturating_sub(60).max(26));
    if chars.len() <= width {
        return text.to_owned();
    }
    chars[..width / 2].iter().chain(&['…']).chain(&chars[chars.len() - (width - 1) / 2..]).collect()
}

/// Returns a table and an empty line, or nothing if it has no rows.
fn table(head: &[&str], rows: Vec<Vec<String>>) -> Vec<Line> {
    if rows.is_empty() {
        return Vec::new();
    }
    let table = output::table(head, rows);
    let line = |(i, text): (usize, &str)| vec![(if i == 0 { Tone::Quiet } else { Tone::Plain }, text.to_owned())];
    table.lines().enumerate().map(line).chain([Line::new()]).collect()
}

pub(super) fn busiest_lines(keys: &[BusyKey], columns: usize) -> Vec<Line> {
    let number = |n: f64| format!("{n:.*}", usize::from(n > 0.0 && n < 10.0));
    let row = |key: &BusyKey| {
        let (name, rates) =
            (if key.is_prefix { prefix(&key.name) } else { escaped(&key.name) }, key.rates.unwrap_or_default());
        let callers = Vec::from_iter(key.callers.iter().map(|c| caller(&c.user, &c.address))).join(", ");
        vec![
            shortened(&name, columns),
            number(rates.reads),
            number(rates.writes),
            bytes(rates.bytes.round() as u64),
            callers,
        ]
    };
    table(&["busiest keys", "reads/s", "writes/s", "bytes/s", "callers"], keys.iter().map(row).collect())
}

pub(super) fn slow_lines(requests: &[SlowRequest], columns: usize) -> Vec<Line> {
    let row = |r: &SlowRequest| {
        let keys = match &r.end {
            None => escaped(&r.key),
            Some(end) if end.is_empty() && r.key.is_empty() => "all keys".to_owned(),
            Some(end) if *end == prefix_end(&r.key) => prefix(&r.key),
            Some(end) if end.is_empty() => format!("from {}", escaped(&r.key)),
            Some(end) if end.strip_suffix(&[0]) == Some(&r.key) => escaped(&r.key),
            Some(end) => format!("{} to {}", escaped(&r.key), escaped(end)),
        };
        let more = if r.more_keys > 0 { format!(" +{}", r.more_keys) } else { String::new() };
        let request = shortened(&format!("{} {keys}{more}", r.operation), columns);
        let took = if r.error.is_empty() {
            millis(r.duration_us / 1000)
        } else {
            format!("{}, {}", millis(r.duration_us / 1000), r.error)
        };
        let figures = [r.returned, r.skipped].map(|n| n.to_string());
        let rest = [millis(r.age_ms), r.node_id.to_string()];
        [&[request, took, caller(&r.user, &r.address)][..], &figures, &rest].concat()
    };
    table(
        &["slow requests", "took", "caller", "returned", "skipped", "ago", "node"],
        requests.iter().map(row).collect(),
    )
}
