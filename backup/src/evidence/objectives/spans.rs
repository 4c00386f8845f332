//! Sums of what is known during some time. A report has one for each step of its charts, and release 0.5.0 stored its samples so.

use serde::{Deserialize, Serialize};

use super::intervals::{Interval, State};

/// The sums for one objective. The rest of the time is unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectiveTotals {
    /// The objective in milliseconds, if there was one.
    pub objective_ms: Option<u64>,
    /// The highest value in milliseconds, if there was one.
    pub worst_ms: Option<u64>,
    /// For how long there was a value, or nothing could be restored.
    pub measured_us: u64,
    /// For how much of the measured time the objective was met.
    pub met_us: u64,
    /// For how much of the measured time the objective was missed.
    pub missed_us: u64,
    /// For how much of the measured time nothing could be restored. That misses any objective.
    pub unrestorable_us: u64,
}

impl ObjectiveTotals {
    /// Sums up intervals that are in order and do not overlap.
    pub fn of(intervals: impl IntoIterator<Item = Interval>) -> Self {
        intervals.into_iter().fold(Self::default(), |sum, interval| {
            let time_if = |is_so: bool| if is_so { interval.to_us - interval.from_us } else { 0 };
            Self {
                objective_ms: interval.objective_ms.or(sum.objective_ms),
                worst_ms: sum.worst_ms.max(interval.worst_ms),
                measured_us: sum.measured_us + time_if(interval.state != State::Unknown),
                met_us: sum.met_us + time_if(interval.is_met() == Some(true)),
                missed_us: sum.missed_us + time_if(interval.is_met() == Some(false)),
                unrestorable_us: sum.unrestorable_us + time_if(interval.state == State::Unrestorable),
            }
        })
    }
}

/// The sums for both objectives between two times, which are in microseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpanTotals {
    /// The start of the span.
    pub from_us: u64,
    /// The end of the span.
    pub to_us: u64,
    /// The totals for the exposure.
    pub rpo: ObjectiveTotals,
    /// The totals for the predicted time of a restore.
    pub rto: ObjectiveTotals,
}

impl SpanTotals {
    /// Returns what the totals of one objective prove. They do not say which time was bad, so then none counts as good.
    pub(super) fn interval(&self, track: &ObjectiveTotals) -> Option<Interval> {
        let (state, length_us) = match *track {
            ObjectiveTotals { unrestorable_us: us @ 1.., .. } => (State::Unrestorable, us.max(track.missed_us)),
            ObjectiveTotals { missed_us: us @ 1.., .. } => (State::Missed, us),
            ObjectiveTotals { measured_us, .. } if measured_us == self.to_us.checked_sub(self.from_us)? => {
                (State::Measured, measured_us)
            }
            _ => return None,
        };
        let whole = Interval::new(self.from_us, self.from_us.saturating_add(length_us), state, track.objective_ms);
        Some(Interval { worst_ms: track.worst_ms, ..whole })
    }
}
