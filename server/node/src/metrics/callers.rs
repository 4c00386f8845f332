//! The load of each caller, as metrics, and read from them again for the console and `mainstay top`.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use serde::Serialize;

use super::samples::SampleWriter;

/// The counters of one caller.
#[derive(Debug, Default)]
pub struct CallerCounters {
    /// The label of the metrics. It contains no quotes and no backslashes.
    pub name: String,
    /// Requests that read or write keys, without the refused ones.
    pub requests: AtomicU64,
    /// Size of the requests that read or write keys and of their responses, in bytes.
    pub bytes: AtomicU64,
    /// Requests that had to wait for the quota.
    pub delayed: AtomicU64,
    /// Requests that the quota refused.
    pub refused: AtomicU64,
}

/// The counters of all callers. Those of a caller disappear when nobody holds them. Clones share the values.
#[derive(Clone, Debug, Default)]
pub struct CallerRegistry(Arc<Mutex<BTreeMap<String, Weak<CallerCounters>>>>);

impl CallerRegistry {
    /// Returns the counters with this name.
    #[must_use]
    pub fn usage(&self, name: String) -> Arc<CallerCounters> {
        let mut all = self.0.lock();
        all.retain(|_, usage| usage.strong_count() > 0);
        all.get(&name).and_then(Weak::upgrade).unwrap_or_else(|| {
            let usage = Arc::new(CallerCounters { name: name.clone(), ..CallerCounters::default() });
            all.insert(name, Arc::downgrade(&usage));
            usage
        })
    }

    pub(super) fn add(&self, m: &mut SampleWriter<'_>) {
        let all: Vec<_> = self.0.lock().values().filter_map(Weak::upgrade).collect();
        let mut add = |name, help, counter: fn(&CallerCounters) -> &AtomicU64| {
            let sample = |u: &Arc<CallerCounters>| (vec![("caller", u.name.clone())], counter(u).load(Relaxed) as f64);
            m.counters(name, help, all.iter().map(sample));
        };
        add("caller_requests", "Requests of a caller that read or write keys", |u| &u.requests);
        add("caller_bytes", "Size of the requests of a caller and of their answers", |u| &u.bytes);
        add("caller_delayed", "Requests that had to wait for the quota of their user", |u| &u.delayed);
        add("caller_refused", "Requests that the quota of their user refused", |u| &u.refused);
    }
}

/// The counters of a caller as numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct CallerTotals {
    /// All requests.
    pub requests: f64,
    /// The bytes that count toward the caller's quota.
    pub bytes: f64,
    /// Requests that the caller's quota has delayed.
    pub delayed: f64,
    /// Requests that the caller's quota has refused.
    pub refused: f64,
}

/// A line of the metrics that is about a caller.
struct CallerLine<'a> {
    counter: &'a str,
    name: &'a str,
    value: &'a str,
}

fn sample(line: &str) -> Option<CallerLine<'_>> {
    let (counter, rest) = line.strip_prefix("mainstay_caller_")?.split_once("_total{caller=\"")?;
    let (name, value) = rest.split_once("\"} ")?;
    Some(CallerLine { counter, name, value })
}

/// Returns the caller that a line of the metrics is about, if any.
#[must_use]
pub fn caller_of(line: &str) -> Option<&str> {
    sample(line).map(|line| line.name)
}

/// Returns the counters of all callers from the text that a node exports.
pub fn used(metrics: &str) -> BTreeMap<String, CallerTotals> {
    let mut all = BTreeMap::<String, CallerTotals>::new();
    for CallerLine { counter, name, value } in metrics.lines().filter_map(sample) {
        let Ok(value) = value.parse() else { continue };
        let used = all.entry(name.to_owned()).or_default();
        match counter {
            "requests" => used.requests = value,
            "bytes" => used.bytes = value,
            "delayed" => used.delayed = value,
            "refused" => used.refused = value,
            _ => {}
        }
    }
    all
}
