//! Checks the memory that the operating system reports for a node with a small memory limit and many clients.

use crate::support::web::{http, request};
use crate::support::{Cluster, Scratch, TestNode, until};
use mainstay_client::{Client, ReadOptions, Scan, Write};
use mainstay_engine::rng::{Rng, SeededRng};

const LIMIT_MIB: u64 = 64;
/// Memory allowed beyond the limit, for threads and messages of clients. The binary does not count.
const EXTRA_MIB: u64 = 28;
const CLIENTS: u64 = 8;
const BATCHES: u64 = 300;
/// Number of 1 KiB values in one write.
const BATCH: u64 = 50;
const KEYS: u64 = 60_000;

async fn load(endpoint: String, seed: u64) -> u64 {
    let client = Client::connect([endpoint]).unwrap();
    let rng = SeededRng::new(seed);
    let mut seen = 0;
    for n in 0..BATCHES {
        let mut write = Write::new();
        for _ in 0..BATCH {
            let value: Vec<u8> = (0..64).flat_map(|_| [rng.next_u64().to_le_bytes(), [0; 8]].concat()).collect();
            write = write.put(format!("key {:08}", rng.below(KEYS)), value);
        }
        client.write(write).await.unwrap();
        for _ in 0..20 {
            client.get(format!("key {:08}", rng.below(KEYS))).await.unwrap();
        }
        if n % 100 == 99 {
            let mut all = client.scan(Scan::all()).await.unwrap();
            while all.next().await.unwrap().is_some() {
                seen += 1;
            }
        }
    }
    seen
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn a_node_respects_its_memory_limit() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &[]);
    node.env.push(("MAINSTAY__STORAGE__MEMORY_LIMIT".into(), format!("{LIMIT_MIB}MiB")));
    node.start();
    let clients: Vec<_> = (0..CLIENTS).map(|n| tokio::spawn(load(node.client.clone(), 11 + n))).collect();
    let mut seen = 0;
    for client in clients {
        seen += client.await.unwrap();
    }
    let binary = node.binary_mib();
    let peak = node.peak_mib() - binary;
    println!("{peak} MiB at most besides {binary} MiB of the binary, {seen} entries scanned");
    assert!(seen > CLIENTS * KEYS, "{seen} entries scanned: this tests nothing");
    assert!(peak > LIMIT_MIB / 2, "{peak} MiB: this tests nothing");
    assert!(peak <= LIMIT_MIB + EXTRA_MIB, "{peak} MiB, with a limit of {LIMIT_MIB}");

    // The answer would be much larger than a message. The node must notice that before it copies the value.
    let client = Client::connect([node.client.clone()]).unwrap();
    client.put("large", vec![7; 1 << 20]).await.unwrap();
    let refused = client.get_many(["large"; 1000], ReadOptions::default()).await.unwrap_err();
    assert_eq!(refused.code(), "LIMIT", "{refused}");
    let peak = node.peak_mib();
    assert!(peak < 4 * LIMIT_MIB, "{peak} MiB after a read of 1000 MiB");
    node.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn a_replica_holds_the_largest_value_at_most_six_times() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 1, "quorum", &[]);
    cluster.start();
    let replica = cluster.newcomer(&scratch, 2, "learner");
    replica.env.push(("MAINSTAY__STORAGE__MEMORY_LIMIT".into(), format!("{LIMIT_MIB}MiB")));
    replica.start();
    cluster.settled().await;
    let replica = &cluster.nodes[1];
    let rng = SeededRng::new(5);
    let put = |value: &str| request(&http(replica), "PUT", "/v1/kv/k", &[], value).0;
    until("a forwarded write", async || put("small"), |code| *code == 204).await;
    let before = replica.peak_mib();
    // Compression does not shrink it.
    let value: String = (0..1 << 20).map(|_| format!("{:016x}", rng.next_u64())).collect();
    assert_eq!(put(&value), 204);
    let tables = async || {
        let files = std::fs::read_dir(replica.data.join("tables")).unwrap().flatten();
        files.filter_map(|file| file.metadata().ok()).map(|file| file.len()).sum::<u64>()
    };
    until("a table with the value", tables, |bytes| *bytes > 15 << 20).await;
    let added = replica.peak_mib() - before;
    assert!(added < 6 * 16 + 8, "{added} MiB more than {before}");
}
