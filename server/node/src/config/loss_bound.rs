//! The bound of mode `async` and its loss policy, as settings and flags write them.

use std::ops::RangeInclusive;
use std::time::Duration;

use mainstay_replication::policy::MaxLag;
use mainstay_replication::rule::Mode;
use mainstay_status::format::size::parse_bytes;
use mainstay_status::format::time::parse_duration;

/// The smallest and the largest time. A primary checks its clock every 10 ms.
const TIMES: RangeInclusive<Duration> = Duration::from_millis(50)..=Duration::from_secs(3600);
/// The smallest and the largest size in bytes.
const SIZES: RangeInclusive<u64> = 4 << 10..=1 << 30;

/// Parses a bound such as `5s` or `16MiB`.
pub fn parse_max_lag(text: &str) -> Result<MaxLag, String> {
    // A number alone could mean seconds or bytes, and `5M` minutes or megabytes.
    let is_clear = !text.trim_end().ends_with('M') && text.trim().parse::<u64>().is_err();
    let max_lag = parse_duration(text).map(MaxLag::Time).or_else(|_| parse_bytes(text).map(MaxLag::Bytes));
    let max_lag = max_lag.ok().filter(|_| is_clear);
    check_max_lag(max_lag.ok_or("expected a time such as 5s or 5m, or a size with a clear unit such as 16MiB")?)
}

/// Rejects a bound that is too small or too large.
pub fn check_max_lag(max_lag: MaxLag) -> Result<MaxLag, String> {
    let is_valid = match max_lag {
        MaxLag::Time(time) => TIMES.contains(&time) && time.subsec_nanos().is_multiple_of(1_000_000),
        MaxLag::Bytes(bytes) => SIZES.contains(&bytes),
    };
    if is_valid {
        Ok(max_lag)
    } else {
        Err("the bound must be 50ms to 1h in whole milliseconds, or 4KiB to 1GiB".into())
    }
}

/// Parses the loss policy. Returns whether a failover may lose writes without an operator.
pub fn parse_loss(text: &str) -> Result<bool, String> {
    match text {
        "never" => Ok(false),
        "auto" => Ok(true),
        _ => Err("expected never or auto".into()),
    }
}

/// Rejects a bound or a loss policy that does not fit the mode.
pub fn check_bound(mode: Option<Mode>, max_lag: Option<MaxLag>, accepts_loss: bool) -> Result<(), String> {
    if (accepts_loss || max_lag.is_some()) && mode != Some(Mode::Async) {
        return Err("--loss auto and --max-lag need mode async; the other modes fail over without a loss".into());
    }
    if accepts_loss && max_lag.is_none() {
        return Err("--loss auto needs a bound for the loss; add --max-lag 5s or --max-lag 16MiB".into());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bound_is_a_time_or_a_size_and_reads_back() {
        assert_eq!(parse_max_lag("5s"), Ok(MaxLag::Time(Duration::from_secs(5))));
        assert_eq!(parse_max_lag("16MiB"), Ok(MaxLag::Bytes(16 << 20)));
        assert_eq!(parse_max_lag("0.5Mi"), Ok(MaxLag::Bytes(512 << 10)));
        assert_eq!(parse_max_lag("5m"), Ok(MaxLag::Time(Duration::from_secs(300))));
        for text in ["5s", "250ms", "1500ms", "16MiB", "4KiB", "5000B"] {
            assert_eq!(parse_max_lag(text).unwrap().to_string(), text);
        }
        for bad in ["", "5", "5000", "5M", "0s", "10ms", "-5s", "2h", "1KiB", "2GiB", "50500us", "soon"] {
            assert!(parse_max_lag(bad).is_err(), "{bad:?}");
        }
    }
}
