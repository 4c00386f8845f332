//! Sizes and durations for people.

/// Parses a size such as `4096`, `64KiB`, `512Mi`, `1.5 GiB` or `10mb`. Units that end with `B` alone, such as `MB`, are
/// decimal. All others are binary.
///
/// # Errors
/// Returns the accepted forms.
pub fn parse_bytes(text: &str) -> Result<u64, String> {
    let text = text.trim();
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len()));
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let size = || {
        let factor = factor(unit.trim_start()).filter(|factor| *factor > 1 || fraction.is_empty())?;
        let scaled = format!("{whole}{fraction}").parse::<u128>().ok()?.checked_mul(factor)?;
        u64::try_from(scaled / 10_u128.checked_pow(fraction.len().try_into().ok()?)?).ok()
    };
    size().ok_or_else(|| "expected a size such as 4096, 64MiB, 512Mi or 1.5GB".to_owned())
}

/// Returns the bytes in a unit.
fn factor(unit: &str) -> Option<u128> {
    let lower = unit.to_ascii_lowercase();
    // `Mb` is a megabit.
    if unit.ends_with('b') && unit != lower {
        return None;
    }
    let Some((prefix, rest)) = lower.split_at_checked(1).filter(|_| lower != "b") else {
        return lower.is_ascii().then_some(1);
    };
    let power = u32::try_from("kmgt".find(prefix)? + 1).ok()?;
    match rest {
        "" | "i" | "ib" => Some(1024_u128.pow(power)),
        "b" => Some(1000_u128.pow(power)),
        _ => None,
    }
}

/// Formats a number of bytes, such as `1.2 MiB`.
pub fn bytes(n: u64) -> String {
    indicatif::BinaryBytes(n).to_string()
}

/// Formats milliseconds, such as `850 ms`, `12.5 s` or `3 min`.
pub fn millis(ms: u64) -> String {
    match ms {
        0..1_000 => format!("{ms} ms"),
        1_000..120_000 => format!("{}.{} s", ms / 1000, ms % 1000 / 100),
        120_000..7_200_000 => format!("{} min", ms / 60_000),
        _ => format!("{} h", ms / 3_600_000),
    }
}

/// Formats an upper bound, which must not be rounded down: `850 ms`, `12.6 s`, `3 min 5 s` or `2 h 1 min`.
pub fn millis_up(ms: u64) -> String {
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

/// Formats a percentage that was rounded down, and is more than nothing.
#[must_use]
pub fn whole_percent(percent: u64) -> String {
    if percent == 0 { "less than 1 %".to_owned() } else { format!("{percent} %") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_units_and_do_not_overflow() {
        for (bytes, texts) in [
            (7, &["7", "7B", " 7 b "][..]),
            (512 << 20, &["512MiB", "512Mi", "512 M", "512m", "512mib", "0.5GiB", ".5Gi", "524288K"]),
            (1_500_000, &["1.5MB", "1500kB", "1500KB", "1.5mb", "0.0015GB"]),
            (2 << 40, &["2TiB", "2Ti"]),
            (102, &["0.1KiB"]),
        ] {
            for text in texts {
                assert_eq!(parse_bytes(text), Ok(bytes), "{text}");
            }
        }
        let too_large = ["99999999999999999999", "18446744073709551615GiB"];
        for text in
            ["", "MiB", ".MiB", "1.5", "1.2.3MB", "1,5GiB", "-1", "100Mb", "1 parsec", "1é"].iter().chain(&too_large)
        {
            assert!(parse_bytes(text).is_err(), "{text}");
        }
    }

    #[test]
    fn durations_use_a_readable_unit() {
        assert_eq!([999, 12_540, 180_000, 7_200_000].map(millis), ["999 ms", "12.5 s", "3 min", "2 h"]);
        assert_eq!([999, 12_540, 179_001, 7_200_001].map(millis_up), ["999 ms", "12.6 s", "3 min", "2 h 1 min"]);
    }
}
