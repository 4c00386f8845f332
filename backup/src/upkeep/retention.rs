//! Decides which base backups and which parts of the log a repository keeps.
//!
//! The decision is a pure function of the repository's documents, the policy and the time. Every timeline that is still in
//! use keeps at least its newest base backup and the log after it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use jiff::Timestamp;
use mainstay_engine::{CommitTs, Lsn, TimelineId};
use ulid::Ulid;

use crate::catalog::Catalog;
use crate::catalog::history::{TimelineRange, bases, history};
use crate::duration;
use crate::error::Result;
use crate::names::ObjectName;
use crate::repository::documents::{BaseSummary, PointDoc};
use crate::timers::scaled;

/// Added to the time in which any moment can be restored. So a restore with credentials that only allow reading, which
/// cannot create a pin, has at least this time.
pub(super) const GRACE: Duration = Duration::from_hours(24);

/// Time without a new base backup or log object after which a timeline counts as abandoned. It does not if the last one is
/// still within the time in which any moment can be restored.
const ABANDONED_AFTER: Duration = Duration::from_secs(30 * 24 * 3600);

/// A part of the calendar, in UTC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Period {
    Hour,
    Day,
    Week,
    Month,
    Year,
}

impl Period {
    const ALL: [(&str, Self); 5] = [
        ("hourly", Self::Hour),
        ("daily", Self::Day),
        ("weekly", Self::Week),
        ("monthly", Self::Month),
        ("yearly", Self::Year),
    ];

    /// Returns a text that is equal for two times exactly if they are in the same period.
    fn of(self, ts: CommitTs) -> String {
        let format = match self {
            Self::Hour => "%Y-%m-%d %H",
            Self::Day => "%Y-%m-%d",
            Self::Week => "%G-%V",
            Self::Month => "%Y-%m",
            Self::Year => "%Y",
        };
        let at = i64::try_from(ts.0).ok().and_then(|us| Timestamp::from_microsecond(us).ok()).unwrap_or_default();
        at.strftime(format).to_string()
    }
}

/// What a repository keeps, such as `7d, 30 daily, 12 monthly`: any moment of the last seven days, the last base backup of
/// each of 30 days, and that of each of 12 months. Days without a base backup do not count.
///
/// It prints months and years as days, because a cluster stores that text, and nodes of 0.4.0 must be able to read it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RetentionPolicy {
    text: String,
    any_moment: Duration,
    rules: Vec<PeriodRule>,
}

/// A term such as `30 daily`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PeriodRule {
    /// Number of periods whose last base backup stays.
    number: u32,
    period: Period,
    /// The word for the period.
    name: &'static str,
}

impl PeriodRule {
    fn parse(term: &str) -> Option<Self> {
        let (number, word) = term.split_once(' ')?;
        let (name, period) = Period::ALL.into_iter().find(|(name, _)| *name == word.trim())?;
        let number = number.parse().ok().filter(|n| *n > 0)?;
        Some(Self { number, period, name })
    }
}

impl fmt::Display for RetentionPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl FromStr for RetentionPolicy {
    type Err = String;

    fn from_str(text: &str) -> std::result::Result<Self, String> {
        let expected = |part: &str| {
            format!(
                "{part:?} is not understood; write a time and numbers of backups, such as \"7d, 30 daily, 12 monthly\""
            )
        };
        let mut policy = Self { text: String::new(), any_moment: Duration::ZERO, rules: Vec::new() };
        let mut terms: Vec<_> = text.trim().split(',').map(str::to_owned).collect();
        for term in &mut terms {
            let part = term.trim();
            if let Some(rule) = PeriodRule::parse(part) {
                policy.rules.push(rule);
                continue;
            }
            let exact = duration::in_days(part).unwrap_or_else(|| part.to_owned());
            let time = duration::parse(&exact).filter(|time| !time.is_zero()).ok_or_else(|| expected(part))?;
            if !policy.any_moment.is_zero() {
                return Err(format!("{part:?}: only one time is possible"));
            }
            if let Some(n) = duration::bare_minutes(part) {
                return Err(format!("\"{n}m\" could mean minutes or months; write \"{n} minutes\" or \"{n} months\""));
            }
            policy.any_moment = time;
            *term = term.replace(part, &exact);
        }
        policy.text = terms.join(",");
        Ok(policy)
    }
}

fn before(now: CommitTs, time: Duration) -> CommitTs {
    CommitTs(now.0.saturating_sub(u64::try_from(time.as_micros()).unwrap_or(u64::MAX)))
}

impl RetentionPolicy {
    /// Returns the time since which a timeline must have been used, or it counts as abandoned.
    pub(crate) fn used_since(&self, now: CommitTs) -> CommitTs {
        before(now, self.any_moment.saturating_add(GRACE).max(ABANDONED_AFTER))
    }
}

/// The base backups and the log that a retention policy keeps.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RetainedSet {
    /// The base backups, each with the reasons to keep it.
    pub(crate) bases: BTreeMap<Ulid, BTreeSet<String>>,
    /// The log: the first record to keep of each timeline. Nothing is kept of other timelines.
    pub(crate) log: BTreeMap<TimelineId, Lsn>,
}

impl RetainedSet {
    /// Returns the reasons to keep a base backup. There are none if it may be deleted.
    pub(crate) fn reasons(&self, base: Ulid) -> BTreeSet<String> {
        self.bases.get(&base).cloned().unwrap_or_default()
    }

    fn base(&mut self, base: Ulid, why: impl Into<String>) {
        self.bases.entry(base).or_default().insert(why.into());
    }

    /// Keeps the log of a history from the last record in a base backup on. That record stays too, because it shows where
    /// the archive ends if there is nothing after it.
    fn log(&mut self, history: &[TimelineRange], from: Lsn) {
        for range in history.iter().filter(|r| r.to >= from) {
            let first = self.log.entry(range.timeline).or_insert(from);
            *first = from.min(*first);
        }
    }
}

/// Decides what to keep at the time `now`. The timelines `used` are in use, whatever the documents show. The timelines
/// `continued` are wholly in the newest history, so the policy applies to them only as a part of that.
///
/// # Errors
/// `UnknownTimeline` or `Damaged` if the history of a timeline is not known.
pub(crate) fn decide(
    policy: &RetentionPolicy,
    now: CommitTs,
    catalog: &Catalog,
    points: &[PointDoc],
    used: &BTreeSet<TimelineId>,
    continued: &BTreeSet<TimelineId>,
) -> Result<RetainedSet> {
    let mut kept = RetainedSet::default();
    let cutoff = before(now, policy.any_moment.saturating_add(scaled(GRACE)));
    let newest = catalog.newest_timelines();
    for &timeline in catalog.known_timelines().difference(continued) {
        if !used.contains(&timeline)
            && !newest.contains(&timeline)
            && !is_in_use(catalog, timeline, policy.used_since(now))
        {
            continue;
        }
        let history = history(catalog, timeline)?;
        let bases = bases(catalog, &history);
        // The time of the cluster may have been late.
        let is_old = |b: &&BaseSummary| {
            b.at.ts <= cutoff && catalog.written.get(&ObjectName::Base(b.id)).is_none_or(|us| *us <= cutoff.0)
        };
        let oldest = bases.iter().take_while(is_old).count().checked_sub(1);
        let recent = bases.get(oldest.unwrap_or(0)..).unwrap_or_default();
        for base in recent {
            kept.base(base.id, "any moment");
        }
        if let Some(newest) = recent.last() {
            kept.base(newest.id, "newest");
        }
        // The writes before the first base backup of a cluster can be restored from the log alone.
        let first_epoch = history.first().and_then(|range| catalog.archive(range.timeline).epochs.values().next());
        let is_whole = oldest.is_none() && first_epoch.is_some_and(|epoch| epoch.start_lsn == Lsn(1));
        kept.log(&history, recent.first().filter(|_| !is_whole).map_or(Lsn::ZERO, |b| b.at.lsn));
        for PeriodRule { number, period, name } in &policy.rules {
            let mut periods = BTreeSet::new();
            for base in bases.iter().rev() {
                let is_new = periods.insert(period.of(base.at.ts));
                if periods.len() > *number as usize {
                    break;
                }
                if is_new {
                    kept.base(base.id, *name);
                }
            }
        }
    }
    for point in points {
        let name = point.name.to_string();
        let is_pinned = name == point.base.to_string();
        kept.base(point.base, if is_pinned { "pinned".to_owned() } else { format!("restore point {name}") });
    }
    Ok(kept)
}

/// Whether a timeline had a running cluster after `since`, by its documents or by the clock of the store. One without any
/// documents counts as in use.
pub(super) fn is_in_use(catalog: &Catalog, timeline: TimelineId, since: CommitTs) -> bool {
    // A timeline was in use when another one started to continue it.
    let started = catalog.timelines.values().filter(|d| d.timeline == timeline || d.parent == timeline);
    let started = started.map(|d| (ObjectName::Timeline(d.timeline), d.created_us));
    let backed_up = catalog.bases_on(timeline).map(|b| (ObjectName::Base(b.id), b.created_us));
    let times =
        started.chain(backed_up).map(|(name, us)| catalog.written.get(&name).map_or(us, |stored| us.max(*stored)));
    times.max().is_none_or(|last| last >= since.0)
}

#[cfg(test)]
mod tests {
    use mainstay_engine::{Chain, ClusterId, Epoch};

    use super::*;
    use crate::repository::documents::{FORMAT, PositionDoc, RepoDoc, TimelineCause, TimelineDoc};

    const DAY_US: u64 = 24 * 3600 * 1_000_000;

    /// Returns a base backup of a day, whose LSN is ten times the day.
    fn base(timeline: u64, day: u64) -> BaseSummary {
        BaseSummary {
            id: Ulid(u128::from(timeline * 1000 + day)),
            cluster: ClusterId(1),
            timeline: TimelineId(timeline),
            at: PositionDoc { epoch: Epoch(1), lsn: Lsn(day * 10), chain: Chain([0; 16]), ts: CommitTs(day * DAY_US) },
            bytes: 1,
            tables: 0,
            node: 1,
            created_us: day * DAY_US,
        }
    }

    fn catalog(timelines: &[(u64, u64, u64)], bases: Vec<BaseSummary>) -> Catalog {
        let timeline = |&(id, parent, day)| {
            let doc = TimelineDoc {
                format: FORMAT,
                cluster: ClusterId(1),
                timeline: TimelineId(id),
                parent: TimelineId(parent),
                fork_lsn: Lsn(day * 10),
                fork_chain: None,
                start_lsn: Lsn(day * 10 + 1),
                created_us: day * DAY_US,
                cause: TimelineCause::Restore,
            };
            (TimelineId(id), doc)
        };
        let repo =
            RepoDoc { format: FORMAT, cluster: ClusterId(1), created_us: 0, hash: "blake3".into(), cipher: None };
        let timelines = timelines.iter().map(timeline).collect();
        Catalog {
            url: String::new(),
            repo,
            timelines,
            archives: Default::default(),
            bases,
            written: Default::default(),
            owner: None,
            problems: Default::default(),
            unread: None,
        }
    }

    /// Pairs of a timeline and a day, or of a timeline and an LSN.
    type Pairs = Vec<(u64, u64)>;

    /// Returns the days of the kept base backups, and the first kept LSN of each timeline.
    fn kept(policy: &str, day: u64, catalog: &Catalog) -> (Pairs, Pairs) {
        let kept = decide(
            &policy.parse().unwrap(),
            CommitTs(day * DAY_US + 5),
            catalog,
            &[],
            &BTreeSet::new(),
            &BTreeSet::new(),
        )
        .unwrap();
        let day_of = |id: &Ulid| (id.0 as u64 / 1000, id.0 as u64 % 1000);
        (kept.bases.keys().map(day_of).collect(), kept.log.iter().map(|(t, lsn)| (t.0, lsn.0)).collect())
    }

    #[test]
    fn the_last_backup_of_each_period_stays() {
        let catalog = catalog(&[(1, 0, 0)], (0..=100).map(|day| base(1, day)).collect());
        // Day 100 is April 11, 1970.
        let (bases, log) = kept("2d, 3 weekly, 3 monthly", 100, &catalog);
        assert_eq!(bases.iter().map(|b| b.1).collect::<Vec<_>>(), [58, 87, 89, 94, 97, 98, 99, 100]);
        assert_eq!(log, [(1, 970)]);
        // Without a time, only the newest one and the log after it stay, for a day longer.
        assert_eq!(kept("1 yearly", 100, &catalog), (vec![(1, 99), (1, 100)], vec![(1, 990)]));
    }

    #[test]
    fn an_abandoned_timeline_goes_after_a_while() {
        let bases = (1..=20).map(|day| base(1, day)).chain((21..=80).map(|day| base(2, day))).collect();
        let catalog = catalog(&[(1, 0, 0), (2, 1, 15)], bases);
        // Timeline 2 forked on day 15, and timeline 1 was last backed up on day 20.
        let (bases, log) = kept("2d", 25, &catalog);
        assert!(bases.contains(&(1, 20)) && log.contains(&(1, 200)), "{bases:?} {log:?}");
        let (bases, log) = kept("2d", 80, &catalog);
        assert_eq!((bases, log), (vec![(2, 77), (2, 78), (2, 79), (2, 80)], vec![(2, 770)]));
        // While timeline 2 has no base backup of its own, it needs that of its parent.
        let mut young = catalog;
        young.bases.retain(|b| b.timeline == TimelineId(1));
        let (bases, log) = kept("2d", 80, &young);
        assert_eq!((bases, log), (vec![(1, 15)], vec![(1, 150), (2, 150)]));
    }

    #[test]
    fn a_wrong_policy_is_explained() {
        for (text, says) in [
            ("", "30 daily"),
            ("7 days of", "30 daily"),
            ("0 daily", "30 daily"),
            ("1d, 2d", "only one"),
            ("1mo ago", "30 daily"),
            ("19998y", "30 daily"),
            ("1mo, 2d", "only one"),
        ] {
            let error = text.parse::<RetentionPolicy>().unwrap_err();
            assert!(error.contains(says), "{text}: {error}");
        }
        assert_eq!("7d, 30 daily".parse::<RetentionPolicy>().unwrap().to_string(), "7d, 30 daily");
    }

    #[test]
    fn months_and_years_have_their_greatest_length_and_are_printed_as_days() {
        for (text, days, printed) in [
            ("6 months", 186, "186d"),
            ("1mo", 31, "31d"),
            ("P1M", 31, "31d"),
            ("2 years", 732, "732d"),
            ("1y 1mo 1w 1d", 405, "1w 398d"),
            ("1 monthly, 1 month,2 yearly", 31, "1 monthly, 31d,2 yearly"),
        ] {
            let policy: RetentionPolicy = text.parse().unwrap();
            assert_eq!((policy.any_moment.as_secs(), policy.to_string().as_str()), (days * 86_400, printed), "{text}");
            assert_eq!(printed.parse(), Ok(policy));
        }
    }

    #[test]
    fn a_bare_m_is_refused() {
        let refusal = |text: &str| text.parse::<RetentionPolicy>().err();
        for text in ["6m", "6 m", "3 daily, 6m", "1y6m", "1mo 6m", "6m30s"] {
            assert!(refusal(text).unwrap().contains(r#""6 minutes" or "6 months""#), "{text}");
        }
        for text in ["6min", "6 minutes", "6mo", "6 months", "1y 6min", "600ms", "6 monthly", "PT6M", "7d"] {
            assert_eq!(refusal(text), None, "{text}");
        }
    }
}
