//! Measures for how long writers wait for flush and compaction.
//!
//! A moment counts only when it has passed, and only once: for one reason, however many writers wait. So the sum of all reasons never grows
//! faster than the clock.

use std::time::Duration;

use crate::tree::Cause;

/// Delays of writers for one reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stalls {
    /// Number of delays.
    pub count: u64,
    /// Time during which at least one writer has waited, in microseconds.
    pub total_us: u64,
    /// Longest delay, in microseconds.
    pub max_us: u64,
}

impl Stalls {
    fn note(&mut self, wait: Duration) {
        self.count += 1;
        self.max_us = self.max_us.max(micros(wait));
    }
}

/// Why and for how long writers were delayed since the store was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StallStats {
    /// Memtables were waiting to be flushed.
    pub flush: Stalls,
    /// Too many tables in level 0 were waiting to be merged.
    pub level0: Stalls,
    /// Deeper levels exceeded their target sizes.
    pub levels: Stalls,
    /// Writers had to stop, because the maximum number of memtables was waiting to be flushed.
    pub stopped: Stalls,
}

impl StallStats {
    const fn of(&mut self, cause: Cause) -> &mut Stalls {
        match cause {
            Cause::Flush => &mut self.flush,
            Cause::Level0 => &mut self.level0,
            Cause::Levels => &mut self.levels,
        }
    }
}

/// Adds up the stalls of a store. All times are those of its monotonic clock.
#[derive(Debug, Default)]
pub(super) struct StallTimer {
    stats: StallStats,
    /// The time up to which `stats` is complete, in microseconds.
    counted_us: u64,
    delayed: Option<Delays>,
    /// Number of writers that are stopped now.
    stopped: usize,
}

#[derive(Clone, Copy, Debug)]
struct Delays {
    /// The cause of the newest delay.
    cause: Cause,
    /// The time at which all delays end, in microseconds.
    end_us: u64,
}

impl StallTimer {
    /// Notes that a writer starts to wait for a known time.
    pub(super) fn delay(&mut self, now: Duration, cause: Cause, wait: Duration) {
        self.count_until(now);
        let earlier_end_us = self.delayed.map_or(0, |delays| delays.end_us);
        let end_us = micros(now).saturating_add(micros(wait));
        self.delayed = Some(Delays { cause, end_us: end_us.max(earlier_end_us) });
        self.stats.of(cause).note(wait);
    }

    /// Notes that a writer stops until it calls [`Self::resume`].
    pub(super) fn stop(&mut self, now: Duration) {
        self.count_until(now);
        self.stopped += 1;
    }

    pub(super) fn resume(&mut self, now: Duration, stopped_at: Duration) {
        self.count_until(now);
        self.stopped -= 1;
        self.stats.stopped.note(now.saturating_sub(stopped_at));
    }

    pub(super) fn stats(&mut self, now: Duration) -> StallStats {
        self.count_until(now);
        self.stats
    }

    fn count_until(&mut self, now: Duration) {
        let from_us = self.counted_us;
        // Another thread may have read the clock later, and come here first.
        self.counted_us = from_us.max(micros(now));
        if self.stopped > 0 {
            self.stats.stopped.total_us += self.counted_us - from_us;
        } else if let Some(Delays { cause, end_us }) = self.delayed {
            self.stats.of(cause).total_us += end_us.min(self.counted_us).saturating_sub(from_us);
        }
    }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::{Rng, SeededRng};

    const fn ms(n: u64) -> Duration {
        Duration::from_millis(n)
    }

    fn totals_ms(timer: &mut StallTimer, now_ms: u64) -> [u64; 4] {
        let StallStats { flush, level0, levels, stopped } = timer.stats(ms(now_ms));
        [flush, level0, levels, stopped].map(|stalls| stalls.total_us / 1000)
    }

    #[test]
    fn a_moment_counts_for_a_stop_or_else_for_the_newest_cause() {
        let mut timer = StallTimer::default();
        timer.delay(ms(100), Cause::Flush, ms(100));
        assert_eq!(totals_ms(&mut timer, 100), [0, 0, 0, 0], "no time has passed yet");
        timer.delay(ms(110), Cause::Level0, ms(5));
        timer.stop(ms(130));
        assert_eq!(totals_ms(&mut timer, 140), [10, 20, 0, 10], "a stop counts while it lasts");
        assert_eq!(totals_ms(&mut timer, 135), [10, 20, 0, 10], "a late reader takes nothing back");
        timer.resume(ms(160), ms(130));
        assert_eq!(totals_ms(&mut timer, 900), [10, 60, 0, 30]);
    }

    #[test]
    fn the_total_is_the_time_in_which_any_writer_has_waited() {
        let random = SeededRng::new(1);
        let mut timer = StallTimer::default();
        let mut delay_ends = Vec::new();
        let mut stops = Vec::new();
        let mut waited_ms = 0;
        for now in 0..5_000 {
            assert_eq!(totals_ms(&mut timer, now).iter().sum::<u64>(), waited_ms, "at {now} ms");
            match random.below(40) {
                cause @ 0..3 => {
                    let wait = 1 + random.below(20);
                    timer.delay(ms(now), [Cause::Flush, Cause::Level0, Cause::Levels][cause as usize], ms(wait));
                    delay_ends.push(now + wait);
                }
                3 => {
                    timer.stop(ms(now));
                    stops.push(now);
                }
                4..8 => stops.pop().into_iter().for_each(|at| timer.resume(ms(now), ms(at))),
                _ => {}
            }
            delay_ends.retain(|end| *end > now);
            waited_ms += u64::from(!delay_ends.is_empty() || !stops.is_empty());
        }
        assert!((1_000..4_500).contains(&waited_ms), "{waited_ms}");
    }
}
