//! The scrub: reads all data at rest in small steps and reports damage.
//!
//! A pass covers all tables and all sealed log segments that exist when it starts, and the newest segment if it is
//! known to be damaged. It reads without any lock that writers, flushes or compaction need, and it leaves the caches
//! alone. The store keeps running after damage is found; compaction skips damaged tables until they are repaired.
//!
//! The background scrub continues its pass after a restart (see `scrub_progress`). A pass on request reads every file.

use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::Store;
use super::scrub_progress::{FileKey, ResumePoint, ScrubProgress};
use crate::env::Env;
use crate::error::Error;
use crate::exec::{Progress, Worker};
use crate::finding::{Finding, ScrubStep};
use crate::log::SegmentScrub;
use crate::lsn::{CommitTs, Lsn};
use crate::table::parse_table_name;
use crate::tree::{TableScrub, Tree};

/// Maximum bytes that the background scrub reads in one step.
const STEP_BYTES: u64 = 1 << 20;
/// Steps per second of the background scrub, so that a low rate means many small reads and not long pauses.
const STEPS_PER_SECOND: u64 = 8;
/// How often a pass tries to read a file if the failure says nothing about its content. Retries follow after all
/// other files.
const TRIES_MAX: u32 = 3;
/// Maximum number of remembered reasons why files could not be read.
const UNREAD_MAX: usize = 16;
/// Maximum number of remembered damaged files.
const FILES_MAX: usize = 1024;
/// Delay of the first pass after the store was opened.
const FIRST_PASS_DELAY: Duration = Duration::from_secs(60);
/// Minimum time between two updates of the stored progress.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// Progress of the scrub. Counters start at zero when the store is opened. A pass that continues after a restart does not count
/// the files that it has read before.
///
/// After a complete pass, `files_done + files_gone + unread_files == files_total`. If the sum is lower and no pass is
/// running, the last pass was aborted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScrubStats {
    /// Whether a pass is running: from its first step until it completes or is aborted ([`Store::abort_scrub`]).
    pub running: bool,
    /// Files read completely in the current or last pass.
    pub files_done: u64,
    /// Files of the current or last pass that were deleted or replaced before they could be read. Their replacements
    /// are part of the next pass.
    pub files_gone: u64,
    /// Number of files in the current or last pass.
    pub files_total: u64,
    /// Bytes of the files done or gone, plus the progress within the current file.
    pub bytes_done: u64,
    /// Total bytes of the files in the current or last pass.
    pub bytes_total: u64,
    /// Completed passes, including those that could not read some files.
    pub passes: u64,
    /// Wall-clock time at which the last pass ended that could read every file; zero before the first. Survives a restart.
    pub last_whole_at: CommitTs,
    /// Durable LSN at the start of the last pass that could read every file.
    pub last_whole_lsn: Lsn,
    /// Files with known damage that have not been repaired, deleted or read successfully since.
    pub damaged_files: u64,
    /// Files that the current or last pass could not read, for a reason other than damage. The next pass retries them.
    pub unread_files: u64,
}

/// A completed pass.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScrubPass {
    /// The statistics at the end of the pass.
    pub stats: ScrubStats,
    /// Why some files could not be read (the first few).
    pub unread: Vec<String>,
}

impl ScrubPass {
    /// Whether the pass could read every file. Only then does "no findings" mean "no damage".
    #[must_use]
    pub const fn is_whole(&self) -> bool {
        self.stats.unread_files == 0
    }
}

#[derive(Debug)]
enum Item {
    Table(Box<TableScrub>),
    Segment(Box<SegmentScrub>),
}

impl Item {
    fn step(&mut self, tree: &Tree, bytes: u64) -> ScrubStep {
        match self {
            Self::Table(t) => t.step(tree, bytes),
            Self::Segment(s) => s.step(bytes),
        }
    }

    fn path(&self) -> &Path {
        match self {
            Self::Table(t) => t.path(),
            Self::Segment(s) => s.path(),
        }
    }

    fn key(&self) -> FileKey {
        match self {
            Self::Table(t) => FileKey::Table(t.id()),
            Self::Segment(s) => FileKey::Segment(s.seq().into()),
        }
    }

    const fn bytes(&self) -> u64 {
        match self {
            Self::Table(t) => t.bytes(),
            Self::Segment(s) => s.bytes(),
        }
    }
}

#[derive(Debug)]
struct RemainingFile {
    /// Number of failed attempts to read the file.
    tries: u32,
    item: Item,
}

struct WholeRead<'a> {
    last_step: ScrubStep,
    pass: MutexGuard<'a, Option<Pass>>,
}

/// A running pass.
#[derive(Debug)]
struct Pass {
    /// The files still to be read.
    remaining: VecDeque<RemainingFile>,
    lsn: Lsn,
    /// Bytes read of the first file in `remaining`.
    read: u64,
    bytes_before: u64,
    /// Whether the background scrub takes part. It then completes the pass even if others stop.
    in_background: bool,
    /// The last file in the order of the pass that was read or found to be gone.
    done: Option<FileKey>,
    /// The progress is not stored again before this time.
    save_at: Duration,
}

#[derive(Debug, Default)]
pub(super) struct ScrubState {
    /// Held during each step, including its disk reads.
    pass: Mutex<Option<Pass>>,
    /// Held only briefly, so that status requests do not wait for the disk.
    report: Mutex<Report>,
}

#[derive(Debug, Default)]
struct Report {
    stats: ScrubStats,
    found: BTreeMap<PathBuf, Vec<Finding>>,
    /// Why some files could not be read.
    unread: Vec<String>,
    last: Option<ScrubPass>,
    /// Where the background scrub was when the store was closed, until a pass continues there or completes.
    resume: Option<ResumePoint>,
}

impl ScrubState {
    /// Returns the state that the store in `dir` had when it was closed.
    pub(super) fn recall(env: &Env, dir: &Path) -> Self {
        let ScrubProgress { last_whole_at, last_whole_lsn, resume } = ScrubProgress::read(env, dir);
        let stats = ScrubStats { last_whole_at, last_whole_lsn, ..ScrubStats::default() };
        Self { pass: Mutex::default(), report: Mutex::new(Report { stats, resume, ..Report::default() }) }
    }
}

impl Report {
    /// Records the result of reading a file.
    fn record(&mut self, path: &Path, found: Vec<Finding>) {
        if found.is_empty() {
            self.found.remove(path);
        } else if self.found.len() < FILES_MAX {
            self.found.insert(path.to_owned(), found);
        }
    }
}

fn lock<T>(m: &Mutex<T>) -> MutexGuard<'_, T> {
    m.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Store {
    /// Reads about `bytes` more, at least one block, of the current pass, or starts a pass. Returns `Idle` when a
    /// pass has completed; the next call starts another. See [`Store::last_scrub`] for whether it could read
    /// everything. Callers that stop before the end must call [`Store::abort_scrub`].
    pub fn scrub_step(&self, bytes: u64) -> Progress {
        self.step_pass(bytes, false).map_or(Progress::Idle, |_| Progress::Worked)
    }

    /// Aborts the current pass, which then does not count as completed. Its findings are kept. A pass in which the
    /// background scrub takes part continues.
    pub fn abort_scrub(&self) {
        self.abort(false);
    }

    fn abort(&self, in_background: bool) {
        let mut under_way = lock(&self.scrub.pass);
        if under_way.take_if(|pass| pass.in_background == in_background).is_some() {
            lock(&self.scrub.report).stats.running = false;
        }
    }

    /// Reads one table completely, independently of any pass. Returns whether the table is damaged, and records the
    /// result like a pass does.
    pub fn scrub_table(&self, id: u128) -> bool {
        self.check_table(id) == Some(true)
    }

    /// Handles a failed read: if `error` reports damage in a table, reads the whole table as [`Store::scrub_table`]
    /// does. If the table cannot be read at the moment, records the error itself as damage until a pass has read the
    /// table. Returns whether damage was recorded.
    ///
    /// Background work does this after every failed read. Call it only to get the result at once.
    pub fn scrub_after(&self, error: &Error) -> bool {
        let table = error.damaged_file().and_then(Path::file_name).and_then(|n| n.to_str()).and_then(parse_table_name);
        let Some(id) = table else { return false };
        self.check_table(id).unwrap_or_else(|| self.tree.note_if_damaged(error))
    }

    /// Returns whether a table is damaged; `None` if it could not be read for another reason.
    fn check_table(&self, id: u128) -> Option<bool> {
        let Some(table) = self.tree.table_to_scrub(id) else { return Some(false) };
        let mut item = Item::Table(Box::new(table));
        let WholeRead { last_step, pass: _pass } = self.read_whole(&mut item);
        match last_step {
            ScrubStep::Whole(found) => {
                let is_damaged = !found.is_empty();
                self.record(&item, found);
                Some(is_damaged)
            }
            ScrubStep::Unread(_) => None,
            _ => Some(false),
        }
    }

    /// Checks the file of this store that has the name of the suspect, and records its damage. If the file cannot be read
    /// at the moment, the suspicion counts as damage until a pass has read the file.
    pub(super) fn confirm(&self, suspect: Finding) {
        let name = suspect.file_name();
        let item = match parse_table_name(&name) {
            Some(id) => self.tree.table_to_scrub(id).map(|t| Item::Table(Box::new(t))),
            None => self.log.segment_to_scrub(&name).map(|s| Item::Segment(Box::new(s))),
        };
        let Some(mut item) = item else { return };
        let WholeRead { last_step, pass: _pass } = self.read_whole(&mut item);
        match last_step {
            ScrubStep::Whole(found) if !found.is_empty() => self.record(&item, found),
            ScrubStep::Unread(_) => self.record(&item, vec![Finding { path: item.path().to_owned(), ..suspect }]),
            // Nothing is forgotten here. A compaction may have failed on this table, and would fail again and again.
            _ => {}
        }
    }

    /// Reads a file to its end. No repair can finish while the caller holds the returned lock.
    fn read_whole(&self, item: &mut Item) -> WholeRead<'_> {
        loop {
            // Locked for one step at a time, so that passes and repairs do not wait for the whole file.
            let pass = lock(&self.scrub.pass);
            match item.step(&self.tree, STEP_BYTES) {
                ScrubStep::Read(_) => {}
                last_step => return WholeRead { last_step, pass },
            }
        }
    }

    /// Progress of the scrub.
    #[must_use]
    pub fn scrub_stats(&self) -> ScrubStats {
        let report = lock(&self.scrub.report);
        ScrubStats { damaged_files: report.found.len() as u64, ..report.stats }
    }

    /// The last completed pass; `None` before the first.
    #[must_use]
    pub fn last_scrub(&self) -> Option<ScrubPass> {
        lock(&self.scrub.report).last.clone()
    }

    /// Why the current or last pass could not read some files (the first few), for example because too many files
    /// were open. These files are not considered damaged, and the next pass tries them again.
    #[must_use]
    pub fn scrub_unread(&self) -> Vec<String> {
        lock(&self.scrub.report).unread.clone()
    }

    /// All known damage, by file, that has not been repaired, deleted or read successfully since.
    #[must_use]
    pub fn scrub_findings(&self) -> Vec<Finding> {
        lock(&self.scrub.report).found.values().flatten().cloned().collect()
    }

    /// Descriptions of damaged log files.
    #[must_use]
    pub fn damaged_log(&self) -> Vec<String> {
        self.log_findings().iter().map(text).collect()
    }

    /// Returns the first finding in each segment that the log still has.
    pub(super) fn log_findings(&self) -> Vec<Finding> {
        let report = lock(&self.scrub.report);
        let log = report.found.iter().filter(|(path, _)| self.log.has_segment(path));
        log.filter_map(|(_, found)| found.first().cloned()).collect()
    }

    /// Drops the findings on files that the store no longer has.
    pub(super) fn forget_gone_findings(&self) {
        let table = |path: &Path| parse_table_name(path.file_name()?.to_str()?);
        let exists =
            |path: &Path| table(path).map_or_else(|| self.log.has_segment(path), |id| self.tree.has_table_id(id));
        lock(&self.scrub.report).found.retain(|path, _| exists(path));
    }

    /// Drops the findings on a file that was replaced. A check of the old file that is still running ends without a
    /// result, because the tree no longer reads from that file.
    pub(super) fn forget_findings(&self, path: &Path) {
        let _pass = lock(&self.scrub.pass);
        lock(&self.scrub.report).found.remove(path);
    }

    /// Does one step. Returns the bytes read, or `None` when the pass is complete.
    fn step_pass(&self, bytes: u64, in_background: bool) -> Option<u64> {
        let mut under_way = lock(&self.scrub.pass);
        let pass = under_way.get_or_insert_with(|| self.begin_pass(in_background));
        pass.in_background |= in_background;
        let Some(RemainingFile { tries, item }) = pass.remaining.front_mut() else {
            let lsn = pass.lsn;
            *under_way = None;
            self.end_pass(lsn);
            return None;
        };
        let found = match item.step(&self.tree, bytes) {
            ScrubStep::Read(n) => {
                pass.read += n;
                lock(&self.scrub.report).stats.bytes_done = pass.bytes_before + pass.read.min(item.bytes());
                return Some(n);
            }
            ScrubStep::Whole(found) => Some(found),
            ScrubStep::Gone => None,
            ScrubStep::Unread(e) => {
                *tries += 1;
                pass.read = 0;
                let mut report = lock(&self.scrub.report);
                report.stats.bytes_done = pass.bytes_before;
                if *tries < TRIES_MAX {
                    pass.remaining.rotate_left(1);
                } else {
                    // Findings of an earlier pass on this file remain valid.
                    report.stats.unread_files += 1;
                    if report.unread.len() < UNREAD_MAX {
                        report.unread.push(e.to_string());
                    }
                    pass.remaining.pop_front();
                }
                return Some(0);
            }
        };
        let is_read = found.is_some();
        match found {
            Some(found) => self.record(item, found),
            None => self.forget_gone_findings(),
        }
        pass.done = pass.done.max(Some(item.key()));
        pass.bytes_before += item.bytes();
        pass.read = 0;
        let mut report = lock(&self.scrub.report);
        report.stats.bytes_done = pass.bytes_before;
        report.stats.files_done += u64::from(is_read);
        report.stats.files_gone += u64::from(!is_read);
        pass.remaining.pop_front();
        let unread_files = report.stats.unread_files;
        drop(report);
        if pass.in_background && self.env.clock.monotonic() >= pass.save_at {
            // A file that waits for another attempt would not get it after a restart.
            let waiting = pass.remaining.iter().filter(|file| file.tries > 0).count() as u64;
            let lsn = pass.lsn;
            let unread_files = unread_files + waiting;
            self.save_scrub(pass.done.map(|after| ResumePoint { after, lsn, unread_files }));
            pass.save_at = self.env.clock.monotonic() + SAVE_INTERVAL;
        }
        Some(0)
    }

    /// Stores the progress. If that fails, a restart only repeats some work, unless a failed sync has stopped the store \[I3\].
    fn save_scrub(&self, resume: Option<ResumePoint>) {
        // The damage comes first, because the files that have it will not be read again.
        if self.save_damage(Vec::new()).is_ok() {
            let ScrubStats { last_whole_at, last_whole_lsn, .. } = self.scrub_stats();
            let saved = ScrubProgress { last_whole_at, last_whole_lsn, resume }.write(&self.env, &self.dir);
            let _ = saved.map_err(|e| self.final_if_sync(e));
        }
    }

    fn begin_pass(&self, in_background: bool) -> Pass {
        let resume = lock(&self.scrub.report).resume.take_if(|_| in_background);
        let lsn = resume.map_or_else(|| self.log.durable().get(), |r| r.lsn);
        let done = resume.map(|r| r.after);
        let tables = self.tree.tables_to_scrub().into_iter().map(|t| Item::Table(Box::new(t)));
        let mut segments = self.log.segments_to_scrub();
        for known in self.log_findings() {
            if segments.iter().all(|s| s.path() != known.path) {
                segments.extend(self.log.segment_to_scrub(&known.file_name()));
            }
        }
        let segments = segments.into_iter().map(|s| Item::Segment(Box::new(s)));
        let mut items: Vec<_> = segments.chain(tables).filter(|item| Some(item.key()) > done).collect();
        items.sort_by_key(Item::key);
        let remaining: VecDeque<RemainingFile> =
            items.into_iter().map(|item| RemainingFile { tries: 0, item }).collect();
        self.forget_gone_findings();
        let mut report = lock(&self.scrub.report);
        report.unread.clear();
        let stats = &mut report.stats;
        stats.running = true;
        stats.files_done = 0;
        stats.files_gone = 0;
        stats.unread_files = resume.map_or(0, |r| r.unread_files);
        stats.files_total = remaining.len() as u64 + stats.unread_files;
        stats.bytes_done = 0;
        stats.bytes_total = remaining.iter().map(|file| file.item.bytes()).sum();
        Pass { remaining, lsn, read: 0, bytes_before: 0, in_background, done, save_at: Duration::ZERO }
    }

    fn end_pass(&self, lsn: Lsn) {
        // What a completed pass reports survives a crash. This fails only after it has stopped the store.
        let _ = self.save_damage(Vec::new());
        let mut report = lock(&self.scrub.report);
        report.stats.running = false;
        report.stats.passes += 1;
        if report.stats.unread_files == 0 {
            report.stats.last_whole_at = self.env.clock.wall();
            report.stats.last_whole_lsn = lsn;
        }
        let stats = ScrubStats { damaged_files: report.found.len() as u64, ..report.stats };
        report.last = Some(ScrubPass { stats, unread: report.unread.clone() });
        report.resume = None;
        drop(report);
        self.save_scrub(None);
    }

    /// Records the result of reading a file, and tells compaction whether to skip a table.
    fn record(&self, item: &Item, found: Vec<Finding>) {
        match (item, found.first()) {
            (Item::Table(table), Some(f)) => self.tree.note_damage(table, text(f)),
            (Item::Table(table), None) => self.tree.forget_damage(table.id()),
            (Item::Segment(_), _) => {}
        }
        lock(&self.scrub.report).record(item.path(), found);
        self.tree.suspects().wake().wake();
    }
}

/// Formats a finding like the error it causes.
fn text(f: &Finding) -> String {
    Error::corruption(&f.path, f.offset, f.lsn, f.what.clone()).to_string()
}

/// The background scrub: starts a pass at every interval and reads at the configured rate.
pub(super) struct Scrubber {
    store: Arc<Store>,
    rate: u64,
    interval: Duration,
    next_pass: Duration,
    /// The earliest time of the next read that stays within the rate.
    not_before: Duration,
}

impl Scrubber {
    /// Returns `None` if the scrub is turned off.
    pub(super) fn new(store: &Arc<Store>) -> Option<Self> {
        let rate = store.tree.options().scrub_bytes_per_second;
        let interval = store.tree.options().scrub_interval;
        let now = store.env.clock.monotonic();
        let next_pass = now + interval.min(FIRST_PASS_DELAY);
        (rate > 0).then(|| Self { store: Arc::clone(store), rate, interval, next_pass, not_before: now })
    }
}

impl Worker for Scrubber {
    fn step(&mut self) -> Progress {
        let now = self.store.env.clock.monotonic();
        let wait = self.next_pass.max(self.not_before);
        if now < wait {
            return Progress::Sleep(wait - now);
        }
        let bytes = (self.rate / STEPS_PER_SECOND).clamp(1, STEP_BYTES);
        match self.store.step_pass(bytes, true) {
            Some(read) => self.not_before = now + Duration::from_secs_f64(read as f64 / self.rate as f64),
            None => self.next_pass = now.max(self.next_pass + self.interval),
        }
        Progress::Worked
    }
}

impl Drop for Scrubber {
    fn drop(&mut self) {
        self.store.abort(true);
    }
}

#[cfg(all(test, feature = "sim"))]
#[allow(clippy::unwrap_used, reason = "a test fails by panicking")]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::batch::Batch;
    use crate::clock::{Clock, SimClock};
    use crate::error::Result;
    use crate::fs::sim::SimFs;
    use crate::limits::Options;
    use crate::lsn::{ClusterId, TimelineId};
    use crate::store::{Durability, Identity};

    const RATE: u64 = 64 << 10;

    fn fill(store: &Store) -> Result<()> {
        for n in 0..2_000u32 {
            let mut batch = Batch::new();
            let value: Vec<u8> = (0..90u32).map(|i| (n.wrapping_mul(31).wrapping_add(i * i) >> 3) as u8).collect();
            batch.put(&n.to_be_bytes(), &value)?;
            store.write(&batch, &[], Durability::Written)?;
        }
        while store.maintain_step()? == Progress::Worked {}
        Ok(())
    }

    fn store(options: &Options) -> Result<(Arc<Store>, Arc<SimClock>)> {
        let clock = SimClock::new(CommitTs(1));
        let (env, _) = Env::sim(SimFs::new(1), Arc::clone(&clock), 1);
        let identity = Identity { cluster: ClusterId(1), timeline: TimelineId(1) };
        let store = Store::create(env, Path::new("/data"), options, identity)?;
        fill(&store)?;
        Ok((Arc::new(store), clock))
    }

    #[test]
    fn the_background_scrub_respects_its_rate_and_interval() {
        let interval = Duration::from_secs(100);
        let options = Options { scrub_bytes_per_second: RATE, scrub_interval: interval, ..Options::tiny() };
        let (store, clock) = store(&options).unwrap();
        let mut worker = Scrubber::new(&store).unwrap();
        let mut ends = Vec::new();
        let mut begins = Vec::new();
        while ends.len() < 2 {
            let before = store.scrub_stats();
            let progress = worker.step();
            let now = clock.monotonic();
            let after = store.scrub_stats();
            if after.running && !before.running {
                begins.push(now);
            }
            if after.passes > before.passes {
                ends.push((now, after.bytes_total));
            }
            if let Progress::Sleep(pause) = progress {
                assert!(pause <= interval.max(Duration::from_secs(1)), "{pause:?}");
                clock.advance(pause);
            }
        }
        assert_eq!(begins[0], FIRST_PASS_DELAY);
        assert_eq!(begins[1], FIRST_PASS_DELAY + interval);
        let (end, bytes) = ends[0];
        let took = (end - begins[0]).as_secs_f64();
        // The scrub does not read the zeros at the end of a log segment, so it reads a little less than the total
        // size.
        assert!(bytes > 100 << 10 && took > bytes as f64 * 0.5 / RATE as f64, "{bytes} bytes in {took} s");
        assert!(took < bytes as f64 * 1.5 / RATE as f64, "{bytes} bytes in {took} s");
    }

    /// Otherwise an aborted pass would be reported as running forever.
    #[test]
    fn an_aborted_pass_continues_only_if_the_background_scrub_takes_part() {
        let options = Options { scrub_bytes_per_second: RATE, ..Options::tiny() };
        let (store, clock) = store(&options).unwrap();
        let mut worker = Scrubber::new(&store).unwrap();
        assert_eq!(store.scrub_step(1), Progress::Worked);
        assert!(matches!(worker.step(), Progress::Sleep(_)) && store.scrub_stats().running);
        store.abort_scrub();
        assert!(!store.scrub_stats().running, "the worker sleeps");
        assert_eq!(store.scrub_step(1), Progress::Worked);
        clock.advance(FIRST_PASS_DELAY);
        assert_eq!(worker.step(), Progress::Worked);
        assert_eq!(store.scrub_step(1), Progress::Worked);
        store.abort_scrub();
        assert!(store.scrub_stats().running, "the worker is at it");
        drop(worker);
        assert_eq!((store.scrub_stats().running, store.scrub_stats().passes), (false, 0));
    }

    /// Lets the background scrub of a store that was just opened run for `time`. Returns the bytes that it has read.
    fn run_for(store: &Arc<Store>, clock: &SimClock, time: Duration) -> u64 {
        let mut worker = Scrubber::new(store).unwrap();
        let end = clock.monotonic() + FIRST_PASS_DELAY + time;
        while clock.monotonic() < end && store.scrub_stats().passes == 0 {
            if let Progress::Sleep(pause) = worker.step() {
                clock.advance(pause);
            }
        }
        store.scrub_stats().bytes_done
    }

    fn reopen(store: Arc<Store>, options: &Options) -> Arc<Store> {
        let env = store.env.clone();
        store.close().unwrap();
        drop(store);
        Arc::new(Store::open(env, Path::new("/data"), options).unwrap())
    }

    /// A pass takes more than a minute.
    fn slow() -> Options {
        Options { scrub_bytes_per_second: 2 << 10, ..Options::tiny() }
    }

    #[test]
    fn a_pass_continues_after_restarts_and_its_end_is_remembered() {
        let (mut store, clock) = store(&slow()).unwrap();
        let whole = run_for(&store, &clock, Duration::from_secs(10_000));
        let first_end = store.scrub_stats().last_whole_at;
        let mut read = 0;
        let mut runs = 0;
        while runs == 0 || store.scrub_stats().passes == 0 {
            store = reopen(store, &slow());
            assert_eq!(store.scrub_stats().last_whole_at, first_end);
            read += run_for(&store, &clock, Duration::from_secs(15));
            runs += 1;
            assert!(read < whole * 3 / 2, "{read} bytes in {runs} runs, although a pass has {whole}");
        }
        assert!(runs > 3 && read >= whole, "{read} of {whole} bytes in {runs} runs");
        let end = store.scrub_stats().last_whole_at;
        assert!(end > first_end);
        assert_eq!(reopen(store, &slow()).scrub_stats().last_whole_at, end);
    }

    #[test]
    fn a_pass_on_request_reads_everything_although_the_background_scrub_was_interrupted() {
        let (store, clock) = store(&slow()).unwrap();
        run_for(&store, &clock, Duration::from_secs(30));
        let all = store.scrub_stats().files_total;
        let store = reopen(store, &slow());
        while store.scrub_step(1 << 20) == Progress::Worked {}
        assert_eq!(store.scrub_stats().files_done, all);
    }

    #[test]
    fn a_pass_is_not_whole_if_it_could_not_read_a_file_before_a_restart() {
        let (store, clock) = store(&slow()).unwrap();
        let after = FileKey::Table(u128::MAX / 2);
        let lsn = Lsn(1);
        store.save_scrub(Some(ResumePoint { after, lsn, unread_files: 1 }));
        let store = reopen(store, &slow());
        run_for(&store, &clock, Duration::from_secs(10_000));
        let pass = store.last_scrub().unwrap();
        assert!(!pass.is_whole() && pass.stats.last_whole_at == CommitTs(0), "{pass:?}");
    }

    #[test]
    fn a_rate_of_zero_turns_the_scrub_off() {
        assert!(Scrubber::new(&store(&Options::tiny()).unwrap().0).is_none());
    }
}
