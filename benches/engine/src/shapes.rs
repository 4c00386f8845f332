//! Workloads whose keys are not spread evenly: a few prefixes get all the work, between cold keys that nobody touches.
//!
//! Each one checks what it reads, so an engine that ignores a put or a delete fails.

use anyhow::{Result, ensure};

use crate::engines::Engine;
use crate::keys::{KEY_BYTES, Random, is_value, key, value};

/// Runs the operation with a number. It gets random numbers, and a buffer for a value.
type Operation = fn(&Shapes<'_>, u64, &mut Random, &mut Vec<u8>) -> Result<()>;

/// Each workload with its name, and the number of cold keys for each of its operations.
pub const ALL: [(&str, u64, Operation); 4] = [
    ("queue", 2, |shapes, n, random, buffer| shapes.queue(n, random, buffer)),
    ("counter", 2, |shapes, n, random, buffer| shapes.counter(n, random, buffer)),
    ("series", 1, |shapes, n, random, buffer| shapes.series(n, random, buffer)),
    ("tenants", 1, |shapes, n, random, buffer| shapes.tenants(n, random, buffer)),
];

const COUNTERS: u64 = 10;
const SERIES: u64 = 20;
/// Number of parts that a series keeps. A trim deletes the oldest one.
const SERIES_PARTS: u64 = 25;
/// Number of tenants that exist at a time.
const TENANTS: u64 = 100;

/// A store with the cold keys from 0 to `cold_keys`. The sizes of the workloads are in proportion to that number.
pub struct Shapes<'a> {
    pub engine: &'a dyn Engine,
    pub cold_keys: u64,
    pub value_bytes: usize,
}

/// A key that follows a cold key. It consists of that one, a slash, and two numbers.
struct HotKey([u8; KEY_BYTES + 9]);

impl HotKey {
    fn new(cold_key: u64, part: u64, item: u64) -> Self {
        let mut bytes = [b'/'; KEY_BYTES + 9];
        bytes[..KEY_BYTES].copy_from_slice(&key(cold_key));
        bytes[KEY_BYTES + 1..].copy_from_slice(&(part << 32 | item).to_be_bytes());
        Self(bytes)
    }
}

impl Shapes<'_> {
    fn put(&self, key: &HotKey, n: u64, random: &mut Random, buffer: &mut Vec<u8>) -> Result<()> {
        value(buffer, n, self.value_bytes, random);
        self.engine.put(&key.0, buffer)
    }

    /// Fails unless the first value of a range is that of operation `n`.
    fn expect_first(&self, from: &HotKey, to: &HotKey, n: u64) -> Result<()> {
        let mut is_right = false;
        self.engine.scan_range(&from.0, Some(&to.0), 1, &mut |_, v| is_right = is_value(v, n, self.value_bytes))?;
        ensure!(is_right, "the range does not begin with the value of operation {n}");
        Ok(())
    }

    /// Adds a job, finds the oldest one with a scan, and deletes it. The scan starts at the job that was deleted last.
    fn queue(&self, n: u64, random: &mut Random, buffer: &mut Vec<u8>) -> Result<()> {
        let job = |n| HotKey::new(self.cold_keys / 2, 0, n);
        self.put(&job(n), n, random, buffer)?;
        let Some(oldest) = n.checked_sub(self.cold_keys / 30) else { return Ok(()) };
        self.expect_first(&job(oldest.saturating_sub(1)), &HotKey::new(self.cold_keys / 2, 1, 0), oldest)?;
        self.engine.delete_written_once(&job(oldest).0)
    }

    /// Overwrites one of the counters. Every fifth operation also scans them all.
    fn counter(&self, n: u64, random: &mut Random, buffer: &mut Vec<u8>) -> Result<()> {
        let counter = |n| HotKey::new(self.cold_keys / 2, 0, n);
        self.put(&counter(n % COUNTERS), n, random, buffer)?;
        if n.is_multiple_of(5) {
            let mut is_seen = false;
            let mut see = |_: &[u8], v: &[u8]| is_seen |= is_value(v, n, self.value_bytes);
            let count = self.engine.scan_range(&counter(0).0, Some(&counter(COUNTERS).0), usize::MAX, &mut see)?;
            ensure!(is_seen && count as u64 == COUNTERS.min(n + 1), "the scan after operation {n} is wrong");
        }
        Ok(())
    }

    /// Appends to each series in turn. A series that begins a new part loses its oldest one.
    fn series(&self, n: u64, random: &mut Random, buffer: &mut Vec<u8>) -> Result<()> {
        let part_len = self.cold_keys.div_ceil(3000);
        let series = n % SERIES;
        let part = n / SERIES / part_len;
        let item = n / SERIES % part_len;
        let point = |part, item| HotKey::new(self.cold_keys / 2 + series, part, item);
        self.put(&point(part, item), n, random, buffer)?;
        let Some(oldest) = part.checked_sub(SERIES_PARTS).filter(|_| item == 0) else { return Ok(()) };
        self.engine.delete_range(&point(oldest, 0).0, &point(oldest + 1, 0).0)?;
        self.expect_first(&point(oldest, 0), &point(part, 0), (oldest + 1) * part_len * SERIES + series)
    }

    /// Puts a random key of a random tenant. Now and then, a new tenant replaces the oldest one. The tenants are scattered among
    /// the cold keys.
    fn tenants(&self, n: u64, random: &mut Random, buffer: &mut Vec<u8>) -> Result<()> {
        let interval = self.cold_keys.div_ceil(300);
        let oldest = n / interval;
        let position = |tenant| Random::new(tenant, 1).below(self.cold_keys);
        let tenant = oldest + random.below(TENANTS);
        self.put(&HotKey::new(position(tenant), tenant, random.below(1 << 32)), n, random, buffer)?;
        if (n + 1).is_multiple_of(interval) {
            let [from, to] = [oldest, oldest + 1].map(|part| HotKey::new(position(oldest), part, 0).0);
            self.engine.delete_range(&from, &to)?;
            ensure!(
                self.engine.scan_range(&from, Some(&to), 1, &mut |_, _| ())? == 0,
                "tenant {oldest} still has a key"
            );
        }
        Ok(())
    }
}
