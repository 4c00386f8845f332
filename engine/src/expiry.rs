//! The index of keys that expire, and the deletion of those that are due.
//!
//! A write with a time to live also adds an entry to an index in the system keyspace, ordered by expiry. A primary or a
//! `Db` looks at the front of this index regularly. It deletes what is due with ordinary records, so watches, replicas
//! and the archive see the deletes. The index is part of the data, so a new primary or a restored node continues with it.
//! A key that was written again must not be deleted, so the deletes are transactions.

mod sweep;

pub use sweep::IndexSweep;

use crate::batch::{Batch, Keyspace, LimitError};
use crate::limits::KEY_BYTES_MAX;
use crate::store::{Newest, Store, WriteId};
use crate::table::from_memory;
use crate::tree::{Entry, View};
use crate::value::Value;
use crate::{Epoch, KeyRange, Lsn, Result};

/// First byte of the index's keys in the system keyspace.
pub const INDEX: u8 = b'e';
/// Length of the part of an index key before the user's key: the kind of index and a number.
pub const INDEX_PREFIX: usize = 9;

/// A scan normally starts where the one before it ended. After this many complete scans, it starts at the beginning of the
/// index.
pub const SCANS_PER_PASS: u32 = 240;
/// Maximum number of index entries that one record removes. Other writers wait while their keys are read.
const RECORD_ENTRIES: usize = 64;
/// Maximum number of records that are written before the caller waits for them to commit.
const RECORDS: usize = 32;

/// Adds a put to a batch, with an index entry if the value expires.
///
/// # Errors
/// The exceeded limit. The batch may have the put without its entry then.
pub fn put_value(batch: &mut Batch, key: &[u8], value: &Value<'_>) -> std::result::Result<(), LimitError> {
    batch.put_with(Keyspace::USER, key, value)?;
    value.expiry.map_or(Ok(()), |expiry| add_index_entry(batch, INDEX, expiry.0, key))
}

/// Adds an entry to an index of keys that are deleted together. `kind` is the first byte of the index, and `number` says
/// what the keys have in common.
///
/// # Errors
/// The exceeded limit.
pub fn add_index_entry(batch: &mut Batch, kind: u8, number: u64, key: &[u8]) -> std::result::Result<(), LimitError> {
    // Index keys have the same maximum length as other keys. The value of the entry contains the rest of a longer key.
    let (start, rest) = key.split_at(key.len().min(KEY_BYTES_MAX - INDEX_PREFIX));
    batch.put_with(Keyspace::SYSTEM, &index_key(kind, number, start), &Value::plain(rest)).map(drop)
}

/// Returns the key of an index entry, or its first part if `key` is empty.
#[must_use]
pub fn index_key(kind: u8, number: u64, key: &[u8]) -> Vec<u8> {
    [&[kind], &number.to_be_bytes()[..], key].concat()
}

/// Returns the user's key of an index entry.
///
/// # Errors
/// `Malformed`.
pub fn indexed_key(entry: &Entry) -> Result<Vec<u8>> {
    let start = entry.key.get(INDEX_PREFIX..).unwrap_or_default();
    Ok([start, Value::decode(&entry.envelope)?.data].concat())
}

/// A hook that adds to the batch that deletes an expired key. It gets the key and the metadata of its value.
pub(crate) type OnExpiry = dyn Fn(&mut Batch, &[u8], &[u8]) -> Result<()>;

/// Deletes expired keys, and remembers how far it has scanned their index.
#[derive(Debug, Default)]
pub struct Expiry {
    /// The index key at which the next scan starts.
    from: Vec<u8>,
    epoch: Epoch,
    scans: u32,
    /// Whether keys that are not in memory are skipped.
    is_in_memory: bool,
    has_skipped: bool,
}

impl Expiry {
    /// Creates one that never waits for the disk to read a key. It skips such keys, and those that expired before its first call in
    /// an epoch. A second `Expiry` must delete them: see [`Expiry::take_skipped`].
    #[must_use]
    pub fn in_memory() -> Self {
        Self { is_in_memory: true, ..Self::default() }
    }

    /// Whether keys may have been skipped since the last call of this function.
    pub const fn take_skipped(&mut self) -> bool {
        std::mem::replace(&mut self.has_skipped, false)
    }

    /// Deletes some of the keys that have expired, in the order of their expiry. Returns the last record written, or `None`
    /// when nothing was due. Call it again when that record is applied.
    ///
    /// # Errors
    /// Those of reading the index, and of [`Store::transact`].
    pub fn delete_due(&mut self, store: &Store, epoch: Epoch, on_expiry: &OnExpiry) -> Result<Option<Lsn>> {
        if self.is_in_memory && (epoch != self.epoch || self.from.is_empty()) {
            // After a restore, the older part of the index may be long, and in a bucket.
            *self = Self {
                from: index_key(INDEX, store.view().ts().0, b""),
                epoch,
                has_skipped: true,
                ..Self::in_memory()
            };
        }
        if !self.is_in_memory && (epoch != self.epoch || self.scans == SCANS_PER_PASS) {
            *self = Self { epoch, ..Self::default() };
        }
        let written = self.delete_next(store, on_expiry)?;
        self.scans = self.scans.saturating_add(u32::from(written.is_none()));
        Ok(written)
    }

    /// Scans the index from the key `from` on, and moves that to where the next scan starts.
    fn delete_next(&mut self, store: &Store, on_expiry: &OnExpiry) -> Result<Option<Lsn>> {
        let view = store.view();
        let now = store.time();
        let mut reached = index_key(INDEX, now.0.saturating_add(1), b"");
        // Other kinds of system keys come before the index.
        let start = self.from.as_slice().max(&[INDEX][..]);
        let mut due = view.scan(Keyspace::SYSTEM, KeyRange::between(start.min(&reached), &reached), false);
        let mut written = None;
        let mut records = 0;
        while records < RECORDS {
            let mut entries = due.by_ref().take(RECORD_ENTRIES).collect::<Result<Vec<_>>>()?;
            let Some(last) = entries.last().map(|entry| entry.key.clone()) else { break };
            if self.is_in_memory {
                self.has_skipped |= entries.extract_if(.., |entry| needs_disk(&view, entry)).count() > 0;
            }
            let decide = |newest: &Newest| Ok((delete(newest, &entries, on_expiry)?, ()));
            if let Some(position) = store.transact(WriteId::default(), self.epoch, decide)?.position {
                written = Some(position.lsn);
                records += 1;
            }
            if records == RECORDS {
                reached = last;
            }
        }
        // Scans are slow where many entries were deleted, so the next one starts after them. It must not miss a record that
        // this view does not have yet. Such a record commits after the view's time, and its values expire later still. Only a
        // value that expires before it commits can be missed. It is never visible, and the next pass removes it.
        self.from = reached.min(index_key(INDEX, view.ts().0, b""));
        Ok(written)
    }
}

/// Whether reading the key of an index entry would wait for the disk.
fn needs_disk(view: &View, entry: &Entry) -> bool {
    from_memory(|| view.changed_after(entry.lsn, Keyspace::USER, &indexed_key(entry)?)).is_err()
}

/// Returns a batch that deletes index entries and the keys that they name, except keys that were written again.
fn delete(newest: &Newest, entries: &[Entry], on_expiry: &OnExpiry) -> Result<Option<Batch>> {
    let view = newest.view().with_expired();
    let mut batch = Batch::new();
    for entry in entries {
        let key = indexed_key(entry)?;
        let read = |_, envelope: &[u8]| {
            Value::decode(envelope).map(|value| value.expired_at(newest.time()).then(|| value.metadata.to_vec()))
        };
        // The same record wrote the entry and the key, so they have the same version. Compaction may have dropped the value.
        let expired = view.changed_after(entry.lsn, Keyspace::USER, &key).and_then(|changed| match changed {
            true => Ok(None),
            false => Ok(view.get_with(Keyspace::USER, &key, read)?.transpose()?.unwrap_or(Some(Vec::new()))),
        });
        // A key that cannot be read is left for the next pass: its table may be repaired by then.
        let Ok(expired) = expired else { continue };
        batch.delete_in(Keyspace::SYSTEM, &entry.key)?;
        if let Some(metadata) = expired {
            batch.delete(&key)?;
            on_expiry(&mut batch, &key, &metadata)?;
        }
    }
    Ok((!batch.is_empty()).then_some(batch))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::time::Duration;

    use crate::batch::{Op, ops};
    use crate::clock::Clock;
    use crate::store::{Durability, Identity};
    use crate::{ClusterId, CommitTs, Env, Error, Options, TimelineId};

    use super::*;

    fn put(batch: &mut Batch, key: &[u8], data: &[u8], expiry: CommitTs) -> std::result::Result<(), LimitError> {
        put_value(batch, key, &Value { expiry: Some(expiry), metadata: &[], data })
    }

    /// A clock that only the test moves, in microseconds.
    #[derive(Debug)]
    struct TestClock(AtomicU64);

    impl Clock for TestClock {
        fn wall(&self) -> CommitTs {
            CommitTs(self.0.load(Ordering::SeqCst))
        }

        fn monotonic(&self) -> Duration {
            Duration::from_micros(self.0.load(Ordering::SeqCst))
        }
    }

    struct World {
        store: Store,
        clock: Arc<TestClock>,
        expiry: Expiry,
        _dir: tempfile::TempDir,
    }

    impl World {
        fn new() -> Self {
            Self::with_memtables_of(Options::tiny().memtable_bytes)
        }

        fn with_memtables_of(memtable_bytes: usize) -> Self {
            let dir = tempfile::tempdir().unwrap();
            let clock = Arc::new(TestClock(AtomicU64::new(1_000)));
            let env = Env { clock: Arc::clone(&clock) as _, ..Env::real() };
            let identity = Identity { cluster: ClusterId(1), timeline: TimelineId(1) };
            let options = Options { segment_bytes: 4 << 20, memtable_bytes, ..Options::tiny() };
            let store = Store::create(env, &dir.path().join("data"), &options, identity).unwrap();
            Self { store, clock, expiry: Expiry::default(), _dir: dir }
        }

        fn write(&self, fill: impl FnOnce(&mut Batch)) {
            let mut batch = Batch::new();
            fill(&mut batch);
            self.store.write(&batch, &[], Durability::Written).unwrap();
        }

        fn put(&self, key: &[u8], expiry: u64) {
            self.write(|batch| put(batch, key, b"value", CommitTs(expiry)).unwrap());
        }

        /// Sets the clock to `now`, deletes expired keys and returns them.
        fn deleted_at(&mut self, now: u64) -> Vec<Vec<u8>> {
            self.clock.0.store(now, Ordering::SeqCst);
            let first = self.store.log().last().lsn.next();
            while self.expiry.delete_due(&self.store, Epoch(0), &|_, _, _| Ok(())).unwrap().is_some() {
                self.commit();
            }
            self.deletes_since(first)
        }

        fn commit(&self) {
            let last = self.store.log().last().lsn;
            self.store.log().sync_to(last).unwrap();
            self.store.set_committed(last);
            self.store.apply_committed().unwrap();
        }

        fn deletes_since(&self, first: Lsn) -> Vec<Vec<u8>> {
            let mut keys = Vec::new();
            let mut reader = self.store.log().reader(first).unwrap();
            while let Some(chunk) = reader.next(self.store.log().last().lsn, 1 << 20).unwrap() {
                for record in chunk.records().map(std::result::Result::unwrap) {
                    keys.extend(ops(record.body).filter_map(|op| match op.unwrap() {
                        Op::Delete { keyspace: Keyspace::USER, key } => Some(key.to_vec()),
                        _ => None,
                    }));
                }
            }
            keys
        }

        fn index_entries(&self) -> usize {
            self.store.view().scan(Keyspace::SYSTEM, KeyRange::all(), false).count()
        }
    }

    #[test]
    fn other_system_keys_are_not_taken_for_index_entries() {
        let mut world = World::new();
        let key = [&[crate::db::REPOSITORY_KEY][..], b"s3://bucket/prefix"].concat();
        world.write(|batch| _ = batch.put_with(Keyspace::SYSTEM, &key, &Value::plain(b"")).unwrap());
        assert_eq!(world.deleted_at(5_000), [b""; 0]);
        assert!(world.store.get(Keyspace::SYSTEM, &key).unwrap().is_some());
    }

    #[test]
    fn keys_are_deleted_once_after_they_expire() {
        let mut world = World::new();
        world.put(b"late", 9_000);
        world.put(b"b", 5_000);
        world.put(b"a", 6_000);
        world.write(|batch| _ = batch.put(b"forever", b"value").unwrap());
        assert_eq!(world.deleted_at(4_999), [b""; 0]);
        assert_eq!(world.deleted_at(6_000), [b"b", b"a"]);
        assert_eq!(world.deleted_at(8_999), [b""; 0]);
        // These expire before `late`, but are written after the scan that passed their time.
        world.put(b"short", 8_999 + 1_000);
        world.put(b"shorter", 8_999 + 1);
        assert_eq!(world.deleted_at(20_000), [&b"late"[..], b"shorter", b"short"]);
        assert_eq!(world.index_entries(), 0);
        assert!(world.store.get(Keyspace::USER, b"forever").unwrap().is_some());
    }

    #[test]
    fn a_key_that_was_written_or_deleted_since_is_left_alone() {
        let mut world = World::new();
        for key in [&b"renewed"[..], b"kept", b"deleted", b"in a range"] {
            world.put(key, 5_000);
        }
        world.put(b"renewed", 8_000);
        world.write(|batch| _ = batch.put(b"kept", b"value").unwrap());
        world.write(|batch| _ = batch.delete(b"deleted").unwrap().delete_range(b"in", b"io").unwrap());
        assert_eq!(world.deleted_at(5_000), [b""; 0]);
        assert_eq!(world.index_entries(), 1);
        assert!(world.store.get(Keyspace::USER, b"renewed").unwrap().is_some());
        assert_eq!(world.deleted_at(8_000), [b"renewed"]);
        assert!(world.store.get(Keyspace::USER, b"kept").unwrap().is_some());
    }

    #[test]
    fn a_key_with_an_uncommitted_write_is_kept_and_others_are_deleted() {
        let mut world = World::new();
        world.put(b"expired", 5_000);
        world.put(b"saved", 5_000);
        let mut batch = Batch::new();
        batch.put(b"saved", b"new").unwrap();
        world.store.append(Epoch(0), &batch, &[]).unwrap();
        assert_eq!(world.deleted_at(5_000), [b"expired"]);
        assert!(world.store.get(Keyspace::USER, b"saved").unwrap().is_some());
        // The next pass.
        world.expiry.scans = SCANS_PER_PASS;
        assert_eq!(world.deleted_at(5_001), [b""; 0]);
        assert_eq!(world.index_entries(), 0);
    }

    #[test]
    fn a_key_that_commits_after_its_expiry_is_deleted_by_the_next_scan() {
        let mut world = World::new();
        let mut batch = Batch::new();
        put(&mut batch, b"slow", b"value", CommitTs(5_000)).unwrap();
        world.store.append(Epoch(0), &batch, &[]).unwrap();
        assert_eq!(world.deleted_at(6_000), [b""; 0]);
        world.commit();
        assert_eq!(world.deleted_at(6_001), [b"slow"]);
    }

    #[test]
    fn a_view_refuses_only_the_values_that_are_overdue() {
        let world = World::new();
        world.put(b"a", 9_000);
        world.put(b"b", 5_000);
        let view = world.store.view().refusing_expired_by(CommitTs(5_000));
        assert!(matches!(view.get(Keyspace::USER, b"b"), Err(Error::Overdue)));
        assert!(view.get(Keyspace::USER, b"a").unwrap().is_some());
        for reverse in [false, true] {
            let scan =
                |end: &[u8]| view.scan(Keyspace::USER, KeyRange::decode(b"", end), reverse).collect::<Result<Vec<_>>>();
            assert!(matches!(scan(b""), Err(Error::Overdue)));
            assert_eq!(scan(b"b").unwrap().len(), 1);
        }
    }

    #[test]
    fn no_view_shows_a_value_after_a_transaction_that_found_it_expired_is_final() {
        let by_get = |newest: &Newest| newest.get(Keyspace::USER, b"k").unwrap().is_some();
        let by_scan = |newest: &Newest| newest.scan(Keyspace::USER, KeyRange::all(), false).next().is_some();
        for exists in [by_get as fn(&Newest) -> bool, by_scan] {
            let world = World::new();
            world.put(b"k", 5_000);
            world.clock.0.store(6_000, Ordering::SeqCst);
            let look =
                || world.store.transact(WriteId::default(), Epoch(0), |n| Ok((None::<Batch>, exists(n)))).unwrap();
            let looked = look();
            assert!(!looked.result && looked.depends_on > world.store.applied().get());
            assert_eq!(look().depends_on, looked.depends_on, "one record is enough");
            world.commit();
            assert_eq!(world.store.view().get(Keyspace::USER, b"k").unwrap(), None);
        }
    }

    #[test]
    fn many_keys_of_any_length_are_deleted() {
        let mut world = World::new();
        let count = RECORDS * RECORD_ENTRIES + 1;
        for n in 0..count {
            world.put(format!("{n:06}").as_bytes(), 5_000);
        }
        let long = vec![b'x'; KEY_BYTES_MAX];
        world.put(&long, 5_000);
        let deleted = world.deleted_at(5_000);
        assert_eq!((deleted.len(), deleted.last()), (count + 1, Some(&long)));
        assert_eq!(world.index_entries(), 0);
    }

    #[test]
    fn the_index_grows_with_the_keys_even_if_the_sweep_gets_one_step_for_each_large_batch() {
        for keys in [4_000, 200_000] {
            let world = World::with_memtables_of(4 << 20);
            let mut sweep = IndexSweep::new(INDEX);
            let mut steps = 0;
            for round in 0..50u64 {
                world.write(|batch| {
                    for n in round * 4_000..(round + 1) * 4_000 {
                        put(batch, &(n % keys).to_be_bytes(), b"", CommitTs(9_000 + n)).unwrap();
                    }
                });
                if sweep.is_due(&world.store) {
                    sweep.step(&world.store, Epoch(0)).unwrap();
                    world.commit();
                    steps += 1;
                }
            }
            let entries = world.index_entries() as u64;
            assert!((keys..=keys + 20_000).contains(&entries), "{entries} entries for {keys} keys");
            assert!(keys == 4_000 || steps < 20, "{steps} steps for an index without stale entries");
        }
    }
}
