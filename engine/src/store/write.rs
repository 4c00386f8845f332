//! Writes: appending records in order, and the blocking write of an embedded store.

use std::sync::PoisonError;
use std::sync::atomic::Ordering;

use super::pending::WaitPolicy;
use super::transact::OrderGuard;
use super::{Durability, Store, WriteId};
use crate::batch::{Batch, Condition};
use crate::error::{Error, Result};
use crate::lsn::{Epoch, Lsn, Position};
use crate::record::{Kind, Record, TimelineStart};
use crate::tree::View;

/// When this many bytes of [`Durability::Buffered`] records are in memory, the next writer hands them to the
/// operating system.
const BUFFERED_BYTES_MAX: usize = 64 << 10;

/// A completed write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Written {
    /// Epoch and LSN of the record, its chain hash and commit timestamp.
    pub position: Position,
    /// The durability that the write has reached.
    pub(crate) durability: Durability,
}

impl Store {
    /// Appends a batch if its conditions hold. Returns before the record is durable: wait for the watermark that the
    /// caller has promised.
    ///
    /// The batch must contain expiry times, not TTLs. Conditions consider a key expired as of the commit timestamp of
    /// this record.
    ///
    /// # Errors
    /// `ConditionFailed`, `Limit`, `DiskFull`, `TooManyFiles`: nothing was written. `Stopped`: the store no longer
    /// accepts writes.
    pub fn append(&self, epoch: Epoch, batch: &Batch, conditions: &[Condition]) -> Result<Position> {
        self.append_as(WriteId::default(), epoch, batch, conditions)
    }

    /// [`Store::append`] for a write that may be sent again. Its record also stores its result, for
    /// [`Store::last_write`]. The caller checks that it was not appended before.
    ///
    /// # Errors
    /// As [`Store::append`].
    pub fn append_as(&self, id: WriteId, epoch: Epoch, batch: &Batch, conditions: &[Condition]) -> Result<Position> {
        let mut group = self.group();
        let order = self.order_if(Some(epoch), conditions)?;
        group.append_next(id, &order.last, order.now, batch)
    }

    /// [`Store::append`] for a small record that must be written although the disk is nearly full, because it leads to
    /// free space. It may use the disk reserve.
    ///
    /// # Errors
    /// As [`Store::append`].
    pub fn append_urgent(&self, epoch: Epoch, batch: &Batch) -> Result<Position> {
        let mut group = self.group();
        let order = self.order_if(Some(epoch), &[])?;
        group.append_to_reserve(WriteId::default(), &order.last, order.now, batch)
    }

    /// Appends the first record of an epoch.
    ///
    /// # Errors
    /// Those of the log.
    pub fn append_epoch_start(&self, epoch: Epoch) -> Result<Position> {
        let _order = self.order.lock().unwrap_or_else(PoisonError::into_inner);
        let now = self.next_ts(&self.log.last());
        let position = self.log.append(Kind::EpochStart, epoch, now, 0, 0, &[])?;
        self.wake_log.wake();
        Ok(position)
    }

    /// Appends `count` records that change nothing, so that no write gets their LSNs.
    ///
    /// # Errors
    /// Those of the log.
    pub fn append_empty(&self, epoch: Epoch, count: u64) -> Result<()> {
        let _order = self.order.lock().unwrap_or_else(PoisonError::into_inner);
        let now = self.next_ts(&self.log.last());
        let mut body = Vec::new();
        Batch::new().encode(&mut body);
        let appended = (0..count).try_for_each(|_| self.log.append(Kind::Batch, epoch, now, 0, 0, &body).map(drop));
        self.wake_log.wake();
        appended
    }

    /// Appends the first record of a timeline. Its LSN may jump \[I11\].
    ///
    /// # Errors
    /// Those of the log.
    pub fn append_timeline_start(&self, epoch: Epoch, start: TimelineStart, lsn: Lsn) -> Result<Position> {
        let _order = self.order.lock().unwrap_or_else(PoisonError::into_inner);
        let now = self.next_ts(&self.log.last());
        let position = self.log.append_timeline(epoch, now, &start, lsn)?;
        self.wake_log.wake();
        Ok(position)
    }

    /// Appends records received from the primary. Each must continue this log.
    ///
    /// # Errors
    /// `Record` if one does not, `DiskFull` and `TooManyFiles` as for [`Store::append`], and those of the log. The
    /// records before the failed one are kept.
    pub fn append_replicated(&self, records: &[u8]) -> Result<Position> {
        if !records.is_empty() {
            self.with_space(|| self.check_room())?;
        }
        let _order = self.order.lock().unwrap_or_else(PoisonError::into_inner);
        self.count_replicated(records.len() as u64)?;
        let appended = self.append_records(records);
        self.wake_log.wake();
        let last = self.log.last();
        // The last record may be hours old if nothing was written since.
        if !records.is_empty() {
            self.time_reached(last.ts);
        }
        appended.map(|()| last)
    }

    fn append_records(&self, mut records: &[u8]) -> Result<()> {
        while !records.is_empty() {
            let record = Record::decode(records)?;
            self.with_space(|| self.log.append_record(&record).map(drop))?;
            records = records.get(record.bytes.len()..).unwrap_or_default();
        }
        Ok(())
    }

    /// Writes a batch to an embedded store and waits until it has the requested durability and is visible. After a
    /// crash, only the end of the log can be missing, never a record before one that survived.
    ///
    /// # Errors
    /// As [`Store::append`], and `Indeterminate` if [`Store::truncate_above`] removed the record before it was
    /// committed.
    pub fn write(&self, batch: &Batch, conditions: &[Condition], durability: Durability) -> Result<Written> {
        // Check for space before the record has an LSN: afterwards, "nothing was written" would be wrong.
        self.make_room()?;
        let cuts = self.log.cuts();
        self.write_next(self.order_if(None, conditions)?, cuts, batch, durability)
    }

    /// Calls `decide` once with the newest state while all other writes wait, and then writes its batch, unless that is
    /// empty. Either way, what it has read has reached `durability` on return.
    pub(crate) fn write_exclusively<T>(
        &self,
        durability: Durability,
        decide: impl FnOnce(View) -> Result<(Batch, T)>,
    ) -> Result<T> {
        self.make_room()?;
        let cuts = self.log.cuts();
        let order = self.order_if(None, &[])?;
        let view = loop {
            match self.newest(order.now, WaitPolicy::Allowed) {
                Ok(Some(view)) => break view,
                // No other writer can append now, so applying the earlier records catches up with the log.
                Ok(None) | Err(Error::Overloaded { .. }) => self.sync_and_apply(&order.last, cuts)?,
                Err(e) => return Err(e),
            }
        };
        let (batch, result) = decide(view)?;
        if batch.is_empty() {
            let last = order.last;
            drop(order);
            if durability == Durability::Synced || self.applied.get() < last.lsn {
                self.sync_and_apply(&last, cuts)?;
            }
        } else {
            self.write_next(order, cuts, &batch, durability)?;
        }
        Ok(result)
    }

    /// Makes all records of an embedded store durable and visible. Returns the LSN of the last one.
    ///
    /// # Errors
    /// Those of the log and the tree.
    pub fn sync(&self) -> Result<Lsn> {
        let cuts = self.log.cuts();
        let last = self.log.last();
        self.sync_and_apply(&last, cuts).map(|()| last.lsn)
    }

    /// Appends the next record, lets other writers go on, and waits for `durability`.
    fn write_next(
        &self,
        order: OrderGuard<'_, ()>,
        cuts: u64,
        batch: &Batch,
        durability: Durability,
    ) -> Result<Written> {
        let position = if durability == Durability::Synced {
            let mut group = self.group();
            let position = group.append_next(WriteId::default(), &order.last, order.now, batch)?;
            drop((order, group));
            self.sync_and_apply(&position, cuts)?;
            position
        } else {
            let position = self.append_visible(order, batch)?;
            if durability == Durability::Written || self.should_write_buffered() {
                self.log.write_to(position.lsn)?;
            }
            position
        };
        let wait = self.pace(batch.encoded_len());
        if !wait.is_zero() {
            crate::exec::pause(wait);
        }
        Ok(Written { position, durability })
    }

    /// Makes an appended record durable, committed and visible. `cuts` is the number of truncations before it was
    /// appended.
    ///
    /// # Errors
    /// Those of the log and the tree, and `Indeterminate` if a truncation removed the record.
    pub(super) fn sync_and_apply(&self, position: &Position, cuts: u64) -> Result<()> {
        let synced = self.log.sync_to_and(position.lsn, |durable| self.commit_group(durable));
        if let Err(e) = synced {
            return self.check_not_truncated(position, cuts).and(Err(e));
        }
        if self.applied.get() < position.lsn {
            self.commit_record(position, cuts)?;
            self.apply_durable()?;
        }
        // Another record may have been applied in place of a truncated one.
        self.check_not_truncated(position, cuts)
    }

    /// Commits a record if it has not been truncated. From then on it cannot be truncated \[I8\].
    fn commit_record(&self, position: &Position, cuts: u64) -> Result<()> {
        let truncating = self.truncating.lock().unwrap_or_else(PoisonError::into_inner);
        self.check_not_truncated(position, cuts)?;
        self.raise_committed(position.lsn);
        drop(truncating);
        self.wake_apply.wake();
        Ok(())
    }

    fn check_not_truncated(&self, position: &Position, cuts: u64) -> Result<()> {
        if self.log.cuts() == cuts || matches!(self.log.position_at(position.lsn), Ok(Some(p)) if p == *position) {
            return Ok(());
        }
        let why = "the log was truncated and no longer contains the record".to_owned();
        Err(Error::Indeterminate { lsn: position.lsn, why })
    }

    /// Whether the writer of a buffered record should write all buffered records now. Otherwise the flusher thread
    /// does so shortly.
    pub(super) fn should_write_buffered(&self) -> bool {
        if self.log.buffered_bytes() >= BUFFERED_BYTES_MAX {
            return true;
        }
        if !self.flusher_awaited.swap(true, Ordering::SeqCst) {
            self.wake_log_flush.wake();
        }
        false
    }

    /// Appends, commits and applies a batch without waiting for the disk. All earlier records become visible first,
    /// because records become visible in LSN order.
    pub(super) fn append_visible(&self, order: OrderGuard<'_, ()>, batch: &Batch) -> Result<Position> {
        // A stopped log would still let readers see records that can never become durable.
        self.log.check_stopped()?;
        let last = order.last;
        if self.applied.get() < last.lsn {
            self.raise_committed(last.lsn);
            self.apply_up_to(last.lsn)?;
        }
        self.check_headroom(batch)?;
        // Keep other writers from applying this record between the append and `apply_batch`.
        let applier = self.applier.lock().unwrap_or_else(PoisonError::into_inner);
        let fill = |out: &mut Vec<u8>| batch.encode(out);
        let position =
            self.append_with_space(batch, || self.log.append_with(Kind::Batch, last.epoch, order.now, 0, 0, fill))?;
        self.raise_committed(position.lsn);
        let waits = self.raise_applied(position.lsn, || self.tree.apply_batch(position, batch))?;
        drop(applier);
        if waits {
            self.wake_memtable_flush.wake();
        }
        Ok(position)
    }
}

#[cfg(all(test, feature = "sim"))]
#[allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "a test fails by panicking and runs real threads")]
mod tests {
    use std::path::Path;
    use std::sync::{Arc, mpsc};
    use std::time::Duration;

    use super::*;
    use crate::batch::Keyspace;
    use crate::clock::SimClock;
    use crate::error::ErrorClass;
    use crate::exec::{Progress, Worker, WorkerThread};
    use crate::fs::sim::SimFs;
    use crate::store::Identity;
    use crate::{ClusterId, Env, Options, TimelineId};

    fn store() -> Arc<Store> {
        store_on(&SimFs::new(1))
    }

    fn store_on(fs: &Arc<SimFs>) -> Arc<Store> {
        let dir = Path::new("/data");
        fs.prepare_dir(dir).unwrap();
        let (env, _) = Env::sim(Arc::clone(fs), SimClock::new(crate::CommitTs(1_000_000)), 1);
        let identity = Identity { cluster: ClusterId(1), timeline: TimelineId(1) };
        Arc::new(Store::create(env, dir, &Options::tiny(), identity).unwrap())
    }

    /// Stands in for the log writer thread and reports each time it is woken.
    struct Roused(mpsc::Sender<()>);

    impl Worker for Roused {
        fn step(&mut self) -> Progress {
            if self.0.send(()).is_ok() { Progress::Idle } else { Progress::Done }
        }
    }

    #[test]
    fn the_log_writer_is_woken_for_the_accepted_part_of_a_chunk() {
        let primary = store();
        for n in 0..40u16 {
            let mut batch = put(&n.to_be_bytes());
            batch.put(b"large", &[1; 1000]).unwrap();
            primary.append(Epoch(0), &batch, &[]).unwrap();
        }
        let chunk = primary.log.reader(Lsn(1)).unwrap().next(Lsn::MAX, 1 << 20).unwrap().unwrap();
        let fs = SimFs::new(2);
        let replica = store_on(&fs);
        while replica.log.prepare_step().unwrap() == Progress::Worked {}
        fs.set_capacity(fs.allocated());
        let (tx, rx) = mpsc::channel();
        let _thread = WorkerThread::spawn("log-writer", replica.wake_log.clone(), Roused(tx)).unwrap();
        rx.recv().unwrap();
        let refused = replica.append_replicated(&chunk.bytes);
        assert!(matches!(refused, Err(Error::DiskFull { .. })), "{refused:?}");
        let last = replica.log.last().lsn;
        assert!(last > Lsn(15) && last < chunk.last, "{last} of {}", chunk.last);
        assert_eq!(rx.recv_timeout(Duration::from_secs(10)), Ok(()), "{last} records are left in memory");
    }

    fn put(key: &[u8]) -> Batch {
        let mut batch = Batch::new();
        batch.put(key, b"value").unwrap();
        batch
    }

    /// Truncates the log while a writer has synced its record but not committed it yet.
    fn cut_beside(write_again: bool) -> Result<Written> {
        let store = store();
        store.write(&put(b"kept"), &[], Durability::Synced).unwrap();
        let truncating = store.truncating.lock().unwrap();
        let writer = std::thread::spawn({
            let store = Arc::clone(&store);
            move || store.write(&put(b"mine"), &[], Durability::Synced)
        });
        assert_eq!(store.durable().wait(Lsn(2), Duration::from_secs(60)), Ok(true));
        store.log.truncate_above(Lsn(1), Lsn(1)).unwrap().unwrap();
        if write_again {
            store.append(Epoch(0), &put(b"theirs"), &[]).unwrap();
            store.log.sync_to(Lsn(2)).unwrap();
        }
        drop(truncating);
        let outcome = writer.join().unwrap();
        assert!(store.get(Keyspace::USER, b"mine").unwrap().is_none());
        outcome
    }

    #[test]
    fn a_truncated_write_is_not_acknowledged() {
        for write_again in [false, true] {
            let outcome = cut_beside(write_again);
            let told =
                matches!(&outcome, Err(e @ Error::Indeterminate { .. }) if e.class() == ErrorClass::Indeterminate);
            assert!(told, "another record in its place: {write_again}: {outcome:?}");
        }
    }

    #[test]
    fn a_write_that_survives_a_truncation_is_acknowledged() {
        let store = store();
        store.append(Epoch(0), &put(b"a"), &[]).unwrap();
        let truncating = store.truncating.lock().unwrap();
        let writer = std::thread::spawn({
            let store = Arc::clone(&store);
            move || store.write(&put(b"mine"), &[], Durability::Synced)
        });
        assert_eq!(store.durable().wait(Lsn(2), Duration::from_secs(60)), Ok(true));
        store.append(Epoch(0), &put(b"b"), &[]).unwrap();
        store.log.truncate_above(Lsn(2), Lsn(0)).unwrap().unwrap();
        drop(truncating);
        assert_eq!(writer.join().unwrap().unwrap().position.lsn, Lsn(2));
    }
}
