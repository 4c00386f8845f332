//! Transactions: a function reads the newest state and decides what to write, and nothing changes in between.
//!
//! The function runs with the lock that orders all writes, so it gets only what is in memory. If it needs more, it first
//! runs without the lock and reads the disk, and then again with the lock. So no other write waits for a disk.

use std::borrow::Borrow;
use std::cell::Cell;
use std::sync::atomic::Ordering;
use std::sync::{MutexGuard, PoisonError};

use super::pending::WaitPolicy;
use super::{Store, WriteGroup, WriteId, session as sessions};
use crate::KeyRange;
use crate::batch::{Batch, Condition, Expect, Keyspace};
use crate::error::{Error, Result};
use crate::exec;
use crate::lsn::{CommitTs, Epoch, Lsn, Position};
use crate::record::RecordError;
use crate::table::budget;
use crate::table::transaction_reads::TransactionReadCache;
use crate::tree::{Found, Scan, View};
use crate::value::Value;

/// A transaction that still needs the disk after this many attempts reads it with the lock. This happens only if tables are
/// replaced all the time, or if it reads very much.
const ATTEMPTS: usize = 4;

/// The newest state, for a transaction. It includes uncommitted records, so no client may learn of its content before
/// the result of the transaction is final: see [`Transacted::depends_on`].
#[derive(Debug)]
pub struct Newest {
    view: View,
    depends_on: Cell<Lsn>,
}

/// The result of [`Store::transact`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Transacted<T> {
    /// The record that was appended, if there is one.
    pub position: Option<Position>,
    /// The return value of the transaction's function.
    pub result: T,
    /// The last record on which the result depends. A reply may leave only when it is committed \[I1, I2\].
    pub depends_on: Lsn,
}

/// Holds the lock that orders all writes, with the result of a transaction's function if there was one.
pub(super) struct OrderGuard<'a, T> {
    result: T,
    depends_on: Lsn,
    /// The latest expiry of the values that the function has treated as absent.
    hidden_expiry: CommitTs,
    /// The end of the log.
    pub(super) last: Position,
    /// The commit timestamp of the next record.
    pub(super) now: CommitTs,
    _order: MutexGuard<'a, ()>,
}

impl<T> OrderGuard<'_, T> {
    fn record_time(&self, group: &mut WriteGroup<'_>, time: CommitTs) -> Result<Lsn> {
        if self.last.ts >= time {
            return Ok(self.last.lsn);
        }
        Ok(group.append_to_reserve(WriteId::default(), &self.last, self.now, &Batch::new())?.lsn)
    }
}

impl Newest {
    /// The commit timestamp of the record that this transaction appends. Keys that have expired by then do not exist.
    #[must_use]
    pub const fn time(&self) -> CommitTs {
        self.view.ts()
    }

    /// The whole state. The result of the transaction then depends on every record in the log.
    #[must_use]
    pub fn view(&self) -> &View {
        self.depends_on.set(self.view.lsn());
        &self.view
    }

    /// Returns the value of a key; `None` if it is absent, deleted or expired.
    ///
    /// # Errors
    /// As [`Store::get`].
    pub fn get(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Found>> {
        self.get_with(keyspace, key, |lsn, envelope| Found { lsn, envelope: envelope.to_vec() })
    }

    /// [`Newest::get`] without copying: calls `read` with the version and the value envelope if the key has a value.
    ///
    /// # Errors
    /// As [`Store::get`].
    pub fn get_with<R>(&self, keyspace: Keyspace, key: &[u8], read: impl FnOnce(Lsn, &[u8]) -> R) -> Result<Option<R>> {
        let change = self.view.get_change(keyspace, key, read)?;
        self.depends_on.set(self.depends_on.get().max(change.lsn));
        Ok(change.value)
    }

    /// Returns true if it is certain that a key still has no value. It must have had none in a view at `lsn`. This reads no table, so
    /// a transaction with many new keys is much cheaper if it looks them up before it starts.
    #[must_use]
    pub fn is_still_absent(&self, lsn: Lsn, keyspace: Keyspace, key: &[u8]) -> bool {
        !self.view().may_have_put_after(lsn, keyspace, key)
    }

    /// Iterates over the keys in a range, in ascending order or, with `reverse`, in descending order.
    #[must_use]
    pub fn scan(&self, keyspace: Keyspace, range: KeyRange<&[u8]>, reverse: bool) -> Scan {
        self.view().scan(keyspace, range, reverse)
    }

    /// Returns the sequence number of a session's last write, and where it is in the log (without its chain hash).
    /// `None` if the session is new or has been idle for an hour.
    ///
    /// # Errors
    /// As [`Store::get`].
    pub fn last_write(&self, session: u64) -> Result<Option<(WriteId, Position)>> {
        self.get(Keyspace::SYSTEM, &sessions::key(session))?.map(|found| sessions::result(session, &found)).transpose()
    }

    /// Fails with the first condition that does not hold.
    ///
    /// # Errors
    /// `ConditionFailed`, and those of [`Store::get`].
    pub fn check(&self, conditions: &[Condition]) -> Result<()> {
        for condition in conditions {
            let expect = &condition.expect;
            let holds =
                self.get_with(condition.keyspace, &condition.key, |lsn, envelope| expect.holds(lsn, envelope))?;
            if !holds.unwrap_or(Ok(*expect == Expect::Absent))? {
                return Err(Error::ConditionFailed(Box::new(condition.clone())));
            }
        }
        Ok(())
    }
}

impl Expect {
    fn holds(&self, version: Lsn, envelope: &[u8]) -> Result<bool> {
        Ok(match self {
            Expect::Exists => true,
            Expect::Absent => false,
            Expect::Version(lsn) => version == *lsn,
            Expect::Value(bytes) => Value::decode(envelope)?.data == bytes.as_slice(),
        })
    }
}

impl Store {
    /// Reads the newest state and appends the batch that `decide` returns, as one step: no other write comes in between.
    /// Returns before the record is durable, like [`Store::append_as`], whose rules for `id`, `epoch` and the batch apply.
    ///
    /// `decide` may run several times, and only its last result counts. It must not call the store, and it should be quick,
    /// because other writes wait for it.
    ///
    /// # Errors
    /// Those of `decide` and of [`Store::append`]. `Overloaded` if too many records are not applied yet. Nothing was
    /// written, except after `Stopped`.
    pub fn transact<B: Borrow<Batch>, T>(
        &self,
        id: WriteId,
        epoch: Epoch,
        decide: impl FnMut(&Newest) -> Result<(Option<B>, T)>,
    ) -> Result<Transacted<T>> {
        let mut group = self.group();
        let decision = self.decide(Some(epoch), decide)?;
        let position = match &decision.result {
            (Some(batch), _) => Some(group.append_next(id, &decision.last, decision.now, batch.borrow())?),
            (None, _) => None,
        };
        let depends_on = match position {
            Some(position) => position.lsn,
            // Reads show a value until a record after its expiry is applied. They must not contradict this result.
            None if decision.hidden_expiry > self.tree.applied().ts => {
                decision.depends_on.max(decision.record_time(&mut group, decision.hidden_expiry)?)
            }
            None => decision.depends_on,
        };
        let (_, result) = decision.result;
        Ok(Transacted { position, result, depends_on })
    }

    /// Returns the LSN of a record that is not older than `time`, which must have passed. If the log has none, appends an empty one.
    /// Once that record is applied, no view shows a value that has expired by `time`.
    ///
    /// # Errors
    /// As [`Store::append`].
    pub fn record_time(&self, epoch: Epoch, time: CommitTs) -> Result<Lsn> {
        let applied = self.tree.applied();
        if applied.ts >= time {
            return Ok(applied.lsn);
        }
        let mut group = self.group();
        self.order_if(Some(epoch), &[])?.record_time(&mut group, time)
    }

    /// Takes the lock that orders all writes, if the conditions hold. `epoch` is that of a primary.
    ///
    /// # Errors
    /// `ConditionFailed`, and `Record` if the epoch is closed, or a newer primary has already written to this log \[I5\].
    pub(super) fn order_if(&self, epoch: Option<Epoch>, conditions: &[Condition]) -> Result<OrderGuard<'_, ()>> {
        if !conditions.is_empty() {
            return self.decide(epoch, |newest| newest.check(conditions));
        }
        // Only an embedded store writes without an epoch. Its writers also apply their records under this lock.
        let order = if epoch.is_none() { exec::lock_by_yielding(&self.order) } else { None };
        let order = order.unwrap_or_else(|| self.order.lock().unwrap_or_else(PoisonError::into_inner));
        let last = self.check_epoch(epoch)?;
        let now = self.next_ts(&last);
        Ok(OrderGuard { result: (), depends_on: Lsn::ZERO, hidden_expiry: CommitTs(0), last, now, _order: order })
    }

    /// Calls `decide` with the newest state, and keeps the lock that orders all writes.
    fn decide<T>(
        &self,
        epoch: Option<Epoch>,
        mut decide: impl FnMut(&Newest) -> Result<T>,
    ) -> Result<OrderGuard<'_, T>> {
        let mut run = |now, wait| {
            // All transactions share the index of pending records, and an overrun would discard it.
            let Some(view) = budget::exempt(|| self.newest(now, wait))? else { return Ok(None) };
            let newest = Newest { view: view.noting_expired(), depends_on: Cell::default() };
            let result = decide(&newest)?;
            // The caller repeats a transaction that has exceeded its budget, even if the function has ignored the error.
            budget::spend(0).map(|()| Some((result, newest)))
        };
        let mut reads = TransactionReadCache::default();
        let mut attempts = 0;
        loop {
            attempts += 1;
            let order = self.order.lock().unwrap_or_else(PoisonError::into_inner);
            let last = self.check_epoch(epoch)?;
            let now = self.next_ts(&last);
            let done = if attempts > ATTEMPTS {
                run(now, WaitPolicy::Allowed)?
            } else {
                reads.without_disk(|| run(now, WaitPolicy::Forbidden)).transpose()?.flatten()
            };
            if let Some((result, newest)) = done {
                let depends_on = newest.depends_on.get();
                let hidden_expiry = newest.view.latest_hidden_expiry();
                return Ok(OrderGuard { result, depends_on, hidden_expiry, last, now, _order: order });
            }
            drop(order);
            if let Err(e) = reads.with_disk(|| run(self.time(), WaitPolicy::Allowed)) {
                // The function may have read records of a newer primary.
                return self.check_epoch(epoch).and(Err(e));
            }
        }
    }

    /// Rejects all further writes of `epoch`, as if a newer one had started, until the store is opened again. Does nothing
    /// and returns `false` if the log does not end at `last`, or if a write is being appended.
    #[must_use]
    pub fn close_epoch(&self, epoch: Epoch, last: Lsn) -> bool {
        let Ok(_order) = self.order.try_lock() else { return false };
        let is_last = self.log.last().lsn == last;
        if is_last {
            self.first_open_epoch.fetch_max(epoch.next().0, Ordering::Relaxed);
        }
        is_last
    }

    /// Returns the end of the log, unless it is of another epoch, or the epoch is closed.
    fn check_epoch(&self, epoch: Option<Epoch>) -> Result<Position> {
        let last = self.log.last();
        match epoch {
            Some(epoch) if epoch != last.epoch || epoch.0 < self.first_open_epoch.load(Ordering::Relaxed) => {
                Err(RecordError::Discontinuous { epoch, lsn: last.lsn.next(), after: last.lsn }.into())
            }
            _ => Ok(last),
        }
    }
}

#[cfg(all(test, feature = "sim"))]
#[allow(clippy::unwrap_used, reason = "a test fails by panicking")]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use super::*;
    use crate::clock::SimClock;
    use crate::fs::sim::{OpClass, SimFs};
    use crate::store::{Durability, Identity};
    use crate::table::{Overrun, Prefetch, ReadBudget};
    use crate::{ClusterId, Env, Options, TimelineId};

    const KEYS: u8 = 200;

    /// Creates a store with several levels of tables, which do not fit into its cache.
    fn on_disk(fs: &Arc<SimFs>) -> Store {
        let dir = Path::new("/data");
        fs.prepare_dir(dir).unwrap();
        let (env, _) = Env::sim(Arc::clone(fs), SimClock::new(CommitTs(1_000_000)), 1);
        let identity = Identity { cluster: ClusterId(1), timeline: TimelineId(1) };
        let store = Store::create(env, dir, &Options { memory_limit: 1 << 10, ..Options::tiny() }, identity).unwrap();
        for n in 0..KEYS {
            let mut batch = Batch::new();
            batch.put(&[n], &[n; 500]).unwrap();
            store.write(&batch, &[], Durability::Written).unwrap();
        }
        store.tree.flush_all().unwrap();
        store.tree.compact_all().unwrap();
        store
    }

    #[test]
    fn an_epoch_closes_only_at_the_end_of_the_log_and_then_takes_no_write() {
        let store = on_disk(&SimFs::new(1));
        let id = WriteId::default();
        let epoch = Epoch(1);
        let mut batch = Batch::new();
        batch.put(b"k", b"v").unwrap();
        let start = store.append_epoch_start(epoch).unwrap().lsn;
        let during_a_write = |_| {
            assert!(!store.close_epoch(epoch, start));
            Ok(Some(&batch))
        };
        store.group().append_at_time(id, epoch, during_a_write).unwrap();
        assert!(!store.close_epoch(epoch, start));
        let last = store.append(epoch, &batch, &[]).unwrap();

        assert!(store.close_epoch(epoch, last.lsn));
        assert!(matches!(store.append(epoch, &batch, &[]), Err(Error::Record(_))));
        assert!(matches!(store.transact(id, epoch, |_| Ok((Some(&batch), ()))), Err(Error::Record(_))));
        assert_eq!(store.log().last(), last);

        store.append_epoch_start(epoch.next()).unwrap();
        store.append(epoch.next(), &batch, &[]).unwrap();
    }

    #[test]
    fn no_other_write_waits_while_a_transaction_reads_the_disk() {
        let fs = SimFs::new(1);
        let store = on_disk(&fs);
        let mut reads = 0;
        let mut locked = 0;
        let mut checked = |read: &mut dyn FnMut()| {
            let before = fs.class_count(OpClass::Read);
            read();
            let more = fs.class_count(OpClass::Read) - before;
            let is_free = store.order.try_lock().is_ok();
            assert!(more == 0 || is_free, "the lock was held during {more} reads");
            reads += more;
            locked += u32::from(!is_free);
        };
        for reverse in [false, true] {
            let counted = store.transact(WriteId::default(), Epoch(0), |newest| {
                let mut all = 0;
                let mut result = Ok(());
                checked(&mut || result = newest.get(Keyspace::USER, &[7]).map(drop));
                result?;
                let mut scan = newest.scan(Keyspace::USER, KeyRange::all(), reverse);
                loop {
                    let mut more = Ok(false);
                    checked(&mut || more = scan.next_entry().map(|e| e.is_some()));
                    if !more? {
                        break;
                    }
                    all += 1;
                }
                Ok((None::<Batch>, all))
            });
            assert_eq!(counted.unwrap().result, KEYS);
        }
        assert!(reads > 100 && locked > 400, "{reads} reads, {locked} steps with the lock");
    }

    #[test]
    fn a_transaction_appends_only_within_its_budget_and_needs_no_disk_after_a_prefetch() {
        let store = on_disk(&SimFs::new(1));
        let mut batch = Batch::new();
        batch.put(b"k", b"v").unwrap();
        let attempt = |budget: ReadBudget, read: &dyn Fn(&View)| {
            let ignoring_errors = |newest: &Newest| {
                read(newest.view());
                Ok((Some(&batch), ()))
            };
            budget.run(|| store.transact(WriteId::default(), Epoch(0), ignoring_errors).is_ok())
        };
        let get = |view: &View| drop(view.multi_get(Keyspace::USER, &[[7], [99]]));
        let scan = |view: &View| _ = view.scan(Keyspace::USER, KeyRange::all(), false).count();
        let last = store.log().last().lsn;
        assert!(matches!(attempt(ReadBudget::in_memory(100), &get), Err(Overrun::Disk(_))));
        assert_eq!(attempt(ReadBudget::with_disk(100), &scan), Err(Overrun::Steps));
        assert_eq!(store.log().last().lsn, last);

        let mut prefetch = Prefetch::record(1 << 20, || get(&store.view()));
        assert_eq!(prefetch.serve(|| attempt(ReadBudget::in_memory(100), &get)), Ok(true));
        assert_eq!(store.log().last().lsn, last.next());
    }

    #[test]
    fn the_uncommitted_records_of_others_do_not_count_for_the_budget_of_a_transaction() {
        let dir = tempfile::tempdir().unwrap();
        let env = Env::real();
        let store = Store::create(env.clone(), dir.path(), &Options::default(), Identity::random(&env)).unwrap();
        store.append(Epoch(0), Batch::new().put(b"large", &vec![7; 1 << 20]).unwrap(), &[]).unwrap();
        let look = |newest: &Newest| Ok((None::<Batch>, newest.get(Keyspace::USER, b"other")?));
        assert_eq!(
            ReadBudget::in_memory(100).run(|| store.transact(WriteId::default(), Epoch(0), look).is_ok()),
            Ok(true)
        );
    }

    #[test]
    fn the_index_of_uncommitted_records_needs_little_more_memory_than_they_have() {
        let dir = tempfile::tempdir().unwrap();
        let env = Env::real();
        let options = Options::with_memory_limit(32 << 20);
        let store = Store::create(env.clone(), dir.path(), &options, Identity::random(&env)).unwrap();
        let mut batch = Batch::new();
        batch.put(b"k", &vec![7; 20_000]).unwrap();
        let is_accepted = |_: &usize| store.transact(WriteId::default(), Epoch(0), |_| Ok((Some(&batch), ()))).is_ok();
        let bytes = (0..1_000).take_while(is_accepted).count() * 20_000;
        assert!((7 << 20..9 << 20).contains(&bytes), "{bytes} bytes, for a limit of 8 MiB");
    }
}
