//! When base backups are taken: `every 6h`, or a cron expression.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use croner::Cron;
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::Offset;

use crate::duration;

/// Shortest time between two base backups.
const EVERY_MIN: Duration = Duration::from_secs(60);

/// Times at which base backups are taken.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Schedule {
    text: String,
    rule: Rule,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Rule {
    Every(Duration),
    Cron(Box<Cron>),
}

impl Schedule {
    /// Whether a base backup is due at `now_us` if the last one was taken at `last_us`. Both are in microseconds since the
    /// Unix epoch.
    #[must_use]
    pub fn is_due(&self, last_us: u64, now_us: u64) -> bool {
        match &self.rule {
            Rule::Every(time) => u128::from(now_us.saturating_sub(last_us)) >= time.as_micros(),
            Rule::Cron(cron) => {
                let planned = cron.find_previous_occurrence(&utc(now_us), true);
                planned.is_ok_and(|planned| planned > utc(last_us))
            }
        }
    }

    /// Returns a warning for a cron expression that is valid, but hardly what the operator means.
    #[must_use]
    pub fn warning(&self) -> Option<String> {
        let Rule::Cron(cron) = &self.rule else { return None };
        let next = |after: &DateTime| cron.find_next_occurrence(after, false).ok();
        // If a minute has several times, two of any three in a row are in the same minute.
        let times: Vec<_> =
            std::iter::successors(next(&Offset::UTC.to_datetime(Timestamp::now())), next).take(3).collect();
        let is_close =
            |(earlier, later): (&DateTime, &DateTime)| later.duration_since(*earlier).unsigned_abs() < EVERY_MIN;
        let what = match times.iter().zip(times.iter().skip(1)).any(is_close) {
            true => "comes more than once a minute, because the first of six fields is the second",
            false if times.is_empty() => {
                "never comes, so it takes no base backups, and the retention cannot free old log"
            }
            false => return None,
        };
        Some(format!("{:?} {what}; write minute, hour, day, month and weekday, as in \"0 3 * * *\"", self.text))
    }
}

fn utc(us: u64) -> DateTime {
    let at = i64::try_from(us).ok().and_then(|us| Timestamp::from_microsecond(us).ok());
    Offset::UTC.to_datetime(at.unwrap_or(Timestamp::MAX))
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl FromStr for Schedule {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let rule = match text.strip_prefix("every ") {
            Some(time) => match duration::check_comma(time).map(|()| duration::parse(time))? {
                None => return Err(format!("{time:?} is not understood; write a time such as 30s, 15m, 6h or 7d")),
                Some(time) if time < EVERY_MIN => return Err("the shortest possible time is 1 minute".to_owned()),
                Some(time) => Rule::Every(time),
            },
            None => match text.parse() {
                Ok(cron) => Rule::Cron(Box::new(cron)),
                Err(e) => {
                    return Err(format!("{e}; expected \"every 6h\", or a cron expression such as \"0 3 * * *\""));
                }
            },
        };
        Ok(Self { text: text.to_owned(), rule })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missed_time_is_made_up_for_once() {
        let at = |text: &str| text.parse::<Timestamp>().unwrap().as_microsecond() as u64;
        let is_due = |schedule: &str, last, now| schedule.parse::<Schedule>().unwrap().is_due(at(last), at(now));
        assert!(!is_due("every 6h", "2026-12-01T00:00:00Z", "2026-12-01T05:59:59Z"));
        assert!(is_due("every 6h", "2026-12-01T00:00:00Z", "2026-12-01T06:00:00Z"));
        for (last, now, due) in [
            ("2026-12-01T02:00:00Z", "2026-12-01T02:59:59Z", false),
            ("2026-12-01T02:00:00Z", "2026-12-01T03:00:00Z", true),
            ("2026-12-01T03:00:05Z", "2026-12-01T03:00:10Z", false),
            ("2026-12-01T03:00:05Z", "2026-12-04T01:00:00Z", true),
            // The clock went back.
            ("2026-12-01T03:00:05Z", "2026-12-01T01:00:00Z", false),
        ] {
            assert_eq!(is_due("0 3 * * *", last, now), due, "{last} {now}");
        }
    }

    #[test]
    fn a_schedule_that_never_comes_or_evades_the_minimum_has_a_warning() {
        let warning = |text: &str| text.parse::<Schedule>().unwrap().warning();
        for text in ["0 3 30 2 *", "0 0 31 4,6 *", "0 0 3 * * * 2020"] {
            assert!(warning(text).unwrap().contains("never comes"), "{text}");
        }
        for text in ["* * * * * *", "0,59 0 3 1 1 *"] {
            assert!(warning(text).unwrap().contains("once a minute"), "{text}");
        }
        for text in ["every 1m", "* * * * *", "30 * * * * *", "0 3 29 2 *", "0 3 30 2 MON"] {
            assert_eq!(warning(text), None);
        }
    }

    #[test]
    fn a_wrong_schedule_is_explained() {
        for (text, says) in [("every 5s", "1 minute"), ("every day", "6h"), ("3 am", "cron expression"), ("", "cron")] {
            let error = text.parse::<Schedule>().unwrap_err();
            assert!(error.contains(says), "{text}: {error}");
        }
    }
}
