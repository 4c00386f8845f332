//! Compares what was read back with the ledger, and puts every write into one class. These are pure
//! functions. A value is correct only if it equals, byte for byte, what a recorded write put under
//! that key.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use serde::Serialize;

use super::ledger::{Attempt, Change, Reply, fnv};
use super::workload::{content, writer_of};

/// A value that was read back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Found {
    pub(super) value: Vec<u8>,
    /// LSN of the write, as reported by the system.
    pub(super) version: u64,
}

/// All keys that were read back.
pub(super) type Contents = BTreeMap<String, Found>;

/// The state to compare with.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Expected {
    pub(super) seed: u64,
    /// The last LSN of the state. Later writes must be absent. `None` means that all writes count.
    pub(super) upto: Option<u64>,
    /// Last epoch before the fault. The prefix rule applies to writes up to this epoch.
    pub(super) epoch_before: u64,
}

/// Number of keys and writes in each class.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Counts {
    /// Acknowledged writes that are visible and complete.
    pub(super) present: u64,
    /// Acknowledged writes that later writes have replaced.
    pub(super) superseded: u64,
    /// Acknowledged writes that are missing.
    pub lost: u64,
    /// Keys that exist although their delete was acknowledged.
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

/// The result of a comparison.
#[derive(Clone, Debug, Default)]
pub(super) struct Comparison {
    pub(super) counts: Counts,
    /// IDs of the lost writes.
    pub(super) lost: BTreeSet<u64>,
    /// Lowest LSN of a lost write.
    pub(super) first_lost_lsn: Option<u64>,
    /// Writes after the first lost one that are visible. They break the prefix rule.
    pub(super) holes: u64,
    /// The first findings as text.
    pub(super) findings: Vec<String>,
}

impl Comparison {
    /// The prefix rule: if a write is lost, all later writes are lost too.
    pub(super) const fn prefix_rule_holds(&self) -> bool {
        self.holes == 0 && self.counts.torn == 0
    }

    fn add_finding(&mut self, text: impl FnOnce() -> String) {
        if self.findings.len() < 20 {
            self.findings.push(text());
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Present,
    Superseded,
    Lost,
}

/// All changes to a key.
#[derive(Debug, Default)]
struct History {
    /// For each LSN, the hash of the value that was put, or `None` for a delete.
    acked: BTreeMap<u64, Option<u64>>,
    unknown_deletes: bool,
}

struct Comparer<'a> {
    expected: Expected,
    attempts: BTreeMap<u64, &'a Attempt>,
    histories: BTreeMap<&'a str, History>,
    found: &'a Contents,
    out: Comparison,
}

/// Compares the keys that were read back with the ledger.
pub(super) fn compare(attempts: &[Attempt], found: &Contents, expected: Expected) -> Comparison {
    let mut comparer = Comparer {
        expected,
        attempts: attempts.iter().map(|a| (a.id, a)).collect(),
        histories: BTreeMap::new(),
        found,
        out: Comparison::default(),
    };
    comparer.build_histories(attempts);
    for (key, f) in found {
        comparer.value(key, f);
    }
    for attempt in attempts {
        comparer.attempt(attempt);
    }
    comparer.prefix(attempts);
    comparer.out
}

impl<'a> Comparer<'a> {
    /// Returns the LSN of an acknowledged write, if it belongs to the expected state.
    fn counts(&self, a: &Attempt) -> Option<u64> {
        a.acked().map(|(_, lsn)| lsn).filter(|lsn| self.expected.upto.is_none_or(|upto| *lsn <= upto))
    }

    fn build_histories(&mut self, attempts: &'a [Attempt]) {
        let keys: BTreeSet<&'a str> = attempts.iter().flat_map(|a| &a.changes).filter_map(key_of).collect();
        for a in attempts {
            let lsn = self.counts(a);
            let unknown = matches!(a.reply, Reply::Unknown { .. });
            for change in &a.changes {
                let touched: Vec<&'a str> = match change {
                    Change::Put { key, .. } | Change::Delete { key } => vec![key],
                    Change::DeleteRange { start, end } => keys.range(start.as_str()..end.as_str()).copied().collect(),
                };
                let put = if let Change::Put { hash, .. } = change { Some(*hash) } else { None };
                for key in touched {
                    let history = self.histories.entry(key).or_default();
                    if let Some(lsn) = lsn {
                        history.acked.insert(lsn, put);
                    } else if unknown && put.is_none() {
                        history.unknown_deletes = true;
                    }
                }
            }
        }
    }

    /// Checks whether a recorded write put this value there, at the acknowledged LSN.
    fn value(&mut self, key: &str, f: &Found) {
        let Some(history) = self.histories.get(key) else {
            self.out.counts.phantom += 1;
            return self.out.add_finding(|| format!("{key}: nobody wrote this key"));
        };
        let last_delete = history.acked.iter().next_back().filter(|(_, put)| put.is_none()).map(|(lsn, _)| *lsn);
        // A later write may have put the value of an earlier one back.
        let put_back = || history.acked.get(&f.version).is_some_and(|put| *put == Some(fnv(&f.value)));
        let writer = writer_of(&f.value).and_then(|id| self.attempts.get(&id).copied());
        let wrote = writer.filter(|a| a.changes.iter().any(|c| matches!(c, Change::Put { key: k, .. } if k == key)));
        let Some(writer) = wrote.filter(|a| content(self.expected.seed, a.id, key) == f.value) else {
            self.out.counts.wrong += 1;
            return self.out.add_finding(|| format!("{key}: no recorded write put this value there"));
        };
        match &writer.reply {
            Reply::Refused { code } => {
                self.out.counts.phantom += 1;
                return self
                    .out
                    .add_finding(|| format!("{key}: write {} was refused ({code}), but it happened", writer.id));
            }
            Reply::Acked { lsn, .. } if self.expected.upto.is_some_and(|upto| *lsn > upto) => {
                self.out.counts.phantom += 1;
                return self.out.add_finding(|| format!("{key}: written at LSN {lsn}, after the target"));
            }
            Reply::Acked { lsn, .. } if *lsn != f.version && !put_back() => {
                self.out.counts.wrong += 1;
                return self.out.add_finding(|| format!("{key}: acknowledged at LSN {lsn}, found at {}", f.version));
            }
            Reply::Acked { .. } | Reply::Unknown { .. } => {}
        }
        if let Some(lsn) = last_delete.filter(|lsn| f.version < *lsn) {
            self.out.counts.resurrected += 1;
            self.out.add_finding(|| format!("{key}: deleted at LSN {lsn}, but it exists (version {})", f.version));
        }
    }

    fn states(&self, lsn: u64, change: &Change) -> Vec<State> {
        let keys: Vec<&str> = match change {
            Change::Put { key, .. } | Change::Delete { key } => vec![key],
            Change::DeleteRange { start, end } => {
                let range = (Bound::Included(start.as_str()), Bound::Excluded(end.as_str()));
                self.histories.range::<str, _>(range).map(|(k, _)| *k).collect()
            }
        };
        let puts = matches!(change, Change::Put { .. });
        keys.into_iter().map(|key| self.state(key, lsn, puts)).collect()
    }

    /// Returns the state of an acknowledged change to a key.
    fn state(&self, key: &str, lsn: u64, puts: bool) -> State {
        let history = self.histories.get(key);
        let above = (Bound::Excluded(lsn), Bound::Unbounded);
        let later = |deletes_only: bool| {
            history.is_some_and(|h| h.acked.range(above).any(|(_, put)| !(deletes_only && put.is_some())))
        };
        match self.found.get(key) {
            Some(f) if f.version == lsn && puts => State::Present,
            Some(f) if f.version > lsn => State::Superseded,
            Some(_) => State::Lost,
            None if puts => {
                let excused = later(true) || history.is_some_and(|h| h.unknown_deletes);
                if excused { State::Superseded } else { State::Lost }
            }
            // A missing key only proves the delete if nothing was put there later.
            None if later(false) => State::Superseded,
            None => State::Present,
        }
    }

    /// Whether a put of this write is visible. Deletes do not count: a missing key looks the same
    /// if the delete never happened.
    fn put_seen(&self, a: &Attempt, lsn: u64) -> bool {
        let puts = a.changes.iter().filter(|c| matches!(c, Change::Put { .. }));
        puts.flat_map(|c| self.states(lsn, c)).any(|s| s == State::Present)
    }

    fn attempt(&mut self, a: &'a Attempt) {
        match a.reply {
            Reply::Refused { .. } => {}
            Reply::Unknown { .. } => self.unknown(a),
            Reply::Acked { lsn, .. } if self.counts(a).is_some() => {
                let states: Vec<State> = a.changes.iter().flat_map(|c| self.states(lsn, c)).collect();
                if states.contains(&State::Lost) {
                    self.out.counts.lost += 1;
                    self.out.lost.insert(a.id);
                    self.out.first_lost_lsn = Some(self.out.first_lost_lsn.map_or(lsn, |f| f.min(lsn)));
                    self.out.add_finding(|| format!("write {} acknowledged at LSN {lsn} is lost: {}", a.id, names(a)));
                    if self.put_seen(a, lsn) {
                        self.torn(a);
                    }
                } else if states.contains(&State::Present) {
                    self.out.counts.present += 1;
                } else {
                    self.out.counts.superseded += 1;
                }
            }
            // After the target: must be absent, which `value` checks.
            Reply::Acked { .. } => {}
        }
    }

    fn unknown(&mut self, a: &'a Attempt) {
        let puts = a.changes.iter().filter_map(|c| match c {
            Change::Put { key, .. } => Some(key.as_str()),
            Change::Delete { .. } | Change::DeleteRange { .. } => None,
        });
        let mut visible = 0;
        let mut missing = 0;
        for key in puts {
            let history = self.histories.get(key);
            // Another write may have replaced it.
            let covered = history.is_some_and(|h| !h.acked.is_empty() || h.unknown_deletes);
            match self.found.get(key) {
                Some(f) if writer_of(&f.value) == Some(a.id) => visible += 1,
                _ if covered => {}
                _ => missing += 1,
            }
        }
        if visible > 0 && missing > 0 {
            self.torn(a);
        }
        if visible > 0 {
            self.out.counts.unknown_landed += 1;
        } else {
            self.out.counts.unknown_absent += 1;
        }
    }

    fn torn(&mut self, a: &Attempt) {
        self.out.counts.torn += 1;
        self.out.add_finding(|| format!("write {} is incomplete: only a part of {} is visible", a.id, names(a)));
    }

    /// Checks the prefix rule: no write of the same history after the first lost one may be visible.
    fn prefix(&mut self, attempts: &'a [Attempt]) {
        let Some(first) = self.out.first_lost_lsn else { return };
        for a in attempts {
            let Some((epoch, lsn)) = a.acked() else { continue };
            if epoch > self.expected.epoch_before || lsn <= first || self.counts(a).is_none() {
                continue;
            }
            if self.put_seen(a, lsn) {
                self.out.holes += 1;
                self.out.add_finding(|| format!("LSN {first} is lost, but the later LSN {lsn} is not"));
            }
        }
    }
}

/// Returns the key of a change, unless it is a range.
pub(super) fn key_of(change: &Change) -> Option<&str> {
    match change {
        Change::Put { key, .. } | Change::Delete { key } => Some(key),
        Change::DeleteRange { .. } => None,
    }
}

fn names(a: &Attempt) -> String {
    let one = |c: &Change| match c {
        Change::Put { key, .. } => key.clone(),
        Change::Delete { key } => format!("delete {key}"),
        Change::DeleteRange { start, end } => format!("delete {start}..{end}"),
    };
    a.changes.iter().take(3).map(one).collect::<Vec<_>>().join(", ")
}

/// The loss in writes, seconds and bytes.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub(crate) struct Rpo {
    pub(crate) writes: u64,
    /// Time from the acknowledgement of the first lost write to the next fault; 0 if nothing is lost.
    pub(crate) seconds: f64,
    pub(super) bytes: u64,
    pub(super) first_lost_lsn: Option<u64>,
    pub(super) last_lost_lsn: Option<u64>,
    /// Lost writes that were sent after that fault, so the recovered system had acknowledged them.
    pub(crate) after_fault: u64,
}

/// Returns the loss of a comparison.
pub(super) fn rpo(attempts: &[Attempt], c: &Comparison, faults_us: &[u64]) -> Rpo {
    let lost = || attempts.iter().filter(|a| c.lost.contains(&a.id));
    let first_us = lost().map(|a| a.replied_us).min();
    let next = faults_us.iter().find(|f| first_us.is_none_or(|first| first <= **f)).or(faults_us.last());
    let fault_us = next.copied().unwrap_or(u64::MAX);
    Rpo {
        writes: c.counts.lost,
        seconds: fault_us.saturating_sub(first_us.unwrap_or(fault_us)) as f64 / 1e6,
        bytes: lost().map(Attempt::bytes).sum(),
        first_lost_lsn: c.first_lost_lsn,
        last_lost_lsn: lost().filter_map(|a| a.acked().map(|(_, lsn)| lsn)).max(),
        after_fault: lost().filter(|a| a.sent_us > fault_us).count() as u64,
    }
}

#[cfg(test)]
mod tests;
