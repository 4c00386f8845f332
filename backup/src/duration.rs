//! The syntax of durations in retention policies, settings, flags and requests. It is in this crate because a retention
//! policy is the lowest code that reads a duration.

use std::time::Duration;

use jiff::{Span, SpanRelativeTo};

/// Parses a duration such as `500ms`, `1h 30m`, `7d` or `PT10S`. A day has 24 hours.
///
/// Returns `None` for a negative duration, for months and years, which vary in length, and for a text that [`check_comma`] refuses.
#[must_use]
pub fn parse(text: &str) -> Option<Duration> {
    span(text)?.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?.try_into().ok()
}

/// Parses any span of time, also a negative one. Returns `None` for a text that [`check_comma`] refuses.
#[must_use]
pub fn span(text: &str) -> Option<Span> {
    check_comma(text).ok()?;
    text.trim().parse().ok()
}

/// Refuses a duration like `1,800s`, which is 1800 s in some countries and 1.8 s in others.
///
/// # Errors
/// Returns a message with both readings.
pub fn check_comma(text: &str) -> Result<(), String> {
    let separates_thousands = |(at, _): &(usize, &str)| {
        let Some((before, after)) = text.split_at_checked(*at) else { return false };
        let whole = before.rsplit(|c: char| !c.is_ascii_digit()).next().unwrap_or_default();
        whole.starts_with(|c| c != '0') && after.bytes().skip(1).take_while(u8::is_ascii_digit).count() == 3
    };
    // In `00:00:10,500`, the comma can only be a decimal point.
    if text.contains(':') || !text.match_indices(',').any(|comma| separates_thousands(&comma)) {
        return Ok(());
    }
    let [whole, fraction] = ["", "."].map(|instead| text.trim().replace(',', instead));
    Err(format!("the comma in {text:?} has two readings; write {whole}, or {fraction} for a fraction"))
}

/// Rewrites the months and years of a duration as days, so that [`parse`] accepts it. A month has 31 days and a year has 366,
/// so the result is never shorter than the calendar says. Returns `None` if there are no months or years.
pub(crate) fn in_days(text: &str) -> Option<String> {
    let span = span(text)?;
    let days = Some(366 * i64::from(span.get_years()) + 31 * i64::from(span.get_months())).filter(|days| *days > 0)?;
    Some(format!("{:#}", span.years(0).months(0).try_days(days + i64::from(span.get_days())).ok()?))
}

/// Returns the number before the unit `m`, which is minutes here, but months in other programs.
pub(crate) fn bare_minutes(text: &str) -> Option<&str> {
    text.match_indices('m').find_map(|(at, _)| {
        let before = text.get(..at)?.trim_end();
        let after = text.get(at + 1..)?;
        let number = before.rsplit(|c: char| !c.is_ascii_digit() && c != '.').next()?;
        (!number.is_empty() && !after.starts_with(char::is_alphabetic)).then_some(number)
    })
}

#[cfg(test)]
mod tests {
    use jiff::SignedDuration;

    use super::*;

    #[test]
    fn hours_and_smaller_units_mean_the_same_as_in_jiff() {
        for (millis, texts) in [
            (0, &["0s", "PT0S"][..]),
            (500, &["500ms", "0.5s", "0,5s", "0,500s", "500 millis", "500000us", "500000µs", "500000000ns", "PT0.5S"]),
            (10_000, &["10s", "+10s", "010s", "10 s", "10sec", "10 seconds", "00:00:10", "PT10S", "pt10s"]),
            (90_250, &["1m30.25s", "1m 30s 250ms", "1 minute, 30 secs, 250 msec", "00:01:30.25", "PT1M30.25S"]),
            (5_400_000, &["90m", "1h30m", "1h 30m", "1.5h", "1 hr 30 mins", "5400s", "01:30:00", "PT1.5H"]),
            (360_000_000, &["100h", "100:00:00", "6000m", "PT100H"]),
        ] {
            let expected = Duration::from_millis(millis);
            for text in texts {
                assert_eq!(parse(text), Some(expected), "{text}");
                assert_eq!(text.parse::<SignedDuration>().unwrap().unsigned_abs(), expected, "{text}");
            }
        }
    }

    #[test]
    fn a_day_has_24_hours() {
        for (text, hours) in [("1d", 24), (" 7d ", 168), ("7 days", 168), ("1w", 168), ("1d 12h", 36), ("P1DT1H", 25)] {
            assert_eq!(parse(text), Some(Duration::from_secs(hours * 3600)), "{text}");
        }
    }

    #[test]
    fn a_comma_is_a_decimal_point_unless_it_could_separate_thousands() {
        for text in ["1,5s", "1,5000s", "00:00:01,500", "1s, 500ms", "1.500s"] {
            assert_eq!(parse(text), Some(Duration::from_millis(1500)), "{text}");
        }
        for text in ["1,500s", "PT1,500S", "1h 10,000s", "1,500d", "1,000,000ms", "1,500s ago"] {
            assert!(span(text).is_none() && check_comma(text).is_err(), "{text}");
        }
        assert!(check_comma("1,800s").unwrap_err().contains("write 1800s, or 1.800s"));
    }

    #[test]
    fn other_texts_are_rejected() {
        for text in ["", "10", "soon", "-5s", "5s ago", "1mo", "1y", "30s 1m", "9223372036854775807h"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
