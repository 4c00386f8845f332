//! Metrics from the engine's statistics and from the operating system.

use std::time::Duration;

use mainstay_engine::space::Room;
use mainstay_engine::store::{Store, StoreStats};
use rustix::fs::statvfs;

use super::samples::SampleWriter;

/// The space on the disk of the data directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskUsage {
    /// Free space in bytes.
    pub free: u64,
    /// Size in bytes.
    pub size: u64,
    /// Whether the node rejects writes for lack of space.
    pub refuses_writes: bool,
}

/// What the storage metrics are made of.
#[derive(Clone, Debug, Default)]
pub struct StorageFacts {
    pub(super) stats: StoreStats,
    log_bytes: u64,
    /// Time since the last scrub ended that could read every file.
    pub(super) scrub_age: Option<Duration>,
    /// Size of the disk of the data directory, if it can be read.
    pub(super) disk_bytes: Option<u64>,
}

impl StorageFacts {
    /// Reads the statistics. May wait for the disk.
    #[must_use]
    pub fn read(store: &Store) -> Self {
        let mut stats = store.stats();
        // Some network file systems have no size.
        let disk = statvfs(store.dir()).ok().filter(|d| d.f_blocks > 0);
        if let Some(d) = &disk {
            // Other programs may have written since the store looked.
            stats.space.free_bytes = Some(d.f_bavail.saturating_mul(d.f_frsize));
        }
        // As in the percentage of `df`, blocks that are reserved for root are neither used nor free.
        let disk_bytes =
            disk.map(|d| d.f_blocks.saturating_sub(d.f_bfree).saturating_add(d.f_bavail).saturating_mul(d.f_frsize));
        let now = store.env().clock.wall().0;
        let scrubbed = stats.scrub.last_whole_at.0;
        // If the clock has gone back since, the age is unknown [I16].
        let scrub_age = now.checked_sub(scrubbed).filter(|_| scrubbed > 0).map(Duration::from_micros);
        Self { stats, log_bytes: store.log().disk_usage().bytes, scrub_age, disk_bytes }
    }

    /// Whether the node rejects writes for lack of disk space or file handles.
    #[must_use]
    pub fn refuses_writes(&self) -> bool {
        self.stats.space.room == Room::WritesRefused || self.stats.open_files.writes_refused
    }

    /// Size of the tables and the memtables, in bytes.
    #[must_use]
    pub fn data_bytes(&self) -> u64 {
        self.stats.tree.table_bytes() + self.stats.tree.memtable_bytes
    }

    /// Returns the space on the disk of the data directory.
    #[must_use]
    pub fn disk(&self) -> DiskUsage {
        // A disk of unknown size never counts as filling up.
        let free = self.stats.space.free_bytes.unwrap_or(u64::MAX);
        DiskUsage { free, size: self.disk_bytes.unwrap_or(0).max(free), refuses_writes: self.refuses_writes() }
    }

    pub(super) fn add(&self, m: &mut SampleWriter<'_>) {
        let s = &self.stats;
        let tree = &self.stats.tree;
        m.gauge(
            "disk_free_bytes",
            "Free space on the disk of the data directory",
            s.space.free_bytes.map(|bytes| bytes as f64),
        );
        m.gauge(
            "disk_size_bytes",
            "Used and free space on the disk of the data directory",
            self.disk_bytes.map(|n| n as f64),
        );
        let help = "1 if this node rejects writes, because its disk is full or too many files are open";
        m.gauge("writes_refused", help, if self.refuses_writes() { 1.0 } else { 0.0 });
        m.gauge("log_bytes", "Size of the write-ahead log on disk", self.log_bytes as f64);
        let levels = || tree.levels.iter().enumerate().map(|(n, l)| (n.to_string(), l));
        let levels = || levels().chain([("history".to_owned(), &tree.history)]);
        let by_level = |n: String| vec![("level", n)];
        m.gauges("tables", "Number of tables by level", levels().map(|(n, l)| (by_level(n), l.tables as f64)));
        m.gauges("table_bytes", "Size of the tables by level", levels().map(|(n, l)| (by_level(n), l.bytes as f64)));
        m.gauge("memory_used_bytes", "Memory that counts toward storage.memory_limit", s.memory_bytes() as f64);
        let help = "Time since the end of the last scrub that could read every file";
        m.gauge("scrub_age_seconds", help, self.scrub_age.map(|age| age.as_secs_f64()));
        let syncs = [(Vec::new(), s.log.sync_latency)];
        m.durations("sync_duration_seconds", "Duration of the syncs of the write-ahead log", syncs);
        m.counter("flushes", "Memtables written to tables", tree.flushes as f64);
        m.counter("flushed_bytes", "Bytes written by flushes", tree.flushed_bytes as f64);
        m.counter("compactions", "Finished compactions", tree.compactions as f64);
        m.counter("compacted_bytes", "Bytes written by compactions", tree.compacted_bytes as f64);
        let stalls = [
            ("flush", s.stalls.flush),
            ("level0", s.stalls.level0),
            ("levels", s.stalls.levels),
            ("stopped", s.stalls.stopped),
        ];
        m.counters(
            "write_stall_seconds",
            "Time during which at least one write waited, because flush or compaction could not keep up",
            stalls.map(|(reason, s)| (vec![("reason", reason.to_owned())], s.total_us as f64 / 1e6)),
        );
        let blocks = [("hit", tree.cache_hits), ("miss", tree.cache_misses)];
        m.counters(
            "block_reads",
            "Data blocks that reads needed, by whether they were in the cache",
            blocks.map(|(cache, n)| (vec![("cache", cache.to_owned())], n as f64)),
        );
    }
}

/// Adds the memory and the open files of the process, if the operating system tells them.
pub(super) fn add_process(m: &mut SampleWriter<'_>) {
    m.gauge(
        "process_resident_memory_bytes",
        "Memory of the process",
        crate::system::resident_bytes().map(|n| n as f64),
    );
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    m.gauge("process_max_open_files", "Maximum number of open files and connections", limit.map(|n| n as f64));
}
