//! Slows writers down gradually when flush and compaction fall behind, long before writes would have to stop.
//!
//! Each write adds its bytes to a debt, which is paid off at the rate that `tree::pressure` allows. At pressure `p`, that is `1 / p²`
//! times the rate of the background work, and less if level 0 keeps growing. No debt is forgiven, so the rate holds for any number of
//! writers. Delays below a millisecond are accumulated, because sleeps are not that precise.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::Store;
use super::stalls::StallTimer;

/// Minimum delay of a writer. Shorter delays are accumulated.
const MIN_DELAY: Duration = Duration::from_millis(1);
/// A writer that waits for its turn asks again after this time, because the rate may have risen.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Maximum delay of a write that cannot be refused, however large its batch is.
const MAX_DELAY: Duration = Duration::from_secs(1);

/// Writes of similar size. Each class has its own debt and an equal share of the rate, so small writes do not wait for large ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SizeClass(usize);

impl SizeClass {
    /// The sizes from which a write belongs to the next class, in bytes.
    const BOUNDS: [usize; 3] = [4 << 10, 64 << 10, 1 << 20];
    /// Number of classes.
    pub const COUNT: usize = Self::BOUNDS.len() + 1;

    /// Returns the class of a write with this many bytes.
    #[must_use]
    pub fn of(bytes: usize) -> Self {
        Self(Self::BOUNDS.partition_point(|bound| *bound <= bytes))
    }

    /// Returns a number below [`Self::COUNT`].
    #[must_use]
    pub const fn index(self) -> usize {
        self.0
    }
}

/// The bytes of each class that are not paid off.
#[derive(Debug, Default)]
struct Debts {
    bytes: [f64; SizeClass::COUNT],
    paid_at: Duration,
    /// Bytes per second for all classes together.
    rate: f64,
}

impl Debts {
    fn classes(&self) -> f64 {
        self.bytes.iter().filter(|bytes| **bytes > 0.0).count().max(1) as f64
    }

    /// Pays for the time since the last call. What is left over is lost: a pause does not allow a burst later.
    fn pay(&mut self, now: Duration, rate: f64) {
        let mut left = now.saturating_sub(self.paid_at).as_secs_f64() * rate;
        self.paid_at = self.paid_at.max(now);
        self.rate = rate;
        // Each round divides what the classes with a small debt did not need.
        for _ in 0..SizeClass::COUNT {
            let share = left.max(0.0) / self.classes();
            for bytes in &mut self.bytes {
                left -= bytes.min(share);
                *bytes -= bytes.min(share);
            }
        }
    }

    fn add(&mut self, bytes: usize) {
        self.bytes[SizeClass::of(bytes).0] += bytes as f64;
    }

    /// Returns the time until the class of a write with this size has no debt, or zero if that is soon.
    fn delay(&self, bytes: usize) -> Duration {
        let own = self.bytes[SizeClass::of(bytes).0];
        let delay = Duration::from_secs_f64(self.bytes.iter().map(|other| other.min(own)).sum::<f64>() / self.rate);
        if delay < MIN_DELAY { Duration::ZERO } else { delay }
    }
}

#[derive(Debug, Default)]
pub(super) struct WriteThrottle {
    /// Whether writers are throttled. False without background threads, since a delay would not help then.
    on: AtomicBool,
    debts: Mutex<Debts>,
    stalls: Mutex<StallTimer>,
}

impl WriteThrottle {
    pub(super) fn enable(&self) {
        self.on.store(true, Ordering::Relaxed);
    }

    pub(super) fn stalls(&self) -> MutexGuard<'_, StallTimer> {
        self.stalls.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Store {
    /// Returns how long the writer of this many bytes should wait before its next write, because flush and compaction
    /// have fallen behind. Usually zero, and at most a second. The caller does the waiting.
    pub fn pace(&self, bytes: usize) -> Duration {
        self.delay(|debts| {
            debts.add(bytes);
            debts.delay(bytes).min(MAX_DELAY)
        })
    }

    /// As [`Store::pace`], for a write that can be refused. Returns zero if it may be appended now, and only then counts it.
    /// Otherwise, returns the time after which to ask again. The writers of a [`SizeClass`] should take turns.
    pub fn try_pace(&self, bytes: usize) -> Duration {
        self.delay(|debts| {
            let delay = debts.delay(bytes);
            if delay.is_zero() {
                debts.add(bytes);
            }
            delay.min(RETRY_DELAY)
        })
    }

    /// Whether writers are being slowed down.
    #[must_use]
    pub fn is_pacing(&self) -> bool {
        self.throttle.on.load(Ordering::Relaxed) && self.tree.slow().is_some()
    }

    fn delay(&self, decide: impl FnOnce(&mut Debts) -> Duration) -> Duration {
        if !self.throttle.on.load(Ordering::Relaxed) {
            return Duration::ZERO;
        }
        let Some(slowdown) = self.tree.slow() else { return Duration::ZERO };
        let mut debts = self.throttle.debts.lock().unwrap_or_else(PoisonError::into_inner);
        let now = self.env.clock.monotonic();
        debts.pay(now, slowdown.rate);
        let wait = decide(&mut debts);
        if !wait.is_zero() {
            self.throttle.stalls().delay(now, slowdown.cause, wait);
        }
        wait
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(feature = "sim")]
    mod sim {
        use std::path::Path;
        use std::sync::Arc;

        use super::*;
        use crate::batch::Batch;
        use crate::clock::SimClock;
        use crate::exec::Progress;
        use crate::fs::sim::SimFs;
        use crate::rng::{Rng, SeededRng};
        use crate::store::{Durability, Identity, StallStats, Stalls};
        use crate::{ClusterId, CommitTs, Env, Options, TimelineId};

        pub(super) struct Sim {
            pub(super) fs: Arc<SimFs>,
            pub(super) clock: Arc<SimClock>,
            pub(super) store: Store,
        }

        impl Sim {
            pub(super) fn new(options: &Options) -> Self {
                let fs = SimFs::new(1);
                let dir = Path::new("/data");
                fs.prepare_dir(dir).unwrap();
                let clock = SimClock::new(CommitTs(1_000_000));
                let (env, _) = Env::sim(Arc::clone(&fs), Arc::clone(&clock), 1);
                let identity = Identity { cluster: ClusterId(1), timeline: TimelineId(1) };
                let store = Store::create(env, dir, options, identity).unwrap();
                Self { fs, clock, store }
            }

            /// Reopens the directory with other options.
            fn again(self, options: &Options) -> Self {
                let Self { fs, clock, store } = self;
                let env = store.env().clone();
                drop(store);
                let store = Store::open_embedded(env, Path::new("/data"), options).unwrap();
                Self { fs, clock, store }
            }

            fn put(&self, key: u64, random: &SeededRng) {
                let value: Vec<u8> = (0..10).flat_map(|_| random.next_u64().to_be_bytes()).collect();
                let mut batch = Batch::new();
                batch.put(&key.to_be_bytes(), &value).unwrap();
                self.store.write(&batch, &[], Durability::Written).unwrap();
            }

            fn wait_until_two_memtables_wait(&self) {
                let random = SeededRng::new(1);
                while self.store.stats().tree.frozen_memtables < 2 {
                    self.put(random.below(1 << 40), &random);
                }
            }
        }

        /// Lets one write be delayed, and lets more time pass than that. Returns the delay.
        fn one_delay(Sim { store, clock, .. }: &Sim) -> Stalls {
            assert_eq!(store.pace(1 << 20), Duration::ZERO, "nobody flushes or compacts, so waiting is of no use");
            assert_eq!(store.stats().stalls, StallStats::default());
            store.throttle.enable();
            let wait = store.pace(1 << 20).as_micros() as u64;
            assert!(wait > 0);
            clock.advance(Duration::from_secs(9));
            Stalls { count: 1, total_us: wait, max_us: wait }
        }

        #[test]
        fn delays_caused_by_waiting_flushes_are_counted() {
            let sim = Sim::new(&Options::tiny());
            sim.wait_until_two_memtables_wait();
            let flush = one_delay(&sim);
            assert_eq!(sim.store.stats().stalls, StallStats { flush, ..StallStats::default() });
            // The total grows, and the maximum stays.
            let more = sim.store.pace(1 << 19).as_micros() as u64;
            sim.clock.advance(Duration::from_secs(9));
            assert!(more > 0 && more < flush.max_us);
            let both = Stalls { count: 2, total_us: flush.total_us + more, ..flush };
            assert_eq!(sim.store.stats().stalls.flush, both);
            sim.store.tree().flush_all().unwrap();
            assert_eq!((sim.store.pace(1 << 20), sim.store.stats().stalls.flush), (Duration::ZERO, both));
        }

        #[test]
        fn delays_caused_by_oversized_levels_are_counted() {
            let options = Options { level_base_bytes: 2 << 10, table_bytes: 1 << 10, ..Options::tiny() };
            let sim = Sim::new(&options);
            let random = SeededRng::new(2);
            for n in 0..1_500 {
                sim.put(n * 7_919 % 1_500, &random);
                while sim.store.maintain_step().unwrap() == Progress::Worked {}
            }
            sim.store.tree().flush_all().unwrap();
            while sim.store.maintain_step().unwrap() == Progress::Worked {}
            let [_, middle @ .., _] = sim.store.stats().tree.levels;
            assert!(middle.iter().map(|l| l.bytes).sum::<u64>() > 12 << 10, "{middle:?}");
            // These sizes leave no level between the first and the last.
            let options = Options { level_base_bytes: 1 << 30, memtable_bytes: 1 << 10, level0_tables: 1, ..options };
            let sim = sim.again(&options);
            let levels = one_delay(&sim);
            assert_eq!(sim.store.stats().stalls, StallStats { levels, ..StallStats::default() });
            while sim.store.maintain_step().unwrap() == Progress::Worked {}
            assert_eq!(sim.store.pace(1 << 20), Duration::ZERO);
        }

        #[test]
        fn level_0_stays_bounded_beside_any_number_of_writers_and_a_lasting_backlog_is_reported() {
            let Sim { store, clock, .. } = Sim::new(&Options { memtable_bytes: 128 << 10, ..Options::default() });
            store.throttle.enable();
            let random = SeededRng::new(4);
            let mut most = 0;
            let mut written = 0;
            let mut was_reported = false;
            for tick in 1..=1_200 {
                for _ in (0..64).take_while(|_| store.try_pace(10_000).is_zero()) {
                    let mut batch = Batch::new();
                    batch.put(&random.next_u64().to_be_bytes(), &[7; 10_000]).unwrap();
                    store.write(&batch, &[], Durability::Written).unwrap();
                    while store.tree.flush_step().unwrap() == Progress::Worked {}
                    written += 1;
                }
                // Compaction merges 2 MB per second.
                (tick % 20 == 0).then(|| store.tree.compact_step().unwrap());
                clock.advance(Duration::from_millis(25));
                most = most.max(store.stats().tree.levels[0].tables);
                was_reported |= store.tree.compaction_trouble().is_some_and(|text| text.contains("cannot keep up"));
            }
            let StallStats { flush, level0, levels, stopped } = store.stats().stalls;
            let stalled_us = flush.total_us + level0.total_us + levels.total_us + stopped.total_us;
            assert!((1..=1_200 * 25_000).contains(&stalled_us), "{stalled_us} us are more than have passed");
            assert!(most <= 40 && written > 1_000 && was_reported, "{most} tables, {written} writes, {was_reported}");
            while store.maintain_step().unwrap() == Progress::Worked {}
            assert_eq!((store.tree.compaction_trouble(), store.is_pacing()), (None, false));
        }

        #[test]
        fn a_store_that_cannot_merge_only_warns() {
            let sim = Sim::new(&Options::tiny());
            for _ in 0..24 {
                sim.put(0, &SeededRng::new(5));
                sim.store.tree().flush_all().unwrap();
            }
            sim.store.throttle.enable();
            assert!(sim.store.is_pacing());
            sim.fs.set_capacity(0);
            while matches!(sim.store.tree.compact_step(), Ok(Progress::Worked)) {}
            assert_eq!([(); 2].map(|()| sim.store.try_pace(1 << 20)), [Duration::ZERO; 2]);
            sim.clock.advance(Duration::from_secs(10));
            assert!(sim.store.tree.compaction_trouble().is_some_and(|text| text.contains("cannot merge")));
        }

        #[test]
        fn stopped_writers_are_counted_with_their_delay() {
            let sim = Sim::new(&Options::tiny());
            for round in 1..=2 {
                sim.wait_until_two_memtables_wait();
                let stall = sim.fs.stall_syncs();
                std::thread::scope(|s| {
                    let writer = s.spawn(|| sim.put(0, &SeededRng::new(3)));
                    stall.wait_for(1);
                    sim.clock.advance(Duration::from_millis(5 * round));
                    drop(stall);
                    writer.join().unwrap();
                });
                let count = round;
                let max_us = 5_000 * round;
                let stopped = Stalls { count, total_us: [5_000, 15_000][round as usize - 1], max_us };
                assert_eq!(sim.store.stats().stalls, StallStats { stopped, ..StallStats::default() });
            }
        }
    }

    #[cfg(feature = "sim")]
    #[test]
    fn delays_grow_with_the_backlog_of_compaction_and_end_with_it() {
        use crate::Options;
        use crate::batch::Batch;
        use crate::exec::Progress;
        use crate::store::Durability;

        let sim::Sim { store, .. } = sim::Sim::new(&Options::tiny());
        let mut by = Vec::new();
        for n in 0..24u32 {
            let mut batch = Batch::new();
            batch.put(&n.to_be_bytes(), b"value").unwrap().put(b"k", b"value").unwrap();
            store.write(&batch, &[], Durability::Written).unwrap();
            store.tree().flush_all().unwrap();
            by.push(store.tree().slow().map_or(0.0, |s| s.by));
        }
        assert_eq!(by[..4], [0.0; 4], "level 0 is not merged before it is full");
        assert!(by.windows(2).all(|w| w[0] <= w[1] && w[1] - w[0] < 0.2), "no jumps: {by:?}");
        assert!(by.last().is_some_and(|b| (b - 2.0).abs() < 0.01), "{by:?}");
        assert_eq!(store.pace(1 << 20), Duration::ZERO, "nobody compacts, so waiting is of no use");
        store.throttle.enable();
        let wait = store.pace(1 << 20);
        assert!(wait > MIN_DELAY && wait <= MAX_DELAY, "{wait:?}");
        let stalls = store.stats().stalls;
        assert_eq!((stalls.level0.count, stalls.flush.count, stalls.levels.count), (1, 0, 0));
        while store.maintain_step().unwrap() == Progress::Worked {}
        assert_eq!(store.pace(1 << 20), Duration::ZERO);
    }

    /// Adds a write at a rate of 1,000 bytes per millisecond, and returns its delay in milliseconds.
    fn write_at(debts: &mut Debts, now_ms: u64, bytes: usize) -> u64 {
        debts.pay(Duration::from_millis(now_ms), 1e6);
        debts.add(bytes);
        (debts.delay(bytes).as_secs_f64() * 1e3).round() as u64
    }

    #[test]
    fn writers_share_one_debt_and_a_pause_allows_no_burst() {
        let mut debts = Debts::default();
        assert_eq!([1000, 1001, 1008, 9000].map(|now| write_at(&mut debts, now, 4000)), [4, 7, 4, 4]);
        assert_eq!([9000; 99].map(|now| write_at(&mut debts, now, 4000)).last(), Some(&400));
    }

    #[test]
    fn a_large_batch_does_not_delay_small_writes_for_long() {
        let mut debts = Debts::default();
        assert_eq!(write_at(&mut debts, 1000, 16_000_000), 16_000);
        assert_eq!([1010, 1200].map(|now| write_at(&mut debts, now, 1000)), [2, 2]);
        assert_eq!(write_at(&mut debts, 2000, 2_000_000), 17_002);
    }
}
