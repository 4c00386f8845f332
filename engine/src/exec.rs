//! Background threads: a worker does its work in bounded steps, and this module runs the loop around them.
//!
//! Tests call `step` directly. A simulation takes over the workers that the product starts, through the module `sim`.

#[cfg(feature = "sim")]
pub mod sim;

use std::fmt;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The number of threads that can run at once. A simulation has the same number on every machine.
pub(crate) fn cores() -> usize {
    #[cfg(feature = "sim")]
    if sim::START.get().is_some() {
        return 2;
    }
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// The result of one step of a background worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// Work was done, and there may be more.
    Worked,
    /// There is nothing to do until the worker is woken.
    Idle,
    /// There is nothing to do until the worker is woken or this time has passed.
    Sleep(Duration),
    /// The worker has finished.
    Done,
}

/// A background worker. A step must not sleep, and no lock may be held between steps.
pub trait Worker: Send {
    /// Does a bounded piece of work.
    fn step(&mut self) -> Progress;
}

#[expect(clippy::disallowed_methods, reason = "this is the execution seam")]
pub(crate) fn pause(time: Duration) {
    std::thread::sleep(time);
}

/// Tries to take a lock for some microseconds, without sleeping. Waking a thread takes longer than several short writes. And once
/// one thread sleeps on a [`Mutex`], the others stop spinning and sleep, too.
pub(crate) fn lock_by_yielding<T>(mutex: &Mutex<T>) -> Option<MutexGuard<'_, T>> {
    const ATTEMPTS: usize = 20;
    (0..ATTEMPTS).find_map(|_| mutex.try_lock().inspect_err(|_| std::thread::yield_now()).ok())
}

#[derive(Debug, Default)]
struct Signal {
    state: Mutex<SignalState>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct SignalState {
    woken: bool,
    /// Number of blocked threads. Without one, a wake-up needs no system call.
    waits: usize,
    stop: bool,
    /// The simulated task that waits instead of a thread.
    #[cfg(feature = "sim")]
    task: Option<std::task::Waker>,
}

/// Wakes a worker. Clones wake the same worker.
#[derive(Clone, Default)]
pub struct Wake(Arc<Signal>);

impl fmt::Debug for Wake {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Wake")
    }
}

impl Wake {
    /// Creates a handle that is not connected to a worker yet.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Makes the worker run its next step at once.
    pub fn wake(&self) {
        let mut s = self.0.state.lock().unwrap_or_else(PoisonError::into_inner);
        let must_notify = !std::mem::replace(&mut s.woken, true) && s.waits > 0;
        #[cfg(feature = "sim")]
        if let Some(task) = s.task.take() {
            task.wake();
        }
        // The worker needs the lock as soon as it runs.
        drop(s);
        if must_notify {
            self.0.changed.notify_all();
        }
    }

    fn begin(&self) {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner).stop = false;
    }

    fn stop(&self) {
        let mut s = self.0.state.lock().unwrap_or_else(PoisonError::into_inner);
        s.stop = true;
        self.0.changed.notify_all();
    }

    /// Waits for a wake-up, a stop or the timeout. Returns false after a stop.
    fn wait(&self, timeout: Option<Duration>) -> bool {
        let mut s = self.0.state.lock().unwrap_or_else(PoisonError::into_inner);
        s.waits += 1;
        let pending = |s: &mut SignalState| !s.woken && !s.stop;
        let mut s = match timeout {
            Some(t) => self.0.changed.wait_timeout_while(s, t, pending).unwrap_or_else(PoisonError::into_inner).0,
            None => self.0.changed.wait_while(s, pending).unwrap_or_else(PoisonError::into_inner),
        };
        s.waits -= 1;
        s.woken = false;
        !s.stop
    }

    fn stopped(&self) -> bool {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner).stop
    }
}

/// Niceness of background threads. With 10, merges fell far behind when two readers were busy.
const BACKGROUND: i32 = 5;
/// Niceness of helper threads, which should only use idle processors.
const IDLE: i32 = 15;

/// The thread of a worker. Dropping it stops the worker after its current step and joins the thread.
#[derive(Debug)]
pub struct WorkerThread {
    wake: Wake,
    thread: Option<Thread>,
}

#[derive(Debug)]
enum Thread {
    Real(std::thread::JoinHandle<()>),
    #[cfg(feature = "sim")]
    Simulated(sim::Owner),
}

impl WorkerThread {
    /// Starts a named thread that runs `worker` until it finishes or is stopped. `wake` wakes it.
    ///
    /// # Errors
    /// If the thread cannot be created.
    pub fn spawn(name: &str, wake: Wake, worker: impl Worker + 'static) -> std::io::Result<Self> {
        Self::spawn_at(name, wake, 0, worker)
    }

    /// [`WorkerThread::spawn`] with a lower priority than readers and writers.
    ///
    /// # Errors
    /// As [`WorkerThread::spawn`].
    pub(crate) fn spawn_in_background(name: &str, wake: Wake, worker: impl Worker + 'static) -> std::io::Result<Self> {
        Self::spawn_at(name, wake, BACKGROUND, worker)
    }

    /// [`WorkerThread::spawn`] with the lowest priority, for work that is only worthwhile on idle processors.
    ///
    /// # Errors
    /// As [`WorkerThread::spawn`].
    pub(crate) fn spawn_for_spare_time(name: &str, wake: Wake, worker: impl Worker + 'static) -> std::io::Result<Self> {
        #[cfg(feature = "sim")]
        if sim::START.get().is_some() {
            return Self::spawn(name, wake, worker);
        }
        Self::spawn(name, wake.clone(), SpareTimeWorker { name: name.to_owned(), wake, worker })
    }

    #[expect(clippy::disallowed_methods, reason = "this is the execution seam")]
    fn spawn_at(name: &str, wake: Wake, nice: i32, mut worker: impl Worker + 'static) -> std::io::Result<Self> {
        #[cfg(feature = "sim")]
        if let Some(start) = sim::START.get() {
            return Ok(Self { thread: Some(Thread::Simulated(sim::Owner::new(&wake, worker, start))), wake });
        }
        let signal = wake.clone();
        // The handle may have been used by a worker that was stopped.
        signal.begin();
        let thread = std::thread::Builder::new().name(name.to_owned()).spawn(move || {
            crate::system::lower_priority(nice);
            loop {
                let go_on = match worker.step() {
                    Progress::Worked => !signal.stopped(),
                    Progress::Idle => signal.wait(None),
                    Progress::Sleep(d) => signal.wait(Some(d)),
                    Progress::Done => false,
                };
                if !go_on {
                    return;
                }
            }
        })?;
        Ok(Self { wake, thread: Some(Thread::Real(thread)) })
    }
}

impl Drop for WorkerThread {
    fn drop(&mut self) {
        self.wake.stop();
        match self.thread.take() {
            // The worker itself may drop this handle, and must not wait for itself.
            Some(Thread::Real(t)) if t.thread().id() != std::thread::current().id() => drop(t.join()),
            #[cfg(feature = "sim")]
            Some(Thread::Simulated(owner)) => {
                drop(owner);
                self.wake.wake();
            }
            _ => {}
        }
    }
}

/// Runs a worker on a second thread, which has the lowest priority and exists only while there is work.
///
/// A killed process keeps its ports open until each of its threads has run once more. On a busy machine, a thread with the lowest
/// priority waits a second for that, and so would the failover. A thread cannot raise its priority again before it sleeps.
struct SpareTimeWorker<W> {
    name: String,
    wake: Wake,
    worker: W,
}

impl<W: Worker> Worker for SpareTimeWorker<W> {
    fn step(&mut self) -> Progress {
        let builder = std::thread::Builder::new().name(self.name.clone());
        let work = || {
            crate::system::lower_priority(IDLE);
            loop {
                let progress = self.worker.step();
                if progress != Progress::Worked || self.wake.stopped() {
                    return progress;
                }
            }
        };
        std::thread::scope(|scope| match builder.spawn_scoped(scope, work) {
            Ok(thread) => thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
            // Nothing depends on work in spare time. The next wake-up tries again.
            Err(_) => Progress::Idle,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;

    struct Counter(mpsc::Sender<u32>, u32);

    impl Worker for Counter {
        fn step(&mut self) -> Progress {
            self.1 += 1;
            let _ = self.0.send(self.1);
            if self.1 == 3 { Progress::Done } else { Progress::Idle }
        }
    }

    #[test]
    fn a_worker_runs_one_step_per_wake_up() {
        let (tx, rx) = mpsc::channel();
        let wake = Wake::new();
        let t = WorkerThread::spawn("test-worker", wake.clone(), Counter(tx, 0)).unwrap();
        for n in 1..=3 {
            assert_eq!(rx.recv(), Ok(n));
            wake.wake();
        }
        assert!(rx.recv().is_err());
        drop(t);
    }
}
