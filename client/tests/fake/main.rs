//! Tests the client with fake nodes: routing, retries, sessions, and the error class of failed writes.

#![expect(clippy::disallowed_methods, reason = "an outside observer, not the simulated core")]
#![expect(clippy::unwrap_used, reason = "in helpers of a test, outside of its functions")]

mod clusters;
mod fallback;
mod manual;
mod members;
mod node;
mod outcomes;
mod resilience;
mod runtimes;
mod timing;
mod tls;
mod transactions;

use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use mainstay_client::{Changes, Client, Error, ErrorClass, Scan};
use tonic::Code;

use crate::node::{Act, Fake, client, unused_addr};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_client_follows_the_address_that_a_replica_or_an_old_primary_names() {
    let b = Fake::start("primary", 3, Act::Serve);
    let a = Fake::start("replica", 3, Act::NotReady);
    a.script.status.send_modify(|s| s.primary_addr.clone_from(&b.addr));
    let c = client(&[&a.addr], 5000);
    c.put("k", "v").await.unwrap();
    assert_eq!((a.writes(), b.writes()), (0, 1));
    let d = Fake::start("primary", 4, Act::Serve);
    b.set(Act::Refuse(d.addr.clone(), 4));
    c.put("k", "v").await.unwrap();
    c.put("k", "v").await.unwrap();
    assert_eq!((b.writes(), d.writes()), (2, 2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hint_of_an_older_epoch_is_ignored() {
    let old = Fake::start("primary", 2, Act::Serve);
    let b = Fake::start("primary", 3, Act::Serve);
    let c = client(&[&b.addr], 5000);
    c.put("k", "v").await.unwrap();
    // A restarted node may only know an old primary.
    b.script.first.lock().unwrap().push(Act::Refuse(old.addr.clone(), 2));
    c.put("k", "v").await.unwrap();
    assert_eq!(old.writes(), 0, "the client sent a write to an old primary");
    assert_eq!(b.writes(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_client_finds_the_primary_while_other_nodes_are_down() {
    let replica = Fake::start("replica", 1, Act::NotReady);
    let primary = Fake::start("primary", 2, Act::Serve);
    replica.script.status.send_modify(|s| s.primary_addr = unused_addr());
    let c = client(&[&unused_addr(), &replica.addr, &primary.addr], 5000);
    c.put("k", "v").await.unwrap();
    assert_eq!((replica.writes(), primary.writes()), (0, 1));
    let lone = client(&[&unused_addr()], 1000);
    let e = lone.put("k", "v").await.unwrap_err();
    // If the connection was refused, nothing was sent.
    assert_eq!((e.class(), e.code()), (ErrorClass::NotExecuted, "UNREACHABLE"), "{e}");
    let headless = client(&[&replica.addr, &unused_addr()], 1500);
    replica.script.status.send_modify(|s| s.primary_addr.clear());
    let e = headless.put("k", "v").await.unwrap_err();
    assert_eq!((e.class(), e.code()), (ErrorClass::NotExecuted, "NOT_PRIMARY"), "{e}");
    assert!(e.to_string().contains("1 of 2 nodes answer"), "{e}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_retries_an_unanswered_write_has_an_unknown_outcome() {
    let mut a = Fake::start("primary", 1, Act::Hang);
    let b = Fake::start("replica", 1, Act::Serve);
    let c = Client::builder().endpoints([&a.addr, &b.addr]).no_retries().connect().unwrap();
    let writing = tokio::spawn({
        let c = c.clone();
        async move { c.put("k", "v").await }
    });
    a.script.arrived.notified().await;
    a.die();
    b.lead(2);
    let e = writing.await.unwrap().unwrap_err();
    assert_eq!(e.class(), ErrorClass::Indeterminate, "{e}");
    assert_eq!(b.writes(), 0);
    // The next write goes to the new primary.
    c.put("k", "v").await.unwrap();
    assert_eq!(b.writes(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retried_write_has_the_same_session_and_sequence() {
    let mut a = Fake::start("primary", 1, Act::Hang);
    let b = Fake::start("replica", 1, Act::Serve);
    let c = client(&[&a.addr, &b.addr], 10_000);
    let writing = tokio::spawn({
        let c = c.clone();
        async move { c.put("k", "v").await }
    });
    a.script.arrived.notified().await;
    a.die();
    b.lead(2);
    writing.await.unwrap().unwrap();
    c.put("k", "w").await.unwrap();
    let at_a = a.script.ids.lock().unwrap().clone();
    let at_b = b.script.ids.lock().unwrap().clone();
    assert_ne!(at_a[0].0, 0);
    // The next write uses the same session with the next sequence number.
    assert_eq!(at_b, [at_a[0], (at_a[0].0, at_a[0].1 + 1)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_writes_have_different_sessions() {
    let a = Fake::start("primary", 1, Act::Serve);
    let c = client(&[&a.addr], 10_000);
    for _ in 0..2 {
        let written = futures::future::join_all((0..20).map(|_| c.put("k", "v"))).await;
        assert!(written.iter().all(Result::is_ok));
    }
    let ids = a.script.ids.lock().unwrap().clone();
    let sessions: std::collections::BTreeSet<u64> = ids.iter().map(|id| id.0).collect();
    let distinct: std::collections::BTreeSet<_> = ids.iter().collect();
    assert_eq!((sessions.len(), distinct.len()), (20, 40), "{ids:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unanswered_read_is_retried_at_the_new_primary() {
    let mut a = Fake::start("primary", 1, Act::Hang);
    let b = Fake::start("replica", 1, Act::Serve);
    let c = client(&[&a.addr, &b.addr], 10_000);
    let reading = tokio::spawn(async move { c.get("k").await });
    a.script.arrived.notified().await;
    a.die();
    b.lead(2);
    assert_eq!(reading.await.unwrap().unwrap().unwrap().key, b"k");
    assert_eq!(b.script.reads.load(SeqCst), 1);
}

/// If the host of a node fails, its connections stay open, but there are no responses.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_to_a_silent_primary_continue_at_the_new_one() {
    let a = Fake::start("primary", 1, Act::Hang);
    let b = Fake::start("replica", 1, Act::Serve);
    let c = client(&[&a.addr, &b.addr], 60_000);
    let reading = c.clone();
    let writing = c.clone();
    let reading = tokio::spawn(async move { reading.get("k").await });
    let writing = tokio::spawn(async move { writing.put("k", "v").await });
    while a.writes() + a.script.reads.load(SeqCst) < 2 {
        a.script.arrived.notified().await;
    }
    let begun = Instant::now();
    b.lead(2);
    assert_eq!(reading.await.unwrap().unwrap().unwrap().key, b"k");
    writing.await.unwrap().unwrap();
    assert!(begun.elapsed() < Duration::from_secs(30), "{:?}", begun.elapsed());
}

/// There are more calls than the budget has retries.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_calls_survive_a_failover() {
    let mut a = Fake::start("primary", 1, Act::Serve);
    let b = Fake::start("replica", 1, Act::Serve);
    let c = client(&[&a.addr, &b.addr], 30_000);
    c.put("k", "v").await.unwrap();
    a.die();
    let calls = tokio::spawn(async move { futures::future::join_all((0..500).map(|_| c.put("k", "v"))).await });
    // Long enough for every call to fail once.
    tokio::time::sleep(Duration::from_secs(1)).await;
    b.lead(2);
    let failed = calls.await.unwrap().into_iter().find_map(Result::err);
    assert!(failed.is_none(), "{failed:?}");
    assert_eq!(b.writes(), 500);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_node_is_found_quickly() {
    let mut a = Fake::start("primary", 1, Act::Serve);
    let c = client(&[&a.addr], 30_000);
    c.put("k", "v").await.unwrap();
    let mut times = Vec::new();
    // A busy machine can delay one of these.
    for epoch in 2..7 {
        a.die();
        let c = c.clone();
        let writing = tokio::spawn(async move { c.put("k", "v").await });
        // Long enough for several attempts to connect.
        tokio::time::sleep(Duration::from_secs(1)).await;
        let begun = Instant::now();
        a = Fake::start_at(&a.addr, "primary", epoch, Act::Serve);
        writing.await.unwrap().unwrap();
        times.push(begun.elapsed());
        if times.last().is_some_and(|time| *time < Duration::from_millis(500)) {
            return;
        }
    }
    panic!("{times:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_call_ends_at_its_timeout() {
    let a = Fake::start("primary", 1, Act::Hang);
    let c = client(&[&a.addr], 1000);
    let begun = Instant::now();
    let write = c.put("k", "v").await.unwrap_err();
    let read = c.get("k").await.unwrap_err();
    assert_eq!((write.class(), write.code()), (ErrorClass::Indeterminate, "TIMEOUT"));
    assert_eq!((read.class(), read.code()), (ErrorClass::NotExecuted, "TIMEOUT"));
    a.set(Act::NotReady);
    // Every attempt failed as not executed, so the timeout does not make the outcome unknown.
    assert_eq!(c.put("k", "v").await.unwrap_err().class(), ErrorClass::NotExecuted);
    assert!(begun.elapsed() < Duration::from_secs(20), "{:?}", begun.elapsed());
    let stale = mainstay_client::ReadOptions { consistency: mainstay_client::Consistency::Stale, at_lsn: 0 };
    a.set(Act::Hang);
    let many = client(&[a.addr.as_str(); 10], 500);
    let begun = Instant::now();
    assert_eq!(many.get_with("k", stale).await.unwrap_err().code(), "TIMEOUT");
    assert!(begun.elapsed() < Duration::from_secs(4), "the timeout must cover all nodes: {:?}", begun.elapsed());
}

/// If the timeout ended the last attempt, the outcome would be unknown. So the client does not start it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slowly_rejected_write_ends_as_not_executed() {
    let fake = Fake::start("primary", 1, Act::Late(1000));
    let e = client(&[&fake.addr], 2500).put("k", "v").await.unwrap_err();
    assert_eq!((e.class(), e.code()), (ErrorClass::NotExecuted, "NOT_READY"), "{e}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refusal_is_not_repeated_just_before_the_timeout() {
    let fake = Fake::start("primary", 1, Act::Hang);
    fake.script.first.lock().unwrap().push(Act::Fail(Code::FailedPrecondition, "REFUSED", "not_executed"));
    // The pause before the second attempt ends less than half a second before the timeout.
    let pause = Duration::from_millis(2550);
    let retry = mainstay_client::Retry { pause, pause_max: pause, jitter: 0.0, ..Default::default() };
    let client = Client::builder()
        .endpoints([fake.addr.as_str()])
        .timeout(Duration::from_secs(3))
        .retry(retry)
        .connect()
        .unwrap();
    let e = client.put("k", "v").await.unwrap_err();
    assert_eq!((e.class(), e.code(), fake.writes()), (ErrorClass::NotExecuted, "REFUSED", 1), "{e}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_timeout_names_the_error_of_the_previous_attempt() {
    let fake = Fake::start("primary", 1, Act::Hang);
    fake.script.first.lock().unwrap().push(Act::NotReady);
    let e = client(&[&fake.addr], 2000).put("k", "v").await.unwrap_err();
    assert_eq!((e.class(), e.code()), (ErrorClass::Indeterminate, "TIMEOUT"), "{e}");
    assert!(e.to_string().contains("the previous attempt failed: refused"), "{e}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_is_retried_if_the_node_is_overloaded_or_the_outcome_is_unknown() {
    let fake = Fake::start("primary", 1, Act::Serve);
    let c = client(&[&fake.addr], 5000);
    fake.script.first.lock().unwrap().push(Act::Fail(Code::ResourceExhausted, "OVERLOADED", "not_executed"));
    c.put("k", "v").await.unwrap();
    assert_eq!(fake.writes(), 2);
    fake.script.first.lock().unwrap().push(Act::Fail(Code::Unknown, "INDETERMINATE", "indeterminate"));
    c.put("k", "v").await.unwrap();
    assert_eq!(fake.writes(), 4);
    // The outcome stays unknown even if later attempts are not executed.
    fake.set(Act::NotReady);
    fake.script.first.lock().unwrap().push(Act::Fail(Code::Unknown, "INDETERMINATE", "indeterminate"));
    let hasty = client(&[&fake.addr], 500);
    let e = hasty.put("k", "v").await.unwrap_err();
    assert_eq!(e.class(), ErrorClass::Indeterminate, "{e}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refusal_settles_an_earlier_attempt_only_if_the_node_has_looked_for_it() {
    for (code, expected) in [
        ("NO_REPOSITORY", ErrorClass::Indeterminate),
        ("PERMISSION_DENIED", ErrorClass::Indeterminate),
        ("CONDITION_FAILED", ErrorClass::NeverRetry),
    ] {
        let fake = Fake::start("primary", 1, Act::Fail(Code::FailedPrecondition, code, "never_retry"));
        fake.script.first.lock().unwrap().push(Act::Fail(Code::Unknown, "INDETERMINATE", "indeterminate"));
        let e = client(&[&fake.addr], 60_000).put("k", "v").await.unwrap_err();
        assert_eq!((e.class(), fake.writes()), (expected, 2), "{code}: {e}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retry_says_how_many_attempts_may_still_arrive() {
    let fake = Fake::start("primary", 1, Act::Serve);
    let unknown = Act::Fail(Code::Unknown, "INDETERMINATE", "indeterminate");
    *fake.script.first.lock().unwrap() = vec![unknown.clone(), Act::NotReady, unknown];
    let c = client(&[&fake.addr], 60_000);
    c.put("k", "v").await.unwrap();
    c.put("k", "v").await.unwrap();
    assert_eq!(*fake.script.unanswered.lock().unwrap(), [0, 1, 1, 2, 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_error_names_the_primary_that_the_client_cannot_reach() {
    let replica = Fake::start("replica", 1, Act::NotReady);
    let hidden = unused_addr();
    replica.script.status.send_modify(|s| s.primary_addr.clone_from(&hidden));
    let c = client(&[&replica.addr], 3000);
    for e in [c.put("k", "v").await.unwrap_err(), c.switch_over(0).await.unwrap_err()] {
        assert_eq!((e.class(), e.code()), (ErrorClass::NotExecuted, "NOT_PRIMARY"), "{e}");
        assert!(e.to_string().contains(&hidden) && !e.to_string().contains("has no primary"), "{e}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retries_stay_within_the_budget() {
    let a = Fake::start("primary", 1, Act::NotReady);
    let c = client(&[&a.addr], 1000);
    let begun = Instant::now();
    let calls = (0..500).map(|_| c.put("k", "v"));
    let refused = futures::future::join_all(calls).await;
    assert!(refused.iter().all(|r| r.as_ref().is_err_and(|e| e.class() == ErrorClass::NotExecuted)));
    let retries = a.writes() - 500;
    // The budget: one retry for five calls, 50 at the start, and ten per second.
    let most = 100 + 50 + begun.elapsed().as_secs() * 10 + 10;
    assert!(retries > 0 && retries <= most, "{retries} retries, {most} allowed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scan_returns_all_pages_or_an_error() {
    let a = Fake::start("primary", 1, Act::Serve);
    let c = client(&[&a.addr], 5000);
    let mut entries = c.scan(Scan::all()).await.unwrap();
    let mut keys = Vec::new();
    while let Some(e) = entries.next().await.unwrap() {
        keys.push(e.key[0]);
    }
    assert_eq!((keys, entries.lsn()), (vec![0, 1, 2, 3, 4, 5], 9));
    a.set(Act::Hang);
    let mut entries = c.scan(Scan::all()).await.unwrap();
    for _ in 0..4 {
        entries.next().await.unwrap().unwrap();
    }
    assert_eq!(entries.next().await.unwrap_err().class(), ErrorClass::NotExecuted);
}

/// The node sends one page without entries. Its LSN is where a watch has to continue.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_scan_has_a_position() {
    let a = Fake::start("primary", 1, Act::Empty);
    let mut entries = client(&[&a.addr], 5000).scan(Scan::all()).await.unwrap();
    assert_eq!((entries.next().await.unwrap(), entries.lsn()), (None, 9));
}

/// Reads a watch to its end and returns the LSNs.
async fn lsns(mut changes: Changes) -> Result<Vec<u64>, Error> {
    let mut seen = Vec::new();
    while let Some(change) = changes.next().await? {
        seen.push(change.lsn);
    }
    Ok(seen)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_continues_at_the_next_primary_without_a_gap() {
    for (from, at_a, at_b, expected) in [(1, 1, 4, 1..=9), (0, 0, 7, 4..=9)] {
        let a = Fake::start("primary", 1, Act::Hang);
        let b = Fake::start("replica", 1, Act::Serve);
        let c = client(&[&a.addr, &b.addr], 5000);
        let changes = c.watch(from, "", 9).await.unwrap();
        a.script.status.send_modify(|s| s.role = "replica".into());
        b.lead(2);
        assert_eq!(lsns(changes).await.unwrap(), expected.collect::<Vec<u64>>());
        assert_eq!(
            (&*a.script.watched_from.lock().unwrap(), &*b.script.watched_from.lock().unwrap()),
            (&vec![at_a], &vec![at_b])
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_ends_with_an_error_if_the_log_no_longer_has_the_next_change() {
    let a = Fake::start("primary", 1, Act::Fail(Code::OutOfRange, "LOG_GONE", "never_retry"));
    a.script.first.lock().unwrap().push(Act::Hang);
    let c = client(&[&a.addr], 5000);
    let e = lsns(c.watch(1, "", 9).await.unwrap()).await.unwrap_err();
    assert_eq!((e.class(), e.code()), (ErrorClass::NeverRetry, "LOG_GONE"), "{e}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_condition_needs_no_new_search_for_the_primary() {
    let a = Fake::start("primary", 1, Act::Fail(Code::FailedPrecondition, "CONDITION_FAILED", "never_retry"));
    let c = client(&[&a.addr], 10_000);
    assert_eq!(c.put("k", "v").await.unwrap_err().code(), "CONDITION_FAILED");
    // From now on, a search would find nothing.
    a.script.status.send_modify(|s| s.role = "replica".into());
    for _ in 0..2 {
        assert_eq!(c.put("k", "v").await.unwrap_err().code(), "CONDITION_FAILED");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_primary_with_a_lower_epoch_is_refused_with_the_reason() {
    let a = Fake::start("primary", 9, Act::Serve);
    let b = Fake::start("replica", 9, Act::Serve);
    let c = client(&[&a.addr, &b.addr], 5000);
    c.put("k", "v").await.unwrap();
    a.set(Act::NotReady);
    a.script.status.send_modify(|s| (s.role, s.epoch) = ("replica".into(), 3));
    b.lead(3);
    let e = c.put("k", "v").await.unwrap_err();
    assert_eq!((e.class(), e.code(), b.writes()), (ErrorClass::NotExecuted, "NOT_PRIMARY", 0), "{e}");
    assert!(
        [&b.addr, "epoch 3", "epoch 9", "rolled back", "new client"].iter().all(|part| e.to_string().contains(part)),
        "{e}"
    );
    c.forget_cluster();
    c.put("k", "v").await.unwrap();
}
