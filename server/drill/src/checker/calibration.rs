//! Calibrates the checker. A map executes the real plans of the load, except for some writes. The checker must name exactly those.

use std::ops::Range;

use super::*;
use crate::ledger::Ledger;
use crate::measure::Clock;
use crate::workload::{Workload, content};

const SEED: u64 = 1;
const WRITES: u64 = 2000;

/// The writes of a load, and the values that each one puts.
struct Script {
    attempts: Vec<Attempt>,
    values: Vec<Vec<Vec<u8>>>,
}

impl Script {
    fn new() -> Self {
        println!("seed {SEED}");
        let dir = tempfile::tempdir().unwrap();
        let work = Workload::new(Clock::start(), Ledger::create(&dir.path().join("ledger")).unwrap(), SEED, 0);
        let write = |id| {
            let plan = work.plan(id);
            work.acknowledged(id, &plan);
            let changes = work.build(id, &plan).changes;
            let value = |change: &KeyChange| match change {
                KeyChange::Put { key, bytes: 1.., .. } => content(SEED, id, key),
                _ => Vec::new(),
            };
            let values = changes.iter().map(value).collect();
            let reply = Reply::Unknown { code: String::new() };
            (Attempt { id, sent_us: id, replied_us: id, changes, reply }, values)
        };
        let (attempts, values) = (1..=WRITES).map(write).unzip();
        Self { attempts, values }
    }

    /// Acknowledges all writes, and executes those that are not dropped. After a failover, their LSNs are used again.
    fn check(&mut self, dropped: Range<u64>, fails_over: bool) -> CheckResult {
        let mut map = FoundKeys::new();
        for (a, values) in self.attempts.iter_mut().zip(&self.values) {
            let is_new = fails_over && a.id >= dropped.end;
            let (epoch, lsn) = if is_new { (2, a.id - dropped.end + dropped.start) } else { (1, a.id) };
            a.reply = Reply::Acked { epoch, lsn, level: String::new(), commit_ts_us: 0 };
            for (change, value) in a.changes.iter().zip(values).filter(|_| !dropped.contains(&a.id)) {
                match change {
                    KeyChange::Put { key, .. } => {
                        map.insert(key.clone(), FoundValue { value: value.clone(), version: lsn })
                    }
                    KeyChange::Delete { key } => map.remove(key),
                    KeyChange::DeleteRange { .. } => panic!("no client of the load does this"),
                };
            }
        }
        let compared = compare(&self.attempts, &[], &map, ExpectedState { upto: None, epoch_before: 1 });
        assert_eq!(compared.lost, dropped.clone().collect(), "{dropped:?} were dropped");
        let lost = dropped.end - dropped.start;
        let present = compared.counts.present;
        assert_eq!(compared.counts, Counts { lost, present, superseded: WRITES - lost - present, ..Counts::default() });
        compared
    }
}

#[tokio::test]
async fn each_dropped_write_is_named() {
    let mut script = Script::new();
    for id in 1..=WRITES {
        assert_eq!(script.check(id..id + 1, false).holes, WRITES - id);
    }
}

#[tokio::test]
async fn a_dropped_tail_is_named_although_more_load_follows() {
    let mut script = Script::new();
    for (start, length) in [1, 700, 1601].into_iter().flat_map(|start| [400, 37, 1, 0].map(|length| (start, length))) {
        assert!(script.check(start..start + length, true).prefix_rule_holds());
    }
}
