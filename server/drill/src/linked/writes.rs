//! The load on two linked clusters, and what they must contain afterward.
//!
//! Each write also sets a key of its own, its receipt. So the data shows exactly which writes a cluster has, also of those
//! with an unknown outcome, and the receipts decide what all other keys must be.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use mainstay_client::{Client, Condition, ErrorClass, Scan, Side, Write};
use parking_lot::{Mutex, MutexGuard};
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use crate::measure::Clock;

/// The number that all clients increment.
pub(super) const COUNTER: &str = "count";

pub(super) type ClusterContents = BTreeMap<String, String>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Op {
    Put,
    /// Deletes the key of an earlier put.
    Delete(u64),
    Increment,
    /// Creates a key that a client in the other region tries to create, too.
    Claim(u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reply {
    Acked,
    Refused,
    Unknown,
}

/// A write in the ledger.
#[derive(Clone, Copy, Debug)]
pub(super) struct Attempt {
    pub(super) id: u64,
    pub(super) op: Op,
    pub(super) reply: Reply,
    pub(super) replied_us: u64,
    /// The region of the client, and the cluster that it used at the end of the call.
    pub(super) region: usize,
    pub(super) side: Side,
}

impl Attempt {
    pub(super) fn is_in(&self, data: &ClusterContents) -> bool {
        data.contains_key(&receipt(self.id))
    }
}

fn receipt(id: u64) -> String {
    format!("receipt/{id}")
}

fn write(id: u64, op: Op) -> Write {
    let write = Write::new().put(receipt(id), "");
    match op {
        Op::Put => write.put(format!("own/{id}"), id.to_string()),
        Op::Delete(put) => write.delete(format!("own/{put}")),
        Op::Increment => write.increment(COUNTER, 1),
        Op::Claim(n) => {
            write.put(format!("both/{n}"), id.to_string()).condition(Condition::absent(format!("both/{n}")))
        }
    }
}

/// What all writers share.
#[derive(Debug)]
pub(super) struct Ledger {
    clock: Clock,
    attempts: Mutex<Vec<Attempt>>,
    next_id: AtomicU64,
    /// The next key that each region claims.
    claims: [AtomicU64; 2],
    is_stopped: AtomicBool,
}

impl Ledger {
    pub(super) fn new(clock: Clock) -> Arc<Self> {
        Arc::new(Self {
            clock,
            attempts: Mutex::default(),
            next_id: AtomicU64::new(0),
            claims: Default::default(),
            is_stopped: AtomicBool::new(false),
        })
    }

    pub(super) fn attempts(&self) -> MutexGuard<'_, Vec<Attempt>> {
        self.attempts.lock()
    }

    /// Starts writers in both regions.
    pub(super) fn start_writers(
        self: &Arc<Self>,
        clients: &[Client; 2],
        writers: u32,
        per_second: u32,
        seed: u64,
    ) -> JoinSet<()> {
        let every = Duration::from_secs(writers.into()) / per_second;
        let writer = |n: u32| {
            let region = n as usize % 2;
            Arc::clone(self).keep_writing(clients[region].clone(), region, every, seed.wrapping_add(u64::from(n) << 32))
        };
        (0..writers).map(writer).collect()
    }

    pub(super) async fn stop_writers(&self, writers: JoinSet<()>) {
        self.is_stopped.store(true, Relaxed);
        writers.join_all().await;
    }

    async fn keep_writing(self: Arc<Self>, client: Client, region: usize, every: Duration, mut random: u64) {
        let mut ticks = tokio::time::interval(every);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut puts = Vec::new();
        while !self.is_stopped.load(Relaxed) {
            ticks.tick().await;
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let op = match (random >> 40) % 10 {
                0..2 if !puts.is_empty() => Op::Delete(puts.swap_remove((random >> 20) as usize % puts.len())),
                2..4 => Op::Increment,
                4 => Op::Claim(self.claims[region].fetch_add(1, Relaxed)),
                _ => Op::Put,
            };
            let id = self.next_id.fetch_add(1, Relaxed);
            let reply = match client.write(write(id, op)).await {
                Ok(_) => Reply::Acked,
                Err(e) if e.class() == ErrorClass::Indeterminate => Reply::Unknown,
                Err(_) => Reply::Refused,
            };
            puts.extend((op == Op::Put && reply == Reply::Acked).then_some(id));
            let side = client.cluster();
            self.attempts().push(Attempt { id, op, reply, replied_us: self.clock.us(), region, side });
        }
    }
}

pub(super) async fn read(client: &Client) -> mainstay_client::Result<ClusterContents> {
    let mut entries = client.scan(Scan::all()).await?;
    let mut data = ClusterContents::new();
    while let Some(entry) = entries.next().await? {
        data.insert(String::from_utf8_lossy(&entry.key).into(), String::from_utf8_lossy(&entry.value).into());
    }
    Ok(data)
}

/// A value that has lost in a conflict.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LostValue {
    pub(super) key: String,
    pub(super) value: String,
}

/// Compares the data with what its receipts demand. `listed` is the list of conflicts. Returns the differences.
pub(super) fn check(attempts: &[Attempt], data: &ClusterContents, listed: &BTreeSet<LostValue>) -> Vec<String> {
    let mut wrong = Vec::new();
    let mut expected = ClusterContents::new();
    let mut increments = 0;
    // A writer deletes a key only after its put, so the order of the ledger is right.
    for attempt in attempts.iter().filter(|attempt| attempt.is_in(data)) {
        let value = attempt.id.to_string();
        if attempt.reply == Reply::Refused {
            wrong.push(format!("write {value} was refused, but executed"));
        }
        expected.insert(receipt(attempt.id), String::new());
        match attempt.op {
            Op::Put => drop(expected.insert(format!("own/{value}"), value)),
            Op::Delete(put) => drop(expected.remove(&format!("own/{put}"))),
            Op::Increment => increments += 1,
            Op::Claim(n) => {
                let key = format!("both/{n}");
                if data.get(&key) == Some(&value) || !data.contains_key(&key) {
                    expected.insert(key, value);
                } else if !listed.contains(&LostValue { key: key.clone(), value }) {
                    wrong.push(format!("a value of {key} has lost, but is not in the list of conflicts"));
                }
            }
        }
    }
    expected.extend((increments > 0).then(|| (COUNTER.to_owned(), increments.to_string())));
    let keys: BTreeSet<_> = expected.keys().chain(data.keys()).collect();
    let differ = keys.into_iter().filter(|key| expected.get(*key) != data.get(*key));
    wrong.extend(differ.map(|key| format!("{key} is {:?} instead of {:?}", data.get(key), expected.get(key))));
    wrong
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_of_wrong_data_is_found() {
        let ops = [Op::Put, Op::Put, Op::Delete(1), Op::Increment, Op::Increment, Op::Claim(0), Op::Claim(0)];
        let attempt = |(id, op)| Attempt { id, op, reply: Reply::Acked, replied_us: 0, region: 0, side: Side::First };
        let mut attempts: Vec<_> = (0..).zip(ops).map(attempt).collect();
        let pair = |key: &str, value: &str| (key.to_owned(), value.to_owned());
        let mut good: ClusterContents = (0..7).map(|id| (receipt(id), String::new())).collect();
        good.extend([pair("own/0", "0"), pair("count", "2"), pair("both/0", "5")]);
        let listed = BTreeSet::from([LostValue { key: "both/0".into(), value: "6".into() }]);
        assert_eq!(check(&attempts, &good, &listed), [""; 0]);
        assert_eq!(check(&attempts, &good, &BTreeSet::new()).len(), 1, "a value was lost silently");
        for (key, value) in [pair("own/1", "1"), pair("count", "1"), pair("both/0", "9"), pair("other", "")] {
            let mut data = good.clone();
            data.insert(key.clone(), value);
            assert!(!check(&attempts, &data, &listed).is_empty(), "{key}");
        }
        for key in ["own/0", "count", "both/0"] {
            let mut data = good.clone();
            data.remove(key);
            assert!(!check(&attempts, &data, &listed).is_empty(), "without {key}");
        }
        attempts[0].reply = Reply::Refused;
        assert_eq!(check(&attempts, &good, &listed).len(), 1);
    }
}
