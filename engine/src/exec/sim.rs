//! Workers without threads, for a simulation that decides when each of them takes a step.

use std::cell::Cell;
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::task::{Context, Poll};

use super::{Progress, Wake, Worker};

thread_local! {
    pub(super) static START: Cell<Option<fn(SimWorker)>> = const { Cell::new(None) };
}

/// Passes each worker that this thread starts to `start`, instead of giving it a thread. `None` returns to threads.
pub fn start_workers_with(start: Option<fn(SimWorker)>) {
    START.set(start);
}

/// A worker that does nothing until it is asked for a step.
#[derive(Debug)]
pub struct SimWorker {
    wake: Wake,
    worker: Weak<Mutex<dyn Worker>>,
}

impl SimWorker {
    /// Runs one step. Returns `Done` once the [`WorkerThread`](super::WorkerThread) has been dropped.
    #[must_use]
    pub fn step(&self) -> Progress {
        self.worker.upgrade().map_or(Progress::Done, |w| w.lock().unwrap_or_else(PoisonError::into_inner).step())
    }

    /// Ready if the worker has been woken since this was last ready.
    pub fn poll_woken(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut state = self.wake.0.state.lock().unwrap_or_else(PoisonError::into_inner);
        if self.worker.strong_count() == 0 || std::mem::take(&mut state.woken) {
            return Poll::Ready(());
        }
        state.task = Some(cx.waker().clone());
        Poll::Pending
    }
}

/// Dropping this drops the worker at once, as joining its thread would.
pub(super) struct Owner(Arc<Mutex<dyn Worker>>);

impl Owner {
    pub(super) fn new(wake: &Wake, worker: impl Worker + 'static, start: fn(SimWorker)) -> Self {
        let owner = Self(Arc::new(Mutex::new(worker)));
        start(SimWorker { wake: wake.clone(), worker: Arc::downgrade(&owner.0) });
        owner
    }
}

impl fmt::Debug for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Owner")
    }
}
