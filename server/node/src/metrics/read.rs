//! Reads the metrics of a node again, as the console and `mainstay top` need them.

/// Requests by duration: upper bounds in seconds, and the number of requests up to that duration. The last bucket has no
/// upper bound and contains all requests.
pub type Histogram = Vec<(f64, f64)>;

/// Returns the durations of the successful requests of an operation, such as `write`, from the text that a node exports.
pub fn durations(metrics: &str, operation: &str) -> Histogram {
    let start = format!("mainstay_request_duration_seconds_bucket{{operation=\"{operation}\",le=\"");
    let buckets = metrics.lines().filter_map(|line| {
        let (bound, count) = line.strip_prefix(&start)?.split_once("\"} ")?;
        Some((bound.parse().ok()?, count.parse().ok()?))
    });
    buckets.collect()
}

/// Returns the value of a sample without labels.
pub(crate) fn sample(metrics: &str, name: &str) -> Option<f64> {
    metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}
