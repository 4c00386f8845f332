//! Watermarks: LSNs that others can wait for (`appended → durable → committed → applied → archived`). They rise, unless they are reset.
//!
//! Each has a single writer. Lower layers report progress to upper ones only through watermarks.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use crate::lsn::Lsn;

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct WaiterKey {
    lsn: Lsn,
    /// Distinguishes the waiters for one LSN.
    id: u64,
}

#[derive(Debug, Default)]
struct Waiters {
    next_id: u64,
    closed: bool,
    // Ordered by LSN, so that raising the watermark wakes only the waiters it satisfies.
    wakers: BTreeMap<WaiterKey, Waker>,
    blocked: usize,
}

#[derive(Debug, Default)]
struct Inner {
    at: AtomicU64,
    /// Number of waiting threads and futures, so that raising takes no lock if there are none. Waiters increase it
    /// before they read `at`; `raise` accesses both in the opposite order.
    waiting: AtomicUsize,
    waiters: Mutex<Waiters>,
    raised: Condvar,
}

/// An LSN that only increases. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Watermark {
    inner: Arc<Inner>,
}

/// The watermark will not be raised any more, because its writer has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the writer of this watermark has stopped")]
pub struct Closed;

impl Watermark {
    /// Creates a watermark at `lsn`.
    #[must_use]
    pub fn new(lsn: Lsn) -> Self {
        let w = Self::default();
        w.inner.at.store(lsn.0, Ordering::Release);
        w
    }

    fn waiters(&self) -> MutexGuard<'_, Waiters> {
        // Each change of the map is a single call, so a panic cannot leave it inconsistent.
        self.inner.waiters.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The current value.
    #[must_use]
    pub fn get(&self) -> Lsn {
        Lsn(self.inner.at.load(Ordering::SeqCst))
    }

    /// Raises the watermark to `lsn` and wakes the waiters this satisfies. Lower values are ignored.
    pub fn raise(&self, lsn: Lsn) {
        if self.raise_quietly(lsn) {
            self.wake();
        }
    }

    /// Raises the watermark without waking anyone, and returns whether it has moved. The caller must call [`Self::wake`] soon.
    pub(crate) fn raise_quietly(&self, lsn: Lsn) -> bool {
        self.inner.at.fetch_max(lsn.0, Ordering::SeqCst) < lsn.0
    }

    /// Wakes the waiters that the current value satisfies.
    pub(crate) fn wake(&self) {
        if self.inner.waiting.load(Ordering::SeqCst) == 0 {
            return;
        }
        let mut w = self.waiters();
        let rest = w.wakers.split_off(&WaiterKey { lsn: self.get().next(), id: 0 });
        let ready = std::mem::replace(&mut w.wakers, rest);
        self.inner.waiting.fetch_sub(ready.len(), Ordering::SeqCst);
        let blocked = w.blocked > 0;
        drop(w);
        if blocked {
            self.inner.raised.notify_all();
        }
        ready.into_values().for_each(Waker::wake);
    }

    /// Lowers the watermark after uncommitted records were truncated, or when a node stops archiving. Waiters stay.
    pub fn reset_after_truncation(&self, lsn: Lsn) {
        self.inner.at.fetch_min(lsn.0, Ordering::AcqRel);
    }

    /// Ends all current and future waits for a higher value with [`Closed`].
    pub fn close(&self) {
        let mut w = self.waiters();
        w.closed = true;
        let ready = std::mem::take(&mut w.wakers);
        self.inner.waiting.fetch_sub(ready.len(), Ordering::SeqCst);
        drop(w);
        self.inner.raised.notify_all();
        ready.into_values().for_each(Waker::wake);
    }

    /// Blocks until the watermark reaches `lsn`, or until the timeout. Returns whether it was reached.
    ///
    /// # Errors
    /// [`Closed`] if it will never be reached.
    pub fn wait(&self, lsn: Lsn, timeout: Duration) -> Result<bool, Closed> {
        if self.get() >= lsn {
            return Ok(true);
        }
        let mut w = self.waiters();
        w.blocked += 1;
        self.inner.waiting.fetch_add(1, Ordering::SeqCst);
        let (mut w, _) = self
            .inner
            .raised
            .wait_timeout_while(w, timeout, |w| self.get() < lsn && !w.closed)
            .unwrap_or_else(PoisonError::into_inner);
        w.blocked -= 1;
        self.inner.waiting.fetch_sub(1, Ordering::SeqCst);
        let closed = w.closed;
        drop(w);
        if self.get() >= lsn {
            Ok(true)
        } else if closed {
            Err(Closed)
        } else {
            Ok(false)
        }
    }

    /// A future that completes when the watermark reaches `lsn`. Works on any executor.
    #[must_use]
    pub fn reached(&self, lsn: Lsn) -> Reached {
        Reached { mark: self.clone(), lsn, id: None }
    }
}

/// The future that [`Watermark::reached`] returns.
#[derive(Debug)]
pub struct Reached {
    mark: Watermark,
    lsn: Lsn,
    id: Option<u64>,
}

impl Future for Reached {
    type Output = Result<Lsn, Closed>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let at = self.mark.get();
        if at >= self.lsn {
            return Poll::Ready(Ok(at));
        }
        let mark = self.mark.clone();
        let mut w = mark.waiters();
        if w.closed {
            return if mark.get() >= self.lsn { Poll::Ready(Ok(mark.get())) } else { Poll::Ready(Err(Closed)) };
        }
        let id = *self.id.get_or_insert_with(|| {
            w.next_id += 1;
            w.next_id
        });
        if w.wakers.insert(WaiterKey { lsn: self.lsn, id }, cx.waker().clone()).is_none() {
            mark.inner.waiting.fetch_add(1, Ordering::SeqCst);
        }
        // Check again after registering, since the watermark may have been raised in between.
        let at = mark.get();
        if at >= self.lsn { Poll::Ready(Ok(at)) } else { Poll::Pending }
    }
}

impl Drop for Reached {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            let mut w = self.mark.waiters();
            if w.wakers.remove(&WaiterKey { lsn: self.lsn, id }).is_some() {
                self.mark.inner.waiting.fetch_sub(1, Ordering::SeqCst);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_only_increases_and_wakes_waiting_threads() {
        let w = Watermark::new(Lsn(5));
        w.raise(Lsn(3));
        assert_eq!(w.get(), Lsn(5));
        assert_eq!(w.wait(Lsn(6), Duration::ZERO), Ok(false));
        std::thread::scope(|s| {
            let waiter = s.spawn(|| w.wait(Lsn(9), Duration::from_secs(60)));
            w.raise(Lsn(9));
            assert_eq!(waiter.join().unwrap(), Ok(true));
        });
    }

    #[test]
    fn a_new_waiter_is_never_missed() {
        let there = Watermark::default();
        let back = Watermark::default();
        std::thread::scope(|s| {
            s.spawn(|| {
                for n in 1..=5_000 {
                    assert_eq!(there.wait(Lsn(n), Duration::from_secs(60)), Ok(true));
                    back.raise(Lsn(n));
                }
            });
            for n in 1..=5_000 {
                there.raise(Lsn(n));
                assert_eq!(back.wait(Lsn(n), Duration::from_secs(60)), Ok(true));
            }
        });
        assert_eq!(there.inner.waiting.load(Ordering::SeqCst) + back.inner.waiting.load(Ordering::SeqCst), 0);
    }

    #[test]
    fn closing_ends_all_waits() {
        let w = Watermark::new(Lsn(5));
        w.close();
        assert_eq!(w.wait(Lsn(6), Duration::from_secs(60)), Err(Closed));
        assert_eq!(w.wait(Lsn(5), Duration::ZERO), Ok(true));
    }

    #[test]
    fn a_dropped_future_is_unregistered() {
        let w = Watermark::new(Lsn(1));
        let mut f = Box::pin(w.reached(Lsn(2)));
        let mut cx = Context::from_waker(Waker::noop());
        assert!(f.as_mut().poll(&mut cx).is_pending());
        assert_eq!(w.waiters().wakers.len(), 1);
        drop(f);
        assert_eq!(w.waiters().wakers.len(), 0);
    }
}
