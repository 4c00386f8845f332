//! Finds the busiest keys and prefixes in the samples.
//!
//! The longest names come first. A name is listed if it has a notable share of the reads, the writes or the bytes. Otherwise, its samples
//! go to its prefix. So each request counts once, and a prefix does not appear only because of one hot key.

use std::collections::BTreeMap;

use mainstay_proto::v1;

use super::sampler::{Sample, Window};

/// The share from which a name is listed.
const SHARE_MIN: f64 = 0.02;
/// An estimate must be this many times its standard error. Otherwise, a key would be blamed because it was drawn by chance.
const ERRORS_MIN: f64 = 3.0;

/// A sample, with the reads, writes and bytes per second that it stands for.
type WeightedSample<'a> = (&'a Sample, [f64; 3]);

fn weighted(window: &Window, is_write: bool) -> impl Iterator<Item = WeightedSample<'_>> {
    window.samples.iter().map(move |sample| {
        let figures =
            if is_write { [0.0, sample.requests, sample.bytes] } else { [sample.requests, 0.0, sample.bytes] };
        (sample, figures.map(|figure| figure / sample.chance / window.seconds))
    })
}

/// Returns the prefix of a name up to its last separator, apart from one at its end.
fn parent<'a>(name: &'a [u8], separator: &[u8]) -> &'a [u8] {
    let mut shorter = (0..name.len()).rev().map(|len| &name[..len]).filter(|_| !separator.is_empty());
    shorter.find(|prefix| prefix.ends_with(separator)).unwrap_or_default()
}

/// Returns an entry for each sample of a listed name. [`mainstay_status::traffic::merge`] adds them up.
pub(super) fn find(reads: &Window, writes: &Window, separator: &[u8]) -> Vec<v1::BusyKey> {
    let mut totals = [0.0; 3];
    // By the length of the name, whether it is a key, and the name.
    let mut groups = BTreeMap::<_, Vec<WeightedSample<'_>>>::new();
    for (sample, rates) in weighted(reads, false).chain(weighted(writes, true)) {
        totals.iter_mut().zip(rates).for_each(|(total, rate)| *total += rate);
        groups.entry((sample.name().len(), !sample.is_prefix, sample.name())).or_default().push((sample, rates));
    }
    let mut listed = Vec::new();
    while let Some(((len, is_key, name), samples)) = groups.pop_last() {
        let is_notable = |n: usize| {
            let sum: f64 = samples.iter().map(|(_, rates)| rates[n]).sum();
            let variance: f64 = samples.iter().map(|(sample, rates)| (1.0 - sample.chance) * rates[n].powi(2)).sum();
            sum > totals[n] * SHARE_MIN && sum >= ERRORS_MIN * variance.sqrt()
        };
        if (0..3).any(is_notable) {
            listed.extend(samples.into_iter().map(|(Sample { origin, .. }, [reads, writes, bytes])| {
                let rates = Some(v1::Rates { reads, writes, bytes });
                let callers = vec![v1::BusyCaller { user: origin.user.clone(), address: origin.address_text(), rates }];
                v1::BusyKey { name: name.to_vec().into(), is_prefix: !is_key, rates, callers }
            }));
        } else if is_key || len > 0 {
            let parent = parent(name, separator);
            groups.entry((parent.len(), false, parent)).or_default().extend(samples);
        }
    }
    listed
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::{Instant, advance};

    use super::super::{Origin, Target, Traffic};
    use super::*;
    use crate::service::Operation;

    fn user(name: &str) -> Origin {
        Origin { user: name.into(), address: None }
    }

    /// Returns each name with its first caller, and its reads, writes and bytes per second.
    fn report(traffic: &Traffic) -> BTreeMap<String, [f64; 3]> {
        let busiest = find(&traffic.reads.window(Instant::now()), &traffic.writes.window(Instant::now()), b"/");
        let merged = mainstay_status::traffic::merge([v1::TrafficResponse { busiest, ..Default::default() }]);
        let row = |key: v1::BusyKey| {
            let (name, rates) = (String::from_utf8_lossy(&key.name), key.rates.unwrap());
            let name = format!("{name}{} by {}", if key.is_prefix { "*" } else { "" }, key.callers[0].user);
            (name, [rates.reads, rates.writes, rates.bytes])
        };
        merged.busiest.into_iter().map(row).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn known_rates_are_estimated_beside_a_heavy_even_load() {
        let (traffic, large) = (Traffic::default(), vec![0; 256 << 10]);
        let [web, counter, rewriter] = ["web", "counter", "rewriter"].map(user);
        // Each round is a millisecond. The fixed order would mislead a sampler that takes every nth request.
        for round in 0..12_000 {
            for n in 0..48 {
                traffic.read(&web, Target::Key(format!("app/user/{}", (round * 48 + n) % 5_000).as_bytes()), 100);
            }
            (0..16).for_each(|_| traffic.read(&web, Target::Key(b"app/config"), 100));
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
    async fn a_key_that_was_drawn_by_chance_is_not_blamed() {
        let (traffic, web) = (Traffic::default(), user("web"));
        // Each of the last samples stands for more than 2 % of the requests.
        (0..3_000).for_each(|n| traffic.write(&web, Operation::Delete(format!("job/{n}").as_bytes())));
        assert_eq!(Vec::from_iter(report(&traffic).into_keys()), ["job/* by web"]);
    }
}
