//! Asynchronous writes: [`Store::submit`] returns at once, and a background thread syncs submitted writes in groups.
//!
//! A completion ends only when its write has the requested durability and is visible \[I1\]. Every completion ends
//! eventually: without the background thread, `submit` does the work itself. The number and the size of outstanding
//! writes are bounded \[I12\].

use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use super::{Durability, Store, SubmitStats, Written};
use crate::batch::{Batch, Condition};
use crate::error::{Error, Result};
use crate::exec::{Progress, Worker};
use crate::limits::{OUTSTANDING_WRITES_MAX, Options};
use crate::lsn::Position;

/// A submitted write. It is a future for any executor; without one, use [`Completion::wait`]. Dropping it does not
/// cancel the write.
#[derive(Debug)]
#[must_use = "the write may still fail"]
pub struct Completion {
    position: Position,
    slot: Arc<Slot>,
}

/// Passes the outcome to the completion.
#[derive(Debug, Default)]
struct Slot {
    state: Mutex<State>,
    ended: Condvar,
}

#[derive(Debug, Default)]
struct State {
    outcome: Option<SubmitResult>,
    waker: Option<Waker>,
}

#[derive(Clone, Debug)]
enum SubmitResult {
    Written(Durability),
    Unknown(String),
}

impl Slot {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn end(&self, outcome: SubmitResult) {
        let mut state = self.state();
        if state.outcome.is_none() {
            state.outcome = Some(outcome);
        }
        let waker = state.waker.take();
        drop(state);
        self.ended.notify_all();
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

impl Completion {
    /// The position of the record in the log. It is known from the start, and does not mean that the write has
    /// succeeded.
    #[must_use]
    pub const fn position(&self) -> Position {
        self.position
    }

    /// The outcome, if there is one yet.
    #[must_use]
    pub fn outcome(&self) -> Option<Result<Written>> {
        self.slot.state().outcome.clone().map(|o| self.result(o))
    }

    /// Blocks until there is an outcome. Do not call it from an async task.
    ///
    /// # Errors
    /// `Indeterminate` if the store stopped before the write reached the requested durability.
    pub fn wait(&self) -> Result<Written> {
        let mut state = self.slot.state();
        loop {
            if let Some(outcome) = state.outcome.clone() {
                return self.result(outcome);
            }
            state = self.slot.ended.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
    }

    fn result(&self, outcome: SubmitResult) -> Result<Written> {
        match outcome {
            SubmitResult::Written(durability) => Ok(Written { position: self.position, durability }),
            SubmitResult::Unknown(why) => Err(Error::Indeterminate { lsn: self.position.lsn, why }),
        }
    }
}

impl Future for Completion {
    type Output = Result<Written>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let mut state = self.slot.state();
        match state.outcome.clone() {
            Some(outcome) => Poll::Ready(self.result(outcome)),
            None => {
                state.waker = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }
}

impl Drop for Completion {
    fn drop(&mut self) {
        // Release the task: nobody will poll again.
        self.slot.state().waker = None;
    }
}

#[derive(Debug, Default)]
struct Usage {
    writes: usize,
    bytes: usize,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // These values are replaced as a whole, so a panic cannot leave them inconsistent.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The right to have one more write outstanding.
#[derive(Debug)]
struct Permit {
    usage: Arc<Mutex<Usage>>,
    bytes: usize,
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut usage = lock(&self.usage);
        usage.bytes -= self.bytes;
        usage.writes -= 1;
    }
}

/// A write that is waiting for completion. If it is dropped without an outcome, the outcome is unknown.
#[derive(Debug)]
pub(super) struct PendingWrite {
    position: Position,
    /// Number of truncations before the record was appended.
    truncations: u64,
    durability: Durability,
    bytes: usize,
    /// Delay requested by the write pacing, for a buffered write. The writes behind it wait as well.
    delay: Duration,
    slot: Arc<Slot>,
    /// Released before the completion ends, so that the caller can submit again at once.
    permit: Option<Permit>,
}

impl PendingWrite {
    fn end(mut self, outcome: SubmitResult) {
        self.permit = None;
        self.slot.end(outcome);
    }
}

impl Drop for PendingWrite {
    fn drop(&mut self) {
        self.permit = None;
        self.slot.end(SubmitResult::Unknown("the background thread for submitted writes has ended".to_owned()));
    }
}

#[derive(Debug, Default)]
struct Queue {
    /// Number of threads that complete the queue. Without any, writes are not queued.
    completers: usize,
    waiting: VecDeque<PendingWrite>,
}

#[derive(Debug)]
pub(super) struct OutstandingWrites {
    queue: Mutex<Queue>,
    usage: Arc<Mutex<Usage>>,
    bytes_max: usize,
}

impl OutstandingWrites {
    pub(super) fn new(options: &Options) -> Self {
        Self { queue: Mutex::default(), usage: Arc::default(), bytes_max: options.outstanding_bytes() }
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        lock(&self.queue)
    }

    /// Admits a batch if both limits allow it. The last admitted batch may exceed the limit in bytes, so that small
    /// writes cannot keep out a large one.
    fn admit(&self, bytes: usize) -> Result<Permit> {
        let mut usage = lock(&self.usage);
        if usage.writes >= OUTSTANDING_WRITES_MAX || usage.bytes >= self.bytes_max {
            return Err(Error::Overloaded { outstanding: usage.writes, bytes: usage.bytes });
        }
        (usage.writes, usage.bytes) = (usage.writes + 1, usage.bytes + bytes);
        Ok(Permit { usage: Arc::clone(&self.usage), bytes })
    }

    pub(super) fn stats(&self) -> SubmitStats {
        let usage = lock(&self.usage);
        let outstanding = usage.writes as u64;
        let batch_bytes = usage.bytes as u64;
        let memory_bytes = outstanding * (size_of::<PendingWrite>() + size_of::<Slot>()) as u64;
        SubmitStats { outstanding, batch_bytes, memory_bytes }
    }

    /// Queues a write; returns it if there is no thread to complete it.
    fn push(&self, pending: PendingWrite) -> std::result::Result<(), PendingWrite> {
        let mut queue = self.queue();
        if queue.completers == 0 {
            return Err(pending);
        }
        queue.waiting.push_back(pending);
        Ok(())
    }

    fn take(&self) -> VecDeque<PendingWrite> {
        std::mem::take(&mut self.queue().waiting)
    }

    /// Removes one completing thread. If it was the last, returns the queue, which the caller must complete.
    fn remove_completer(&self) -> VecDeque<PendingWrite> {
        let mut queue = self.queue();
        queue.completers -= 1;
        if queue.completers > 0 { VecDeque::new() } else { std::mem::take(&mut queue.waiting) }
    }
}

impl Store {
    /// [`Store::write`] without waiting: the write has its LSN on return, and the [`Completion`] ends when the write
    /// has the requested durability and is visible. This needs the threads of [`Store::start_background`]; without
    /// them, the call itself blocks until the write is complete.
    ///
    /// Writes of one thread with the same durability complete in order, except `Buffered` ones. The call can still
    /// block in two cases, which affect every writer: too many memtables are waiting to be flushed, or the next log
    /// segment is not ready. When flush and compaction fall behind, completions are delayed instead of the call.
    ///
    /// # Errors
    /// `Overloaded` if [`OUTSTANDING_WRITES_MAX`] writes are outstanding, or if their batches take a sixteenth of the
    /// memory limit: wait for one to complete and try again. Otherwise as [`Store::append`]. Nothing was written,
    /// except after `Stopped`, where this is unknown; see [`Error::class`].
    pub fn submit(&self, batch: &Batch, conditions: &[Condition], durability: Durability) -> Result<Completion> {
        let permit = self.outstanding.admit(batch.encoded_len())?;
        self.make_room()?;
        let truncations = self.log.cuts();
        let position = match durability {
            Durability::Synced => self.append(self.log.last().epoch, batch, conditions)?,
            Durability::Written | Durability::Buffered => {
                self.append_visible(self.order_if(None, conditions)?, batch)?
            }
        };
        let slot = Arc::new(Slot::default());
        let completion = Completion { position, slot: Arc::clone(&slot) };
        let bytes = batch.encoded_len();
        let delay = Duration::ZERO;
        let mut pending = PendingWrite { position, truncations, durability, bytes, delay, slot, permit: Some(permit) };
        if durability == Durability::Buffered {
            // The write already has the requested durability; only its delay remains.
            let done = if self.should_write_buffered() { self.log.write_to(position.lsn) } else { Ok(()) };
            (pending.bytes, pending.delay) = (0, self.pace(bytes));
            let ended =
                if done.is_err() || pending.delay.is_zero() { Err(pending) } else { self.outstanding.push(pending) };
            match ended {
                Err(pending) => complete_all(vec![pending], |_| done.as_ref().err().map(ToString::to_string)),
                Ok(()) => self.wake_completer.wake(),
            }
        } else if let Err(pending) = self.outstanding.push(pending) {
            self.complete(VecDeque::from([pending]));
        } else {
            self.wake_completer.wake();
        }
        Ok(completion)
    }

    /// Makes a group of writes durable as requested, applies them and ends their completions. Returns their bytes.
    fn complete(&self, group: VecDeque<PendingWrite>) -> usize {
        let bytes = group.iter().map(|p| p.bytes).sum();
        let mut group: Vec<PendingWrite> = group.into();
        group.sort_by_key(|p| p.position.lsn);
        let (synced, written): (Vec<_>, Vec<_>) = group.into_iter().partition(|p| p.durability == Durability::Synced);
        // Weaker writes do not wait for the sync.
        if let Some(last) = written.last() {
            let done = self.log.write_to(last.position.lsn);
            complete_all(written, |_| done.as_ref().err().map(ToString::to_string));
        }
        if let Some(last) = synced.last() {
            let done = self.sync_and_apply(&last.position, last.truncations);
            let durable = self.log.durable().get();
            let applied = self.applied.get();
            complete_all(synced, |p| match &done {
                // A truncation removed some records, and maybe not this one: check each write by itself.
                _ if self.log.cuts() != p.truncations => {
                    self.sync_and_apply(&p.position, p.truncations).err().map(|e| e.to_string())
                }
                Err(e) if durable < p.position.lsn || applied < p.position.lsn => Some(e.to_string()),
                Ok(()) | Err(_) => None,
            });
        }
        bytes
    }

    pub(super) fn completer(self: &Arc<Self>) -> WriteCompleter {
        self.outstanding.queue().completers += 1;
        self.log.set_preparer(&self.wake_completer);
        WriteCompleter { store: Arc::clone(self), not_before: Duration::ZERO }
    }
}

/// Ends the completions in order. `failed` returns why the outcome of a write is unknown.
fn complete_all(group: Vec<PendingWrite>, failed: impl Fn(&PendingWrite) -> Option<String>) {
    for pending in group {
        let outcome = failed(&pending).map_or(SubmitResult::Written(pending.durability), SubmitResult::Unknown);
        pending.end(outcome);
    }
}

/// The log writer thread: completes submitted writes, and prepares the next log segment when it is idle. It completes
/// all outstanding writes before it ends.
pub(super) struct WriteCompleter {
    store: Arc<Store>,
    /// When the writes completed so far are paid off in the write pacing.
    not_before: Duration,
}

impl Worker for WriteCompleter {
    fn step(&mut self) -> Progress {
        let now = self.store.env.clock.monotonic();
        if now < self.not_before {
            return Progress::Sleep(self.not_before - now);
        }
        let group = self.store.outstanding.take();
        if group.is_empty() {
            // Prepare the next segment here too, because a flush can take longer than a segment lasts. The flush
            // thread repeats a failed attempt and reports the error.
            return self.store.log.prepare_step().unwrap_or(Progress::Idle);
        }
        let delay = group.iter().map(|p| p.delay).max().unwrap_or_default();
        let bytes = self.store.complete(group);
        self.not_before = self.store.env.clock.monotonic() + self.store.pace(bytes).max(delay);
        Progress::Worked
    }
}

impl Drop for WriteCompleter {
    fn drop(&mut self) {
        // From here on, `submit` completes new writes itself, so the queue cannot grow again.
        let group = self.store.outstanding.remove_completer();
        if std::thread::panicking() {
            drop(group);
        } else {
            self.store.complete(group);
        }
    }
}
