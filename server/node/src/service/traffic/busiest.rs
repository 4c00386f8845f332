//! Finds the busiest keys and prefixes in the samples.
//!
//! The longest names come first. A name is listed if it has a notable share of the reads or the writes, or of the bytes of either.
//! Otherwise, its samples go to its prefix. So each request counts once, and a prefix does not appear only because of one hot key.

use std::collections::BTreeMap;

use mainstay_proto::v1;

use super::sampler::{Sample, SampleWindow};

/// Minimum share of the load with which a key or prefix is listed.
const SHARE_MIN: f64 = 0.02;
/// An estimate must be this many times its standard error. Otherwise, a key would be blamed because it was drawn by chance.
const ERRORS_MIN: f64 = 3.0;

struct WeightedSample<'a> {
    sample: &'a Sample,
    /// The reads, writes, read bytes and written bytes per second that the sample stands for.
    rates: [f64; 4],
}

/// The keys that a name stands for. Names of equal length are processed from the last variant to the first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Scope {
    /// All samples that no other name has taken. They stay apart from the scans of all keys, whose callers are the suspects.
    Rest,
    Prefix,
    Key,
}

fn weighted(window: &SampleWindow, is_write: bool) -> impl Iterator<Item = WeightedSample<'_>> {
    window.samples.iter().map(move |sample| {
        let figures = if is_write {
            [0.0, sample.requests, 0.0, sample.bytes]
        } else {
            [sample.requests, 0.0, sample.bytes, 0.0]
        };
        WeightedSample { sample, rates: figures.map(|figure| figure / sample.chance / window.seconds) }
    })
}

/// Returns the prefix of a name up to its last separator, apart from one at its end.
fn parent<'a>(name: &'a [u8], separator: &[u8]) -> &'a [u8] {
    let mut shorter = (0..name.len()).rev().map(|len| &name[..len]).filter(|_| !separator.is_empty());
    shorter.find(|prefix| prefix.ends_with(separator)).unwrap_or_default()
}

/// Returns an entry for each sample of a listed name. [`mainstay_status::traffic::merge`] adds them up.
pub(super) fn find(reads: &SampleWindow, writes: &SampleWindow, separator: &[u8]) -> Vec<v1::BusyKey> {
    let mut totals = [0.0; 4];
    // By the length of the name, its scope, and the name.
    let mut groups = BTreeMap::<_, Vec<WeightedSample<'_>>>::new();
    for WeightedSample { sample, rates } in weighted(reads, false).chain(weighted(writes, true)) {
        totals.iter_mut().zip(rates).for_each(|(total, rate)| *total += rate);
        let scope = if sample.is_prefix { Scope::Prefix } else { Scope::Key };
        groups.entry((sample.name().len(), scope, sample.name())).or_default().push(WeightedSample { sample, rates });
    }
    let mut listed = Vec::new();
    while let Some(((_, scope, name), samples)) = groups.pop_last() {
        let is_notable = |n: usize| {
            let sum: f64 = samples.iter().map(|weighted| weighted.rates[n]).sum();
            let variance: f64 =
                samples.iter().map(|WeightedSample { sample, rates }| (1.0 - sample.chance) * rates[n].powi(2)).sum();
            sum > totals[n] * SHARE_MIN && sum >= ERRORS_MIN * variance.sqrt()
        };
        if (0..4).any(is_notable) {
            listed.extend(samples.into_iter().map(|WeightedSample { sample, rates }| {
                let sender = &sample.sender;
                let [reads, writes, read_bytes, written_bytes] = rates;
                let rates = Some(v1::Rates { reads, writes, read_bytes, written_bytes });
                let callers = vec![v1::BusyCaller { user: sender.user.clone(), address: sender.address_text(), rates }];
                v1::BusyKey {
                    name: name.to_vec().into(),
                    is_prefix: scope != Scope::Key,
                    is_rest: scope == Scope::Rest,
                    rates,
                    callers,
                }
            }));
        } else if scope != Scope::Rest {
            let parent = parent(name, separator);
            let scope = if parent.is_empty() { Scope::Rest } else { Scope::Prefix };
            groups.entry((parent.len(), scope, parent)).or_default().extend(samples);
        }
    }
    listed
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mainstay_engine::KeyRange;
    use tokio::time::{Instant, advance};

    use super::super::{OperationKeys, RequestSender, TrafficMonitor};
    use super::*;
    use crate::service::Operation;

    fn user(name: &str) -> RequestSender {
        RequestSender { user: name.into(), address: None }
    }

    /// Returns each name with its first caller, and its reads, writes and bytes per second.
    fn report(traffic: &TrafficMonitor) -> BTreeMap<String, [f64; 3]> {
        let busiest = find(&traffic.reads.window(Instant::now()), &traffic.writes.window(Instant::now()), b"/");
        let merged = mainstay_status::traffic::merge([v1::TrafficResponse { busiest, ..Default::default() }]);
        let row = |key: v1::BusyKey| {
            let name = String::from_utf8_lossy(&key.name);
            let rates = key.rates.unwrap();
            let name = format!(
                "{name}{} by {}",
                if key.is_rest {
                    "rest"
                } else if key.is_prefix {
                    "*"
                } else {
                    ""
                },
                key.callers[0].user
            );
            (name, [rates.reads, rates.writes, rates.read_bytes + rates.written_bytes])
        };
        merged.busiest.into_iter().map(row).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn known_rates_are_estimated_beside_a_heavy_even_load() {
        let traffic = TrafficMonitor::default();
        let large = vec![0; 256 << 10];
        let [web, counter, rewriter] = ["web", "counter", "rewriter"].map(user);
        // Each round is a millisecond. The fixed order would mislead a sampler that takes every nth request.
        for round in 0..12_000 {
            for n in 0..48 {
                traffic.read(
                    &web,
                    OperationKeys::Key(format!("app/user/{}", (round * 48 + n) % 5_000).as_bytes()),
                    100,
                );
            }
            (0..16).for_each(|_| traffic.read(&web, OperationKeys::Key(b"app/config"), 100));
            traffic.write(&counter, Operation::Increment(b"app/hits", 1));
            if round % 200 == 0 {
                traffic.write(&rewriter, Operation::Put(b"app/state", &large, None));
            }
            advance(Duration::from_millis(1)).await;
        }
        let found = report(&traffic);
        let known = [
            ("app/config by web", [16_000.0, 0.0, 1.6e6]),
            ("app/hits by counter", [0.0, 1_000.0, 8_000.0]),
            ("app/state by rewriter", [0.0, 5.0, 1.31e6]),
            ("app/user/* by web", [48_000.0, 0.0, 4.8e6]),
        ];
        assert!(found.keys().eq(known.iter().map(|(name, _)| name)), "{found:?}");
        let is_near = |(found, known): (&f64, f64)| (found - known).abs() <= known * 0.2;
        assert!(known.iter().all(|(name, rates)| found[*name].iter().zip(*rates).all(is_near)), "{found:?}");

        advance(Duration::from_secs(11)).await;
        assert_eq!(report(&traffic), BTreeMap::new());
        traffic.get(&web, &["missing", "present"], [(&b"present"[..], 93)].into_iter());
        let exact = [("missing by web", [0.1, 0.0, 0.7]), ("present by web", [0.1, 0.0, 10.0])];
        assert_eq!(report(&traffic), exact.map(|(name, rates)| (name.to_owned(), rates)).into());
    }

    #[tokio::test(start_paused = true)]
    async fn a_scan_of_everything_hides_no_writer_and_is_not_mixed_with_others() {
        let traffic = TrafficMonitor::default();
        let [export, web, rewriter] = ["export", "web", "rewriter"].map(user);
        traffic.read(&export, OperationKeys::Range(KeyRange::all()), 1 << 30);
        for n in 0..10_000 {
            traffic.write(&web, Operation::Delete(format!("session:{n}").as_bytes()));
            if n % 1_000 == 0 {
                traffic.write(&rewriter, Operation::Put(b"state", &[0; 1 << 18], None));
            }
            advance(Duration::from_millis(1)).await;
        }
        assert_eq!(Vec::from_iter(report(&traffic).into_keys()), ["* by export", "rest by web", "state by rewriter"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_key_that_was_drawn_by_chance_is_not_blamed() {
        let traffic = TrafficMonitor::default();
        let web = user("web");
        // Each of the last samples stands for more than 2 % of the requests.
        (0..3_000).for_each(|n| traffic.write(&web, Operation::Delete(format!("job/{n}").as_bytes())));
        assert_eq!(Vec::from_iter(report(&traffic).into_keys()), ["job/* by web"]);
    }
}
