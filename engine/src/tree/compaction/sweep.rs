//! Frees the space of deleted, overwritten and expired values that no merge would reach.
//!
//! Merges are caused by writes, and need space for all their inputs. A *sweep* needs neither. It samples each table to
//! estimate how much of it is hidden from all reads within the history window, and rewrites the worthwhile tables one by
//! one, each in its level. `rewrite` has the estimate, and compares the sweep with the other causes of a rewrite.
//!
//! An idle store samples four times per history window, and less often if that would take more than 1 % of its time. It rewrites
//! a table of which a quarter is useless. While space is short, 1/16 is enough, and the store need not be idle. A rewrite needs
//! space only for what remains of one table.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::error::Result;
use crate::lsn::{HistoryFloor, Lsn};
use crate::tree::{Tree, lock};

/// A flush is worthwhile if it lets a sweep free this fraction of a memtable. Each flush adds a table to level 0, and so
/// causes merges.
const FLUSH_DIVISOR: u64 = 16;
/// Minimum time between two sweeps.
const PAUSE_MIN: Duration = Duration::from_secs(1);

/// The thresholds that decide how often a sweep runs and which tables it rewrites.
#[derive(Clone, Copy, Debug)]
struct SweepThresholds {
    /// A table is rewritten if this fraction of it is useless.
    useless_divisor: u64,
    /// The minimum pause between sweeps, as a fraction of the history window.
    window_divisor: u64,
    /// The minimum pause between sweeps, as a multiple of the time that the last sweep took to sample the tables.
    pause_factor: u32,
}

const RELAXED: SweepThresholds = SweepThresholds { useless_divisor: 4, window_divisor: 4, pause_factor: 100 };
/// The effort of a sweep when the disk is nearly full, or history is being dropped.
const URGENT: SweepThresholds = SweepThresholds { useless_divisor: 16, window_divisor: 64, pause_factor: 1 };

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SweepStep {
    Nothing,
    Worked,
    /// The sweep waits until the memtables are flushed.
    NeedsFlush,
    /// An urgent sweep has sampled all tables. The caller should delete the log that nobody needs.
    NeedsSpace,
    Finished,
}

/// Tracks the sweeps of a tree, which free the space that no merge would reach.
#[derive(Debug)]
pub(in crate::tree) struct Sweeper {
    state: Mutex<SweeperState>,
    /// The highest LSN before which a finished sweep has dropped the history.
    dropped: AtomicU64,
}

impl Sweeper {
    /// Creates the sweeper for a tree that is opened with the history floor `floor`.
    pub(in crate::tree) fn new(floor: Lsn) -> Self {
        Self { state: Mutex::default(), dropped: AtomicU64::new(floor.0) }
    }
}

#[derive(Debug, Default)]
struct SweeperState {
    sweep: Option<Sweep>,
    last: Option<FinishedSweep>,
    /// When the need for a sweep was last checked, in monotonic time.
    checked: Option<Duration>,
    took: Duration,
}

/// Everything that the result of a sweep depends on. A sweep with the same inputs would find nothing new.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct SweepInputs {
    /// The oldest position that must stay readable. It may not be flushed yet.
    horizon: HistoryFloor,
    /// A checksum of the IDs of all tables on this machine.
    tables: u128,
    is_urgent: bool,
}

#[derive(Debug)]
struct Sweep {
    inputs: SweepInputs,
    /// The LSN before which this sweep drops the history, or zero.
    drops: Lsn,
    /// The flushed LSN when the sweep began.
    flushed: Lsn,
    unsampled: Vec<u128>,
    worthwhile: Vec<WorthwhileRewrite>,
    /// Expected number of bytes that the rewrites free.
    gain: u64,
    stage: Stage,
}

#[derive(Clone, Copy, Debug)]
struct FinishedSweep {
    inputs: SweepInputs,
    /// The free disk space after the sweep.
    free_bytes: u64,
}

/// A table to rewrite. Rewrites are ordered by the size of their results.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct WorthwhileRewrite {
    /// The expected size of the table afterwards.
    bytes_left: u64,
    id: u128,
}

/// An estimate of the bytes that giving up all history frees.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HistoryBytes {
    pub(crate) in_history_tables: u64,
    pub(crate) in_main_tables: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Sampling,
    Flushing,
    Rewriting,
}

impl Tree {
    /// Returns the highest LSN before which a finished sweep has dropped the history.
    pub(crate) fn dropped_history(&self) -> Lsn {
        Lsn(self.sweeper.dropped.load(Ordering::Relaxed))
    }

    /// Does a step of a sweep. A sweep begins and samples only if the tree is idle, disk space is short, or history is
    /// being dropped. [`Tree::compact_step`] runs the rewrites that this starts.
    ///
    /// # Errors
    /// As [`Tree::compact_step`].
    pub(crate) fn sweep_step(&self, is_idle: bool, is_short: bool) -> Result<SweepStep> {
        self.stop.check()?;
        let mut state = lock(&self.sweeper.state);
        self.note_last_record();
        if self.is_merging() {
            return Ok(SweepStep::Nothing);
        }
        let drops = self.given_up_history();
        let must_drop = drops > self.dropped_history();
        let can_wait = |sweep: &Sweep| sweep.stage == Stage::Sampling && !sweep.inputs.is_urgent;
        if !(is_idle || is_short || must_drop) && state.sweep.as_ref().is_some_and(can_wait) {
            return Ok(SweepStep::Nothing);
        }
        match state.sweep.take().filter(|sweep| !must_drop || sweep.drops == drops) {
            // After an error, a later sweep starts from the beginning.
            Some(sweep) => self.continue_sweep(&mut state, sweep),
            None if must_drop => self.begin_sweep(&mut state, drops, true),
            None if (is_idle || is_short) && self.pause_has_ended(&state, is_short) => {
                self.begin_sweep(&mut state, Lsn::ZERO, is_short)
            }
            None => Ok(SweepStep::Nothing),
        }
    }

    fn pause_has_ended(&self, state: &SweeperState, is_urgent: bool) -> bool {
        let effort = if is_urgent { URGENT } else { RELAXED };
        let of_window = Duration::from_micros(self.options.history_window_us / effort.window_divisor);
        let pause = of_window.max(state.took.saturating_mul(effort.pause_factor)).max(PAUSE_MIN);
        state.checked.is_none_or(|at| self.env.clock.monotonic().saturating_sub(at) >= pause)
    }

    fn begin_sweep(&self, state: &mut SweeperState, drops: Lsn, is_urgent: bool) -> Result<SweepStep> {
        state.checked = Some(self.env.clock.monotonic());
        let horizon = self.horizon()?;
        self.raise_floor(false)?;
        let version = self.version();
        let tables = version.all_tables().filter(|t| t.is_local()).fold(0, |sum, t| sum ^ t.id());
        let inputs = SweepInputs { horizon, tables, is_urgent };
        // With more space, a rewrite may fit that did not before.
        let has_more_space = |before: u64| is_urgent && self.free_bytes() > before.saturating_add(self.gain_min());
        if drops == Lsn::ZERO
            && state.last.is_some_and(|last| last.inputs == inputs && !has_more_space(last.free_bytes))
        {
            return Ok(SweepStep::Nothing);
        }
        // Sampling would download the tables that are not on this machine yet.
        let is_local = version.all_tables().all(|t| t.is_local());
        let unsampled = version.tables().filter(|_| is_local).map(|t| t.id()).collect();
        state.took = Duration::ZERO;
        let flushed = version.flushed.lsn;
        state.sweep =
            Some(Sweep { inputs, drops, flushed, unsampled, worthwhile: Vec::new(), gain: 0, stage: Stage::Sampling });
        Ok(SweepStep::Worked)
    }

    fn continue_sweep(&self, state: &mut SweeperState, mut sweep: Sweep) -> Result<SweepStep> {
        let SweepInputs { horizon, is_urgent, .. } = sweep.inputs;
        let is_flushed = horizon.lsn <= self.flushed().lsn;
        let mut step = SweepStep::Worked;
        match sweep.stage {
            Stage::Sampling => match sweep.unsampled.pop() {
                Some(id) => {
                    let began = self.env.clock.monotonic();
                    self.sample(&mut sweep, id)?;
                    state.took += self.env.clock.monotonic().saturating_sub(began);
                }
                None if is_flushed || self.is_worth_a_flush(&sweep) => sweep.stage = Stage::Flushing,
                None => return Ok(self.end_sweep(state, &sweep)),
            },
            Stage::Flushing if !is_flushed => step = SweepStep::NeedsFlush,
            Stage::Flushing => {
                self.raise_floor(sweep.drops > Lsn::ZERO)?;
                // The flush has added tables.
                let version = self.version();
                let new = version.tables().filter(|t| t.properties().max_lsn > sweep.flushed && t.is_local());
                sweep.unsampled = new.map(|t| t.id()).collect();
                sweep.stage = Stage::Rewriting;
                step = if is_urgent { SweepStep::NeedsSpace } else { SweepStep::Worked };
            }
            Stage::Rewriting => {
                if let Some(id) = sweep.unsampled.pop() {
                    self.sample(&mut sweep, id)?;
                } else {
                    // The smallest first: it frees the space that the next one needs.
                    sweep.worthwhile.sort_unstable_by(|a, b| b.cmp(a));
                    let Some(next) = sweep.worthwhile.pop() else { return Ok(self.end_sweep(state, &sweep)) };
                    self.start_rewrite(next.id, next.bytes_left)?;
                }
            }
        }
        state.sweep = Some(sweep);
        Ok(step)
    }

    fn is_worth_a_flush(&self, sweep: &Sweep) -> bool {
        // Memtables count toward the space that writes must leave, and may be full of deleted values.
        let unflushed = if sweep.inputs.is_urgent { self.unflushed_bytes() } else { 0 };
        sweep.drops > Lsn::ZERO || sweep.gain.max(unflushed) >= self.gain_min()
    }

    const fn gain_min(&self) -> u64 {
        self.options.memtable_bytes as u64 / FLUSH_DIVISOR
    }

    fn free_bytes(&self) -> u64 {
        self.env.fs.free_bytes(&self.tables_dir).unwrap_or_default()
    }

    fn end_sweep(&self, state: &mut SweeperState, sweep: &Sweep) -> SweepStep {
        state.last = Some(FinishedSweep { inputs: sweep.inputs, free_bytes: self.free_bytes() });
        self.sweeper.dropped.fetch_max(sweep.drops.0, Ordering::Relaxed);
        SweepStep::Finished
    }

    /// Samples a table, and adds it to `sweep.worthwhile` if enough of it is useless.
    fn sample(&self, sweep: &mut Sweep, id: u128) -> Result<()> {
        let version = self.version();
        let table = version.tables().find(|t| t.id() == id).filter(|_| !self.damaged.ids().contains(&id));
        let Some(table) = table else { return Ok(()) };
        let effort = if sweep.inputs.is_urgent { URGENT } else { RELAXED };
        match self.useless_bytes(&version, table, sweep.inputs.horizon) {
            Ok(useless) if useless > 0 && useless >= table.bytes() / effort.useless_divisor => {
                sweep.worthwhile.push(WorthwhileRewrite { bytes_left: table.bytes().saturating_sub(useless), id });
                sweep.gain += useless;
                Ok(())
            }
            Ok(_) => Ok(()),
            Err(e) => self.note_error(e),
        }
    }

    /// Estimates how many bytes a sweep frees if all history is given up. It stops when it has found `enough`.
    pub(crate) fn history_bytes(&self, enough: u64) -> Result<HistoryBytes> {
        let floor = HistoryFloor::at(self.applied().timed_lsn());
        let version = self.version();
        let history: u64 = version.history.iter().map(|t| t.bytes()).sum();
        let mut bytes: u64 = 0;
        for table in version.tables() {
            if history + bytes >= enough {
                break;
            }
            match self.useless_bytes(&version, table, floor) {
                Ok(useless) if useless >= table.bytes() / URGENT.useless_divisor => bytes += useless,
                Ok(_) => {}
                Err(e) => self.note_error(e)?,
            }
        }
        Ok(HistoryBytes { in_history_tables: history, in_main_tables: bytes })
    }
}
