//! A constant load of writes, which records the outcome of each write.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mainstay_client::{Client, ErrorClass, Scan};
use tokio::task::JoinHandle;

use super::{PATIENCE, until};

const WRITERS: u64 = 4;

/// Writers that run until [`Load::end`]. Each write uses a new key.
pub struct Load {
    stop: Arc<AtomicBool>,
    acked: Arc<AtomicU64>,
    writers: Vec<JoinHandle<Outcome>>,
}

/// The outcomes of all writes.
#[derive(Default)]
pub struct Outcome {
    pub acked: BTreeSet<String>,
    /// Writes with an unknown outcome, and the error.
    pub unknown: BTreeMap<String, String>,
    /// Writes that were not executed, and the error.
    pub refused: BTreeMap<String, String>,
    /// Longest time between two acknowledgements of the same writer.
    pub pause: Duration,
}

impl Load {
    pub fn start(endpoints: &[String]) -> Self {
        let stop = Arc::<AtomicBool>::default();
        let acked = Arc::<AtomicU64>::default();
        let writer = |n| {
            let client = Client::builder().endpoints(endpoints).timeout(PATIENCE).connect().unwrap();
            tokio::spawn(write(client, n, Arc::clone(&stop), Arc::clone(&acked)))
        };
        Self { writers: (0..WRITERS).map(writer).collect(), stop, acked }
    }

    /// Waits until this many more writes are acknowledged.
    pub async fn more(&self, n: u64) {
        let target = self.acked.load(Ordering::Relaxed) + n;
        until("more writes", || async { self.acked.load(Ordering::Relaxed) }, |acked| *acked >= target).await;
    }

    pub async fn end(self) -> Outcome {
        self.stop.store(true, Ordering::Relaxed);
        let mut all = Outcome::default();
        for writer in self.writers {
            let one = writer.await.unwrap();
            all.acked.extend(one.acked);
            all.unknown.extend(one.unknown);
            all.refused.extend(one.refused);
            all.pause = all.pause.max(one.pause);
        }
        all
    }
}

async fn write(client: Client, writer: u64, stop: Arc<AtomicBool>, acked: Arc<AtomicU64>) -> Outcome {
    let mut out = Outcome::default();
    let mut last = Instant::now();
    for n in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let key = format!("load/{writer}/{n:06}");
        match client.put(key.as_bytes(), key.as_bytes()).await {
            Ok(_) => {
                out.pause = out.pause.max(last.elapsed());
                last = Instant::now();
                out.acked.insert(key);
                acked.fetch_add(1, Ordering::Relaxed);
            }
            Err(e) if e.class() == ErrorClass::Indeterminate => {
                out.unknown.insert(key, e.to_string());
            }
            Err(e) => {
                out.refused.insert(key, e.to_string());
            }
        }
    }
    out
}

impl Outcome {
    /// Asserts that all acknowledged writes exist, and no refused ones.
    pub async fn check(&self, client: &Client) {
        let mut scan = client.scan(Scan::prefix("load/")).await.unwrap();
        let mut found = BTreeSet::new();
        while let Some(entry) = scan.next().await.unwrap() {
            assert_eq!(entry.key, entry.value);
            found.insert(String::from_utf8(entry.key).unwrap());
        }
        let lost: Vec<_> = self.acked.difference(&found).take(5).collect();
        assert!(lost.is_empty(), "acknowledged writes are missing: {lost:?}, of {}", self.acked.len());
        let invented: Vec<_> = found.iter().filter(|k| self.refused.contains_key(*k)).take(5).collect();
        assert!(invented.is_empty(), "refused writes exist: {invented:?}");
    }

    /// Asserts that every write was acknowledged.
    pub fn all_succeeded(&self) {
        assert!(self.unknown.is_empty() && self.refused.is_empty(), "{:?} {:?}", self.unknown, self.refused);
    }
}
