//! When the function of a transaction may run again.

use std::sync::atomic::{AtomicU32, Ordering::SeqCst};

use futures::TryStreamExt;
use mainstay_client::{Client, Error, ErrorClass, Scan, Side, Transaction};

use crate::fallback::{FALLBACK_BIT, client, regions};
use crate::node::{Act, Fake};
use crate::resilience::until;

/// Scans, calls `between` in the first run, and writes. Returns the LSN of the last run's reads, and the number of runs.
async fn transact(client: &Client, between: impl AsyncFn()) -> (Result<u64, Error>, u32) {
    let runs = AtomicU32::new(0);
    let function = async |tx: Transaction| {
        tx.scan(Scan::all()).try_next().await?;
        if runs.fetch_add(1, SeqCst) == 0 {
            between().await;
        }
        tx.put("k", "v");
        Ok(tx.lsn().unwrap())
    };
    (client.transaction(function).await, runs.into_inner())
}

fn step_down(node: &Fake) {
    node.set(Act::NotReady);
    node.script.status.send_modify(|s| s.role = "replica".into());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_starts_again_at_the_fallback() {
    let (eu, us) = regions();
    let (lsn, runs) = transact(&client(&eu.addr, &us.addr, 60), async || step_down(&eu)).await;
    assert_eq!((lsn, runs, us.writes()), (Ok(FALLBACK_BIT + 9), 2, 1));
    assert_eq!(us.script.conditions.lock().unwrap()[0].range.as_ref().unwrap().lsn, 9);
    assert_eq!(*us.script.settled.lock().unwrap(), [true], "another run first waits for the writes in progress");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_never_runs_again_if_the_lost_cluster_may_have_committed_it() {
    let (eu, us) = regions();
    let c = client(&eu.addr, &us.addr, 60);
    let lose = async {
        until("the commit to arrive", async || eu.writes() > 0).await;
        // The node must not refuse the commit, which it may not have looked at yet.
        eu.script.status.send_modify(|s| s.role = "replica".into());
    };
    let ((result, runs), ()) = tokio::join!(transact(&c, async || eu.set(Act::Hang)), lose);
    assert_eq!((result.unwrap_err().class(), runs, us.writes()), (ErrorClass::Indeterminate, 1, 0));
    assert_eq!(c.cluster(), Side::Fallback);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_commit_never_goes_to_another_timeline() {
    let [old, new] = [0; 2].map(|_| Fake::start("replica", 1, Act::Serve));
    *old.script.cluster.lock().unwrap() = Some("a/1/10");
    old.lead(1);
    let restore = |timeline| {
        *new.script.cluster.lock().unwrap() = Some(timeline);
        new.lead(1);
    };
    let [early, late] = [0; 2].map(|_| crate::node::client(&[&old.addr, &new.addr], 60_000));
    let between = async || {
        // The commit of the second client is sent, but not answered.
        let promote = async {
            until("the commit to arrive", async || old.writes() > 0).await;
            restore("a/2/20");
        };
        let ((result, runs), ()) = tokio::join!(transact(&late, async || old.set(Act::Hang)), promote);
        assert_eq!((result.unwrap_err().class(), runs, new.writes()), (ErrorClass::Indeterminate, 1, 0));
        step_down(&old);
    };
    assert_eq!((transact(&early, between).await, new.writes()), ((Ok(9), 2), 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_that_no_node_would_accept_fails_at_once() {
    let node = Fake::start("primary", 1, Act::Serve);
    let c = crate::node::client(&[&node.addr], 60_000);
    let keys = || std::iter::repeat_n(vec![7; 60_000], 450);
    let in_transaction = c.transaction(async |tx| tx.get_many(keys()).await).await;
    for read in [in_transaction, c.get_many(keys(), Default::default()).await] {
        assert_eq!(read.map_err(|e| (e.class(), e.code() == "LIMIT")), Err((ErrorClass::NeverRetry, true)));
    }
    assert_eq!(c.stats().retries, 0);
}
