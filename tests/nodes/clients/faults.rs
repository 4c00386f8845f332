//! The client library behind a network that delays, holds, loses and resets what it sends.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::support::load::{Load, Outcome};
use crate::support::proxy::{Fault, Proxy};
use crate::support::{Cluster, Scratch, is_full, until};
use mainstay_client::{Breaker, CircuitState, Client, ErrorClass, NodeStats, Operation};

const MS: Duration = Duration::from_millis(1);

async fn start(scratch: &Scratch) -> (Cluster, Vec<Proxy>) {
    let mut cluster = Cluster::new(scratch, 3, "quorum", &Proxy::args());
    let mut proxies = Vec::new();
    for node in &cluster.nodes {
        proxies.push(Proxy::start(&node.client));
    }
    cluster.start();
    (cluster, proxies)
}

/// Returns how often each key of the load was written, according to the log.
async fn times_written(client: &Client) -> BTreeMap<String, u32> {
    let end = client.put("end", "").await.unwrap().lsn;
    let mut changes = client.watch(1, "load/", end).await.unwrap();
    let mut written = BTreeMap::new();
    while let Some(change) = changes.next().await.unwrap() {
        for operation in change.operations {
            let Operation::Put { key, .. } = operation else { panic!("the load only puts keys: {operation:?}") };
            *written.entry(String::from_utf8(key).unwrap()).or_default() += 1;
        }
    }
    written
}

/// Set `MAINSTAY_SEED` to repeat a sequence of faults.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_write_is_applied_once_while_connections_fail() {
    let seed = mainstay_tasks::sim::seeds::one(1);
    let mut random = seed;
    let mut choose = |n: u64| {
        random = u64::wrapping_add(u64::wrapping_mul(random, 6_364_136_223_846_793_005), 1_442_695_040_888_963_407);
        (random >> 33) % n
    };
    let scratch = Scratch::new();
    let (mut cluster, proxies) = start(&scratch).await;
    let addrs: Vec<String> = proxies.iter().map(|p| p.addr.clone()).collect();
    let load = Load::start(&addrs);
    let rounds = if is_full() {
        40
    } else if cfg!(feature = "slow-tests") {
        10
    } else {
        4
    };
    for round in 0..rounds {
        for proxy in &proxies {
            proxy.set(match choose(9) {
                0 => Fault::Reset,
                1 => Fault::Drop,
                2 => Fault::HoldRequests,
                3 | 4 => Fault::HoldResponses,
                5 => Fault::Delay(MS * choose(50) as u32),
                _ => Fault::None,
            });
        }
        if round == rounds / 2 {
            let lead = cluster.primary().await.node_id;
            cluster.node(lead).kill();
            cluster.node(lead).start();
        }
        // The load goes on during the fault. This is the duration of the fault, not a wait for an event.
        tokio::time::sleep(MS * (20 + choose(300) as u32)).await;
        proxies.iter().for_each(|p| p.set(Fault::None));
        load.more(5).await;
    }
    let outcome: Outcome = load.end().await;
    let client = cluster.client();
    outcome.check(&client).await;
    outcome.all_succeeded();
    let written = times_written(&client).await;
    assert_eq!(written.len(), outcome.acked.len());
    let repeated: Vec<_> = written.iter().filter(|(_, n)| **n != 1).take(5).collect();
    assert!(repeated.is_empty(), "of {} writes, these were applied more than once: {repeated:?}", written.len());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_circuit_of_a_primary_opens_while_it_cannot_be_reached_and_closes_afterwards() {
    let scratch = Scratch::new();
    let (cluster, proxies) = start(&scratch).await;
    let lead = cluster.settled().await;
    let at = cluster.nodes.iter().position(|n| n.id == lead.node_id).unwrap();
    let breaker = Breaker { slow: MS * 500, pause: MS * 5000, ..Breaker::default() };
    let builder = Client::builder().endpoints(proxies.iter().map(|p| p.addr.clone())).breaker(breaker);
    let client = builder.timeout(MS * 3000).connect().unwrap();
    client.put("k", "before").await.unwrap();
    cluster.settled().await;
    let stats = || -> NodeStats { client.stats().nodes.into_iter().find(|n| n.addr == proxies[at].addr).unwrap() };
    assert_eq!(stats().write_circuit, CircuitState::Closed);

    // The other nodes still reach the primary, so there is no failover.
    proxies[at].set(Fault::HoldRequests);
    let hung: Vec<_> = (0..20)
        .map(|n| {
            let client = client.clone();
            tokio::spawn(async move { client.put(format!("hung/{n}"), "").await })
        })
        .collect();
    until("the circuit to open", || async { stats().write_circuit }, |s| *s == CircuitState::Open).await;
    let refused = client.put("k", "during").await.unwrap_err();
    assert_eq!((refused.class(), refused.code()), (ErrorClass::NotExecuted, "CIRCUIT_OPEN"), "{refused}");
    let stale = client.get_or_stale("k").await.unwrap();
    assert_eq!(stale.entry.unwrap().value, b"before");
    assert!(stale.age.is_some_and(|age| age > Duration::ZERO), "{:?}", stale.age);

    proxies[at].set(Fault::None);
    until("a write to succeed", || client.put("k", "after"), Result::is_ok).await.unwrap();
    assert_eq!((stats().write_circuit, stats().opened > 0), (CircuitState::Closed, true));
    for write in hung {
        // The writes were held back, not lost. They either succeeded or timed out.
        assert!(write.await.unwrap().map_or_else(|e| e.class() != ErrorClass::NeverRetry, |_| true));
    }
    assert_eq!(cluster.primary().await.epoch, lead.epoch);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_value_gets_through_a_slow_network() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &Proxy::args());
    let mut proxies = Vec::new();
    let mut for_clients = Vec::new();
    for node in &mut cluster.nodes {
        proxies.push(Proxy::start(&node.peer));
        for_clients.push(Proxy::start(&node.client));
        // The nodes reach each other through the proxies.
        let peers = node.args.iter_mut().skip_while(|a| *a != "--peers").nth(1).unwrap();
        *peers = Proxy::addresses(peers);
    }
    cluster.start();
    // 64 KiB in 20 ms, so the value needs about two seconds.
    proxies.iter().for_each(|proxy| proxy.set(Fault::Delay(Duration::from_millis(20))));
    let client = cluster.client();
    client.put("large", vec![7; 6 << 20]).await.unwrap();
    client.put("small", "v").await.unwrap();
}
