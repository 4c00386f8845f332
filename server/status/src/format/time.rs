//! Parses and prints times and durations. A text means the same moment on every machine: a time of day must name its
//! zone, and a day without one starts at midnight in UTC.

use std::ops::RangeInclusive;
use std::time::Duration;

use jiff::civil::{Date, Time};
use jiff::tz::TimeZone;
use jiff::{SignedDuration, SpanRelativeTo, Timestamp};
use mainstay_backup::evidence::recovery::FailureTime;
use mainstay_backup::window;
use mainstay_engine::CommitTs;

/// A position in the past: an LSN or a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Moment {
    /// The state after this record.
    Lsn(u64),
    /// Microseconds since the Unix epoch.
    Time(u64),
}

/// Parses an LSN, or a time as [`parse_moment`] does.
///
/// # Errors
/// Returns the accepted forms.
pub fn parse_position(text: &str) -> Result<Moment, String> {
    match text.trim().parse() {
        Ok(0) => Err("LSNs start at 1".to_owned()),
        Ok(lsn) => Ok(Moment::Lsn(lsn)),
        Err(_) => parse_moment(text).map(Moment::Time).map_err(|e| format!("not an LSN; {e}")),
    }
}

/// Parses a time into microseconds since the Unix epoch. Accepts a day, a time with its zone, a Unix time,
/// `now`, and a time before now: `15m`, `-15m` or `15 minutes ago`.
///
/// # Errors
/// Returns the accepted forms.
pub fn parse_moment(text: &str) -> Result<u64, String> {
    parse_moment_at(text, Timestamp::now())
}

/// Parses the start or the end of a period as [`parse_moment`] does. A duration that reaches back before 1970
/// includes everything.
///
/// # Errors
/// Returns the accepted forms.
pub fn parse_since(text: &str) -> Result<u64, String> {
    parse_since_at(text, Timestamp::now())
}

fn parse_since_at(text: &str, now: Timestamp) -> Result<u64, String> {
    // 06:42:19 and +15m are valid durations, but users mean a time of day, and a time in the future.
    let counts_back = !text.contains(':') && !text.trim().starts_with('+');
    let span = mainstay_backup::duration::span(text).filter(|_| counts_back);
    match span.and_then(|span| span.abs().to_duration(SpanRelativeTo::days_are_24_hours()).ok()) {
        Some(ago) => Ok(micros(now)?.saturating_sub(ago.as_micros().try_into().unwrap_or(u64::MAX))),
        None => parse_moment_at(text, now),
    }
}

/// Parses the time of a failure as [`parse_moment`] does. It cannot be in the future.
///
/// # Errors
/// Returns the accepted forms.
pub fn parse_failure(text: &str) -> Result<u64, String> {
    let us = parse_moment(text)?;
    if us > now_us() { Err(format!("{} is in the future; check the time zone", utc_seconds(us))) } else { Ok(us) }
}

/// Parses the time of a failure as [`parse_failure`] does, and also returns the precision of the text.
///
/// # Errors
/// Returns the accepted forms.
pub fn parse_failure_time(text: &str) -> Result<FailureTime, String> {
    // Reports show nothing finer than a millisecond.
    let precision_us = Some(precision_us(text.trim())).filter(|us| *us > 1000).unwrap_or(0);
    Ok(FailureTime { us: parse_failure(text)?, precision_us })
}

/// Returns the smallest unit that a valid time names.
fn precision_us(text: &str) -> u64 {
    const SECOND: u64 = 1_000_000;
    let after = |decimals: usize| (0..decimals).fold(SECOND, |us, _| us / 10);
    let number = text.trim_start_matches('@');
    if unix_time(number).is_some() {
        return after(number.bytes().filter(u8::is_ascii_digit).count() - 10);
    }
    let is_clock = |c: char| c.is_ascii_digit() || matches!(c, ':' | '.' | ',');
    // A sign before it makes a clock the offset of a zone.
    if let Some((_, rest)) =
        text.split_once(':').filter(|(before, _)| !before.trim_end_matches(is_clock).ends_with(['+', '-']))
    {
        let rest = rest.split(|c| !is_clock(c)).next().unwrap_or_default();
        let decimals = rest.split_once(['.', ',']).map_or(0, |(_, decimals)| decimals.len());
        return if rest.contains(':') { after(decimals) } else { 60 * SECOND };
    }
    if let Some(span) = mainstay_backup::duration::span(text) {
        let hours = span.get_hours().into();
        let days = (span.get_days() + span.get_weeks()).into();
        let units = [
            (span.get_milliseconds(), 0),
            (span.get_seconds(), 1),
            (span.get_minutes(), 60),
            (hours, 3600),
            (days, 86_400),
        ];
        return units.into_iter().find(|(count, _)| *count != 0).map_or(0, |(_, seconds)| seconds * SECOND);
    }
    match text.split_once(['T', 't', ' ']).filter(|_| text.parse::<Timestamp>().is_ok()) {
        // A compact time, such as 20261123T1000Z.
        Some((_, clock)) => match clock.bytes().take_while(u8::is_ascii_digit).count() {
            2 => 3600 * SECOND,
            4 => 60 * SECOND,
            _ => SECOND,
        },
        None if text.starts_with('@') || text.eq_ignore_ascii_case("now") => 0,
        None => 86_400 * SECOND,
    }
}

fn parse_moment_at(text: &str, now: Timestamp) -> Result<u64, String> {
    let text = &text.split_whitespace().collect::<Vec<_>>().join(" ");
    if let Some(us) = unix_time(text.strip_prefix('@').unwrap_or(text)) {
        return Ok(us);
    }
    if let Some(micros) = text.strip_prefix('@') {
        return micros.parse().map_err(|_| format!("{micros:?} is not a Unix time in seconds or microseconds"));
    }
    if text.eq_ignore_ascii_case("now") {
        return micros(now);
    }
    if let Some(at) = printed_time(text) {
        return micros(at);
    }
    if !text.ends_with(" ago")
        && let Some(at) = calendar_time(text, now)?
    {
        return micros(at);
    }
    let accepted = "expected a time such as \"2026-11-23 10:00 UTC\", 2026-11-23, yesterday, -15m, \"10 minutes ago\" or @UNIXTIME";
    mainstay_backup::duration::check_comma(text)?;
    let span = mainstay_backup::duration::span(text).ok_or(accepted)?;
    let offset = span.to_duration(SpanRelativeTo::days_are_24_hours());
    let offset = offset.map_err(|_| format!("{text:?}: months and years vary in length; use days"))?;
    if text.starts_with('+') && !offset.is_zero() {
        return Err(format!("{text} is in the future; for the past, write -15m or \"15 minutes ago\""));
    }
    micros(now.checked_sub(offset.abs()).map_err(|e| e.to_string())?)
}

/// Parses a Unix time into microseconds. For the years 2001 to 2286, the number of digits identifies the unit.
fn unix_time(text: &str) -> Option<u64> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let digits = format!("{whole}{fraction}");
    let is_time = matches!(whole.len(), 10 | 13 | 16 | 19) && digits.bytes().all(|b| b.is_ascii_digit());
    format!("{digits:0<16.16}").parse().ok().filter(|_| is_time)
}

/// Parses the times that programs print: RFC 3339, that of mail and HTTP, and those of `date -u` and Git.
fn printed_time(text: &str) -> Option<Timestamp> {
    let mail = || jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(text).ok();
    // That parser takes the name of an unknown zone for UTC.
    let has_offset = text.ends_with(|c: char| c.is_ascii_digit()) || text.ends_with(" GMT") || text.ends_with(" UTC");
    let formats = ["%a %b %d %H:%M:%S %z %Y", "%a %b %d %H:%M:%S %Y %z"];
    let other = || formats.iter().find_map(|format| Timestamp::strptime(format, text.replace("UTC", "+0000")).ok());
    text.parse().ok().or_else(|| mail().filter(|_| has_offset)).or_else(other)
}

/// Parses a day, a time of day, or both, followed by a zone. Returns `None` if the text starts with neither.
fn calendar_time(text: &str, now: Timestamp) -> Result<Option<Timestamp>, String> {
    let (word, after_word) = text.split_once(' ').unwrap_or((text, ""));
    let days_ago = ["today", "yesterday"].iter().position(|day| word.eq_ignore_ascii_case(day));
    let date = text.get(..10).and_then(|date| date.parse::<Date>().ok());
    let rest = match (days_ago, date) {
        (Some(_), _) => after_word,
        // In 2026-11-23-14:45, a time of day would pass for the offset of a zone.
        (None, Some(_)) if text.as_bytes().get(10) == Some(&b'-') => return Ok(None),
        (None, Some(_)) => text.get(10..).unwrap_or_default().trim_start_matches([' ', 'T', 't']),
        (None, None) => text,
    };
    let has_day = days_ago.is_some() || date.is_some();
    let (clock, zone) = rest.split_at(rest.find(|c| !matches!(c, '0'..='9' | ':' | '.' | ',')).unwrap_or(rest.len()));
    let time = match clock.split_once(':') {
        Some((hour, rest)) => {
            format!("{hour:0>2}:{rest}").parse().map_err(|_| format!("{clock} is not a time of day"))?
        }
        None if has_day && clock.is_empty() => Time::MIN,
        None => return Ok(None),
    };
    if zone.is_empty() && !clock.is_empty() {
        return Err(format!("{text:?} has no time zone; append Z for UTC, or an offset such as +02:00"));
    }
    let zone = zone.trim();
    let zone = time_zone(zone).ok_or_else(|| {
        format!("{zone:?} is not a time zone; write a 24-hour time with UTC, an offset such as +02:00, or a name such as Europe/Berlin")
    })?;
    let today = zone.to_datetime(now).date();
    let day = if days_ago == Some(1) { today.yesterday().map_err(|e| e.to_string())? } else { date.unwrap_or(today) };
    let at = zone.to_ambiguous_timestamp(day.to_datetime(time)).unambiguous();
    let at = at.map_err(|_| format!("the clocks change at {text:?}; write an offset such as +02:00"))?;
    if !has_day && at > now {
        return Err(format!("{text:?} is in the future today; add the date, or write \"yesterday {text}\""));
    }
    Ok(Some(at))
}

/// Parses `Z`, `UTC`, `+02:00` or `Europe/Berlin`.
fn time_zone(text: &str) -> Option<TimeZone> {
    if ["", "Z", "UTC", "GMT"].iter().any(|name| text.eq_ignore_ascii_case(name)) {
        return Some(TimeZone::UTC);
    }
    // Abbreviations are ambiguous, and the parser would read `UTC+2` as POSIX does: two hours behind.
    let is_plain = text.starts_with(['+', '-']) || text.contains('/');
    jiff::fmt::temporal::DateTimeParser::new().parse_time_zone(text).ok().filter(|_| is_plain)
}

fn micros(at: Timestamp) -> Result<u64, String> {
    u64::try_from(at.as_microsecond()).map_err(|_| "the time is before 1970".to_owned())
}

/// Formats a time in UTC with microseconds: `2026-11-23T10:00:00.000000Z`.
pub fn utc(micros: u64) -> String {
    window::utc(CommitTs(micros))
}

/// Formats a time in UTC with seconds: `2026-11-23T10:00:00Z`.
pub fn utc_seconds(micros: u64) -> String {
    window::utc_seconds(CommitTs(micros))
}

/// Returns the current time of this machine in microseconds since the Unix epoch.
pub fn now_us() -> u64 {
    u64::try_from(Timestamp::now().as_microsecond()).unwrap_or(0)
}

/// Parses a duration such as `500ms`, `10s` or `1m 30s`. It must not be zero.
///
/// # Errors
/// Returns the accepted forms.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    Some(parse_duration_or_zero(text)?)
        .filter(|time| !time.is_zero())
        .ok_or_else(|| "must be greater than zero".to_owned())
}

/// Parses a duration as [`parse_duration`] does, but also accepts zero.
///
/// # Errors
/// Returns the accepted forms.
pub fn parse_duration_or_zero(text: &str) -> Result<Duration, String> {
    mainstay_backup::duration::check_comma(text)?;
    match mainstay_backup::duration::parse(text) {
        Some(duration) => Ok(duration),
        None if mainstay_backup::duration::parse(&format!("{text}s")).is_some() && text.parse::<f64>().is_ok() => {
            Err(format!("a duration needs a unit, such as {text}s"))
        }
        None => Err(EXPECTED.to_owned()),
    }
}

const EXPECTED: &str = "expected a duration such as 500ms, 1.5s, 15m, 1h 30m or 365d";

/// Parses the value of an option whose name has a unit, such as `interval_ms`: a number of these units, or a duration.
///
/// # Errors
/// Returns the accepted forms, or the range.
pub fn parse_units(text: &str, unit: Duration, range: RangeInclusive<u64>) -> Result<u64, String> {
    mainstay_backup::duration::check_comma(text)?;
    let units = match text.trim().parse::<u64>() {
        Ok(units) => u128::from(units),
        Err(_) => match mainstay_backup::duration::parse(text).ok_or(EXPECTED)?.as_nanos() {
            nanos if nanos.is_multiple_of(unit.as_nanos()) => nanos / unit.as_nanos(),
            _ => return Err(format!("must be a multiple of {}", duration(unit))),
        },
    };
    u64::try_from(units).ok().filter(|units| range.contains(units)).ok_or_else(|| {
        let [from, to] = [range.start(), range.end()].map(|n| unit.saturating_mul((*n).try_into().unwrap_or(u32::MAX)));
        let [from, to] = [from, to].map(|time| match time.as_secs() {
            seconds if seconds > 0 && seconds.is_multiple_of(86_400) => format!("{}d", seconds / 86_400),
            _ => duration(time),
        });
        format!("must be {} to {}, which is {from} to {to}", range.start(), range.end())
    })
}

/// Formats a duration so that [`parse_duration`] reads it, such as `1h 30m`.
pub fn duration(time: Duration) -> String {
    SignedDuration::try_from(time).map_or_else(|_| format!("{}s", time.as_secs()), |time| format!("{time:#}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_absolute_and_relative_times() {
        let now: Timestamp = "2026-11-23T10:00:00Z".parse().unwrap();
        for (text, want) in [
            ("2026-11-23T09:45:00Z", "2026-11-23T09:45:00.000000Z"),
            ("2026-11-23T09:45Z", "2026-11-23T09:45:00.000000Z"),
            ("2026-11-23T11:45:00.25+02:00", "2026-11-23T09:45:00.250000Z"),
            ("2026-11-23 09:45:00.000007Z", "2026-11-23T09:45:00.000007Z"),
            ("-15m", "2026-11-23T09:45:00.000000Z"),
            ("15m", "2026-11-23T09:45:00.000000Z"),
            ("10 minutes ago", "2026-11-23T09:50:00.000000Z"),
            ("-1h30m", "2026-11-23T08:30:00.000000Z"),
            ("2 days ago", "2026-11-21T10:00:00.000000Z"),
            ("now", "2026-11-23T10:00:00.000000Z"),
            ("@1", "1970-01-01T00:00:00.000001Z"),
        ] {
            assert_eq!(parse_moment_at(text, now).map(utc).as_deref(), Ok(want), "{text}");
        }
    }

    #[test]
    fn a_moment_can_be_typed_in_many_ways() {
        let now: Timestamp = "2026-11-23T10:00:00Z".parse().unwrap();
        for text in [
            "2026-11-22",
            "Yesterday",
            "yesterday 2:00 +02:00",
            "2026-11-22  00:00:00 utc",
            "2026-11-22T05:30:00 +05:30",
            "2026-11-21 19:00:00.000 -0500",
            "Sun Nov 22 00:00:00 UTC 2026",
            "Sun Nov 22 01:00:00 2026 +0100",
            "Sun, 22 Nov 2026 00:00:00 GMT",
            "34:00:00 ago",
            "1795305600",
            "@1795305600.0",
            "1795305600000",
            "@1795305600000000",
        ] {
            assert_eq!(parse_moment_at(text, now).map(utc).as_deref(), Ok("2026-11-22T00:00:00.000000Z"), "{text}");
        }
        assert_eq!(parse_moment_at("06:42:19Z", now).map(utc_seconds).as_deref(), Ok("2026-11-23T06:42:19Z"));
    }

    #[test]
    fn ambiguous_times_are_rejected_with_advice() {
        let now: Timestamp = "2026-11-23T10:00:00Z".parse().unwrap();
        for (text, advice) in [
            ("2026-11-23T09:45:00", "append Z"),
            ("06:42:19", "append Z"),
            ("11:00Z", "yesterday 11:00Z"),
            ("03.04.2026 10:00", "expected a time"),
            ("11/23/26", "expected a time"),
            ("2026/11/22", "expected a time"),
            ("2026-11-22-14:45", "expected a time"),
            ("yesterday 2:00 UTC+2", "not a time zone"),
            ("yesterday 2:00 +0200 CEST", "not a time zone"),
            ("2026-11-23 09:45 CST", "not a time zone"),
            ("2026-11-23 9:45 PM UTC", "24-hour"),
            ("Mon, 23 Nov 2026 09:45:00 CET", "expected a time"),
            ("20261123", "expected a time"),
            ("+15m", "-15m"),
            ("1 month ago", "use days"),
            ("soon", "expected a time"),
            ("@-1", "microseconds"),
            ("1960-01-01T00:00:00Z", "1970"),
            ("", "expected a time"),
        ] {
            let e = parse_moment_at(text, now).unwrap_err();
            assert!(e.contains(advice), "{text}: {e}");
        }
    }

    #[test]
    fn a_period_counts_a_duration_back_from_now_unless_it_has_two_readings() {
        let now: Timestamp = "2026-11-23T10:00:00Z".parse().unwrap();
        for text in ["15m", "-15m", "15 minutes ago", "15,0m", "09:45Z"] {
            assert_eq!(parse_since_at(text, now).map(utc_seconds).as_deref(), Ok("2026-11-23T09:45:00Z"), "{text}");
        }
        for (text, advice) in [("+15m", "write -15m"), (" +15m", "write -15m"), ("15,000m", "write 15000m")] {
            assert!(parse_since_at(text, now).unwrap_err().contains(advice), "{text}");
        }
        assert_eq!(parse_since_at("36500d", now), Ok(0));
        assert!(parse_since_at("06:42:19", now).unwrap_err().contains("append Z"));
    }

    #[test]
    fn a_duration_can_replace_a_number_of_units() {
        let second = Duration::from_secs(1);
        for (text, seconds) in [("90", 90), ("1m 30s", 90), ("1.5h", 5400), ("0", 0), ("0s", 0), ("2000ms", 2)] {
            assert_eq!(parse_units(text, second, 0..=5400), Ok(seconds), "{text}");
        }
        for (text, advice) in
            [("1500ms", "multiple of 1s"), ("2h", "0s to 1h 30m"), ("soon", "such as"), ("-1", "such as")]
        {
            assert!(parse_units(text, second, 0..=5400).unwrap_err().contains(advice), "{text}");
        }
    }

    #[test]
    fn durations_are_positive() {
        assert_eq!(parse_duration("500ms"), Ok(Duration::from_millis(500)));
        assert_eq!(parse_duration("1h 30m"), Ok(Duration::from_secs(5400)));
        for bad in ["", "10", "-5s", "0s", "soon"] {
            assert!(parse_duration(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_time_out_of_range_prints_as_a_number() {
        assert_eq!(utc(u64::MAX), format!("@{}", u64::MAX));
    }

    #[test]
    fn the_time_of_a_failure_is_as_precise_as_its_text() {
        for (ms, texts) in [
            (0, &["now", "@1700000000123456", "2023-11-14T10:00:00.000Z", "500ms ago"][..]),
            (100, &["2023-11-14T10:00:00.5Z", "@1700000000.5"]),
            (1000, &["2023-11-14T10:00:00Z", "@1700000040", "1m 30s", "20231114T100000Z"]),
            (60_000, &["2023-11-14 10:00 UTC", "yesterday 3:12+05:30", "5 minutes ago", "-60m", "20231114T1000Z"]),
            (3_600_000, &["2h"]),
            (86_400_000, &["yesterday", "2023-11-14", "2023-11-14 +02:00", "2 days ago"]),
        ] {
            for text in texts {
                assert_eq!(parse_failure_time(text).map(|time| time.precision_us), Ok(ms * 1000), "{text}");
            }
        }
    }
}
