//! Executes the writes that read first: those with conditions, leases, rewrites or increments, and repeated ones.

use std::str;

use foldhash::{HashSet, HashSetExt};
use mainstay_engine::batch::{Batch, Condition, Keyspace};
use mainstay_engine::store::{Newest, Store};
use mainstay_engine::value::Value;
use mainstay_engine::{CommitTs, Epoch, Error, Lsn, Position, expiry};

use super::acknowledge::indeterminate_failure;
use super::ranges::RangeChecker;
use super::request::{Increment, OperationResults, Precondition};
use super::session::{self, AttemptKind};
use super::transaction::{decide_and_append, etcd_field};
use super::{EpochLsn, ExecutedWrite, RejectedWrite};
use crate::service::metadata::PortableMetadata;
use crate::service::stamps::{StampClock, StampState, add_part};
use crate::service::system_keys::SystemKey;
use crate::service::{Abort, Code, CurrentValue, Failure, RetryClass, Write, lease, lease_exists, put_next_version};

/// Maximum length of a value in a failure. gRPC sends it in a header, and headers must be short.
const CURRENT_VALUE_MAX: usize = 4096;
/// Approximate size of a rewrite in a batch without its key and value, in bytes.
const REWRITE_OVERHEAD: usize = 24;
/// First byte of the key in the system keyspace that has the [`OperationResults`] of a session's last write.
const RESULTS: u8 = SystemKey::Increments as u8;

/// What the transaction of a write has found.
struct Decision {
    /// The record of an earlier attempt. With one, the transaction appends nothing.
    earlier: Option<Position>,
    results: OperationResults,
}

/// Appends a write that reads first, unless an earlier attempt has appended it.
pub(super) fn append_as_transaction(
    stamps: &StampState,
    store: &Store,
    epoch: Epoch,
    write: &Write,
    attempt: AttemptKind,
) -> Result<ExecutedWrite, RejectedWrite> {
    let mut ranges = RangeChecker::prepare(store, epoch, write)?;
    let absent_at = rewritten_keys_absent_at(store, write);
    let done = decide_and_append(stamps, store, epoch, write.id, |newest, batch| {
        if attempt == AttemptKind::Unknown
            && let Some(position) = session::earlier_attempt(newest, write.id, write.unanswered)?
        {
            return Ok(Decision { earlier: Some(position), results: earlier_results(newest, write, &position)? });
        }
        check_conditions(newest, write, &mut ranges)?;
        // Linked clusters keep an increment apart from the number, so that concurrent increments add up.
        let clock = if write.increments.is_empty() { None } else { stamps.clock(store, epoch, newest)? };
        let results = execute(newest, write, absent_at, clock, store.session_expiry(newest.time()), batch)?;
        Ok(Decision { earlier: None, results })
    })?;
    let mut depends_on = Some(EpochLsn { epoch, lsn: done.depends_on });
    // The data may allow the write later, when a delayed attempt arrives. The lock of the session keeps that out until now.
    if write.unanswered > 0 && write.id.session != 0 && done.result.as_ref().is_err_and(Failure::depends_on_data) {
        let fence = store.append_as(session::fence(write.id, write.unanswered), epoch, &Batch::new(), &[]);
        let fence = fence.map_err(Failure::of_append)?;
        depends_on = Some(EpochLsn { epoch, lsn: fence.lsn });
    }
    let Decision { earlier, results } = done.result.map_err(|failure| RejectedWrite { failure, depends_on })?;
    let empty = || Failure::bad("the write contains no operation");
    let position = done.position.or(earlier).ok_or_else(empty)?;
    Ok(ExecutedWrite { position, results })
}

/// Returns an LSN at which no key that a write rewrites had a value, as is usual in an import. The transaction then needs no table
/// for them. Otherwise, it would run up to three times, and look up each key in each run.
fn rewritten_keys_absent_at(store: &Store, write: &Write) -> Option<Lsn> {
    if write.rewrites.is_empty() {
        return None;
    }
    let view = store.view();
    // Errors can be ignored here, because the transaction runs into them again.
    let is_absent = |key| matches!(view.get_with(Keyspace::USER, key, |_, _| ()), Ok(None));
    write.rewrites.iter().all(|rewrite| is_absent(write.rewritten(&rewrite.key))).then(|| view.lsn())
}

/// Refuses a write with the first of its conditions that is not met.
fn check_conditions(newest: &Newest, write: &Write, ranges: &mut RangeChecker) -> Result<(), Abort> {
    ranges.begin(newest);
    for (number, condition) in (0..).zip(&write.conditions) {
        match condition {
            Precondition::Key(condition) => match newest.check(std::slice::from_ref(condition)) {
                Err(Error::ConditionFailed(_)) => {
                    return Err(Abort::Refused(not_met(newest, number, condition)?));
                }
                other => other?,
            },
            Precondition::Range(range) if ranges.holds(newest, range)? => {}
            Precondition::Range(_) => {
                let current = CurrentValue { condition: number, version: Lsn::ZERO, value: None };
                return Err(Abort::Refused(condition_failed(current, "a scanned range has changed")));
            }
        }
    }
    Ok(())
}

/// Fills the batch of a write. Its results are stored until `expiry`.
fn execute(
    newest: &Newest,
    write: &Write,
    absent_at: Option<Lsn>,
    clock: Option<StampClock>,
    expiry: CommitTs,
    batch: &mut Batch,
) -> Result<OperationResults, Abort> {
    batch.clone_from(&write.batch);
    batch.reserve(write.rewrites.iter().map(|r| r.key.len() + r.value.len() + REWRITE_OVERHEAD).sum());
    let skipped = rewrite(newest, write, absent_at, batch)?;
    let sums = write.increments.iter().map(|Increment { key, by }| increment(newest, key, *by, clock, batch));
    let results = OperationResults { incremented: sums.collect::<Result<_, _>>()?, skipped };
    // A write needs a record for its acknowledgement, even if all its keys were skipped.
    if write.has_results() && (write.id.session != 0 || batch.is_empty()) {
        let numbers = results.incremented.iter().copied().chain(results.skipped.iter().map(|n| i64::from(*n)));
        let data: Vec<u8> = numbers.flat_map(i64::to_le_bytes).collect();
        batch.put_with(
            Keyspace::SYSTEM,
            &results_key(write.id.session),
            &Value { expiry: Some(expiry), metadata: &[], data: &data },
        )?;
    }
    Ok(results)
}

pub(super) fn results_key(session: u64) -> Vec<u8> {
    expiry::index_key(RESULTS, session, b"")
}

/// Returns the results that an earlier attempt of a write has stored at `position`.
fn earlier_results(newest: &Newest, write: &Write, position: &Position) -> Result<OperationResults, Abort> {
    // Renewed results have a higher LSN.
    let Some(found) = newest.get(Keyspace::SYSTEM, &results_key(write.id.session))?.filter(|f| f.lsn >= position.lsn)
    else {
        if write.increments.is_empty() {
            return Ok(OperationResults::default());
        }
        return Err(Abort::Refused(indeterminate_failure(position, "its results are not available")));
    };
    let mut numbers = Value::decode(&found.envelope)?.data.as_chunks().0.iter().map(|n| i64::from_le_bytes(*n));
    let incremented = numbers.by_ref().take(write.increments.len()).collect();
    Ok(OperationResults { incremented, skipped: numbers.filter_map(|n| u32::try_from(n).ok()).collect() })
}

/// Returns the failure for a condition that is not met, with the state of its key.
fn not_met(newest: &Newest, number: u32, condition: &Condition) -> Result<Failure, Error> {
    if condition.keyspace == Keyspace::SYSTEM {
        return Ok(lease::gone());
    }
    let read = |lsn, envelope: &[u8]| {
        Value::decode(envelope).map(|v| (lsn, (v.data.len() <= CURRENT_VALUE_MAX).then(|| v.data.to_vec())))
    };
    let found = newest.get_with(condition.keyspace, &condition.key, read)?.transpose()?;
    let text = match &found {
        Some((version, _)) => format!("the key has a value with version {version}"),
        None => "the key does not exist".to_owned(),
    };
    let (version, value) = found.unwrap_or_default();
    Ok(condition_failed(CurrentValue { condition: number, version, value }, &text))
}

fn condition_failed(current: CurrentValue, why: &str) -> Failure {
    let failure = Failure::new(Code::ConditionFailed, RetryClass::NeverRetry, format!("a condition is not met: {why}"));
    Failure { current: Some(Box::new(current)), ..failure }
}

/// Adds the rewrites of a write. Returns the numbers of those whose lease has ended.
fn rewrite(newest: &Newest, write: &Write, absent_at: Option<Lsn>, batch: &mut Batch) -> Result<Vec<u32>, Error> {
    let mut skipped = Vec::new();
    // Only the last rewrite of a key counts, so the key gets one new version.
    let mut seen = HashSet::with_capacity(write.rewrites.len());
    let mut is_last: Vec<bool> = write.rewrites.iter().rev().map(|r| seen.insert(write.rewritten(&r.key))).collect();
    is_last.reverse();
    for ((number, rewrite), is_last) in (0..).zip(&write.rewrites).zip(is_last) {
        let PortableMetadata { lease, fields } = &rewrite.metadata;
        if *lease != 0 && !lease_exists(newest.view(), *lease)? {
            skipped.push(number);
        } else if is_last {
            let key = write.rewritten(&rewrite.key);
            let value = Value { expiry: rewrite.expiry, metadata: fields, data: write.rewritten(&rewrite.value) };
            let is_new = absent_at.is_some_and(|lsn| newest.is_still_absent(lsn, Keyspace::USER, key));
            put_next_version(batch, key, value, if is_new { None } else { etcd_field(newest, key)? }, *lease)?;
        }
    }
    Ok(skipped)
}

/// Adds an increment as a put. Returns the new number. `clock` is set in a linked cluster.
fn increment(newest: &Newest, key: &[u8], by: i64, clock: Option<StampClock>, batch: &mut Batch) -> Result<i64, Abort> {
    let read = |envelope: &[u8]| -> Result<_, Abort> {
        let value = Value::decode(envelope)?;
        Ok((add(value.data, by).map_err(Abort::Refused)?, value.expiry, PortableMetadata::of(value.metadata)?.fields))
    };
    // An earlier operation of the same write may have changed the key.
    let found = match batch.iter().filter_map(|op| op.change_of(Keyspace::USER, key)).last() {
        Some(envelope) => envelope.map(read),
        None => newest.get_with(Keyspace::USER, key, |_, envelope| read(envelope))?,
    };
    let (sum, expiry, metadata) = found.transpose()?.unwrap_or((by, None, Vec::new()));
    if let Some(clock) = clock
        && add_part(clock, newest, key, by, batch)?
    {
        return Ok(sum);
    }
    expiry::put_value(batch, key, &Value { expiry, metadata: &metadata, data: sum.to_string().as_bytes() })?;
    Ok(sum)
}

fn add(number: &[u8], by: i64) -> Result<i64, Failure> {
    let Some(number) = str::from_utf8(number).ok().and_then(|text| text.parse::<i64>().ok()) else {
        let text = "the value is not a whole number of 64 bits, so it cannot be incremented";
        return Err(Failure::new(Code::NotANumber, RetryClass::NeverRetry, text));
    };
    number.checked_add(by).ok_or_else(|| {
        let text = "the result of the increment does not fit into 64 bits; the number was not changed";
        Failure::new(Code::NotANumber, RetryClass::NeverRetry, text)
    })
}
