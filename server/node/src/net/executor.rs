//! Runs the tasks of connections and calls without needless wake-ups of other threads.
//!
//! h2 wakes the task of a stream from within that task, for each message that it sends. Tokio takes that for a yield, and wakes
//! another worker, which finds nothing to do.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::SeqCst;
use std::task::{Context, Poll, Wake, Waker};

use futures::task::AtomicWaker;

/// Starts the task of a call.
#[derive(Clone, Copy, Debug)]
pub(super) struct Executor;

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, call: F) {
        tokio::spawn(without_own_wake_ups(Box::pin(call)));
    }
}

const IDLE: u8 = 0;
const POLLED: u8 = 1;
/// Woken while it is polled.
const WOKEN: u8 = 2;

/// Maximum number of polls in a row. With more, a busy task would starve the others.
const POLLS_MAX: usize = 2;

#[derive(Default)]
struct OwnWaker {
    state: AtomicU8,
    task: AtomicWaker,
}

impl Wake for OwnWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.state.compare_exchange(POLLED, WOKEN, SeqCst, SeqCst) == Err(IDLE) {
            self.task.wake();
        }
    }
}

/// Runs a future. If it is woken while it is polled, polls it again at once.
pub(super) async fn without_own_wake_ups(future: impl Future<Output = ()>) {
    let mut future = pin!(future);
    let own = Arc::new(OwnWaker::default());
    let waker = Waker::from(Arc::clone(&own));
    poll_fn(|cx| {
        own.task.register(cx.waker());
        for _ in 0..POLLS_MAX {
            own.state.store(POLLED, SeqCst);
            if future.as_mut().poll(&mut Context::from_waker(&waker)).is_ready() {
                return Poll::Ready(());
            }
            if own.state.swap(IDLE, SeqCst) == POLLED {
                return Poll::Pending;
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use super::*;

    #[derive(Default)]
    struct Count(AtomicUsize);

    impl Wake for Count {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, SeqCst);
        }
    }

    #[test]
    fn no_wake_up_is_lost_and_a_busy_task_gives_way() {
        // How often another thread wakes the future during a poll, and then: its polls, and the wake-ups of its task.
        for (busy_polls, expected) in [(0, (1, 0)), (1, (2, 0)), (2, (2, 1)), (9, (2, 1))] {
            let mut polls = 0;
            let mut kept = None;
            let task = Arc::new(Count::default());
            let future = poll_fn(|cx| {
                polls += 1;
                let waker = kept.insert(cx.waker().clone());
                if polls <= busy_polls {
                    std::thread::scope(|s| drop(s.spawn(|| waker.wake_by_ref())));
                }
                Poll::Pending
            });
            let waker = Waker::from(Arc::clone(&task));
            assert!(pin!(without_own_wake_ups(future)).poll(&mut Context::from_waker(&waker)).is_pending());
            assert_eq!((polls, task.0.load(SeqCst)), expected, "{busy_polls}");
            kept.unwrap().wake();
            assert_eq!(task.0.load(SeqCst), expected.1 + 1, "a later wake-up must reach the task");
        }
    }
}
