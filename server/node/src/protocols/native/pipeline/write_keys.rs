//! Keeps the keys of the writes of a stream until their replies, in case they are slow.
//!
//! The memory of a finished write serves the next one. An allocation for each would make a put 2 % more expensive.

use crate::service::traffic::KeySummary;

/// Maximum number of summaries that a stream without writes keeps.
const IDLE_MAX: usize = 256;

#[derive(Debug, Default)]
pub(super) struct WriteKeys {
    summaries: Vec<KeySummary>,
    unused: Vec<u16>,
}

impl WriteKeys {
    /// Returns an empty summary, and its number. A stream has far fewer requests in progress than there are numbers.
    #[inline]
    pub(super) fn add(&mut self) -> (u16, &mut KeySummary) {
        let number = self.unused.pop().unwrap_or_else(|| {
            self.summaries.push(KeySummary::default());
            (self.summaries.len() - 1) as u16
        });
        let summary = &mut self.summaries[usize::from(number)];
        summary.clear();
        (number, summary)
    }

    pub(super) fn get(&self, number: u16) -> &KeySummary {
        &self.summaries[usize::from(number)]
    }

    #[inline]
    pub(super) fn remove(&mut self, number: u16) {
        self.unused.push(number);
        if self.unused.len() > IDLE_MAX && self.unused.len() == self.summaries.len() {
            *self = Self::default();
        }
    }
}
