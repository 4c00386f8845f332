//! Lets the reads of a restore wait while a bucket is overloaded or unreachable, or while a token has expired.
//!
//! The waiting starts only after the bucket has answered, so that a wrong URL or wrong credentials are reported at once.
//! Writes never wait, because a restore can do without them. Nodes do not use this: they have their own retries and timeouts.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::error::{Error, Result, StoreKind};
use crate::repository::in_flight::REQUESTS_MAX;

/// Time after which a read fails, if it or all reads have failed for this long.
const WAIT_MAX: Duration = Duration::from_mins(15);
/// The pause after a failure doubles from the first value to the second.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// Time after which a read starts without a permit. The read that holds it may belong to a stream that nobody polls.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of successful reads after which one more may run at once.
const WIDEN_AFTER: u64 = 8;
/// Failures are reported once they have lasted this long, and then at this interval.
const REPORT_AFTER: Duration = Duration::from_secs(3);
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

type Report = Box<dyn Fn(&Error, Duration) + Send + Sync>;

/// Retries the reads of one repository, and runs fewer at once while they fail.
pub(super) struct ReadRetrier {
    stop: CancellationToken,
    report: Report,
    has_answered: AtomicBool,
    /// Limits the number of reads that run at once.
    permits: Semaphore,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Number of permits, including those that are taken.
    width: usize,
    successes: u64,
    /// The first failure after the last success.
    failing_since: Option<Instant>,
    reported: Option<Instant>,
}

impl fmt::Debug for ReadRetrier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReadRetrier").finish_non_exhaustive()
    }
}

/// Whether the error can mean that a token has expired. Stores have many codes for that, and the response to `HEAD` has none.
const fn is_refusal(e: &Error) -> bool {
    matches!(e, Error::Store { kind: StoreKind::Denied | StoreKind::Unsupported, .. })
}

impl ReadRetrier {
    pub(super) fn new(stop: CancellationToken, report: Report) -> Self {
        let state = Mutex::new(State { width: REQUESTS_MAX, ..State::default() });
        Self { stop, report, has_answered: AtomicBool::new(false), permits: Semaphore::new(REQUESTS_MAX), state }
    }

    /// Whether a read has succeeded.
    pub(super) fn has_answered(&self) -> bool {
        self.has_answered.load(Ordering::Relaxed)
    }

    pub(super) fn set_answered(&self) {
        self.has_answered.store(true, Ordering::Relaxed);
    }

    /// Repeats `attempt` while its failure may be temporary. `control` reads an object that was readable before. If
    /// that still works, a refusal is about this one request, and is final.
    pub(super) async fn read<T, A: Future<Output = Result<T>>, C: Future<Output = Result<()>>>(
        &self,
        mut attempt: impl FnMut() -> A,
        control: impl Fn() -> C,
    ) -> Result<T> {
        let mut pause = PAUSE_MIN;
        let mut first_failure = None;
        let mut has_credentials = false;
        loop {
            let turn = self.acquire_permit().await;
            let error = match attempt().await {
                Err(e) if e.is_transient() => e,
                Err(e) if is_refusal(&e) && !has_credentials => {
                    if control().await.is_err_and(|e| e.is_transient() || is_refusal(&e)) {
                        e
                    } else {
                        // The token may have been renewed between the two requests.
                        has_credentials = true;
                        continue;
                    }
                }
                answer => {
                    self.widen();
                    return answer;
                }
            };
            has_credentials = false;
            let turn = turn.and_then(|turn| self.narrow(turn));
            let since = *first_failure.get_or_insert_with(Instant::now);
            if !self.may_wait(&error, since) || self.stop.run_until_cancelled(sleep(pause)).await.is_none() {
                return Err(error);
            }
            // The last permit stays taken during the pause, or the other reads would follow each other without one.
            drop(turn);
            pause = PAUSE_MAX.min(2 * pause);
        }
    }

    async fn acquire_permit(&self) -> Option<SemaphorePermit<'_>> {
        self.stop.run_until_cancelled(timeout(PERMIT_TIMEOUT, self.permits.acquire())).await?.ok()?.ok()
    }

    /// Allows one read fewer than are running. Returns the permit if it is the last one.
    fn narrow<'a>(&self, turn: SemaphorePermit<'a>) -> Option<SemaphorePermit<'a>> {
        let mut state = self.state.lock();
        state.width -= self.permits.forget_permits(REQUESTS_MAX);
        if state.width == 1 {
            return Some(turn);
        }
        state.width -= 1;
        turn.forget();
        None
    }

    fn widen(&self) {
        let mut state = self.state.lock();
        state.failing_since = None;
        state.successes += 1;
        if state.successes.is_multiple_of(WIDEN_AFTER) && state.width < REQUESTS_MAX {
            state.width += 1;
            self.permits.add_permits(1);
        }
    }

    /// Returns whether a read that first failed at `since` has time left, and reports the wait.
    fn may_wait(&self, error: &Error, since: Instant) -> bool {
        let mut state = self.state.lock();
        let waited = since.min(*state.failing_since.get_or_insert_with(Instant::now)).elapsed();
        let Some(left) = WAIT_MAX.checked_sub(waited) else { return false };
        if waited >= REPORT_AFTER && state.reported.is_none_or(|at| at.elapsed() >= REPORT_INTERVAL) {
            state.reported = Some(Instant::now());
            drop(state);
            (self.report)(error, left);
        }
        true
    }
}
