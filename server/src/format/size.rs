//! Sizes and durations for people.

/// Formats a number of bytes, such as `1.2 MiB`.
pub(crate) fn bytes(n: u64) -> String {
    indicatif::BinaryBytes(n).to_string()
}

/// Formats milliseconds, such as `850 ms`, `12.5 s` or `3 min`.
pub(crate) fn millis(ms: u64) -> String {
    match ms {
        0..1_000 => format!("{ms} ms"),
        1_000..120_000 => format!("{}.{} s", ms / 1000, ms % 1000 / 100),
        120_000..7_200_000 => format!("{} min", ms / 60_000),
        _ => format!("{} h", ms / 3_600_000),
    }
}

/// Formats an upper bound, which must not be rounded down: `850 ms`, `12.6 s`, `3 min 5 s` or `2 h 1 min`.
pub(crate) fn millis_up(ms: u64) -> String {
    let parts = |n: u64, large: &str, small: &str| match n % 60 {
        0 => format!("{} {large}", n / 60),
        rest => format!("{} {large} {rest} {small}", n / 60),
    };
    match ms {
        0..1_000 => millis(ms),
        1_000..120_000 => millis(ms.next_multiple_of(100)),
        120_000..7_200_000 => parts(ms.div_ceil(1000), "min", "s"),
        _ => parts(ms.div_ceil(60_000), "h", "min"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_use_a_readable_unit() {
        assert_eq!([999, 12_540, 180_000, 7_200_000].map(millis), ["999 ms", "12.5 s", "3 min", "2 h"]);
        assert_eq!([999, 12_540, 179_001, 7_200_001].map(millis_up), ["999 ms", "12.6 s", "3 min", "2 h 1 min"]);
    }
}
