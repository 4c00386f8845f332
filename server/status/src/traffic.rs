//! Combines the busiest keys and the slow requests of several nodes, for `mainstay top` and the console.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use mainstay_proto::v1::{BusyCaller, BusyKey, Rates, SlowRequest, TrafficResponse};
use serde_json::{Value, json};

use crate::usage::{JsonFieldEncoder, with_fields};

/// Maximum number of callers of a key.
const CALLERS_MAX: usize = 5;
/// A connection keeps its port from this share of a key's load on. Smaller ones from one address are added up.
const PORT_SHARE_MIN: f64 = 0.1;
/// Minimum total for computing shares, so that the only write of a quiet cluster does not outrank its hot reads.
const TOTAL_MIN: Rates = Rates { reads: 10.0, writes: 10.0, read_bytes: 10_000.0, written_bytes: 10_000.0 };
/// A slow request of this age counts half as much as a new one, in milliseconds.
const HALF_AGE_MS: u64 = 10_000;

fn figures(rates: Option<Rates>) -> [f64; 4] {
    let Rates { reads, writes, read_bytes, written_bytes } = rates.unwrap_or_default();
    [reads, writes, read_bytes, written_bytes]
}

fn sum(a: Option<Rates>, b: Option<Rates>) -> Option<Rates> {
    let [reads, writes, read_bytes, written_bytes] = std::array::from_fn(|n| figures(a)[n] + figures(b)[n]);
    Some(Rates { reads, writes, read_bytes, written_bytes })
}

/// Returns the largest share that a part has of any figure.
fn share(part: Option<Rates>, total: Option<Rates>) -> f64 {
    // `max` ignores the result of 0 / 0.
    figures(part).into_iter().zip(figures(total)).map(|(part, total)| part / total).fold(0.0, f64::max)
}

fn rank<T>(items: &mut [T], rates: impl Fn(&T) -> Option<Rates>) {
    let total = items.iter().map(&rates).fold(Some(TOTAL_MIN), sum);
    items.sort_by(|a, b| share(rates(b), total).total_cmp(&share(rates(a), total)));
}

fn add_up(callers: impl IntoIterator<Item = BusyCaller>) -> impl Iterator<Item = BusyCaller> {
    let mut all = BTreeMap::new();
    for BusyCaller { user, address, rates } in callers {
        all.entry((user, address)).and_modify(|known| *known = sum(*known, rates)).or_insert(rates);
    }
    all.into_iter().map(|((user, address), rates)| BusyCaller { user, address, rates })
}

/// Returns the busiest callers of a key. A port must never stand for the load of other connections: it identifies a process.
fn merge_callers(callers: Vec<BusyCaller>, total: Option<Rates>) -> Vec<BusyCaller> {
    let without_small_ports = add_up(callers).map(|caller| match caller.address.parse::<SocketAddr>() {
        Ok(address) if share(caller.rates, total) < PORT_SHARE_MIN => {
            BusyCaller { address: address.ip().to_string(), ..caller }
        }
        _ => caller,
    });
    let mut all: Vec<_> = add_up(without_small_ports).collect();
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
    let mut keys = BTreeMap::<_, BusyKey>::new();
    let mut slow_requests = Vec::new();
    for node in nodes {
        slow_requests.extend(node.slow_requests);
        for BusyKey { name, is_prefix, is_rest, rates, callers } in node.busiest {
            let known = keys.entry((name.clone(), is_prefix, is_rest)).or_insert_with(|| BusyKey {
                name,
                is_prefix,
                is_rest,
                ..Default::default()
            });
            known.rates = sum(known.rates, rates);
            known.callers.extend(callers);
        }
    }
    let mut busiest: Vec<_> =
        keys.into_values().map(|key| BusyKey { callers: merge_callers(key.callers, key.rates), ..key }).collect();
    rank(&mut busiest, |key| key.rates);
    TrafficResponse { busiest, slow_requests: rank_slow(slow_requests) }
}

/// Returns the JSON of the traffic. `missing` has the addresses of the nodes that did not report theirs.
pub fn json(traffic: &TrafficResponse, missing: &[String], field: impl JsonFieldEncoder) -> Value {
    let text = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    let with_rates = |value: Value, rates: Option<Rates>| {
        let [reads, writes, read, written] = figures(rates);
        let rates = [("reads", reads), ("writes", writes), ("bytes", read + written), ("written_bytes", written)];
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
        let value = json!({ "is_prefix": key.is_prefix, "is_rest": key.is_rest, "callers": Vec::from_iter(callers) });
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

    fn key(name: &'static str, address: &str, [reads, writes, read_bytes, written_bytes]: [f64; 4]) -> BusyKey {
        let rates = Some(Rates { reads, writes, read_bytes, written_bytes });
        let callers = vec![BusyCaller { user: String::new(), address: address.to_owned(), rates }];
        BusyKey { name: name.into(), rates, callers, ..Default::default() }
    }

    fn merged(nodes: impl IntoIterator<Item = Vec<BusyKey>>) -> Vec<BusyKey> {
        merge(nodes.into_iter().map(|busiest| merge([TrafficResponse { busiest, ..Default::default() }]))).busiest
    }

    #[test]
    fn the_busiest_key_by_each_figure_comes_before_the_rest_of_all_nodes() {
        let first = vec![
            key("read", "", [4e3, 0.0, 4e5, 0.0]),
            key("second", "", [5e3, 0.0, 5e5, 0.0]),
            key("scan", "", [1.0, 0.0, 1e9, 0.0]),
        ];
        let second = vec![
            key("read", "", [4e3, 0.0, 4e5, 0.0]),
            key("large", "", [0.0, 1.0, 0.0, 3e5]),
            key("counter", "", [0.0, 50.0, 0.0, 500.0]),
        ];
        let names = Vec::from_iter(merged([first, second]).into_iter().map(|key| key.name));
        assert_eq!(names, ["scan", "large", "counter", "read", "second"]);
    }

    #[test]
    fn a_port_stands_only_for_its_own_load() {
        let short = (100..150).map(|port| key("hot", &format!("[::1]:{port}"), [0.0, 0.2, 0.0, 1.0]));
        let long = [key("hot", "[::1]:1", [0.0, 3.0, 0.0, 6e5]), key("hot", "[::1]:2", [0.0, 20.0, 0.0, 80.0])];
        let callers = merged([short.chain(long).collect()]).remove(0).callers;
        let writes = Vec::from_iter(callers.iter().map(|c| (&*c.address, c.rates.unwrap().writes.round())));
        assert_eq!(writes, [("[::1]:1", 3.0), ("[::1]:2", 20.0), ("::1", 10.0)]);
    }

    #[test]
    fn old_requests_and_further_ones_of_a_kind_count_less() {
        let order = |requests: &[(&str, u64, u64)]| {
            let slow = |&(kind, ms, age_ms): &(&str, u64, u64)| SlowRequest {
                operation: kind.into(),
                duration_us: ms * 1000,
                age_ms,
                ..Default::default()
            };
            Vec::from_iter(rank_slow(requests.iter().map(slow).collect()).iter().map(|r| r.duration_us / 1000))
        };
        assert_eq!(order(&[("get", 12, 0), ("get", 3_000, 86_400_000), ("get", 2_000, 120_000)]), [2_000, 12, 3_000]);
        assert_eq!(order(&[("write", 33, 0), ("write", 34, 0), ("scan", 20, 0)]), [34, 20, 33]);
    }
}
