//! Tests that each class of writes is recognized, and that the prefix rule and the reads are checked.

use super::*;
use crate::workload::content;

const SEED: u64 = 7;

fn put(id: u64, key: &str) -> KeyChange {
    KeyChange::put(key, &content(SEED, id, key))
}

fn delete(key: &str) -> KeyChange {
    KeyChange::Delete { key: key.to_owned() }
}

fn attempt(id: u64, mut changes: Vec<KeyChange>, reply: Reply) -> Attempt {
    changes.push(KeyChange::put(&receipt_key(id), b""));
    Attempt { id, sent_us: id * 1000, replied_us: id * 1000 + 500, changes, reply }
}

fn ack(epoch: u64, lsn: u64) -> Reply {
    Reply::Acked { epoch, lsn, level: "committed".into(), commit_ts_us: 0 }
}

/// Acknowledged in epoch 1, at the LSN `id`.
fn acked(id: u64, changes: Vec<KeyChange>) -> Attempt {
    attempt(id, changes, ack(1, id))
}

fn unknown(id: u64, changes: Vec<KeyChange>) -> Attempt {
    attempt(id, changes, Reply::Unknown { code: "BROKEN".into() })
}

fn insert(found: &mut FoundKeys, key: &str, id: u64, version: u64) {
    let value = if key == receipt_key(id) { Vec::new() } else { content(SEED, id, key) };
    found.insert(key.to_owned(), FoundValue { value, version });
}

fn execute(found: &mut FoundKeys, a: &Attempt, lsn: u64) {
    for change in &a.changes {
        match change {
            KeyChange::Put { key, .. } => insert(found, key, a.id, lsn),
            KeyChange::Delete { key } => _ = found.remove(key),
            KeyChange::DeleteRange { start, end } => found.retain(|key, _| !(start..end).contains(&key)),
        }
    }
}

/// Returns the data after these writes. One that was not acknowledged gets its ID as its LSN.
fn after<'a>(attempts: impl IntoIterator<Item = &'a Attempt>) -> FoundKeys {
    let mut found = FoundKeys::new();
    attempts.into_iter().for_each(|a| execute(&mut found, a, a.acked().map_or(a.id, |at| at.lsn)));
    found
}

fn evaluate(attempts: &[Attempt], found: &FoundKeys) -> CheckResult {
    compare(attempts, &[], found, ExpectedState { upto: None, epoch_before: 1 })
}

/// `k1` to `k9`, each from its own write.
fn nine() -> Vec<Attempt> {
    (1..10).map(|i| acked(i, vec![put(i, &format!("k{i}"))])).collect()
}

#[test]
fn complete_data_has_no_findings() {
    let attempts = nine();
    let c = evaluate(&attempts, &after(&attempts));
    assert_eq!(c.counts, Counts { present: 9, ..Counts::default() });
    assert!(c.prefix_rule_holds() && c.findings.is_empty());
    assert_eq!(measure_loss(&attempts, &c, &[100_000]), MeasuredLoss::default());
}

#[test]
fn only_a_loss_in_the_middle_breaks_the_prefix_rule() {
    let attempts = nine();
    let c = evaluate(&attempts, &after(&attempts[..7]));
    assert!(c.prefix_rule_holds());
    let r = measure_loss(&attempts, &c, &[20_000]);
    assert_eq!((r.writes, r.seconds, r.first_lost_lsn, r.last_lost_lsn), (2, 0.0115, Some(8), Some(9)));
    assert_eq!((r.bytes, r.after_fault), (attempts[7].bytes() + attempts[8].bytes(), 0));
    let c = evaluate(&attempts, &after(attempts[..7].iter().filter(|a| a.id != 3)));
    assert_eq!((c.counts.lost, c.first_lost_lsn, c.holes), (3, Some(3), 4));
    assert!(!c.prefix_rule_holds());
}

#[test]
fn a_loss_of_the_whole_load_is_noticed() {
    let attempts = nine();
    // The first two writes load the data set.
    let has_lost_load = |kept| has_lost_all(&attempts, &evaluate(&attempts, &after(&attempts[..kept])), 3000..20_000);
    assert_eq!([2, 3, 9].map(has_lost_load), [true, false, false]);
}

#[test]
fn writes_after_the_fault_are_counted_separately() {
    let mut attempts = nine();
    attempts.extend([20, 21].map(|id| attempt(id, vec![put(id, "n")], ack(2, id))));
    let without = |ids: &[u64]| after(attempts.iter().filter(|a| !ids.contains(&a.id)));
    let c = evaluate(&attempts, &without(&[9]));
    assert_eq!((c.counts.lost, c.holes, measure_loss(&attempts, &c, &[15_000]).after_fault), (1, 0, 0));
    let c = evaluate(&attempts, &without(&[9, 20]));
    assert_eq!((c.counts.lost, c.holes, measure_loss(&attempts, &c, &[15_000]).after_fault), (2, 1, 1));
    let c = compare(&attempts, &[], &without(&[9]), ExpectedState { upto: None, epoch_before: 2 });
    assert_eq!(c.holes, 2, "an epoch before the fault must not lose its end");
}

#[test]
fn an_older_value_is_a_loss_even_with_all_receipts() {
    let attempts = [1, 2, 3].map(|id| acked(id, vec![put(id, "hot")]));
    let mut found = after(&attempts);
    assert_eq!(evaluate(&attempts, &found).counts, Counts { present: 1, superseded: 2, ..Counts::default() });
    insert(&mut found, "hot", 2, 2);
    assert_eq!(evaluate(&attempts, &found).counts, Counts { lost: 1, torn: 1, superseded: 2, ..Counts::default() });
}

#[test]
fn a_key_is_resurrected_only_if_its_delete_is_not_lost() {
    let attempts = [acked(1, vec![put(1, "d")]), acked(2, vec![delete("d")])];
    let mut found = after(&attempts);
    assert_eq!(evaluate(&attempts, &found).counts, Counts { present: 1, superseded: 1, ..Counts::default() });
    insert(&mut found, "d", 1, 1);
    let c = evaluate(&attempts, &found);
    assert_eq!((c.counts.resurrected, c.counts.lost), (1, 0));
    assert_eq!(evaluate(&attempts, &after(&attempts[..1])).counts, Counts { present: 1, lost: 1, ..Counts::default() });
}

#[test]
fn an_unknown_write_must_be_complete_or_absent() {
    let attempts =
        [acked(1, vec![put(1, "a")]), unknown(2, vec![put(2, "x"), put(2, "y")]), unknown(3, vec![delete("a")])];
    let mut found = after(&attempts[..1]);
    assert_eq!(evaluate(&attempts, &found).counts, Counts { present: 1, unknown_absent: 2, ..Counts::default() });
    found.remove("a");
    assert_eq!(evaluate(&attempts, &found).counts.lost, 1, "the delete has no receipt");
    let mut found = after(&attempts);
    assert_eq!(evaluate(&attempts, &found).counts, Counts { superseded: 1, unknown_landed: 2, ..Counts::default() });
    found.remove("y");
    let c = evaluate(&attempts, &found);
    assert!(c.counts.torn == 1 && !c.prefix_rule_holds());
}

#[test]
fn an_unknown_write_does_not_excuse_the_loss_of_an_acknowledged_one() {
    let attempts = [unknown(1, vec![put(1, "hot")]), acked(5, vec![put(5, "hot")])];
    for (mut found, lost) in [(FoundKeys::new(), 1), (after(&attempts[1..]), 0)] {
        execute(&mut found, &attempts[0], 9);
        let counts = Counts { lost, superseded: 1 - lost, unknown_landed: 1, ..Counts::default() };
        assert_eq!(evaluate(&attempts, &found).counts, counts);
    }
}

#[test]
fn a_partial_batch_is_torn() {
    let attempts = [acked(1, vec![put(1, "a"), put(1, "b")])];
    for key in after(&attempts).keys() {
        let mut found = after(&attempts);
        found.remove(key);
        assert_eq!(evaluate(&attempts, &found).counts, Counts { lost: 1, torn: 1, ..Counts::default() }, "{key}");
    }
}

#[test]
fn unexpected_keys_and_values_are_found() {
    let refused = attempt(3, vec![put(3, "r")], Reply::Refused { code: "NOT_PRIMARY".into() });
    let attempts = [acked(1, vec![put(1, "a")]), acked(2, vec![put(2, "c")]), refused];
    let found = after(&attempts[..2]);
    assert_eq!(evaluate(&attempts, &found).counts, Counts { present: 2, ..Counts::default() });
    assert_eq!(evaluate(&attempts, &after(&attempts)).counts.phantom, 1, "it was refused");
    let with = |key: &str, value, version| {
        evaluate(
            &attempts,
            &found.clone().into_iter().chain([(key.to_owned(), FoundValue { value, version })]).collect(),
        )
        .counts
    };
    for key in ["b", "z", &receipt_key(4)] {
        assert_eq!(with(key, content(SEED, 1, key), 1).phantom, 1, "nobody wrote {key}");
    }
    assert_eq!(with("r", content(SEED, 3, "r"), 3).torn, 1, "a part of a refused write");
    assert_eq!(with("a", content(SEED, 2, "a"), 1).wrong, 1, "2 never wrote a");
    let mut flipped = content(SEED, 1, "a");
    *flipped.last_mut().unwrap() ^= 1;
    assert_eq!(with("a", flipped, 1).wrong, 1, "one bit");
    assert_eq!(with("a", content(SEED, 1, "a"), 2).wrong, 1, "not where it was acknowledged");
    let mut twice = found.clone();
    execute(&mut twice, &attempts[0], 5);
    assert_eq!(evaluate(&attempts, &twice).counts.wrong, 1, "it was executed again");
}

#[test]
fn a_restored_state_must_be_exact() {
    let mut attempts = nine();
    attempts.push(acked(10, vec![KeyChange::DeleteRange { start: "k1".into(), end: "k4".into() }]));
    attempts.push(unknown(11, vec![delete("k1")]));
    let at = |writes, upto| {
        compare(&attempts, &[], &after(&attempts[..writes]), ExpectedState { upto, epoch_before: 1 }).counts
    };
    assert_eq!(at(9, Some(9)), Counts { present: 9, unknown_absent: 1, ..Counts::default() });
    assert_eq!(at(10, None), Counts { present: 7, superseded: 3, unknown_absent: 1, ..Counts::default() });
    assert_eq!(at(8, Some(9)).lost, 1, "before the target");
    assert_eq!(at(11, Some(9)).phantom, 2, "deletes beyond the target");
}

#[test]
fn a_value_may_be_put_back_after_a_delete() {
    let mut attempts = nine();
    attempts.push(acked(10, vec![KeyChange::DeleteRange { start: "k1".into(), end: "k3".into() }]));
    // Both keys get their old values again, in one write.
    attempts.push(acked(11, vec![put(1, "k1"), put(2, "k2")]));
    let mut found = after(&attempts);
    assert_eq!(evaluate(&attempts, &found).counts.wrong, 2, "these are new values");
    insert(&mut found, "k1", 1, 11);
    insert(&mut found, "k2", 2, 11);
    assert_eq!(evaluate(&attempts, &found).findings, [""; 0]);
}

#[test]
fn a_read_is_stale_if_it_misses_an_earlier_write_that_is_not_lost() {
    let attempts = [1, 2, 3].map(|id| acked(id, vec![put(id, &hot_key(1))]));
    let stale = |survivors, sent_us, version| {
        let reads = [HotKeyRead { sent_us, versions: vec![0, version] }];
        compare(&attempts, &reads, &after(&attempts[..survivors]), ExpectedState::default()).stale_reads
    };
    assert_eq!([3, 2, 0].map(|version| stale(3, 4000, version)), [0, 1, 1]);
    assert_eq!([3, 2, 1].map(|version| stale(3, 3400, version)), [0, 0, 1], "write 3 is in flight");
    assert_eq!([2, 1].map(|version| stale(2, 4000, version)), [0, 1], "write 3 is lost");
    let without_data =
        compare_reads(&attempts, &[2, 3].map(|lsn| HotKeyRead { sent_us: 4000, versions: vec![0, lsn] }));
    assert_eq!((without_data.stale_reads, without_data.counts), (1, Counts::default()));
}

/// Returns writes to `t/` of which 3 and 8 are wrong, the mistake, and the data after a correct undo.
fn undone() -> (Vec<Attempt>, undo::Mistake, FoundKeys) {
    let range = KeyChange::DeleteRange { start: "t/r".into(), end: "t/s".into() };
    let attempts = vec![
        acked(1, ["t/corrupt", "t/gone", "t/logout", "t/later", "t/r1"].map(|key| put(1, key)).into()),
        acked(2, vec![put(2, "t/untouched"), put(2, "t/session")]),
        acked(3, vec![put(3, "t/corrupt"), put(3, "t/later"), put(3, "t/new"), delete("t/gone"), delete("t/logout")]),
        acked(4, vec![put(4, "t/r1"), put(4, "u/other")]),
        acked(5, vec![delete("t/session")]),
        acked(6, vec![put(6, "t/later"), put(6, "t/brief")]),
        acked(7, vec![delete("t/brief")]),
        acked(8, vec![range]),
        acked(9, vec![put(9, "t/later"), delete("t/logout")]),
    ];
    let mut found = after(&attempts);
    found.remove("t/new");
    for (key, id) in [("t/corrupt", 1), ("t/gone", 1), ("t/r1", 1), ("t/session", 2)] {
        insert(&mut found, key, id, 10);
    }
    let mistake = undo::Mistake { prefix: "t/".into(), to_lsn: 2, until_lsn: 8, wrong_lsns: [3, 8].into() };
    (attempts, mistake, found)
}

#[test]
fn a_correct_undo_loses_only_the_good_writes_in_its_range() {
    let (attempts, mistake, mut found) = undone();
    let checked = undo::check(&attempts, &found, &mistake);
    assert!(checked.unrepaired.is_empty() && checked.revived.is_empty() && checked.overwritten.is_empty());
    let lost: Vec<_> = checked.reverted.iter().map(|write| (write.lsn, write.keys.join(" "))).collect();
    assert_eq!(lost, [(4, "t/r1".to_owned()), (5, "t/session".to_owned())]);
    let others =
        |found: &FoundKeys| compare_except(&attempts, &[], found, ExpectedState::default(), &checked.keys_in_range);
    assert_eq!(others(&found).findings, [""; 0]);
    found.remove("t/untouched");
    found.remove("u/other");
    assert_eq!(others(&found).lost, [2, 4].into());
}

#[test]
fn each_fault_of_an_undo_is_found() {
    let (attempts, mistake, mut found) = undone();
    insert(&mut found, "t/corrupt", 3, 3);
    insert(&mut found, "t/new", 3, 3);
    found.remove("t/gone");
    insert(&mut found, "t/logout", 1, 10);
    insert(&mut found, "t/later", 1, 10);
    let checked = undo::check(&attempts, &found, &mistake);
    assert_eq!(checked.unrepaired, ["t/corrupt", "t/gone", "t/new"]);
    assert_eq!(checked.revived, ["t/logout"]);
    assert_eq!(checked.overwritten, ["t/later"]);
}
