//! Starts tasks and blocking work.
//!
//! In the product, these are the functions of Tokio. In a simulation (the module `sim`, with the feature of that name), everything
//! runs on one thread. So blocking work must never wait for a task, for example through a channel. Give it one chunk at a time, and
//! fetch the next chunk while it runs.

pub mod periodic;
#[cfg(feature = "sim")]
pub mod sim;

use std::sync::LazyLock;
use std::time::Duration;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::{JoinError, JoinHandle};
use tokio::time::Instant;

/// Blocking work has panicked, or the runtime has shut down before it began.
#[derive(Debug)]
pub struct AbortError(pub JoinError);

impl From<AbortError> for mainstay_engine::Error {
    fn from(AbortError(e): AbortError) -> Self {
        Self::Stopped(format!("background work ended: {e}"))
    }
}

/// A moment that is the same for all tasks of a process. Their timers can count from it, to wake up together.
fn origin() -> Instant {
    static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
    #[cfg(feature = "sim")]
    if let Some(process) = sim::Process::current() {
        return process.started;
    }
    *ORIGIN
}

/// Starts a task. In a simulation, it pauses and ends with the process that has started it.
pub fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    #[cfg(feature = "sim")]
    if let Some(process) = sim::Process::current() {
        return process.spawn(task);
    }
    tokio::spawn(task)
}

/// Starts work on a thread that may block. It runs to its end, even if nobody waits for it.
#[expect(clippy::disallowed_methods, reason = "this is the seam")]
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    #[cfg(feature = "sim")]
    if sim::is_running() {
        return sim::spawn_blocking(Box::new(work));
    }
    tokio::task::spawn_blocking(work)
}

/// Runs work that can fail on a thread that may block. Even a lock may block for long, because it can be held during a sync.
///
/// # Errors
/// That of `work`, or [`AbortError`].
pub async fn blocking<T, E>(work: impl FnOnce() -> Result<T, E> + Send + 'static) -> Result<T, E>
where
    T: Send + 'static,
    E: From<AbortError> + Send + 'static,
{
    #[cfg(feature = "sim")]
    if sim::is_running() && sim::Process::current().is_none() {
        // The story itself has no disk to wait for.
        return work();
    }
    spawn_blocking(work).await.map_err(AbortError)?
}

/// Runs blocking work on this thread, and moves its other tasks to another one if the runtime can do that. Waking that thread
/// takes longer than reading a little data from memory.
#[expect(clippy::disallowed_methods, reason = "this is the seam")]
pub fn block_in_place<T>(work: impl FnOnce() -> T) -> T {
    #[cfg(feature = "sim")]
    if let Some(process) = sim::Process::current() {
        return process.block_in_place(work);
    }
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}

/// Runs blocking work, and also returns how long it took. A clock cannot tell that in a simulation, where no time passes in a call.
pub fn timed<T>(work: impl FnOnce() -> T) -> (T, Duration) {
    #[cfg(feature = "sim")]
    if let Some(process) = sim::Process::current() {
        let before = process.sync_delay();
        return (work(), process.sync_delay() - before);
    }
    let began = Instant::now();
    (work(), began.elapsed())
}
