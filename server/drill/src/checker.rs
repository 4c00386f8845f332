//! Compares what was read back with the ledger, in pure functions.
//!
//! Each write puts a key of its own, its *receipt*, which nothing overwrites or deletes. So the receipts show which writes a
//! cluster has, and in which order. A replay of those writes decides what every key must be.

pub(crate) mod undo;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, Range};

use mainstay_status::format::plural::counted;
use serde::Serialize;

use super::ledger::{Attempt, KeyChange, Reply, fnv};
use super::workload::{HOT_KEYS, HotKeyRead, hot_key, receipt_key, writer_of};

const FINDINGS_MAX: usize = 20;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct FoundValue {
    pub(super) value: Vec<u8>,
    /// LSN of the write, as reported by the system.
    pub(super) version: u64,
}

pub(super) type FoundKeys = BTreeMap<String, FoundValue>;

/// Limits the writes that the checker expects to find.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ExpectedState {
    /// The last LSN of the state. Later writes must be absent. `None` means that all writes count.
    pub(super) upto: Option<u64>,
    /// Last epoch before the fault. The prefix rule applies to all epochs up to this one together, and to each later one alone.
    pub(super) epoch_before: u64,
}

/// Number of keys and writes in each class.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Counts {
    /// Acknowledged writes that are visible and complete.
    pub(super) present: u64,
    /// Acknowledged writes that later writes have replaced.
    pub(super) superseded: u64,
    /// Acknowledged writes whose receipt or data is missing.
    pub lost: u64,
    /// Keys that exist although the cluster has the receipt of their delete.
    pub(super) resurrected: u64,
    /// Keys that nobody wrote, or whose write was refused or came after the target.
    pub(super) phantom: u64,
    /// Writes that are only partly visible.
    pub(super) torn: u64,
    /// Values that differ from what was written, or have the wrong LSN.
    pub(super) wrong: u64,
    /// Writes of unknown outcome that happened. This is not an error.
    pub(super) unknown_landed: u64,
    /// Writes of unknown outcome that did not happen. This is not an error.
    pub(super) unknown_absent: u64,
}

/// The result of comparing a cluster's keys and reads with the ledger.
#[derive(Clone, Debug, Default)]
pub struct CheckResult {
    pub counts: Counts,
    /// IDs of the lost writes.
    pub lost: BTreeSet<u64>,
    /// Lowest LSN of a lost write.
    pub(super) first_lost_lsn: Option<u64>,
    /// Writes after the first lost one that are visible. They break the prefix rule.
    pub(super) holes: u64,
    /// Reads that missed a write which was acknowledged before they began, and is not lost.
    pub(super) stale_reads: u64,
    /// The first findings as text.
    pub(super) findings: Vec<String>,
}

impl CheckResult {
    /// Whether the prefix rule holds: if a write is lost, all later writes are lost too.
    pub(super) const fn prefix_rule_holds(&self) -> bool {
        self.holes == 0 && self.counts.torn == 0
    }

    fn add_finding(&mut self, text: impl FnOnce() -> String) {
        if self.findings.len() < FINDINGS_MAX {
            self.findings.push(text());
        }
    }
}

/// The last change to a key, among the writes that have a receipt.
#[derive(Clone, Copy)]
struct LastChange {
    /// The position of the write in the ledger.
    write: usize,
    lsn: u64,
    /// The hash of the value, or `None` for a delete.
    hash: Option<u64>,
}

/// What the keys that were read back show of one write.
#[derive(Clone, Copy, Default)]
struct Evidence {
    receipt_lsn: Option<u64>,
    /// Whether a key other than the receipt is as this write has left it.
    is_visible: bool,
    /// Whether the write's receipt exists without its data, or its data without its receipt.
    is_torn: bool,
}

/// A write of the ledger, and what the data shows of it.
struct CheckedWrite<'a> {
    attempt: &'a Attempt,
    evidence: Evidence,
}

struct Comparer<'a> {
    expected: ExpectedState,
    writes: Vec<CheckedWrite<'a>>,
    out: CheckResult,
}

/// Compares the reads of the load, and the keys that were read back, with the ledger. `attempts` are in the order of their IDs.
pub(super) fn compare(
    attempts: &[Attempt],
    reads: &[HotKeyRead],
    found: &FoundKeys,
    expected: ExpectedState,
) -> CheckResult {
    compare_except(attempts, reads, found, expected, &BTreeSet::new())
}

/// Compares like [`compare`], but leaves out the keys that another check has judged.
pub(super) fn compare_except(
    attempts: &[Attempt],
    reads: &[HotKeyRead],
    found: &FoundKeys,
    expected: ExpectedState,
    judged: &BTreeSet<String>,
) -> CheckResult {
    debug_assert!(attempts.is_sorted_by_key(|a| a.id));
    let receipt_lsn = |a: &Attempt| found.get(&receipt_key(a.id)).map(|receipt| receipt.version);
    let writes = attempts.iter().map(|attempt| CheckedWrite {
        attempt,
        evidence: Evidence { receipt_lsn: receipt_lsn(attempt), ..Evidence::default() },
    });
    let mut comparer = Comparer { expected, writes: writes.collect(), out: CheckResult::default() };
    let mut found = found.iter().filter(|(key, _)| !judged.contains(*key)).peekable();
    for (key, last) in comparer.replay().into_iter().filter(|(key, _)| !judged.contains(*key)) {
        while let Some((other, value)) = found.next_if(|(other, _)| other.as_str() < key) {
            comparer.check_stray_value(other, value);
        }
        comparer.check_key(key, last, found.next_if(|(other, _)| *other == key).map(|(_, value)| value));
    }
    found.for_each(|(key, value)| comparer.check_stray_value(key, value));
    comparer.classify_writes();
    comparer.check_prefix_rule();
    comparer.check_reads(reads);
    comparer.out
}

/// Checks only the reads, for a cluster whose keys cannot be read back. No loss excuses a stale read then.
pub(super) fn compare_reads(attempts: &[Attempt], reads: &[HotKeyRead]) -> CheckResult {
    let writes = attempts.iter().map(|attempt| CheckedWrite { attempt, evidence: Evidence::default() }).collect();
    let mut comparer = Comparer { expected: ExpectedState::default(), writes, out: CheckResult::default() };
    comparer.check_reads(reads);
    comparer.out
}

impl ExpectedState {
    /// Returns why a write that was found at `lsn` must not exist, or `None` if it may.
    fn forbids(self, a: &Attempt, lsn: u64) -> Option<String> {
        if let Reply::Refused { code } = &a.reply {
            return Some(format!("write {} was refused ({code}), but it happened", a.id));
        }
        (!self.includes(lsn)).then(|| format!("write {} is at LSN {lsn}, after the target", a.id))
    }

    fn includes(self, lsn: u64) -> bool {
        self.upto.is_none_or(|upto| lsn <= upto)
    }
}

impl<'a> Comparer<'a> {
    /// Applies the writes that have a receipt, in the order of the log.
    fn replay(&self) -> BTreeMap<&'a str, LastChange> {
        let mut log: Vec<_> = self
            .writes
            .iter()
            .enumerate()
            .filter_map(|(write, checked)| checked.evidence.receipt_lsn.map(|lsn| (lsn, write, checked.attempt)))
            .collect();
        log.sort_by_key(|(lsn, ..)| *lsn);
        let mut state = BTreeMap::new();
        for (lsn, write, attempt) in log {
            let delete = LastChange { write, lsn, hash: None };
            for change in &attempt.changes {
                match change {
                    KeyChange::Put { key, hash, .. } => {
                        _ = state.insert(&**key, LastChange { hash: Some(*hash), ..delete })
                    }
                    KeyChange::Delete { key } => _ = state.insert(key, delete),
                    KeyChange::DeleteRange { start, end } => {
                        let range = (Bound::Included(start.as_str()), Bound::Excluded(end.as_str()));
                        state.range_mut::<str, _>(range).for_each(|(_, last)| *last = delete);
                    }
                }
            }
        }
        state
    }

    fn check_key(&mut self, key: &str, last: LastChange, found: Option<&FoundValue>) {
        let Some(CheckedWrite { evidence, .. }) = self.writes.get_mut(last.write) else { return };
        match (last.hash, found) {
            (None, None) => evidence.is_visible = true,
            (None, Some(f)) if f.version < last.lsn => {
                self.out.counts.resurrected += 1;
                self.out
                    .add_finding(|| format!("{key}: deleted at LSN {}, but version {} exists", last.lsn, f.version));
            }
            // Only receipts are empty.
            (Some(hash), Some(f)) if f.version == last.lsn && fnv(&f.value) == hash => {
                evidence.is_visible |= !f.value.is_empty();
            }
            (_, Some(f)) if f.version >= last.lsn => {
                if !self.find_writer_without_receipt(key, f) {
                    self.out.counts.wrong += 1;
                    self.out
                        .add_finding(|| format!("{key}: no recorded write put this value there at LSN {}", f.version));
                }
            }
            // The key is missing, or has an older value.
            _ => evidence.is_torn = true,
        }
    }

    /// Checks a key that no write with a receipt has touched.
    fn check_stray_value(&mut self, key: &str, found: &FoundValue) {
        if !self.find_writer_without_receipt(key, found) {
            self.out.counts.phantom += 1;
            self.out.add_finding(|| format!("{key}: nobody wrote this key"));
        }
    }

    /// Returns whether a write without a receipt has put this value, and marks that write as torn.
    fn find_writer_without_receipt(&mut self, key: &str, found: &FoundValue) -> bool {
        let at =
            writer_of(&found.value).and_then(|id| self.writes.binary_search_by_key(&id, |write| write.attempt.id).ok());
        let Some(CheckedWrite { attempt, evidence }) = at.and_then(|at| self.writes.get_mut(at)) else { return false };
        let is_writer = evidence.receipt_lsn.is_none() && attempt.changes.contains(&KeyChange::put(key, &found.value));
        evidence.is_torn |= is_writer;
        is_writer
    }

    fn classify_writes(&mut self) {
        let out = &mut self.out;
        for &CheckedWrite { attempt: a, evidence } in &self.writes {
            let Evidence { receipt_lsn, is_visible, is_torn } = evidence;
            if is_torn {
                out.counts.torn += 1;
                out.add_finding(|| format!("write {} is incomplete: only a part of {} is visible", a.id, names(a)));
            }
            if let Some(why) = receipt_lsn.and_then(|lsn| self.expected.forbids(a, lsn)) {
                out.counts.phantom += 1;
                out.add_finding(|| why);
                continue;
            }
            match (&a.reply, receipt_lsn) {
                (Reply::Refused { .. }, _) => {}
                (Reply::Unknown { .. }, Some(_)) => out.counts.unknown_landed += 1,
                (Reply::Unknown { .. }, None) => out.counts.unknown_absent += 1,
                (Reply::Acked { lsn, .. }, Some(at)) if at != *lsn => {
                    out.counts.wrong += 1;
                    out.add_finding(|| format!("write {}: acknowledged at LSN {lsn}, found at {at}", a.id));
                }
                (Reply::Acked { lsn, .. }, _) if !self.expected.includes(*lsn) => {}
                (Reply::Acked { lsn, .. }, _) if receipt_lsn.is_none() || is_torn => {
                    out.counts.lost += 1;
                    out.lost.insert(a.id);
                    out.first_lost_lsn = Some(out.first_lost_lsn.map_or(*lsn, |first| first.min(*lsn)));
                    out.add_finding(|| format!("write {} acknowledged at LSN {lsn} is lost: {}", a.id, names(a)));
                }
                (Reply::Acked { .. }, _) if is_visible => out.counts.present += 1,
                (Reply::Acked { .. }, _) => out.counts.superseded += 1,
            }
        }
    }

    /// Counts the writes that have survived although an earlier one of the same history is lost.
    fn check_prefix_rule(&mut self) {
        let position = |a: &Attempt| a.acked().map(|at| (at.epoch.max(self.expected.epoch_before), at.lsn, a.id));
        let mut log: Vec<_> = self.writes.iter().filter_map(|write| position(write.attempt)).collect();
        log.retain(|(_, lsn, _)| self.expected.includes(*lsn));
        log.sort_unstable();
        for history in log.chunk_by(|(epoch, ..), (next_epoch, ..)| epoch == next_epoch) {
            let mut first_lost = None;
            for (_, lsn, id) in history {
                if self.out.lost.contains(id) {
                    first_lost.get_or_insert(lsn);
                } else if let Some(first) = first_lost {
                    self.out.holes += 1;
                    self.out.add_finding(|| format!("LSN {first} is lost, but the later LSN {lsn} is not"));
                }
            }
        }
    }

    /// Counts the stale reads. A read may miss a lost write, because that counts as a loss already.
    fn check_reads(&mut self, reads: &[HotKeyRead]) {
        let mut reads: Vec<_> = reads.iter().collect();
        reads.sort_by_key(|read| read.sent_us);
        let mut writes: Vec<_> =
            self.writes.iter().map(|write| write.attempt).filter(|a| !self.out.lost.contains(&a.id)).collect();
        writes.sort_by_key(|a| a.replied_us);
        let mut writes = writes.into_iter().filter_map(|a| a.acked().map(|at| (a, at.lsn))).peekable();
        let mut newest: BTreeMap<String, u64> = (0..HOT_KEYS).map(|n| (hot_key(n), 0)).collect();
        for read in reads {
            while let Some((a, lsn)) = writes.next_if(|(a, _)| a.replied_us < read.sent_us) {
                for key in a.changes.iter().filter_map(key_of) {
                    newest.get_mut(key).into_iter().for_each(|newest| *newest = lsn.max(*newest));
                }
            }
            if let Some(((key, lsn), seen)) = newest.iter().zip(&read.versions).find(|((_, lsn), seen)| seen < lsn) {
                let at_s = read.sent_us as f64 / 1e6;
                self.out.stale_reads += 1;
                self.out.add_finding(|| {
                    format!("a read sent at {at_s:.3} s shows {key} of LSN {seen}; LSN {lsn} was acknowledged before")
                });
            }
        }
    }
}

pub(super) fn key_of(change: &KeyChange) -> Option<&str> {
    match change {
        KeyChange::Put { key, .. } | KeyChange::Delete { key } => Some(key),
        KeyChange::DeleteRange { .. } => None,
    }
}

fn names(a: &Attempt) -> String {
    let one = |c: &KeyChange| match c {
        KeyChange::Put { key, .. } => key.clone(),
        KeyChange::Delete { key } => format!("delete {key}"),
        KeyChange::DeleteRange { start, end } => format!("delete {start}..{end}"),
    };
    a.changes.iter().take(3).map(one).collect::<Vec<_>>().join(", ")
}

/// The loss in writes, seconds and bytes.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub(crate) struct MeasuredLoss {
    pub(crate) writes: u64,
    /// Time from the acknowledgement of the first lost write to the next fault; 0 if nothing is lost.
    pub(crate) seconds: f64,
    pub(super) bytes: u64,
    pub(super) first_lost_lsn: Option<u64>,
    pub(super) last_lost_lsn: Option<u64>,
    /// Lost writes that were sent after the fault, so the recovered system had acknowledged them.
    pub(crate) after_fault: u64,
    /// Whether no write of the load before the fault has survived, so that a longer load could have lost more.
    pub(crate) is_lower_bound: bool,
}

impl std::fmt::Display for MeasuredLoss {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.is_lower_bound {
            f.write_str("at least ")?;
        }
        let writes = counted(self.writes, "write");
        // A time that is rounded to zero would look like no loss.
        if self.seconds < 0.005 { f.write_str(&writes) } else { write!(f, "{:.2} s ({writes})", self.seconds) }
    }
}

/// Measures the loss that a check has found. `faults_us` are the times of the faults.
pub(super) fn measure_loss(attempts: &[Attempt], c: &CheckResult, faults_us: &[u64]) -> MeasuredLoss {
    let lost = || attempts.iter().filter(|a| c.lost.contains(&a.id));
    let first_us = lost().map(|a| a.replied_us).min();
    let next = faults_us.iter().find(|f| first_us.is_none_or(|first| first <= **f)).or(faults_us.last());
    let fault_us = next.copied().unwrap_or(u64::MAX);
    MeasuredLoss {
        writes: c.counts.lost,
        seconds: fault_us.saturating_sub(first_us.unwrap_or(fault_us)) as f64 / 1e6,
        bytes: lost().map(Attempt::bytes).sum(),
        first_lost_lsn: c.first_lost_lsn,
        last_lost_lsn: lost().filter_map(|a| a.acked().map(|at| at.lsn)).max(),
        after_fault: lost().filter(|a| a.sent_us > fault_us).count() as u64,
        is_lower_bound: false,
    }
}

/// Whether writes are lost, and none has survived that was sent and acknowledged within `time_us`.
pub(super) fn has_lost_all(attempts: &[Attempt], c: &CheckResult, time_us: Range<u64>) -> bool {
    let is_inside = |a: &&Attempt| a.acked().is_some() && a.sent_us >= time_us.start && a.replied_us < time_us.end;
    !c.lost.is_empty() && attempts.iter().filter(is_inside).all(|a| c.lost.contains(&a.id))
}

#[cfg(test)]
mod calibration;
#[cfg(test)]
mod tests;
