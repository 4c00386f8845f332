//! A simulated process: tasks that pause and end together, and wait for the same disk.

use std::cell::RefCell;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use mainstay_engine::exec::Progress;
use mainstay_engine::exec::sim::SimWorker;
use parking_lot::Mutex;
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::{Instant, Sleep};

use super::{chance, delay, fail, message, note_poll, time_up_to, with_run};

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
    /// The longest time for which a task that is ready may have to wait for a processor.
    task_latency: Duration,
    disk_latency: Duration,
    disk_stuck_until: Option<Instant>,
    slow_syncs: Option<SlowSyncs>,
    /// No task runs before this time, because one of them waits for its own syncs.
    blocked_until: Option<Instant>,
}

/// Time cannot pass within a call, so a process waits for its syncs after it has made them.
struct SlowSyncs {
    time: Duration,
    count: Box<dyn Fn() -> u64 + Send>,
    /// The number of syncs for which a task has waited, or is waiting.
    awaited: u64,
}

impl SlowSyncs {
    fn delay(&self) -> Duration {
        self.time * ((self.count)() - self.awaited) as u32
    }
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
        let task =
            Task { process: Arc::clone(self), number, future: Box::pin(task), blocked: None, ready_at: Instant::now() };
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

    /// Lets some tasks that are ready wait for up to this time while the others go on, as threads do on a busy machine.
    pub fn set_task_latency(&self, longest: Duration) {
        self.state.lock().task_latency = longest;
    }

    /// Lets each piece of blocking work, and each step of a worker, wait for up to this time.
    pub fn set_disk_latency(&self, longest: Duration) {
        self.state.lock().disk_latency = longest;
    }

    /// Holds back blocking work and workers for `time`. What a task writes by itself is not delayed.
    pub fn stall_disk(&self, time: Duration) {
        self.state.lock().disk_stuck_until = Some(Instant::now() + time);
    }

    /// Lets every sync take this time. `count` returns how many the disk has done. A sync in a task or in
    /// [`block_in_place`](crate::block_in_place) stops the whole process, as if it held a lock that all tasks need.
    pub fn set_sync_time(&self, time: Duration, count: impl Fn() -> u64 + Send + 'static) {
        self.state.lock().slow_syncs = Some(SlowSyncs { time, awaited: count(), count: Box::new(count) });
    }

    /// The time until the syncs of the running task have ended. A message that it sends now must not arrive earlier.
    pub fn sync_delay(&self) -> Duration {
        self.blocked_for() + self.state.lock().slow_syncs.as_ref().map_or(Duration::ZERO, SlowSyncs::delay)
    }

    pub(super) fn blocked_for(&self) -> Duration {
        self.state.lock().blocked_until.map_or(Duration::ZERO, |until| until - Instant::now())
    }

    fn sync_time(&self) -> Duration {
        self.state.lock().slow_syncs.as_ref().map_or(Duration::ZERO, |syncs| syncs.time)
    }

    /// Returns the time of the new syncs, for which the caller must wait.
    fn take_syncs(&self) -> Duration {
        let Some(syncs) = &mut self.state.lock().slow_syncs else { return Duration::ZERO };
        let delay = syncs.delay();
        syncs.awaited = (syncs.count)();
        delay
    }

    fn block_for(&self, time: Duration) {
        if !time.is_zero() {
            let until = Instant::now() + self.blocked_for() + time;
            self.state.lock().blocked_until = Some(until);
        }
    }

    pub(crate) fn block_in_place<T>(&self, work: impl FnOnce() -> T) -> T {
        let count = || self.state.lock().slow_syncs.as_ref().map_or(0, |syncs| (syncs.count)() - syncs.awaited);
        let before = count();
        let result = work();
        let new = count() - before;
        self.state.lock().slow_syncs.iter_mut().for_each(|syncs| syncs.awaited += new);
        self.block_for(self.sync_time() * new as u32);
        result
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
    blocked: Option<Pin<Box<Sleep>>>,
    ready_at: Instant,
}

impl<T> Future for Task<T> {
    type Output = T;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        let Self { process, number, future, blocked, ready_at } = self.get_mut();
        if let Some(ready) = &mut process.state.lock().paused {
            ready.push(cx.waker().clone());
            return Poll::Pending;
        }
        let wait = process.blocked_for().max(*ready_at - Instant::now());
        if !wait.is_zero() {
            ready!(blocked.insert(Box::pin(tokio::time::sleep(wait))).as_mut().poll(cx));
        }
        if chance(YIELDS) {
            let latency = process.state.lock().task_latency;
            if !latency.is_zero() && chance(YIELDS) {
                *ready_at = Instant::now() + time_up_to(latency);
            }
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let poll = AssertUnwindSafe(|| {
            note_poll(*number);
            let polled = future.as_mut().poll(cx);
            process.block_for(process.take_syncs());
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

/// Waits for as long as the running process says.
async fn wait_for(time: impl FnOnce(&Process) -> Duration) {
    if let Some(time) = Process::current().map(|process| time(&process)).filter(|time| !time.is_zero()) {
        tokio::time::sleep(time).await;
    }
}

pub(crate) fn spawn_blocking<T: Send + 'static>(work: Box<dyn FnOnce() -> T + Send>) -> JoinHandle<T> {
    Process::current().unwrap_or_else(|| Process::new("story", || ())).spawn(async {
        wait_for_disk().await;
        let result = work();
        wait_for(Process::take_syncs).await;
        result
    })
}

pub(super) fn start_worker(worker: SimWorker) {
    crate::spawn(async move {
        loop {
            wait_for_disk().await;
            // Other tasks see the result of a step at once, so the wait for its first sync comes before it.
            wait_for(Process::sync_time).await;
            let woken = poll_fn(|cx| worker.poll_woken(cx));
            let progress = worker.step();
            wait_for(|process| process.take_syncs().saturating_sub(process.sync_time())).await;
            match progress {
                Progress::Worked => tokio::task::yield_now().await,
                Progress::Idle => woken.await,
                Progress::Sleep(time) => drop(tokio::time::timeout(time, woken).await),
                Progress::Done => return,
            }
        }
    });
}
