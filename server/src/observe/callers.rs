//! The table of `mainstay top` that shows which callers cause the load.

use std::collections::BTreeMap;

use mainstay_node::metrics::callers::{CallerTotals, used};
use mainstay_proto::v1::DiagnoseResponse;
use mainstay_status::format::size;

use crate::output;
use crate::terminal::{Line, Span, Tone};

/// Maximum number of callers on the screen.
pub(super) const ROWS_MAX: usize = 8;

/// The counters of the callers, by node.
pub(super) type Counters = BTreeMap<u64, BTreeMap<String, CallerTotals>>;

pub(super) fn counters(nodes: &[DiagnoseResponse]) -> Counters {
    nodes.iter().filter_map(|node| Some((node.status.as_ref()?.node_id, used(&node.metrics)))).collect()
}

/// Returns what each active caller has used in a second, on all nodes together. The caller with the largest share of the
/// requests and of the bytes is first.
pub(super) fn rates(old: &Counters, new: &Counters, seconds: f64) -> Vec<(String, CallerTotals)> {
    let mut all = BTreeMap::<String, CallerTotals>::new();
    for (node, callers) in new {
        let Some(before) = old.get(node) else { continue };
        for (name, now) in callers {
            // After a restart, a node counts from 0 again.
            let before = before.get(name).copied().filter(|b| b.requests <= now.requests).unwrap_or_default();
            let sum = all.entry(name.clone()).or_default();
            let rate = |counter: fn(&CallerTotals) -> f64| (counter(now) - counter(&before)).max(0.0) / seconds;
            sum.requests += rate(|u| u.requests);
            sum.bytes += rate(|u| u.bytes);
            sum.delayed += rate(|u| u.delayed);
            sum.refused += rate(|u| u.refused);
        }
    }
    let mut all: Vec<_> = all.into_iter().filter(|(_, used)| *used != CallerTotals::default()).collect();
    // The sums begin at 1, so that no share divides by zero.
    let requests = all.iter().fold(1.0, |sum, (_, used)| sum + used.requests);
    let bytes = all.iter().fold(1.0, |sum, (_, used)| sum + used.bytes);
    let share = |u: &CallerTotals| u.requests / requests + u.bytes / bytes;
    all.sort_by(|(_, a), (_, b)| share(b).total_cmp(&share(a)));
    all
}

/// Returns the table and an empty line, or nothing if no caller is active.
pub(super) fn lines(rates: &[(String, CallerTotals)]) -> Vec<Line> {
    if rates.is_empty() {
        return Vec::new();
    }
    let number = |n: f64| format!("{:.0}", n.ceil());
    let rows = rates.iter().map(|(name, u)| {
        vec![name.clone(), number(u.requests), size::bytes(u.bytes as u64), number(u.delayed), number(u.refused)]
    });
    let table = output::table(&["caller", "requests/s", "bytes/s", "delayed/s", "refused/s"], rows);
    let tone = |i: usize| match i.checked_sub(1).and_then(|i| rates.get(i)) {
        None => Tone::Quiet,
        Some((_, used)) if used.refused > 0.0 => Tone::Bad,
        Some(_) => Tone::Plain,
    };
    table.lines().enumerate().map(|(i, text)| vec![Span::new(tone(i), text.to_owned())]).chain([Line::new()]).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering::Relaxed;

    use mainstay_node::metrics::Metrics;
    use mainstay_proto::v1::StatusResponse;

    use super::*;

    fn node(node_id: u64, callers: &[(&str, u64, u64)]) -> DiagnoseResponse {
        let metrics = Metrics::default();
        let held = callers.iter().map(|(name, requests, bytes)| {
            let usage = metrics.callers.usage((*name).to_owned());
            usage.requests.store(*requests, Relaxed);
            usage.bytes.store(*bytes, Relaxed);
            usage
        });
        let _held: Vec<_> = held.collect();
        let status = StatusResponse { node_id, ..StatusResponse::default() };
        DiagnoseResponse {
            metrics: metrics.text(&status, None, None, &Default::default()),
            status: Some(status),
            ..Default::default()
        }
    }

    #[test]
    fn the_busiest_caller_of_all_nodes_is_first() {
        let old = counters(&[node(1, &[("idle", 9, 9), ("web", 10, 100)]), node(2, &[("web", 500, 5000)])]);
        let new = counters(&[
            node(1, &[("idle", 9, 9), ("web", 30, 300), ("nightly export", 2, 4 << 20)]),
            // It was restarted.
            node(2, &[("web", 4, 40)]),
            // It did not answer before.
            node(3, &[("web", 7000, 7000)]),
        ]);
        let lines = lines(&rates(&old, &new, 2.0));
        let words =
            |line: &Line| line.iter().flat_map(|span| span.text.split_whitespace()).collect::<Vec<_>>().join(" ");
        let rows: Vec<_> = lines.iter().skip(1).map(words).collect();
        assert_eq!(rows, ["nightly export 1 2.00 MiB 0 0", "web 12 120 B 0 0", ""]);
    }
}
