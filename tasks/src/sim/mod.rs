//! Runs real async code on one thread, in simulated time, in an order that a seed chooses.
//!
//! Time advances only when all tasks wait. Tasks belong to a [`Process`], which can be paused and killed. Blocking work and the
//! workers of a store are tasks, too. Each piece of their work first waits for the disk of its process, and then runs at once. So
//! no other task sees it half done, and a simulation finds no races between threads.
//!
//! A seed repeats its run only with `--cfg tokio_unstable`, because `select!` and `watch` make random choices.

mod process;
pub mod seeds;
#[cfg(test)]
mod tests;

use std::any::Any;
use std::cell::RefCell;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Weak};
use std::time::Duration;

use mainstay_engine::CommitTs;
use mainstay_engine::clock::Clock;
use mainstay_engine::rng::{Rng, SeededRng};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tracing_subscriber::fmt::format::Writer;

pub use process::Process;
pub(crate) use process::spawn_blocking;

/// A story that takes longer than this waits for something that will never happen.
const TIME_MAX: Duration = Duration::from_secs(30 * 24 * 3600);
/// Tasks that run more often than this without waiting for a timer would keep time from ever advancing.
const POLLS_AT_ONCE_MAX: u32 = 1_000_000;

thread_local! {
    static RUN: RefCell<Option<Run>> = const { RefCell::new(None) };
}

/// The simulation of this thread.
struct Run {
    rng: SeededRng,
    began: Instant,
    tasks: u64,
    /// The time of the last poll, and the number of polls at that time.
    polls: (Duration, u32),
    trace: DefaultHasher,
    failure: Option<oneshot::Sender<String>>,
}

#[expect(clippy::expect_used, reason = "a test fails by panicking")]
fn with_run<T>(f: impl FnOnce(&mut Run) -> T) -> T {
    RUN.with_borrow_mut(|run| f(run.as_mut().expect("no simulation runs on this thread")))
}

pub(crate) fn is_running() -> bool {
    RUN.with_borrow(Option::is_some)
}

/// Runs a story to its end. `MAINSTAY_TRACE=1` prints the log of all processes, and `MAINSTAY_TRACE=2` also its level `trace`.
///
/// # Errors
/// The message of the first panic, in the story or in a process.
pub fn run<T>(seed: u64, story: impl Future<Output = T>) -> Result<T, String> {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    #[cfg(tokio_unstable)]
    builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_le_bytes())).on_task_spawn(|task| {
        if Process::current().is_some() {
            fail(&format!("the task at {} would outlive its process; use mainstay_tasks::spawn", task.spawned_at()));
        }
    });
    let runtime = builder.enable_time().start_paused(true).build().map_err(|e| e.to_string())?;
    // Libraries take the jitter of their retries from here.
    fastrand::seed(seed);
    let (failure, failed) = oneshot::channel();
    RUN.set(Some(Run {
        rng: SeededRng::new(seed),
        began: runtime.block_on(async { Instant::now() }),
        tasks: 0,
        polls: Default::default(),
        trace: DefaultHasher::new(),
        failure: Some(failure),
    }));
    mainstay_engine::exec::sim::start_workers_with(Some(process::start_worker));
    let _printing = print_log();
    let until_failure = async {
        tokio::select! {
            biased;
            Ok(why) = failed => Err(why),
            ended = tokio::time::timeout(TIME_MAX, story) => ended.map_err(|_| "the story never ends".to_owned()),
        }
    };
    let ended = catch_unwind(AssertUnwindSafe(|| runtime.block_on(until_failure)));
    drop(runtime);
    mainstay_engine::exec::sim::start_workers_with(None);
    RUN.set(None);
    ended.unwrap_or_else(|panic| Err(message(&*panic).to_owned()))
}

fn message(panic: &(dyn Any + Send)) -> &str {
    panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref().copied()).unwrap_or("a panic")
}

/// Ends the simulation.
fn fail(why: &str) {
    if let Some(failure) = with_run(|run| run.failure.take()) {
        let _ = failure.send(format!("{}: {why}", when_and_where()));
    }
}

fn when_and_where() -> String {
    let name = Process::current().map(|process| format!(", {}", process.name()));
    format!("{:.3} s{}", now().as_secs_f64(), name.unwrap_or_default())
}

fn print_log() -> Option<tracing::subscriber::DefaultGuard> {
    let level = if std::env::var_os("MAINSTAY_TRACE")? == "2" { tracing::Level::TRACE } else { tracing::Level::DEBUG };
    let timer: fn(&mut Writer<'_>) -> std::fmt::Result = |out| out.write_str(&when_and_where());
    let format = tracing_subscriber::fmt().with_timer(timer).with_target(false).with_ansi(false);
    Some(tracing::subscriber::set_default(format.with_max_level(level).with_test_writer().finish()))
}

/// Adds a poll of a task to the trace.
fn note_poll(task: u64) {
    let now = now();
    let polls = with_run(|run| {
        (task, now).hash(&mut run.trace);
        run.polls = (now, if run.polls.0 == now { run.polls.1 + 1 } else { 1 });
        run.polls.1
    });
    assert!(polls < POLLS_AT_ONCE_MAX, "a task loops without waiting");
}

/// A hash of which tasks of processes have run so far, when, and in which order.
#[must_use]
pub fn trace() -> u64 {
    with_run(|run| run.trace.finish())
}

/// The time since the simulation began.
#[must_use]
pub fn now() -> Duration {
    with_run(|run| run.began.elapsed())
}

/// A random number below `bound`, or 0 if that is 0.
#[must_use]
pub fn below(bound: u64) -> u64 {
    with_run(|run| run.rng.below(bound))
}

/// True in this percentage of the calls.
#[must_use]
pub fn chance(percent: u64) -> bool {
    below(100) < percent
}

/// A random time from 0 to `longest`, in whole milliseconds like Tokio's timers.
#[must_use]
pub fn time_up_to(longest: Duration) -> Duration {
    Duration::from_millis(below(longest.as_millis() as u64 + 1))
}

/// Waits for [`time_up_to`].
pub async fn delay(longest: Duration) {
    let time = time_up_to(longest);
    if !time.is_zero() {
        tokio::time::sleep(time).await;
    }
}

/// The clocks of a machine that has just started, whose wall clock showed `wall` when the simulation began.
#[must_use]
pub fn clock(wall: CommitTs) -> Arc<dyn Clock> {
    let offset = Duration::from_secs(1 + below(1000));
    let process = Process::current().as_ref().map(Arc::downgrade).unwrap_or_default();
    Arc::new(MachineClock { wall, offset, process, last: Mutex::default() })
}

#[derive(Debug)]
struct MachineClock {
    wall: CommitTs,
    offset: Duration,
    process: Weak<Process>,
    last: Mutex<Duration>,
}

impl MachineClock {
    /// A task that has blocked on a sync sees the time after it.
    fn now(&self) -> Duration {
        now() + self.process.upgrade().map_or(Duration::ZERO, |process| process.blocked_for())
    }
}

impl Clock for MachineClock {
    fn wall(&self) -> CommitTs {
        CommitTs(self.wall.0 + self.now().as_micros() as u64)
    }

    /// As on a real machine, the later of two events has the later time.
    fn monotonic(&self) -> Duration {
        let mut last = self.last.lock();
        *last = (self.offset + self.now()).max(*last + Duration::from_nanos(1));
        *last
    }
}
