//! Limits retries, so that they do not overload a cluster that is in trouble. Retries take from a budget and wait for
//! random, growing pauses.

use std::collections::hash_map::RandomState;
use std::hash::BuildHasher;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// Retries that the budget gains per second.
const PER_SECOND: f64 = 10.0;
const BALANCE_MAX: f64 = 100.0;
/// The value of [`Retry::attempts`] that sets no limit.
const UNLIMITED_ATTEMPTS: u32 = u32::MAX;
/// Minimum pause. Otherwise a call that fails at once would be repeated in a busy loop.
const PAUSE_MIN: Duration = Duration::from_millis(2);

/// How the client repeats failed calls. It only repeats calls that are safe to repeat: reads, and writes that the cluster
/// recognizes as retries.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Retry {
    /// Maximum number of attempts of a call. By default, only the timeout and the budget limit them.
    pub attempts: u32,
    /// Pause before the first retry. It doubles with each further retry.
    pub pause: Duration,
    /// Maximum pause. If it equals `pause`, all pauses are the same.
    pub pause_max: Duration,
    /// The random part of each pause, from 0 (fixed pauses) to 1. It keeps clients from retrying at the same time.
    pub jitter: f64,
    /// Retries that each call adds to the budget of the client. The budget also gains ten retries per second. A call fails
    /// if it needs a retry and the budget is empty.
    pub budget: f64,
}

impl Default for Retry {
    fn default() -> Self {
        Self {
            attempts: UNLIMITED_ATTEMPTS,
            pause: Duration::from_millis(20),
            pause_max: Duration::from_millis(500),
            jitter: 1.0,
            budget: 0.2,
        }
    }
}

impl Retry {
    pub(crate) const fn limits_attempts(&self) -> bool {
        self.attempts != UNLIMITED_ATTEMPTS
    }

    /// Returns the pause before retry `n`, which starts at 1.
    pub(crate) fn pause_before(&self, n: u32) -> Duration {
        let longest = self.pause.saturating_mul(1 << (n - 1).min(16)).min(self.pause_max);
        longest.mul_f64(1.0 - self.jitter.clamp(0.0, 1.0) * random_part()).max(PAUSE_MIN)
    }
}

/// The retries that a client may make.
#[derive(Debug)]
pub(crate) struct RetryBudget(Mutex<Balance>);

#[derive(Debug)]
struct Balance {
    retries: f64,
    /// Until when `retries` includes what the budget gains with time.
    updated: Instant,
}

impl RetryBudget {
    pub(crate) fn new() -> Self {
        Self(Mutex::new(Balance { retries: BALANCE_MAX / 2.0, updated: Instant::now() }))
    }

    /// Adds the retries that a new call brings.
    pub(crate) fn earn(&self, retries: f64) {
        let mut balance = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        balance.retries = (balance.retries + retries).min(BALANCE_MAX);
    }

    /// Takes one retry from the budget. Returns false if none is left.
    pub(crate) fn take(&self) -> bool {
        self.take_at(Instant::now())
    }

    fn take_at(&self, now: Instant) -> bool {
        let mut balance = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let gained = now.duration_since(balance.updated).as_secs_f64() * PER_SECOND;
        balance.retries = (balance.retries + gained).min(BALANCE_MAX);
        balance.updated = now;
        let enough = balance.retries >= 1.0;
        if enough {
            balance.retries -= 1.0;
        }
        enough
    }
}

/// A random number, different in each process and for each call.
pub(crate) fn random() -> u64 {
    random_in(&RandomState::new(), std::process::id(), Instant::now())
}

/// A forked process inherits the state of its parent. So the number also depends on the ID of the process, and on the time,
/// because the system uses the IDs again.
fn random_in(state: &RandomState, process: u32, now: Instant) -> u64 {
    state.hash_one((process, now))
}

/// A random number from 0 up to, but not including, 1.
pub(crate) fn random_part() -> f64 {
    (random() >> 11) as f64 / (1u64 << 53) as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_budget_grows_with_calls_and_time() {
        let budget = RetryBudget::new();
        let now = budget.0.lock().unwrap().updated;
        let spend = |at| (0..1000).filter(|_| budget.take_at(at)).count();
        assert_eq!(spend(now), 50, "the initial budget");
        (0..52).for_each(|_| budget.earn(0.2));
        assert_eq!(spend(now), 10, "a fifth of the calls");
        assert_eq!(spend(now + Duration::from_secs(2)), 20, "ten a second");
        assert_eq!(spend(now + Duration::from_secs(3600)), 100, "the maximum budget");
    }

    #[test]
    fn pauses_grow_up_to_the_maximum_and_are_random() {
        let ms = Duration::from_millis;
        let exact = Retry { jitter: 0.0, ..Retry::default() };
        let pauses: Vec<_> = [1, 2, 3, 5, 6, 99].map(|n| exact.pause_before(n)).into();
        assert_eq!(pauses, [ms(20), ms(40), ms(80), ms(320), ms(500), ms(500)]);
        for n in 1..40 {
            let pause = Retry::default().pause_before(n);
            assert!(pause >= PAUSE_MIN && pause <= exact.pause_before(n), "{pause:?}");
        }
        let fixed = Retry { pause: ms(70), pause_max: ms(70), ..exact };
        assert_eq!((fixed.pause_before(1), fixed.pause_before(9)), (ms(70), ms(70)));
    }

    #[test]
    fn forked_processes_have_different_random_numbers() {
        let inherited = RandomState::new();
        let now = Instant::now();
        let later = now + Duration::from_nanos(1);
        let numbers = [(1, now), (2, now), (1, later)].map(|(process, now)| random_in(&inherited, process, now));
        assert!(numbers[0] != numbers[1] && numbers[0] != numbers[2], "{numbers:?}");
    }
}
