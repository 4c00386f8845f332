//! Statements about one objective during some time, and how those of several sources combine.

use serde::{Deserialize, Serialize};

/// What is known about an objective, from the best to the worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// The figure is known, and is within the objective if there is one.
    #[default]
    Measured,
    /// Whatever else says so, the objective is not proved.
    Unknown,
    /// The figure was above the objective.
    Missed,
    /// Nothing could be restored. That misses any objective.
    Unrestorable,
}

/// The time between two moments, which are in microseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeSpan {
    /// The earlier moment.
    pub from_us: u64,
    /// The later moment.
    pub to_us: u64,
}

/// A statement about the time between two moments of the cluster, which are in microseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Interval {
    /// The start of the interval.
    pub from_us: u64,
    /// The end of the interval.
    pub to_us: u64,
    /// What is known about the objective in this interval.
    pub state: State,
    /// The objective in milliseconds, if there was one.
    pub objective_ms: Option<u64>,
    /// The highest value in milliseconds, if there was one.
    pub worst_ms: Option<u64>,
    /// Whether `worst_ms` is only an upper bound.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_upper_bound: bool,
    /// It counts only if the upload of the record with this commit timestamp is recorded, too. A new archiver does not know how late
    /// the uploads before its own were.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub after_us: Option<u64>,
    /// With an exposure that is not [judged](Interval::judged) yet: the time of its oldest write. A node does not know which objective
    /// applied before it started.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub written_us: Option<u64>,
}

impl Interval {
    /// Returns an interval without a value.
    #[must_use]
    pub fn new(from_us: u64, to_us: u64, state: State, objective_ms: Option<u64>) -> Self {
        Self { from_us, to_us, state, objective_ms, ..Self::default() }
    }

    /// Returns the part between two times, if there is one.
    #[must_use]
    pub fn within(&self, from_us: u64, to_us: u64) -> Option<Self> {
        let from_us = self.from_us.max(from_us);
        let to_us = self.to_us.min(to_us);
        (from_us < to_us).then_some(Self { from_us, to_us, ..*self })
    }

    /// Returns the part of an exposure in which its state is true, with the objective that applied when the oldest write was made.
    #[must_use]
    pub fn judged(&self, objective_ms: Option<u64>) -> Option<Self> {
        let Some(written_us) = self.written_us else { return Some(*self) };
        let limit_us = objective_ms.map_or(u64::MAX, |ms| written_us.saturating_add(ms.saturating_mul(1000)));
        let part =
            if self.state == State::Measured { self.within(0, limit_us) } else { self.within(limit_us, u64::MAX) }?;
        let worst_ms = Some(part.to_us.saturating_sub(written_us).div_ceil(1000));
        Some(Self { objective_ms, worst_ms, written_us: None, ..part })
    }

    /// Whether the objective was met, if there was one and that is known.
    #[must_use]
    pub fn is_met(&self) -> Option<bool> {
        self.objective_ms.filter(|_| self.state != State::Unknown).map(|_| self.state == State::Measured)
    }
}

/// Returns intervals that are in order and do not overlap. Each moment gets its worst state, and its highest value.
pub fn flatten(all: impl IntoIterator<Item = Interval>) -> Vec<Interval> {
    let mut all: Vec<_> = all.into_iter().filter(|interval| interval.from_us < interval.to_us).collect();
    all.sort_by_key(|interval| interval.from_us);
    let mut edges: Vec<_> = all.iter().flat_map(|interval| [interval.from_us, interval.to_us]).collect();
    edges.sort_unstable();
    edges.dedup();
    let mut later = all.into_iter().peekable();
    let mut open = Vec::new();
    let mut flat = Vec::new();
    for (&from_us, &to_us) in edges.iter().zip(edges.iter().skip(1)) {
        open.extend(std::iter::from_fn(|| later.next_if(|interval| interval.from_us == from_us)));
        open.retain(|interval| interval.to_us > from_us);
        let Some(worst) = open.iter().max_by_key(|interval| (interval.state, interval.objective_ms)) else { continue };
        let (worst_ms, is_upper_bound) =
            open.iter().map(|interval| (interval.worst_ms, interval.is_upper_bound)).max().unwrap_or_default();
        flat.push(Interval { from_us, to_us, worst_ms, is_upper_bound, after_us: None, ..*worst });
    }
    flat
}

/// Returns the parts of a period that `sorted` does not cover.
#[must_use]
pub fn gaps(sorted: &[Interval], mut from_us: u64, to_us: u64) -> Vec<TimeSpan> {
    let mut gaps = Vec::new();
    for (start_us, end_us) in sorted.iter().map(|interval| (interval.from_us, interval.to_us)).chain([(to_us, to_us)]) {
        if from_us < start_us.min(to_us) {
            gaps.push(TimeSpan { from_us, to_us: start_us.min(to_us) });
        }
        from_us = from_us.max(end_us);
    }
    gaps
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const STATES: [State; 4] = [State::Measured, State::Unknown, State::Missed, State::Unrestorable];

    proptest! {
        #[test]
        fn each_moment_gets_the_worst_that_is_said_about_it(all in prop::collection::vec((0..40u64, 0..40u64, 0..4usize), 0..12)) {
            let all: Vec<_> = all.iter().map(|(from, to, n)| Interval::new(*from, *to, STATES[*n], Some(1))).collect();
            let flat = flatten(all.clone());
            let holes = gaps(&flat, 5, 35);
            for us in 0..40 {
                let states = |all: &[Interval]| all.iter().filter_map(|i| Some(i.within(us, us + 1)?.state)).collect::<Vec<_>>();
                let worst = states(&all).into_iter().max();
                prop_assert_eq!(states(&flat), Vec::from_iter(worst));
                let is_gap = holes.iter().any(|hole| (hole.from_us..hole.to_us).contains(&us));
                prop_assert_eq!(is_gap, worst.is_none() && (5..35).contains(&us));
            }
        }
    }
}
