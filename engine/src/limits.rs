//! The limits of the formats, and the options of a store \[I12\].

/// Maximum length of a key in bytes. It fits into a `u16` and keeps index blocks small.
pub const KEY_BYTES_MAX: usize = 64 * 1024 - 1;
/// Maximum length of a value in bytes, without its envelope.
pub const VALUE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Maximum length of an encoded batch in bytes. It has room for one value of maximum length.
pub const BATCH_BYTES_MAX: usize = 20 * 1024 * 1024;
/// Maximum number of operations in a batch.
pub const BATCH_OPS_MAX: usize = 100_000;
/// Time after which the result of a session's last write is forgotten, in microseconds of commit time.
pub const SESSION_IDLE_US: u64 = 3_600_000_000;
/// Maximum length of a value's metadata in bytes.
pub const METADATA_BYTES_MAX: usize = 4 * 1024;
/// Maximum commit timestamp in microseconds since 1970. Records with later timestamps are rejected, because no record
/// could follow them. The limit leaves room for adding durations.
pub(crate) const COMMIT_TS_MAX: u64 = u64::MAX / 2;
/// Maximum size of a log segment in bytes. Recovery reads a whole segment into memory.
pub const SEGMENT_BYTES_MAX: u64 = 1 << 30;
/// By how much the LSN jumps when a restore or a forced failover starts a new timeline, so that records of the old
/// and the new history never have the same LSN \[I11\].
pub const TIMELINE_LSN_JUMP: u64 = 1 << 32;

/// Returns where a timeline begins that continues a log after `last`: far above `used`, the highest LSN that other timelines are
/// known to have reached.
#[must_use]
pub const fn first_lsn_of_timeline(last: crate::Lsn, used: crate::Lsn) -> crate::Lsn {
    // Whole jumps, so that records can be counted across them. At least half a jump is left for unknown records.
    let jumps = 1 + used.0.saturating_sub(last.0).saturating_add(TIMELINE_LSN_JUMP / 2) / TIMELINE_LSN_JUMP;
    crate::Lsn(last.0.saturating_add(jumps.saturating_mul(TIMELINE_LSN_JUMP)))
}

/// Returns the number of records after LSN `older` up to LSN `newer`, taking new timelines into account. Exact for
/// fewer than [`TIMELINE_LSN_JUMP`] records.
#[must_use]
pub const fn records_between(older: u64, newer: u64) -> u64 {
    let apart = newer.saturating_sub(older);
    // Each jump contains one record, the first of the new timeline.
    apart - apart / TIMELINE_LSN_JUMP * (TIMELINE_LSN_JUMP - 1)
}

/// Options of a store. The defaults suit a small server.
#[derive(Clone, Debug)]
pub struct Options {
    /// Size of a log segment in bytes. At least `BATCH_BYTES_MAX` + 64 KiB, except in tests with small batches.
    /// Capped at `SEGMENT_BYTES_MAX`. For a [`Db`](crate::Db), it is the size to which segments grow.
    pub segment_bytes: u64,
    /// Memory for recent log records, for readers near the end of the log, in bytes. At most 256 KiB is used until
    /// there is a first reader.
    pub tail_memory_bytes: usize,
    /// Maximum size of log retained for slots (replicas, archiver, watchers), in bytes. A slot that lags further is
    /// dropped, and its reader must start again from a checkpoint. See also [`Options::has_log_limit`].
    pub retained_log_bytes: u64,
    /// Whether the user has chosen [`Options::retained_log_bytes`]. If not, the archive and a new replica may retain more while the
    /// disk has room. For a [`Db`](crate::Db), any limit other than the default counts as chosen.
    pub has_log_limit: bool,
    /// Size in bytes at which a memtable is frozen and flushed.
    pub memtable_bytes: usize,
    /// Maximum number of frozen memtables. Writes wait for a flush when it is reached.
    pub frozen_memtables_max: usize,
    /// Target size of a data block before compression, in bytes.
    pub block_bytes: usize,
    /// Maximum size of a table written by compaction, in bytes.
    pub table_bytes: u64,
    /// Number of flushes in level 0 that triggers a compaction. A flush writes one table there, and a second one for system keys.
    /// While writes continue and scans are few, an expensive merge waits for up to twice as many.
    pub level0_tables: usize,
    /// Maximum size of the last level for which level 0 is merged directly into it, in bytes. Above this size,
    /// intermediate levels are added, each a tenth of the next.
    pub level_base_bytes: u64,
    /// Size in bytes at which the manifest is rewritten, if it has also grown to four times its initial size.
    pub manifest_bytes: u64,
    /// Maximum number of threads that work on a merge. Only one does if [`Options::compaction_bytes_per_second`] is
    /// set.
    pub merge_threads: usize,
    /// Maximum compaction throughput in bytes per second; 0 for no limit. Ignored while writers are delayed by
    /// compaction. Flushes are not limited.
    pub compaction_bytes_per_second: u64,
    /// Read rate of the background scrub in bytes per second; 0 turns it off.
    pub scrub_bytes_per_second: u64,
    /// Time between the starts of two scrub passes.
    pub scrub_interval: std::time::Duration,
    /// Memory limit of the whole store in bytes. Memtables and the log tail are allocated first, an eighth is set
    /// aside for temporary memory, and the block cache gets at least an eighth. The rest, three eighths by default,
    /// keeps table indexes and filters in memory, which is enough for data of fifty times the limit. Other indexes
    /// and filters are read again when needed ([`TreeStats::parts_loaded`](crate::tree::TreeStats::parts_loaded)).
    /// See [`Options::with_memory_limit`].
    pub memory_limit: u64,
    /// How long old versions remain readable, in microseconds of commit time.
    pub history_window_us: u64,
    /// Disk space in bytes that only flushes may use when the disk is almost full. At least the size of a memtable.
    /// A [`Db`](crate::Db) keeps less while its data is smaller.
    pub disk_reserve_bytes: u64,
}

/// Fraction of the memory limit for one memtable. With the default number of memtables, they take a third in total.
const MEMTABLE_DIVISOR: u64 = 12;
/// Fraction of the memory limit for the log tail.
const TAIL_DIVISOR: u64 = 24;
/// Fraction of the memory limit for the temporary memory of flushes, merges and reads, and for allocator overhead.
pub(crate) const WORK_DIVISOR: u64 = 8;
const MANIFEST_BYTES: u64 = 64 << 10;
const FIRST_SEGMENT_BYTES: u64 = 512 << 10;
pub(crate) const RETAINED_LOG_BYTES: u64 = 1 << 30;
const MEMORY_LIMIT: u64 = 256 << 20;
const SCRUB_INTERVAL: std::time::Duration = std::time::Duration::from_secs(86_400);
/// Upper limit for the default of `merge_threads`. More would take processors from readers and writers.
const MERGE_THREADS_MOST: usize = 4;
const LEVEL0_TABLES: usize = 4;
/// Default `level_base_bytes`, as a multiple of a full level 0. It limits how much a merge of level 0 rewrites.
const BASE_FLUSHES: u64 = 5;

impl Default for Options {
    fn default() -> Self {
        Self::with_memory_limit(MEMORY_LIMIT)
    }
}

impl Options {
    /// Default options for a memory limit in bytes.
    #[must_use]
    pub fn with_memory_limit(memory_limit: u64) -> Self {
        let part =
            |of: u64, min: u64, max: u64| usize::try_from((memory_limit / of).clamp(min, max)).unwrap_or(usize::MAX);
        Self {
            segment_bytes: 24 << 20,
            tail_memory_bytes: part(TAIL_DIVISOR, 64 << 10, 32 << 20),
            retained_log_bytes: RETAINED_LOG_BYTES,
            has_log_limit: false,
            memtable_bytes: part(MEMTABLE_DIVISOR, 64 << 10, 128 << 20),
            frozen_memtables_max: 3,
            block_bytes: 4 << 10,
            table_bytes: 32 << 20,
            level0_tables: LEVEL0_TABLES,
            level_base_bytes: Self::level_base_of(part(MEMTABLE_DIVISOR, 64 << 10, 128 << 20) as u64),
            manifest_bytes: MANIFEST_BYTES,
            merge_threads: crate::exec::cores().min(MERGE_THREADS_MOST),
            compaction_bytes_per_second: 0,
            scrub_bytes_per_second: 0,
            scrub_interval: SCRUB_INTERVAL,
            memory_limit,
            history_window_us: 600 * 1_000_000,
            disk_reserve_bytes: part(MEMTABLE_DIVISOR, 1 << 20, 128 << 20) as u64,
        }
    }

    /// The default of [`Options::level_base_bytes`] for this memtable size.
    #[must_use]
    pub const fn level_base_of(memtable_bytes: u64) -> u64 {
        let flushed = if memtable_bytes > 1 << 20 { memtable_bytes } else { 1 << 20 };
        BASE_FLUSHES * LEVEL0_TABLES as u64 * flushed
    }

    /// Size of the first and smallest log segment of a [`Db`](crate::Db), in bytes.
    #[must_use]
    pub fn first_segment_bytes(&self) -> u64 {
        // A segment of 8 KiB has room for its header and a few small records.
        (self.segment_bytes / 2).clamp(8 << 10, FIRST_SEGMENT_BYTES).min(self.segment_bytes)
    }

    /// Uncompressed size in bytes from which a table is not merged just for being small. A full memtable exceeds it.
    pub(crate) fn large_table_bytes(&self) -> u64 {
        (self.table_bytes / 8).min(self.memtable_bytes as u64 / 4)
    }

    /// Tiny sizes, with which even short tests rotate segments, flush and compact.
    #[must_use]
    pub fn tiny() -> Self {
        Self {
            segment_bytes: 16 << 10,
            tail_memory_bytes: 4 << 10,
            retained_log_bytes: 64 << 10,
            has_log_limit: false,
            memtable_bytes: 4 << 10,
            frozen_memtables_max: 2,
            block_bytes: 256,
            table_bytes: 4 << 10,
            level0_tables: 2,
            level_base_bytes: 12 << 10,
            manifest_bytes: MANIFEST_BYTES,
            merge_threads: 2,
            compaction_bytes_per_second: 0,
            scrub_bytes_per_second: 0,
            scrub_interval: SCRUB_INTERVAL,
            memory_limit: 96 << 10,
            history_window_us: 1_000,
            disk_reserve_bytes: 12 << 10,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeline_jump_counts_as_one_record() {
        assert_eq!(records_between(7, 5), 0);
        assert_eq!(records_between(5, 9), 4);
        let start = 100 + TIMELINE_LSN_JUMP;
        assert_eq!(records_between(100, start), 1);
        // Three records before the fork, the first of the timeline, and two more.
        assert_eq!(records_between(97, start + 2), 6);
        assert_eq!(records_between(97, start + 2 + TIMELINE_LSN_JUMP), 7);
    }
}
