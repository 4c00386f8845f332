//! The time of a failure as an operator has typed it. It stands for an interval: 03:12 is any moment of that minute.

const SECOND_US: u64 = 1_000_000;

/// The interval in which a cluster failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FailureTime {
    /// The start of the interval, in microseconds since the Unix epoch.
    pub us: u64,
    /// The length of the interval in microseconds, or 0 for an exact time.
    pub precision_us: u64,
}

impl FailureTime {
    /// Without a stated precision, as in the records of older releases, a whole minute or second stands for all of it.
    #[must_use]
    pub fn new(us: u64, precision_us: Option<u64>) -> Self {
        let implied_us = [60 * SECOND_US, SECOND_US].into_iter().find(|unit| us.is_multiple_of(*unit));
        Self { us, precision_us: precision_us.or(implied_us).unwrap_or(0) }
    }

    /// The precision, if a record has to state it.
    pub(super) fn stated_precision_us(self) -> Option<u64> {
        (self != Self::new(self.us, None)).then_some(self.precision_us)
    }

    /// Returns the end of the interval, given that the failure was known at `known_us`.
    #[must_use]
    pub fn latest_us(self, known_us: u64) -> u64 {
        self.us.saturating_add(self.precision_us).min(known_us).max(self.us)
    }
}
