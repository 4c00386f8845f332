//! The background threads of a store: which there are, what wakes them, and how they react to errors.

use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError, Weak};
use std::time::Duration;

use super::Store;
use super::scrub::Scrubber;
use crate::error::{Error, Result};
use crate::exec::{Progress, Wake, Worker, WorkerThread};

/// Pause of the flush and compaction threads when there is nothing to do.
const PAUSE: Duration = Duration::from_secs(1);
/// Maximum pause between merges that failed because too many files were open.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(64);
/// How long a record of [`Durability::Buffered`](super::Durability::Buffered) may stay in memory only.
const BUFFERED_TIME_MAX: Duration = Duration::from_millis(5);
/// A store without a flush for this long counts as idle.
const IDLE_AFTER: Duration = Duration::from_secs(10);
/// An idle store may still serve many reads. So after a sweep has sampled a table, it pauses this many times as long.
const SAMPLING_PAUSE_FACTOR: u32 = 9;
/// Merges that are not due also wait until less than this fraction of a memtable is written in [`IDLE_AFTER`]. Otherwise, steady
/// writes would cause one after each flush.
const FEW_WRITES_DIVISOR: u64 = 16;

impl Store {
    /// Starts the background threads of a node. Dropping the result stops and joins them.
    ///
    /// # Errors
    /// `Io` if a thread cannot be started.
    pub fn start_workers(self: &Arc<Self>) -> Result<Workers> {
        let spawn = |name: &'static str, wake: &Wake, step: StepFn, pause: Option<Duration>| {
            let worker = StoreWorker { store: Arc::clone(self), step, pause };
            WorkerThread::spawn(name, wake.clone(), worker).map_err(|e| Error::io("start a thread for", &self.dir, e))
        };
        self.throttle.enable();
        self.log.set_preparer(&self.wake_memtable_flush);
        let mut threads = vec![
            spawn("log-writer", &self.wake_log, log_step, None)?,
            spawn("applier", &self.wake_apply, apply_step, None)?,
            spawn("flush", &self.wake_memtable_flush, housekeeping_step, Some(PAUSE))?,
        ];
        self.tree.retired.set_enabled(true);
        threads.extend(self.spawn_compaction()?);
        threads.extend(self.spawn_checks()?);
        Ok(Workers { _threads: threads })
    }

    /// Lets the log writer of [`Store::start_workers`] run `call` whenever [`Store::durable`] may have risen, until `call` is
    /// dropped. That saves waking another thread. It holds no lock meanwhile, so `call` may append and sync. The next sync waits
    /// for it.
    pub fn after_syncs(&self, call: &Arc<dyn Fn() + Send + Sync>) {
        *self.after_syncs.lock().unwrap_or_else(PoisonError::into_inner) = Some(Arc::downgrade(call));
    }

    /// Starts the background threads of an embedded store: flush, compaction, the flusher for buffered records, and
    /// the preparer of log segments. Dropping the result stops and joins them.
    ///
    /// # Errors
    /// `Io` if a thread cannot be started.
    pub fn start_background(self: &Arc<Self>) -> Result<Workers> {
        let failed = |e| Error::io("start a thread for", &self.dir, e);
        let flush = StoreWorker { store: Arc::clone(self), step: housekeeping_step, pause: Some(PAUSE) };
        let flusher = LogFlusher { store: Arc::clone(self), waited: false };
        let preparer = StoreWorker { store: Arc::clone(self), step: prepare_step, pause: None };
        self.throttle.enable();
        self.log.set_preparer(&self.wake_preparer);
        let mut threads = vec![
            WorkerThread::spawn("flush", self.wake_memtable_flush.clone(), flush).map_err(failed)?,
            WorkerThread::spawn("log-flusher", self.wake_log_flush.clone(), flusher).map_err(failed)?,
            WorkerThread::spawn("log-preparer", self.wake_preparer.clone(), preparer).map_err(failed)?,
        ];
        threads.extend(self.spawn_compaction()?);
        threads.extend(self.spawn_checks()?);
        Ok(Workers { _threads: threads })
    }
}

impl Store {
    /// Starts the compaction thread and its helpers for large merges.
    fn spawn_compaction(self: &Arc<Self>) -> Result<Vec<WorkerThread>> {
        let failed = |e| Error::io("start a thread for", &self.dir, e);
        let worker = CompactionThread::new(self);
        let thread = WorkerThread::spawn_in_background("compaction", self.wake_compaction.clone(), worker);
        let mut threads = vec![thread.map_err(failed)?];
        for (n, wake) in self.wake_helpers.iter().enumerate() {
            let name = format!("compaction-{}", n + 2);
            let helper = MergeHelper { store: Arc::clone(self) };
            threads.push(WorkerThread::spawn_for_spare_time(&name, wake.clone(), helper).map_err(failed)?);
        }
        Ok(threads)
    }

    /// Starts the thread that checks the files in which reads have met damage, and the scrub thread if it is enabled.
    fn spawn_checks(self: &Arc<Self>) -> Result<Vec<WorkerThread>> {
        let worker = StoreWorker { store: Arc::clone(self), step: Store::damage_step, pause: Some(PAUSE) };
        let damage = WorkerThread::spawn("damage", self.tree.suspects().wake().clone(), worker);
        let scrub = Scrubber::new(self).map(|worker| WorkerThread::spawn_in_background("scrub", Wake::new(), worker));
        let threads = std::iter::once(damage).chain(scrub);
        threads.map(|thread| thread.map_err(|e| Error::io("start a thread for", &self.dir, e))).collect()
    }

    fn background_error(&self, e: &Error) -> Progress {
        match e {
            // Shortages are temporary, and writers get the same error from their own calls.
            e if e.is_shortage() => Progress::Sleep(PAUSE),
            // The log has already ended the process or will do so.
            Error::Stopped(_) => Progress::Done,
            e => {
                // Without the failed work, committed records could become unreadable, so the process has to end.
                (self.env.fatal)(&format!("{}: {e}", self.dir.display()));
                self.committed.close();
                self.applied.close();
                Progress::Done
            }
        }
    }
}

/// A counter, and the time of its last change.
#[derive(Clone, Copy)]
struct Activity {
    count: u64,
    changed: Duration,
}

impl Activity {
    fn is_idle(&mut self, count: u64, now: Duration) -> bool {
        if count != self.count {
            *self = Self { count, changed: now };
        }
        now.saturating_sub(self.changed) >= IDLE_AFTER
    }
}

/// The compaction thread. It runs the compactions that are due, and optional ones when the store is idle. Each flush wakes it, and
/// otherwise it looks for work after each [`PAUSE`].
struct CompactionThread {
    store: Arc<Store>,
    flushes: Activity,
    writes: Activity,
    /// When the bytes merged so far are paid off at the configured rate.
    not_before: Duration,
    /// Length and end of the pause after a merge failed because too many files were open. The pause grows, because
    /// the whole merge has to be repeated.
    retry_pause: Duration,
    retry_at: Duration,
}

impl CompactionThread {
    fn new(store: &Arc<Store>) -> Self {
        let now = store.env.clock.monotonic();
        let none = Activity { count: 0, changed: now };
        Self {
            store: Arc::clone(store),
            flushes: none,
            writes: none,
            not_before: now,
            retry_pause: Duration::ZERO,
            retry_at: Duration::ZERO,
        }
    }

    fn compact(&mut self) -> Result<Progress> {
        // The rate limit does not apply while writers are delayed by compaction.
        let rate = self.store.tree.compaction_rate().filter(|_| self.store.tree.slow().is_none());
        let now = self.store.env.clock.monotonic();
        if rate.is_some() && now < self.not_before {
            return Ok(Progress::Sleep(self.not_before - now));
        }
        let before = self.store.tree.merged_bytes();
        let progress = self.compact_or_settle()?;
        // Helpers do not keep to the rate, so they work only while none applies.
        if rate.is_none() && self.store.tree.has_part_waiting() {
            self.store.wake_helpers.iter().for_each(Wake::wake);
        }
        if let Some(rate) = rate {
            let bytes = self.store.tree.merged_bytes().saturating_sub(before);
            self.not_before = now + Duration::from_secs_f64(bytes as f64 / rate as f64);
        }
        Ok(progress)
    }

    fn compact_or_settle(&mut self) -> Result<Progress> {
        // Under steady writes a merge is always due, so an urgent or unfinished sweep must come first.
        if self.store.reclaim(false)? == Progress::Worked {
            return Ok(Progress::Worked);
        }
        let progress = self.store.compact_step()?;
        if progress != Progress::Idle {
            return Ok(progress);
        }
        // Nothing is due. The remaining work is optional, and waits until the store is idle.
        let now = self.store.env.clock.monotonic();
        let tree = &self.store.tree;
        let few_bytes = self.store.tree.flush_bytes() / FEW_WRITES_DIVISOR;
        let has_few_writes = self.writes.is_idle(tree.unflushed_bytes() / few_bytes.max(1), now);
        if !self.flushes.is_idle(tree.flushes(), now) {
            return Ok(Progress::Sleep(PAUSE));
        }
        if self.store.reclaim(true)? == Progress::Worked {
            let took = self.store.env.clock.monotonic().saturating_sub(now);
            return Ok(Progress::Sleep(took.saturating_mul(SAMPLING_PAUSE_FACTOR).min(PAUSE)));
        }
        if !has_few_writes {
            return Ok(Progress::Sleep(PAUSE));
        }
        Ok(match self.store.tree.settle_step()? {
            Progress::Idle => Progress::Sleep(PAUSE),
            worked => worked,
        })
    }
}

impl Drop for CompactionThread {
    fn drop(&mut self) {
        self.store.tree.retired.set_enabled(false);
    }
}

impl Worker for CompactionThread {
    fn step(&mut self) -> Progress {
        self.store.tree.retired.release();
        let now = self.store.env.clock.monotonic();
        if now < self.retry_at {
            return Progress::Sleep(self.retry_at - now);
        }
        match self.compact() {
            Ok(progress) => {
                if !self.store.tree.merge_file().waits() {
                    self.retry_pause = Duration::ZERO;
                }
                progress
            }
            Err(Error::TooManyFiles { .. }) => {
                self.retry_pause = (self.retry_pause * 2).clamp(PAUSE, RETRY_PAUSE_MAX);
                self.retry_at = self.store.env.clock.monotonic() + self.retry_pause;
                Progress::Sleep(self.retry_pause)
            }
            Err(e) => self.store.background_error(&e),
        }
    }
}

/// A helper thread. It works on parts of the merge that the compaction thread has started.
struct MergeHelper {
    store: Arc<Store>,
}

impl Worker for MergeHelper {
    fn step(&mut self) -> Progress {
        let tree = &self.store.tree;
        if tree.compaction_rate().is_some() && tree.slow().is_none() {
            return Progress::Idle;
        }
        let progress = tree.help_step().unwrap_or_else(|e| self.store.background_error(&e));
        if progress == Progress::Worked && tree.has_step_waiting() {
            // Only the compaction thread finishes a merge and starts the next.
            self.store.wake_compaction.wake();
        }
        progress
    }
}

/// Hands buffered records to the operating system a moment after the first one was appended.
struct LogFlusher {
    store: Arc<Store>,
    waited: bool,
}

impl Worker for LogFlusher {
    fn step(&mut self) -> Progress {
        if !self.waited && self.store.log.buffered_bytes() > 0 {
            self.waited = true;
            return Progress::Sleep(BUFFERED_TIME_MAX);
        }
        self.waited = false;
        // Reset the flag before writing: a record appended from here on wakes this thread again.
        self.store.flusher_awaited.swap(false, Ordering::SeqCst);
        if self.store.log.buffered_bytes() == 0 {
            return Progress::Idle;
        }
        match self.store.log.write_to(self.store.log.appended().get()) {
            Ok(()) => Progress::Worked,
            // The log has stopped and has reported the error.
            Err(_) => Progress::Done,
        }
    }
}

/// The running background threads. Dropping this stops and joins them.
#[derive(Debug)]
pub struct Workers {
    _threads: Vec<WorkerThread>,
}

type StepFn = fn(&Store) -> Result<Progress>;

struct StoreWorker {
    store: Arc<Store>,
    step: StepFn,
    pause: Option<Duration>,
}

fn log_step(store: &Store) -> Result<Progress> {
    let progress = store.log.step()?;
    // Call it even without work: another thread may have synced the records for which this one was woken.
    let call = store.after_syncs.lock().unwrap_or_else(PoisonError::into_inner).as_ref().and_then(Weak::upgrade);
    if let Some(call) = call {
        call();
    }
    if progress == Progress::Worked {
        store.apply_now();
    }
    Ok(progress)
}

/// The flush thread also prepares segments, but a flush can take longer than a segment lasts. That thread repeats a failed attempt,
/// and reports the error.
fn prepare_step(store: &Store) -> Result<Progress> {
    Ok(store.log.prepare_step().unwrap_or(Progress::Idle))
}

fn apply_step(store: &Store) -> Result<Progress> {
    let progress = store.apply_step()?;
    if store.tree.has_frozen() {
        store.wake_memtable_flush.wake();
    }
    Ok(progress)
}

fn housekeeping_step(store: &Store) -> Result<Progress> {
    // Without a flush, the applier continues in the active memtable.
    store.housekeeping_step().inspect_err(|_| store.wake_apply.wake())
}

impl Worker for StoreWorker {
    fn step(&mut self) -> Progress {
        match (self.step)(&self.store) {
            Ok(Progress::Idle) => self.pause.map_or(Progress::Idle, Progress::Sleep),
            Ok(progress) => progress,
            Err(e) => self.store.background_error(&e),
        }
    }
}

#[cfg(all(test, feature = "sim"))]
#[allow(clippy::unwrap_used, reason = "a test fails by panicking")]
mod rate;

#[cfg(all(test, feature = "sim"))]
#[allow(clippy::unwrap_used, reason = "a test fails by panicking")]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::batch::Batch;
    use crate::clock::SimClock;
    use crate::env::SimFatal;
    use crate::fs::sim::SimFs;
    use crate::store::{Durability, Identity};
    use crate::{ClusterId, CommitTs, Env, Options, TimelineId};

    fn store() -> (Arc<SimFs>, SimFatal, Arc<SimClock>, Arc<Store>) {
        store_with(&Options::tiny())
    }

    fn store_with(options: &Options) -> (Arc<SimFs>, SimFatal, Arc<SimClock>, Arc<Store>) {
        let fs = SimFs::new(1);
        let dir = Path::new("/data");
        fs.prepare_dir(dir).unwrap();
        let clock = SimClock::new(CommitTs(1_000_000));
        let (env, fatal) = Env::sim(Arc::clone(&fs), Arc::clone(&clock), 1);
        let identity = Identity { cluster: ClusterId(1), timeline: TimelineId(1) };
        let store = Arc::new(Store::create(env, dir, options, identity).unwrap());
        (fs, fatal, clock, store)
    }

    #[test]
    fn what_runs_after_a_sync_may_sync_again_and_ends_when_it_is_dropped() {
        let (_, _, _, store) = store();
        let (seen, durable) = std::sync::mpsc::channel();
        let own = Arc::clone(&store);
        let call: Arc<dyn Fn() + Send + Sync> = Arc::new(move || {
            seen.send(own.durable().get().0).unwrap();
            own.append_empty(crate::Epoch(0), 1).unwrap();
            own.log.sync_to(own.appended().get()).unwrap();
        });
        store.after_syncs(&call);
        store.append_empty(crate::Epoch(0), 1).unwrap();
        assert_eq!((log_step(&store).unwrap(), log_step(&store).unwrap()), (Progress::Worked, Progress::Idle));
        drop(call);
        log_step(&store).unwrap();
        assert_eq!(durable.try_iter().collect::<Vec<_>>(), [1, 2]);
    }

    fn freeze_one(store: &Store, n: u32) {
        let mut batch = Batch::new();
        batch.put(&n.to_be_bytes(), b"value").unwrap().put(b"k", b"value").unwrap();
        store.write(&batch, &[], Durability::Written).unwrap();
        store.tree().freeze();
    }

    fn run(worker: &mut impl Worker) -> Progress {
        loop {
            let progress = worker.step();
            if progress != Progress::Worked {
                return progress;
            }
        }
    }

    fn flush_worker(store: &Arc<Store>) -> StoreWorker {
        StoreWorker { store: Arc::clone(store), step: housekeeping_step, pause: Some(PAUSE) }
    }

    #[test]
    fn flushes_and_merges_without_file_handles_are_repeated_after_a_pause() {
        let (fs, fatal, clock, store) = store();
        let mut flush = flush_worker(&store);
        let mut merge = CompactionThread::new(&store);
        run(&mut flush);
        freeze_one(&store, 0);
        fs.set_open_files_max(fs.open_files());
        assert_eq!(run(&mut flush), Progress::Sleep(PAUSE));
        let stats = store.stats().open_files;
        assert!(stats.flush_waits && !stats.writes_refused && store.tree().has_frozen(), "{stats:?}");
        assert!(stats.trouble().is_some_and(|t| t.contains("flushes are waiting")), "{stats:?}");
        fs.set_open_files_max(u64::MAX);
        assert_eq!(run(&mut flush), Progress::Sleep(PAUSE));
        assert!(!store.tree().has_frozen() && store.stats().open_files.trouble().is_none());
        // Fill level 0, so that a merge is due.
        for n in 1..6 {
            freeze_one(&store, n);
            run(&mut flush);
        }
        fs.set_open_files_max(fs.open_files());
        // Each attempt repeats the whole merge, so the pauses grow, and waking the thread early has no effect.
        for pause in [1, 2, 4].map(|n| PAUSE * n) {
            assert_eq!(run(&mut merge), Progress::Sleep(pause));
            let refusals = store.stats().open_files.refusals;
            assert_eq!((run(&mut merge), store.stats().open_files.refusals), (Progress::Sleep(pause), refusals));
            clock.advance(pause);
        }
        let stats = store.stats();
        assert!(stats.open_files.merge_waits && stats.open_files.refusals >= 3, "{stats:?}");
        assert_eq!(stats.tree.compactions, 0);
        fs.set_open_files_max(u64::MAX);
        run(&mut merge);
        let stats = store.stats();
        assert!(stats.tree.compactions > 0 && stats.open_files.trouble().is_none(), "{stats:?}");
        assert_eq!(fatal.messages(), Vec::<String>::new());
    }

    #[test]
    fn the_compaction_thread_of_a_node_removes_the_tables_that_a_reader_has_used_last() {
        let (fs, _, _, store) = store();
        let mut flush = flush_worker(&store);
        let mut merge = CompactionThread::new(&store);
        store.tree.retired.set_enabled(true);
        for n in 0..6 {
            freeze_one(&store, n);
            run(&mut flush);
        }
        let view = store.view();
        run(&mut merge);
        let files = fs.files();
        drop(view);
        assert_eq!(fs.files(), files);
        run(&mut merge);
        assert!(fs.files().len() < files.len() && store.tree.obsolete_tables() == 0);
    }

    #[test]
    fn a_merge_that_is_not_due_waits_until_the_writes_end() {
        let (_, _, clock, store) =
            store_with(&Options { segment_bytes: 4 << 20, ..Options::with_memory_limit(64 << 20) });
        let mut merge = CompactionThread::new(&store);
        for n in 0..2 {
            store.tree.compact_all().unwrap();
            freeze_one(&store, n);
            run(&mut flush_worker(&store));
        }
        let before = store.stats().tree.compactions;
        for n in 0..4 {
            store.write(Batch::new().put(&[n], &vec![n; 400_000]).unwrap(), &[], Durability::Written).unwrap();
            while run(&mut merge) != Progress::Sleep(PAUSE) {}
            clock.advance(IDLE_AFTER);
            assert_eq!(store.stats().tree.compactions, before);
        }
        while run(&mut merge) != Progress::Sleep(PAUSE) {}
        assert!(store.stats().tree.compactions > before);
    }

    /// Reads wait for everything that is committed.
    #[test]
    fn committed_records_are_applied_on_a_full_disk() {
        let (fs, fatal, _, store) = store();
        for n in 0..40u32 {
            let mut batch = Batch::new();
            batch.put(&n.to_be_bytes(), &[1; 900]).unwrap();
            store.append(crate::Epoch(0), &batch, &[]).unwrap();
        }
        let last = store.log().last().lsn;
        store.log().sync_to(last).unwrap();
        fs.set_capacity(fs.allocated());
        store.set_committed(last);
        let mut flush = flush_worker(&store);
        let mut apply = StoreWorker { store: Arc::clone(&store), step: apply_step, pause: None };
        for _ in 0..3 {
            run(&mut apply);
            run(&mut flush);
        }
        assert!(store.tree().has_frozen(), "the disk has room for a flush");
        assert_eq!(store.applied().get(), last);
        assert!(store.append(crate::Epoch(0), Batch::new().put(b"k", b"v").unwrap(), &[]).is_err());
        fs.set_capacity(u64::MAX);
        run(&mut flush);
        assert!(!store.tree().needs_flush());
        assert_eq!(fatal.messages(), Vec::<String>::new());
    }

    #[test]
    fn a_failed_sync_during_a_flush_stops_the_store() {
        let (fs, fatal, _, store) = store();
        let mut flush = flush_worker(&store);
        run(&mut flush);
        freeze_one(&store, 0);
        fs.fail_next_sync();
        assert_eq!(run(&mut flush), Progress::Done);
        assert_eq!(fatal.messages().len(), 1);
    }
}
