//! A simulated process: tasks that pause and end together, and wait for the same disk.

use std::cell::RefCell;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use mainstay_engine::exec::Progress;
use mainstay_engine::exec::sim::SimWorker;
use parking_lot::Mutex;
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::Instant;

use super::{chance, delay, fail, message, note_poll, with_run};

/// How often a task that is ready lets the others go first, in percent.
const YIELDS: u64 = 20;

thread_local! {
    static CURRENT: RefCell<Option<Arc<Process>>> = const { RefCell::new(None) };
}

/// A group of tasks. Whatever they start through this crate, and each worker of their stores, joins it.
pub struct Process {
    name: String,
    pub(crate) started: Instant,
    after_poll: Box<dyn Fn() + Send + Sync>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    tasks: Vec<AbortHandle>,
    is_killed: bool,
    /// During a pause: the tasks that are ready.
    paused: Option<Vec<Waker>>,
    disk_latency: Duration,
    disk_stuck_until: Option<Instant>,
}

impl Process {
    /// Creates a process without tasks. `after_poll` sees each state that another process could see.
    pub fn new(name: impl Into<String>, after_poll: impl Fn() + Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Self {
            name: name.into(),
            started: Instant::now(),
            after_poll: Box::new(after_poll),
            state: Mutex::default(),
        })
    }

    pub(crate) fn current() -> Option<Arc<Self>> {
        CURRENT.with_borrow(Clone::clone)
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    /// Starts a task. If it panics, the simulation fails.
    pub fn spawn<T: Send + 'static>(self: &Arc<Self>, task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
        let number = with_run(|run| {
            run.tasks += 1;
            run.tasks
        });
        let task = Task { process: Arc::clone(self), number, future: Box::pin(task) };
        let handle = within(None, || tokio::spawn(task));
        let mut state = self.state.lock();
        if state.is_killed {
            handle.abort();
        }
        state.tasks.retain(|task| !task.is_finished());
        state.tasks.push(handle.abort_handle());
        handle
    }

    /// Ends all tasks. None of them runs again, and they are dropped before time advances. Unlike in a real process, their
    /// destructors run, so turn the disk off first.
    pub fn kill(&self) {
        let mut state = self.state.lock();
        state.is_killed = true;
        state.tasks.drain(..).for_each(|task| task.abort());
    }

    /// Whether [`Process::kill`] was called.
    pub fn is_killed(&self) -> bool {
        self.state.lock().is_killed
    }

    /// Stops all tasks until [`Process::resume`]. Their clocks go on.
    pub fn pause(&self) {
        self.state.lock().paused.get_or_insert_default();
    }

    /// Ends a pause.
    pub fn resume(&self) {
        self.state.lock().paused.take().into_iter().flatten().for_each(Waker::wake);
    }

    /// Whether the process is paused.
    pub fn is_paused(&self) -> bool {
        self.state.lock().paused.is_some()
    }

    /// Lets each piece of blocking work, and each step of a worker, wait for up to this time.
    pub fn set_disk_latency(&self, longest: Duration) {
        self.state.lock().disk_latency = longest;
    }

    /// Holds back all such work for a while. What a task writes by itself is not delayed.
    pub fn stall_disk(&self, time: Duration) {
        self.state.lock().disk_stuck_until = Some(Instant::now() + time);
    }
}

fn within<T>(process: Option<Arc<Process>>, f: impl FnOnce() -> T) -> T {
    let outer = CURRENT.replace(process);
    let result = f();
    CURRENT.set(outer);
    result
}

struct Task<T> {
    process: Arc<Process>,
    number: u64,
    future: Pin<Box<dyn Future<Output = T> + Send>>,
}

impl<T> Future for Task<T> {
    type Output = T;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        let Self { process, number, future } = self.get_mut();
        if let Some(ready) = &mut process.state.lock().paused {
            ready.push(cx.waker().clone());
            return Poll::Pending;
        }
        if chance(YIELDS) {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let poll = AssertUnwindSafe(|| {
            note_poll(*number);
            let polled = future.as_mut().poll(cx);
            (process.after_poll)();
            polled
        });
        within(Some(Arc::clone(process)), || {
            let polled = catch_unwind(poll).inspect_err(|panic| {
                fail(message(&**panic));
                process.kill();
            });
            // A process that has ended in the middle of this poll has no result.
            polled.ok().filter(|_| !process.is_killed()).unwrap_or(Poll::Pending)
        })
    }
}

async fn wait_for_disk() {
    let Some(process) = Process::current() else { return };
    let latency = process.state.lock().disk_latency;
    delay(latency).await;
    let stuck_until = process.state.lock().disk_stuck_until;
    if let Some(until) = stuck_until.filter(|until| *until > Instant::now()) {
        tokio::time::sleep_until(until).await;
    }
}

pub(crate) fn spawn_blocking<T: Send + 'static>(work: Box<dyn FnOnce() -> T + Send>) -> JoinHandle<T> {
    Process::current().unwrap_or_else(|| Process::new("story", || ())).spawn(async {
        wait_for_disk().await;
        work()
    })
}

pub(super) fn start_worker(worker: SimWorker) {
    crate::spawn(async move {
        loop {
            wait_for_disk().await;
            let woken = poll_fn(|cx| worker.poll_woken(cx));
            match worker.step() {
                Progress::Worked => tokio::task::yield_now().await,
                Progress::Idle => woken.await,
                Progress::Sleep(time) => drop(tokio::time::timeout(time, woken).await),
                Progress::Done => return,
            }
        }
    });
}
