//! Kills a single node under load at random moments, fifty times in a full run. No acknowledged write may be
//! missing, and no deleted key may return.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use tokio::sync::Semaphore;

use crate::support::{PATIENCE, Scratch, TestNode, is_full};
use mainstay_client::{Client, ErrorClass};
use mainstay_engine::rng::{Rng, SeededRng};

const WRITERS: u64 = 8;
const KEYS: u64 = 40;

/// The possible states of a key: the last acknowledged one, and all later ones whose outcome is unknown.
#[derive(Clone, Debug, Default)]
struct Known {
    acked: Option<String>,
    maybe: Vec<Option<String>>,
}

type Ledger = Arc<Mutex<BTreeMap<String, Known>>>;

async fn load(client: Client, writer: u64, round: u64, ledger: Ledger, acks: Arc<Semaphore>, seed: u64) {
    let rng = SeededRng::new(seed ^ (writer << 32) ^ round);
    for n in 0.. {
        // Each writer has its own keys, so its writes take effect in order.
        let key = format!("w{writer}/k{}", rng.below(KEYS));
        let value = (rng.below(4) != 0).then(|| format!("{round}-{n}-{}", "x".repeat(rng.below(300) as usize)));
        ledger.lock().unwrap().entry(key.clone()).or_default().maybe.push(value.clone());
        let done = match &value {
            Some(v) => client.put(key.as_bytes(), v.as_bytes()).await.map(drop),
            None => client.delete(key.as_bytes()).await.map(drop),
        };
        let mut ledger = ledger.lock().unwrap();
        let known = ledger.get_mut(&key).unwrap();
        match done {
            Ok(()) => {
                *known = Known { acked: value, maybe: Vec::new() };
                acks.add_permits(1);
            }
            Err(e) if e.class() == ErrorClass::NotExecuted => {
                known.maybe.pop();
                return;
            }
            Err(_) => return,
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fifty_kills_lose_no_write_and_no_delete() {
    let seed = mainstay_tasks::sim::seeds::one(42);
    let scratch = Scratch::new();
    // Small sizes, so that some kills hit a flush, a compaction or a new log segment.
    let config = scratch.join("small.toml");
    std::fs::write(&config, "[storage]\nmemtable_bytes = 65536\nsegment_bytes = 25165824\n").unwrap();
    let mut node = TestNode::new(&scratch, 1, &["--config", config.to_str().unwrap()]);
    let ledger = Ledger::default();
    let rng = SeededRng::new(seed);
    let mut total = 0u64;
    let kills = if is_full() { 50 } else { 10 };
    for round in 0..kills {
        node.start();
        let endpoints = [node.client.clone()];
        let client = Client::builder().endpoints(&endpoints).timeout(PATIENCE).connect().unwrap();
        check(&client, &ledger, seed, round).await;
        let acks = Arc::new(Semaphore::new(0));
        let writers: Vec<_> = (0..WRITERS)
            .map(|w| {
                let client = Client::builder().endpoints(&endpoints).no_retries().connect().unwrap();
                tokio::spawn(load(client, w, round, ledger.clone(), acks.clone(), seed))
            })
            .collect();
        let writes_before_kill = 20 + rng.below(400);
        // Each acknowledgement adds a permit, so the kill comes after a random number of writes.
        acks.acquire_many(u32::try_from(writes_before_kill).unwrap()).await.unwrap().forget();
        node.kill();
        for w in writers {
            w.await.unwrap();
        }
        total += writes_before_kill + acks.available_permits() as u64;
    }
    node.start();
    let client = Client::connect([node.client.clone()]).unwrap();
    check(&client, &ledger, seed, kills).await;
    node.stop();
    println!("{total} acknowledged writes survived {kills} kills");
}

async fn check(client: &Client, ledger: &Ledger, seed: u64, round: u64) {
    let keys: Vec<String> = ledger.lock().unwrap().keys().cloned().collect();
    for key in keys {
        let found = client.get(key.as_bytes()).await.unwrap().map(|e| String::from_utf8(e.value.to_vec()).unwrap());
        let mut ledger = ledger.lock().unwrap();
        let known = ledger.get_mut(&key).unwrap();
        let is_possible = found == known.acked || known.maybe.contains(&found);
        assert!(is_possible, "seed {seed}, after kill {round}: key {key} is {found:?}, but {known:?} is known");
        // The state that was read is now certain.
        *known = Known { acked: found, maybe: Vec::new() };
    }
}
