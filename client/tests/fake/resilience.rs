//! Circuit breakers, limits, and reads from any node.

use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use mainstay_client::{
    Breaker, CircuitState, Client, Consistency, Error, ErrorClass, Limits, NodeStats, ReadOptions, Retry, Scan,
};
use tonic::Code;

use crate::node::{Act, Fake, client};

const MS: Duration = Duration::from_millis(1);

/// Polls until `done`. Panics after half a minute.
pub(crate) async fn until(what: &str, mut done: impl AsyncFnMut() -> bool) {
    let begun = Instant::now();
    while !done().await {
        assert!(begun.elapsed() < MS * 30_000, "timed out while waiting for {what}");
        tokio::time::sleep(MS * 5).await;
    }
}

fn stats(client: &Client, node: &Fake) -> NodeStats {
    client.stats().nodes.into_iter().find(|n| n.addr == node.addr).unwrap_or_default()
}

fn reads(node: &Fake) -> u64 {
    node.script.reads.load(SeqCst)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_to_a_silent_primary_are_stopped_until_it_answers_again() {
    let a = Fake::start("primary", 1, Act::Hang);
    let builder = Client::builder().endpoints([&a.addr]).timeout(MS * 1000);
    let c = builder.breaker(Breaker { pause: MS * 4000, ..Breaker::default() }).connect().unwrap();
    let hung = futures::future::join_all((0..10).map(|_| c.put("k", "v"))).await;
    assert!(hung.iter().all(|r| r.as_ref().is_err_and(|e| e.class() == ErrorClass::Indeterminate)), "{hung:?}");
    assert_eq!(stats(&c, &a).write_circuit, CircuitState::Open);
    a.set(Act::Serve);
    let e = c.put("k", "v").await.unwrap_err();
    assert_eq!((e.class(), e.code()), (ErrorClass::NotExecuted, "CIRCUIT_OPEN"), "{e}");
    assert_eq!(a.writes(), 10, "an open circuit must not let a write through");
    c.get("k").await.unwrap();
    until("a write to get through", async || c.put("k", "v").await.is_ok()).await;
    let now = stats(&c, &a);
    assert_eq!((now.write_circuit, now.opened), (CircuitState::Closed, 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_successes_open_a_circuit_only_if_the_program_has_set_the_breaker() {
    let slow = Breaker::default().slow;
    let opened = async |builder: mainstay_client::Builder| {
        let a = Fake::start("primary", 1, Act::Slow(slow.as_millis() as u64 + 500));
        let c = builder.endpoints([&a.addr]).connect().unwrap();
        futures::future::try_join_all((0..20).map(|_| c.put("k", "v"))).await.unwrap();
        stats(&c, &a).opened
    };
    let strict = Client::builder().breaker(Breaker { slow, ..Breaker::default() });
    assert_eq!(tokio::join!(opened(Client::builder()), opened(strict)), (0, 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_open_circuit_does_not_delay_a_failover() {
    let a = Fake::start("primary", 1, Act::Hang);
    let b = Fake::start("replica", 1, Act::Serve);
    let builder = Client::builder().endpoints([&a.addr, &b.addr]).timeout(MS * 10_000);
    let c = builder.breaker(Breaker { slow: MS * 100, pause: MS * 60_000, ..Breaker::default() }).connect().unwrap();
    let hung: Vec<_> = (0..10)
        .map(|_| {
            tokio::spawn({
                let c = c.clone();
                async move { c.put("k", "v").await }
            })
        })
        .collect();
    until("the circuit to open", async || stats(&c, &a).write_circuit == CircuitState::Open).await;
    let waiting = tokio::spawn({
        let c = c.clone();
        async move { c.put("k", "v").await }
    });
    b.lead(2);
    waiting.await.unwrap().unwrap();
    for call in hung {
        call.await.unwrap().unwrap();
    }
    assert_eq!((a.writes(), b.writes()), (10, 11));
    // The old primary leads again, and is tried at once.
    a.set(Act::Serve);
    a.lead(3);
    b.set(Act::Refuse(a.addr.clone(), 3));
    c.put("k", "v").await.unwrap();
    assert_eq!(a.writes(), 11);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_kind_of_call_has_its_own_limit() {
    let a = Fake::start("primary", 1, Act::Serve);
    let limits = Limits { scans: 1, waiting: 1, ..Limits::default() };
    let c = Client::builder().endpoints([&a.addr]).timeout(MS * 1000).limits(limits).connect().unwrap();
    // A scan is in progress until it is dropped.
    let first = c.scan(Scan::all()).await.unwrap();
    let errors = futures::future::join_all([c.scan(Scan::all()), c.scan(Scan::all())]).await;
    let errors: Vec<Error> = errors.into_iter().map(|e| e.unwrap_err()).collect();
    assert!(errors.iter().all(|e| (e.class(), e.code()) == (ErrorClass::NotExecuted, "OVERLOADED")), "{errors:?}");
    assert!(errors[0].to_string().contains("1 scans of this client were in progress"), "{errors:?}");
    assert!(errors[1].to_string().contains("already has 1 waiting scans"), "{errors:?}");
    assert_eq!((stats(&c, &a).in_progress.scans, c.stats().rejected), (1, 2));
    c.get("k").await.unwrap();
    c.put("k", "v").await.unwrap();
    let waiting = tokio::spawn({
        let c = c.clone();
        async move { c.scan(Scan::all()).await }
    });
    drop(first);
    waiting.await.unwrap().unwrap();
}

/// A reset connection is one failure, however many calls it carried.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_calls_survive_a_broken_connection() {
    let mut a = Fake::start("primary", 1, Act::Hang);
    let c = client(&[&a.addr], 30_000);
    let calls = tokio::spawn({
        let c = c.clone();
        async move { futures::future::join_all((0..500).map(|_| c.put("k", "v"))).await }
    });
    until("all writes to arrive", async || a.writes() == 500).await;
    a.die();
    until("the port to be free", async || std::net::TcpListener::bind(&a.addr).is_ok()).await;
    let a = Fake::start_at(&a.addr, "primary", 1, Act::Serve);
    let failed = calls.await.unwrap().into_iter().find_map(Result::err);
    assert!(failed.is_none(), "{failed:?}");
    assert_eq!((a.writes(), stats(&c, &a).opened), (500, 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stale_reads_use_all_nodes_and_avoid_those_that_fail() {
    let nodes = ["primary", "replica", "replica"].map(|role| Fake::start(role, 1, Act::Serve));
    let addrs = nodes.each_ref().map(|n| n.addr.as_str());
    let c = client(&addrs, 10_000);
    for _ in 0..30 {
        let read = c.get_stale("k").await.unwrap();
        assert_eq!((read.entry.unwrap().key, read.lsn, read.age), (b"k".to_vec(), 1, Some(MS * 7)));
    }
    let hedges = c.stats().hedges;
    assert!(
        nodes.iter().all(|n| reads(n).abs_diff(10) <= hedges),
        "{:?}, {hedges} hedges",
        nodes.each_ref().map(reads)
    );
    // A witness, and a node that is too far behind.
    nodes[1].set(Act::NotReady);
    nodes[2].set(Act::Fail(Code::Unavailable, "TOO_STALE", "not_executed"));
    let lag = ReadOptions { consistency: Consistency::MaxLag(MS * 500), at_lsn: 0 };
    for _ in 0..60 {
        c.get_with("k", lag).await.unwrap();
    }
    assert_eq!(stats(&c, &nodes[1]).read_circuit, CircuitState::Open);
    assert_eq!(stats(&c, &nodes[2]).read_circuit, CircuitState::Closed);
    nodes[0].set(Act::Fail(Code::Unavailable, "TOO_STALE", "not_executed"));
    assert_eq!(c.get_with("k", lag).await.unwrap_err().code(), "TOO_STALE");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_silent_node_hardly_delays_stale_reads() {
    let a = Fake::start("replica", 1, Act::Hang);
    let b = Fake::start("replica", 1, Act::Serve);
    let c = client(&[&a.addr, &b.addr], 20_000);
    let begun = Instant::now();
    for _ in 0..100 {
        c.get_stale("k").await.unwrap();
    }
    assert!(begun.elapsed() < MS * 10_000, "{:?}", begun.elapsed());
    let all = c.stats();
    assert!(all.hedges_won >= 10 && all.hedges >= all.hedges_won, "{all:?}");
    assert!(stats(&c, &a).opened > 0 && reads(&a) < 50, "{all:?}");
    let single = Client::builder()
        .endpoints([&a.addr, &b.addr])
        .timeout(MS * 1000)
        .retry(Retry { attempts: 1, ..Retry::default() });
    let single = single.connect().unwrap();
    let answers = [single.get_stale("k").await, single.get_stale("k").await];
    assert_eq!(answers.iter().filter(|a| a.is_ok()).count(), 1, "a read with one attempt asks one node");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_falls_back_to_another_node() {
    let a = Fake::start("primary", 1, Act::Serve);
    let b = Fake::start("replica", 1, Act::Serve);
    let c = client(&[&a.addr, &b.addr], 20_000);
    assert_eq!(c.get_or_stale("k").await.unwrap().age, Some(Duration::ZERO));
    assert_eq!((reads(&a), reads(&b)), (1, 0));
    a.set(Act::Hang);
    let begun = Instant::now();
    assert_eq!(c.get_or_stale("k").await.unwrap().age, Some(MS * 7));
    assert!(begun.elapsed() < MS * 10_000, "{:?}", begun.elapsed());
    // A primary that fails at once is replaced at once.
    a.set(Act::Fail(Code::DataLoss, "CORRUPTION", "never_retry"));
    assert_eq!(c.get_or_stale("k").await.unwrap().age, Some(MS * 7));
}
