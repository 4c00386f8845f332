//! The condition that a scanned range is unchanged, with which the transactions of clients commit.
//!
//! A key that is not newer than the scan was part of its result. So if the range has as many keys as the scan returned, and none is
//! newer, no key was added, changed or deleted. That needs neither tombstones nor history.
//!
//! All other writes wait during the check, so the ranges of a write share a limit of steps. That bounds the wait \[I12\].

use mainstay_engine::batch::Keyspace;
use mainstay_engine::store::{Newest, Store};
use mainstay_engine::table::within_steps;
use mainstay_engine::{Epoch, Error, KeyRange, Lsn};

use super::gaps::{EmptyRanges, steps_for};
use crate::service::read::first_lsn_of_timeline;
use crate::service::{Abort, Code, Failure, RetryClass, Write};

/// Maximum number of ranges in a write, and of their keys. Each range needs a seek in each table.
const RANGES_MAX: usize = 1_000;
const KEYS_MAX: u64 = 100_000;
/// Maximum size of these keys and their values, in bytes. The largest value fits.
const BYTES_MAX: usize = 17 << 20;
/// Maximum steps of the check beside those for the live values. They include deleted and overwritten keys outside of [`EmptyRanges`].
const STEPS_MAX: u64 = 250_000;

/// A range that a transaction has scanned, and that must be unchanged when the transaction commits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScannedRange {
    /// The keys that the scan has covered.
    pub range: KeyRange,
    /// The LSN at which the scan read the range.
    pub lsn: Lsn,
    /// Number of keys that the scan has returned.
    pub keys: u64,
}

#[derive(Debug, Default)]
pub(super) struct RangeChecker {
    /// The first LSN of this timeline. A restore may have undone what an earlier scan has seen.
    first_lsn: Lsn,
    gaps: EmptyRanges,
    /// Size of the live keys and values. It depends on the data, so it must not refuse a write that an earlier attempt has appended.
    bytes: usize,
    steps_left: u64,
}

impl RangeChecker {
    /// Does the work that needs no lock. Refuses ranges that would exceed the limits even if they are unchanged.
    pub(super) fn prepare(store: &Store, epoch: Epoch, write: &Write) -> Result<Self, Failure> {
        let keys = write.ranges().fold(0_u64, |keys, range| keys.saturating_add(range.keys));
        match write.ranges().count() {
            0 => Ok(Self::default()),
            _ if keys > KEYS_MAX => Err(too_large(&format!("{KEYS_MAX} keys"))),
            1..=RANGES_MAX => {
                let mut bytes = 0;
                let gaps = EmptyRanges::find(store, epoch, write, |size| {
                    bytes += size;
                    bytes <= BYTES_MAX
                });
                Ok(Self { first_lsn: first_lsn_of_timeline(store), gaps, bytes, steps_left: 0 })
            }
            _ => Err(too_large(&format!("{RANGES_MAX} ranges"))),
        }
    }

    /// Starts a check of the newest state, with all its steps.
    pub(super) fn begin(&mut self, newest: &Newest) {
        self.gaps.update(newest);
        self.steps_left = STEPS_MAX + steps_for(self.bytes);
    }

    /// Returns whether a range is unchanged.
    pub(super) fn holds(&mut self, newest: &Newest, scanned: &ScannedRange) -> Result<bool, Abort> {
        if !(self.first_lsn..=newest.view().lsn()).contains(&scanned.lsn) {
            return Ok(false);
        }
        if self.bytes > BYTES_MAX {
            let limit = format!("{} MiB of keys and values, also if it takes only the keys", BYTES_MAX >> 20);
            return Err(Abort::Refused(too_large(&limit)));
        }
        let compared = within_steps(&mut self.steps_left, || -> Result<bool, Error> {
            let mut found = 0;
            for part in self.gaps.parts(scanned.range.borrowed()) {
                let mut scan = newest.scan(Keyspace::USER, part, false);
                while let Some(entry) = scan.next_entry()? {
                    if entry.lsn > scanned.lsn || found == scanned.keys {
                        return Ok(false);
                    }
                    found += 1;
                    // Looking for a further key could load a large value beyond the end.
                    if part.end.key().and_then(|end| end.strip_suffix(&[0])) == Some(entry.key) {
                        break;
                    }
                }
            }
            Ok(found == scanned.keys)
        });
        match compared {
            Some(holds) => Ok(holds?),
            None => {
                let text = "the scanned ranges have too many deleted or overwritten keys between their keys; scan less, or try \
                            again when compaction has removed them";
                Err(Abort::Refused(Failure::new(Code::Overloaded, RetryClass::NotExecuted, text)))
            }
        }
    }
}

fn too_large(limit: &str) -> Failure {
    let text = format!(
        "a transaction that writes can scan at most {limit}, because other writes wait while they are checked; split it into \
         smaller transactions"
    );
    Failure::limit_exceeded(text)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mainstay_engine::batch::Batch;
    use mainstay_engine::rng::{Rng, SeededRng};
    use mainstay_engine::store::WriteId;

    use super::*;
    use crate::service::testing::{COLD_KEYS, TestService, soon};
    use crate::service::{Ack, Operation, Precondition, RoleChecks, deadline};

    fn range(start: &str, end: &str, lsn: Lsn, keys: u64) -> ScannedRange {
        ScannedRange { range: KeyRange::decode(start.into(), end.into()), lsn, keys }
    }

    fn commit(ranges: &[ScannedRange], id: WriteId) -> Write {
        let conditions = ranges.iter().cloned().map(Precondition::Range).collect();
        let mut write = Write::new(conditions, Ack::Committed, deadline(None), id);
        write.add(Operation::Put(b"result", b"", None), Default::default()).unwrap();
        write
    }

    async fn refusal(node: &TestService, ranges: &[ScannedRange]) -> Option<Code> {
        node.service.write(commit(ranges, WriteId::default())).await.err().map(|failure| failure.code)
    }

    async fn written<'a>(node: &TestService, operations: impl IntoIterator<Item = Operation<'a>>) -> Lsn {
        node.write(operations).await.unwrap().unwrap().position.lsn
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_range_holds_only_while_its_keys_are_unchanged_also_without_tombstones() {
        let node = TestService::start().await;
        let put = |key: &'static str| Operation::Put(key.as_bytes(), b"v", None);
        for (holds, changes) in [
            (true, vec![put("j"), put("l"), Operation::Delete(b"k/0")]),
            (true, vec![put("k/0"), Operation::Delete(b"k/0")]),
            (false, vec![put("k/1")]),
            (false, vec![put("k")]),
            (false, vec![put("k/9")]),
            (false, vec![Operation::Delete(b"k/2")]),
            (false, vec![Operation::Delete(b"k/1"), put("k/0")]),
            (false, vec![Operation::DeleteRange(KeyRange::between(b"j", b"k/2"))]),
            (false, vec![Operation::Put(b"k/2", b"v", Some(Duration::ZERO))]),
        ] {
            let lsn =
                written(&node, [Operation::DeleteRange(KeyRange::between(b"j", b"m")), put("k/1"), put("k/2")]).await;
            for change in &changes {
                written(&node, [*change]).await;
            }
            for _ in 0..2 {
                let ranges = [range("cold/", "cold0", lsn, COLD_KEYS), range("k", "l", lsn, 2)];
                let failed = node.service.write(commit(&ranges, WriteId::default())).await.err();
                assert_eq!(failed.map(|f| f.current.unwrap().condition), (!holds).then_some(1), "{changes:?}");
                let tree = node.driver.store().unwrap().tree();
                tree.flush_all().and_then(|()| tree.compact_all()).unwrap();
            }
        }
        // After a disk was rolled back, a client may have read what no longer exists.
        assert_eq!(refusal(&node, &[range("x", "", Lsn(1 << 20), 0)]).await, Some(Code::ConditionFailed));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_range_belongs_to_the_identity_of_a_write() {
        let node = TestService::start().await;
        let lsn = written(&node, [Operation::Delete(b"a")]).await;
        let id = WriteId { session: 7, sequence: 1, request: 0 };
        let send = async |range| node.service.write(commit(&[range], id)).await.map(|written| written.position.lsn);
        // The write changes its own range.
        let first = send(range("r", "s", lsn, 0)).await.unwrap();
        assert_eq!(send(range("r", "s", lsn, 0)).await, Ok(first));
        for other in
            [range("q", "s", lsn, 0), range("r", "t", lsn, 0), range("r", "s", first, 0), range("r", "s", lsn, 1)]
        {
            assert!(send(other).await.unwrap_err().is_idempotency_conflict);
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_ranges_of_a_write_share_the_limits_and_no_delayed_attempt_follows_a_refusal() {
        let node = TestService::start().await;
        let keys = Vec::from_iter((0..1000).map(|n| format!("k/{n}")));
        let lsn = written(&node, keys.iter().map(|key| Operation::Put(key.as_bytes(), &[7; 1000], None))).await;
        let all = range("k", "l", lsn, 1000);
        let empty = range("x", "y", lsn, 0);
        assert_eq!(refusal(&node, &vec![all.clone(); 17]).await, None);
        assert_eq!(refusal(&node, &vec![all.clone(); 18]).await, Some(Code::Limit));
        assert_eq!(refusal(&node, &vec![empty.clone(); RANGES_MAX]).await, None);
        assert_eq!(refusal(&node, &vec![empty; RANGES_MAX + 1]).await, Some(Code::Limit));
        assert_eq!(refusal(&node, &[range("x", "y", lsn, KEYS_MAX + 1)]).await, Some(Code::Limit));

        let attempt = async |unanswered| {
            let mut write = commit(&vec![all.clone(); 100], WriteId { session: 7, sequence: 1, request: 0 });
            write.set_unanswered(unanswered);
            node.service.write(write).await.unwrap_err()
        };
        assert_eq!(attempt(1).await.code, Code::Limit);
        assert!(attempt(0).await.message.contains("arrived after a later one was refused"));
    }

    /// A scan reads a large value more than once if it has to wait for its turn.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn large_values_in_overlapping_tables_are_within_the_steps() {
        let node = TestService::start().await;
        let rng = SeededRng::new(1);
        let value = Vec::from_iter((0..420_000).map(|_| b'a' + (rng.next_u64() % 4) as u8));
        let mut lsn = Lsn::ZERO;
        for n in 0..42 {
            lsn = written(&node, [Operation::Put(format!("k/{}/{n}", n % 14).as_bytes(), &value, None)]).await;
        }
        let (held, steps) = check(&node, &[range("k", "l", lsn, 42)], async {}).await;
        assert_eq!(held, Ok(true), "after {steps} steps");
    }

    /// Returns whether the ranges hold, and the steps that other writes wait for. `between` runs before the check takes the lock.
    async fn check(node: &TestService, ranges: &[ScannedRange], between: impl Future) -> (Result<bool, Failure>, u64) {
        let crate::service::Leadership { store, epoch, .. } = node.driver.require_primary().unwrap();
        let mut checker = RangeChecker::prepare(store, epoch, &commit(ranges, WriteId::default())).unwrap();
        between.await;
        let checked = store.transact(WriteId::default(), epoch, |newest| {
            checker.begin(newest);
            match ranges.iter().map(|range| checker.holds(newest, range)).find(|holds| !matches!(holds, Ok(true))) {
                Some(Err(Abort::Store(e))) => Err(e),
                Some(Err(Abort::Refused(failure))) => Ok((None::<Batch>, Err(failure))),
                failed => Ok((None, Ok(failed.is_none()))),
            }
        });
        (checked.unwrap().result, STEPS_MAX + steps_for(checker.bytes) - checker.steps_left)
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_finished_jobs_of_a_queue_cost_no_steps_and_hide_no_new_job() {
        let node = TestService::start().await;
        let job = |n: u32| format!("job/{n:06}");
        let finish = async |numbers: std::ops::Range<u32>| {
            let jobs = Vec::from_iter(numbers.map(job));
            written(&node, jobs.iter().map(|job| Operation::Delete(job.as_bytes()))).await
        };
        written(&node, [Operation::Put(job(3000).as_bytes(), b"", None)]).await;
        for (put, holds) in
            [("other", true), ("job/", false), ("job/000007", false), ("job/005000", false), ("job0", true)]
        {
            finish(0..3000).await;
            let lsn = finish(3001..6000).await;
            let ranges = [range("job/", "job/003000\0", lsn, 1), range("job/", "job0", lsn, 1)];
            let (held, steps) =
                check(&node, &ranges, written(&node, [Operation::Put(put.as_bytes(), b"", None)])).await;
            assert!(held == Ok(holds) && steps < 2500, "{put}: {held:?} after {steps} steps");
            written(&node, [Operation::Delete(put.as_bytes())]).await;
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn many_short_gaps_refuse_a_write_only_until_they_are_compacted() {
        let node = TestService::start().await;
        let jobs = Vec::from_iter((0..500).map(|n| format!("job/{n}")));
        let ranges = vec![range("job/", "job0", written(&node, [Operation::Delete(b"a")]).await, 0); RANGES_MAX];
        // Otherwise, the search for gaps could already cause the compaction.
        let deletes = written(&node, jobs.iter().map(|job| Operation::Delete(job.as_bytes())));
        let failure = check(&node, &ranges, deletes).await.0.unwrap_err();
        assert_eq!((failure.code, failure.class), (Code::Overloaded, RetryClass::NotExecuted));
        soon("a compaction", async { while refusal(&node, &ranges).await.is_some() {} }).await;
    }
}
