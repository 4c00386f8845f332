//! Combines the busiest keys and the slow requests of several nodes, for `mainstay top` and the console.

use std::collections::BTreeMap;

use mainstay_proto::v1::{BusyCaller, BusyKey, Rates, SlowRequest, TrafficResponse};
use serde_json::{Value, json};

use crate::usage::{Field, with_fields};

/// Maximum number of callers of a key.
const CALLERS_MAX: usize = 5;
/// A share is one of at least this much, so that the only write of a quiet cluster does not come before its hot reads.
const TOTAL_MIN: Rates = Rates { reads: 100.0, writes: 100.0, bytes: 100_000.0 };
/// A slow request of this age counts half as much as a new one, in milliseconds.
const HALF_AGE_MS: u64 = 10_000;

fn sum(a: Option<Rates>, b: Option<Rates>) -> Option<Rates> {
    let (a, b) = (a.unwrap_or_default(), b.unwrap_or_default());
    Some(Rates { reads: a.reads + b.reads, writes: a.writes + b.writes, bytes: a.bytes + b.bytes })
}

/// Sorts by the largest share that each item has of the reads, the writes or the bytes.
fn rank<T>(items: &mut [T], rates: impl Fn(&T) -> Option<Rates>) {
    let total = items.iter().map(&rates).fold(Some(TOTAL_MIN), sum).unwrap_or_default();
    let share = |item: &T| {
        let own = rates(item).unwrap_or_default();
        (own.reads / total.reads).max(own.writes / total.writes).max(own.bytes / total.bytes)
    };
    items.sort_by(|a, b| share(b).total_cmp(&share(a)));
}

/// Adds up the callers that differ only in their port, and keeps the busiest.
fn merge_callers(callers: Vec<BusyCaller>) -> Vec<BusyCaller> {
    let mut all = BTreeMap::<_, BusyCaller>::new();
    for caller in callers {
        let host = caller.address.rsplit_once(':').map_or("", |(host, _)| host).to_owned();
        let known = all.entry((caller.user.clone(), host)).or_default();
        *known = BusyCaller { rates: sum(known.rates, caller.rates), ..caller };
    }
    let mut all: Vec<_> = all.into_values().collect();
    rank(&mut all, |caller| caller.rates);
    all.truncate(CALLERS_MAX);
    all
}

/// Puts the slowest first. Older requests count less, and so does each further one of a kind: one stall makes many writes slow.
fn rank_slow(mut requests: Vec<SlowRequest>) -> Vec<SlowRequest> {
    let weight = |r: &SlowRequest| r.duration_us as f64 / r.age_ms.saturating_add(HALF_AGE_MS) as f64;
    requests.sort_by(|a, b| weight(b).total_cmp(&weight(a)));
    let mut counts = BTreeMap::<String, f64>::new();
    let mut weighted = Vec::from_iter(requests.into_iter().map(|request| {
        let place = counts.entry(request.operation.clone()).or_default();
        *place += 1.0;
        (weight(&request) / place.powi(2), request)
    }));
    weighted.sort_by(|a, b| b.0.total_cmp(&a.0));
    weighted.into_iter().map(|(_, request)| request).collect()
}

/// Adds up the entries with the same name, and puts the busiest keys and the slowest requests first.
pub fn merge(nodes: impl IntoIterator<Item = TrafficResponse>) -> TrafficResponse {
    let (mut keys, mut slow_requests) = (BTreeMap::<_, BusyKey>::new(), Vec::new());
    for node in nodes {
        slow_requests.extend(node.slow_requests);
        for BusyKey { name, is_prefix, rates, callers } in node.busiest {
            let known = keys.entry((name.clone(), is_prefix)).or_insert_with(|| BusyKey {
                name,
                is_prefix,
                ..Default::default()
            });
            known.rates = sum(known.rates, rates);
            known.callers.extend(callers);
        }
    }
    let mut busiest: Vec<_> =
        keys.into_values().map(|key| BusyKey { callers: merge_callers(key.callers), ..key }).collect();
    rank(&mut busiest, |key| key.rates);
    TrafficResponse { busiest, slow_requests: rank_slow(slow_requests) }
}

/// Returns the JSON of the traffic. `missing` has the addresses of the nodes that did not report theirs.
pub fn json(traffic: &TrafficResponse, missing: &[String], field: impl Field) -> Value {
    let text = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    let with_rates = |value: Value, rates: Option<Rates>| {
        let Rates { reads, writes, bytes } = rates.unwrap_or_default();
        let rates = [("reads", reads), ("writes", writes), ("bytes", bytes)];
        with_fields(
            value,
            rates.map(|(name, rate)| (format!("{name}_per_second"), json!((rate * 10.0).round() / 10.0))),
        )
    };
    let busiest = traffic.busiest.iter().map(|key| {
        let callers = key
            .callers
            .iter()
            .map(|c| with_rates(json!({ "user": text(&c.user), "address": text(&c.address) }), c.rates));
        let value = json!({ "is_prefix": key.is_prefix, "callers": Vec::from_iter(callers) });
        with_fields(with_rates(value, key.rates), [field("name", &key.name)])
    });
    let slow = traffic.slow_requests.iter().map(|r| {
        let value = json!({
            "node": r.node_id, "time_us": r.time_us, "user": text(&r.user), "address": text(&r.address), "operation": r.operation,
            "more_keys": r.more_keys, "duration_us": r.duration_us, "skipped": r.skipped, "returned": r.returned, "error": text(&r.error),
        });
        with_fields(value, [field("key", &r.key)].into_iter().chain(r.end.as_ref().map(|end| field("end", end))))
    });
    json!({ "busiest": Vec::from_iter(busiest), "slow_requests": Vec::from_iter(slow), "missing": missing })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_busiest_key_by_each_figure_comes_before_the_rest_of_all_nodes() {
        let key = |name: &'static str, address: &str, [reads, writes, bytes]: [f64; 3]| {
            let rates = Some(Rates { reads, writes, bytes });
            let callers = vec![BusyCaller { user: String::new(), address: address.to_owned(), rates }];
            BusyKey { name: name.into(), is_prefix: false, rates, callers }
        };
        let slow = |duration_us, age_ms| SlowRequest { duration_us, age_ms, ..Default::default() };
        let first = vec![
            key("read", "a:1", [3e3, 0.0, 0.0]),
            key("read", "b:1", [4e3, 0.0, 0.0]),
            key("second", "a:1", [5e3, 0.0, 0.0]),
        ];
        let second = vec![
            key("read", "a:2", [3e3, 0.0, 0.0]),
            key("large", "a:1", [0.0, 1.0, 9e6]),
            key("rare", "a:1", [0.0, 2.0, 9.0]),
        ];
        let merged = merge([
            TrafficResponse { busiest: first, slow_requests: vec![slow(12_000, 0), slow(3_000_000, 86_400_000)] },
            TrafficResponse { busiest: second, slow_requests: vec![slow(2_000_000, 120_000)] },
        ]);
        assert!(merged.busiest.iter().map(|key| &key.name).eq(["large", "read", "second", "rare"]), "{merged:?}");
        assert!(
            merged.busiest[1]
                .callers
                .iter()
                .map(|c| (&*c.address, c.rates.unwrap().reads))
                .eq([("a:2", 6e3), ("b:1", 4e3)])
        );
        assert!(merged.slow_requests.iter().map(|r| r.duration_us).eq([2_000_000, 12_000, 3_000_000]));
        let scan = SlowRequest { operation: "scan".into(), ..slow(20_000, 0) };
        let slow_requests = vec![slow(34_000, 0), slow(33_000, 0), slow(32_000, 0), scan.clone()];
        assert_eq!(merge([TrafficResponse { busiest: Vec::new(), slow_requests }]).slow_requests[1], scan);
    }
}
