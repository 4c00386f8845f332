//! The history of the recovery objectives: what a cluster has measured over time, and what has happened to it.
//!
//! It must outlive the cluster, so a repository gets one object for each hour. Time that no span covers is unknown \[I16\].

use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use mainstay_engine::ClusterId;
use serde::{Deserialize, Serialize};

use crate::catalog::{PARALLEL_READS, apart};
use crate::error::{Error, Result};
use crate::names::{Listing, ObjectName};
use crate::repository::documents::{Document, FORMAT};
use crate::repository::{Repository, create_document, read_document};
use crate::timers::scaled;

/// A repository gets at most one object in this time.
const PERIOD: Duration = Duration::from_secs(3600);
/// A prune deletes older objects.
pub(crate) const AGE_MAX_US: u64 = 400 * 24 * 3_600_000_000;
/// Spans that follow each other, and have fared alike, are joined up to this length.
const SPAN: Duration = Duration::from_secs(300);
/// Maximum number of spans, and of entries, that wait for a repository.
const WAITING_MAX: usize = 100;

/// The measurements for one objective during a span. The rest of its time is unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Track {
    /// The objective in milliseconds, if there was one.
    pub objective_ms: Option<u64>,
    /// The highest value in milliseconds, if there was one.
    pub worst_ms: Option<u64>,
    /// For how long there was a value, or nothing could be restored.
    pub measured_us: u64,
    /// For how much of that time the objective was met.
    pub met_us: u64,
    /// For how much it was missed.
    pub missed_us: u64,
    /// For how much nothing could be restored. That misses any objective.
    pub unrestorable_us: u64,
}

impl Track {
    /// Returns the track of a time with one value. `u64::MAX` means that nothing could be restored.
    #[must_use]
    pub fn new(length_us: u64, ms: Option<u64>, objective_ms: Option<u64>) -> Self {
        let is_met = ms.zip(objective_ms).map(|(ms, objective)| ms <= objective);
        let time_if = |is_so: bool| if is_so { length_us } else { 0 };
        Self {
            objective_ms,
            worst_ms: ms.filter(|ms| *ms != u64::MAX),
            measured_us: time_if(ms.is_some()),
            met_us: time_if(is_met == Some(true)),
            missed_us: time_if(is_met == Some(false)),
            unrestorable_us: time_if(ms == Some(u64::MAX)),
        }
    }

    /// Adds a later track.
    pub fn add(&mut self, later: &Self) {
        self.objective_ms = later.objective_ms.or(self.objective_ms);
        self.worst_ms = self.worst_ms.max(later.worst_ms);
        self.measured_us = self.measured_us.saturating_add(later.measured_us);
        self.met_us = self.met_us.saturating_add(later.met_us);
        self.missed_us = self.missed_us.saturating_add(later.missed_us);
        self.unrestorable_us = self.unrestorable_us.saturating_add(later.unrestorable_us);
    }

    /// Returns what is left if the span loses `cut_us` and keeps `kept_us`. It is not known which part was good, so that one is cut.
    fn shortened(self, cut_us: u64, kept_us: u64) -> Self {
        let (missed_us, unrestorable_us) = (self.missed_us.min(kept_us), self.unrestorable_us.min(kept_us));
        let measured_us = self.measured_us.saturating_sub(cut_us).max(missed_us).max(unrestorable_us).min(kept_us);
        let met_us = self.met_us.saturating_sub(cut_us).min(kept_us - missed_us);
        Self { measured_us, met_us, missed_us, unrestorable_us, ..self }
    }
}

/// What a primary has measured during some time, which is in microseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Span {
    /// The start.
    pub from_us: u64,
    /// The end.
    pub to_us: u64,
    /// The age of the oldest write that a restore would lack.
    pub rpo: Track,
    /// The predicted time of a restore.
    pub rto: Track,
}

impl Span {
    fn join(&mut self, later: &Self) {
        self.to_us = self.to_us.max(later.to_us);
        self.rpo.add(&later.rpo);
        self.rto.add(&later.rto);
    }

    /// Returns the part between two times, if there is one.
    #[must_use]
    pub fn within(&self, from_us: u64, to_us: u64) -> Option<Self> {
        let (from_us, to_us) = (self.from_us.max(from_us), self.to_us.min(to_us));
        let kept_us = to_us.checked_sub(from_us).filter(|us| *us > 0)?;
        let shortened = |track: Track| track.shortened(self.to_us - self.from_us - kept_us, kept_us);
        Some(Self { from_us, to_us, rpo: shortened(self.rpo), rto: shortened(self.rto) })
    }
}

/// An event that belongs in a report.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Entry {
    /// When it happened, in microseconds since the Unix epoch.
    pub time_us: u64,
    /// The node that reported it.
    pub node: u64,
    /// The name of the event.
    pub event: String,
    /// What happened, as a sentence.
    pub text: String,
    /// With a new primary: its epoch.
    pub epoch: Option<u64>,
    /// What it has measured as the loss, in milliseconds.
    pub rpo_ms: Option<u64>,
    /// What it has measured as the time of a restore or a failover.
    pub rto_ms: Option<u64>,
}

/// A part of the history.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// The measurements.
    pub spans: Vec<Span>,
    /// The events.
    pub entries: Vec<Entry>,
}

impl History {
    /// Adds newer parts to a history that waits for its upload. If that takes long, it becomes coarser, and loses its oldest events.
    pub fn append(&mut self, spans: impl IntoIterator<Item = Span>, entries: impl IntoIterator<Item = Entry>) {
        let state = |t: Track| (t.objective_ms, [t.measured_us, t.missed_us, t.unrestorable_us].map(|us| us > 0));
        let states = |span: &Span| [span.rpo, span.rto].map(state);
        for span in spans {
            let continues = |last: &&mut Span| {
                let is_short = u128::from(last.to_us.saturating_sub(last.from_us)) < scaled(SPAN).as_micros();
                is_short && last.to_us == span.from_us && states(last) == states(&span)
            };
            match self.spans.last_mut().filter(continues) {
                Some(last) => last.join(&span),
                None => self.spans.push(span),
            }
        }
        while self.spans.len() > WAITING_MAX {
            let pairs = self.spans.iter().zip(self.spans.iter().skip(1)).enumerate();
            let shortest = pairs.min_by_key(|(_, (a, b))| b.to_us.abs_diff(a.from_us)).map_or(0, |(at, _)| at);
            let later = self.spans.remove(shortest + 1);
            self.spans.iter_mut().skip(shortest).take(1).for_each(|span| span.join(&later));
        }
        self.entries.extend(entries);
        self.entries.drain(..self.entries.len().saturating_sub(WAITING_MAX));
    }

    /// Adds any other part. [`History::within`] removes what both have.
    pub fn extend(&mut self, other: Self) {
        self.spans.extend(other.spans);
        self.entries.extend(other.entries);
    }

    /// Returns the part between two times, in order. Each moment and each event counts once, although a node and a repository can have
    /// the same ones, and a restored cluster uploads again what it finds in its data.
    #[must_use]
    pub fn within(mut self, from_us: u64, to_us: u64) -> Self {
        self.spans.sort_by_key(|span| (span.from_us, std::cmp::Reverse(span.to_us)));
        let mut covered_us = from_us;
        let rest = |span: &Span| span.within(covered_us, to_us).inspect(|part| covered_us = part.to_us);
        let spans = self.spans.iter().filter_map(rest).collect();
        self.entries.retain(|entry| (from_us..=to_us).contains(&entry.time_us));
        self.entries.sort();
        self.entries.dedup();
        Self { spans, entries: self.entries }
    }
}

/// `objectives/<start of the hour>.json`: the history since the object before.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ObjectivesDoc {
    format: u32,
    history: History,
}

impl Document for ObjectivesDoc {}

/// Returns the start of the hour of a time. Both are in microseconds since the Unix epoch.
#[must_use]
pub fn hour_of(time_us: u64) -> u64 {
    time_us - time_us % u64::try_from(scaled(PERIOD).as_micros()).unwrap_or(u64::MAX)
}

impl Repository {
    /// Stores a part of the history as the object of this hour. Returns false if the hour has another one already.
    ///
    /// # Errors
    /// Those of [`Repository::check_present`], or an error of the store.
    pub async fn add_history(&self, cluster: ClusterId, now_us: u64, history: &History) -> Result<bool> {
        self.check_present(cluster).await?;
        let doc = ObjectivesDoc { format: FORMAT, history: history.clone() };
        let created = create_document(&self.access().await?, &ObjectName::Objectives(hour_of(now_us)), &doc).await;
        Ok(matches!(apart(created)?, Ok(None)))
    }

    /// Returns at least the history since a time, and why some objects cannot be read.
    ///
    /// # Errors
    /// An error of the store.
    pub async fn history(&self, since_us: u64) -> Result<(History, Vec<Error>)> {
        let access = &self.access().await?;
        let before = ObjectName::Objectives(hour_of(since_us).saturating_sub(1));
        let names: Vec<_> = access.list_after(Listing::Objectives, before).await?.iter().map(|l| l.name).collect();
        let read = |name: ObjectName| async move { apart(read_document::<ObjectivesDoc>(access, &name).await) };
        let (mut history, mut unusable) = (History::default(), Vec::new());
        let mut docs = stream::iter(names).map(read).buffered(PARALLEL_READS);
        while let Some(doc) = docs.try_next().await? {
            match doc {
                Ok(doc) => history.extend(doc.history),
                Err(e) => unusable.push(e),
            }
        }
        Ok((history, unusable))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn span(from_us: u64, to_us: u64, ms: Option<u64>) -> Span {
        Span { from_us, to_us, rpo: Track::new(to_us - from_us, ms, Some(10)), rto: Track::default() }
    }

    fn total(history: &History) -> Track {
        let mut total = Track::default();
        history.spans.iter().for_each(|span| total.add(&span.rpo));
        total
    }

    #[test]
    fn a_bad_second_does_not_blur_the_minutes_around_it() {
        let mut history = History::default();
        history.append((0..).zip([None, Some(1), Some(2), Some(11), Some(3)]).map(|(at, ms)| span(at, at + 1, ms)), []);
        assert_eq!(history.spans, [span(0, 1, None), span(1, 3, Some(2)), span(3, 4, Some(11)), span(4, 5, Some(3))]);
    }

    proptest! {
        /// Each sample is a second that is skipped, unknown, met or missed. The history is read twice over, as after a restore.
        #[test]
        fn no_period_is_met_for_longer_or_missed_for_less_than_it_was(
            samples in prop::collection::vec(prop::option::of(prop::option::of(0..13u64)), 1..900),
            period in (0..900u64, 0..900u64),
        ) {
            const S: u64 = 1_000_000;
            let spans = || (0..).zip(&samples).filter_map(|(at, ms)| Some(span(at * S, (at + 1) * S, (*ms)?)));
            let mut history = History::default();
            history.append(spans().take(samples.len() / 2), []);
            let earlier = history.clone();
            history.append(spans().skip(samples.len() / 2), []);
            prop_assert!(history.spans.len() <= WAITING_MAX);
            prop_assert_eq!(total(&history), total(&History { spans: spans().collect(), entries: Vec::new() }));

            let (from_us, to_us) = (period.0.min(period.1) * S, period.0.max(period.1) * S);
            let truth = total(&History { spans: spans().collect(), entries: Vec::new() }.within(from_us, to_us));
            history.extend(earlier);
            let shown = total(&history.within(from_us, to_us));
            prop_assert!(shown.met_us <= truth.met_us && shown.missed_us >= truth.missed_us, "{shown:?} {truth:?}");
            prop_assert!(shown.met_us + shown.missed_us <= to_us - from_us);
        }
    }
}
