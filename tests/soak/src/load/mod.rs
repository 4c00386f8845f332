//! The clients of one cluster. They write everything down in the ledger, and judge nothing.
//!
//! All keys start with [`PREFIX`]. Each cluster writes below its own name, except for the counter and the shared keys.

mod doors;
mod watcher;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use mainstay_client::{Ack, Client, Condition, ReadOptions, Scan, Write};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::catalog::NAMES;
use crate::ledger::{Attempt, Change, Ledger, LockInterval, Outcome, RegisterCall, RegisterOp};
pub(crate) use doors::{ProtocolClients, User};
pub(crate) use watcher::Watcher;

pub(crate) const PREFIX: &str = "k/";
pub(crate) const COUNTER: &str = "k/counter";
/// The prefix of the keys that all clusters try to create, a new one each second.
pub(crate) const SHARED: &str = "k/shared/";
const CLIENTS: usize = 3;
/// Pause of a client between two operations of a steady load.
const PAUSE: Duration = Duration::from_millis(80);
/// A burst ends after this time, also if the cluster does not respond.
const BURST_TIMEOUT: Duration = Duration::from_secs(4);
/// A register is used for this many operations of any kind. Short histories are quick to check.
const REGISTER_LIFE: u64 = 100;

pub(crate) type Data = BTreeMap<String, String>;

pub(crate) struct Load {
    clients: Arc<Clients>,
    steady: JoinSet<()>,
    pub(crate) watcher: Watcher,
}

struct Clients {
    /// The prefix of this cluster's keys.
    own: String,
    name: String,
    cluster: usize,
    ledger: Arc<Ledger>,
    clients: watch::Sender<Option<Arc<ProtocolClients>>>,
    operations: AtomicU64,
}

impl Load {
    pub(crate) fn new(name: &str, cluster: usize, ledger: &Arc<Ledger>) -> Self {
        let own = format!("{PREFIX}{name}/");
        let doors = watch::Sender::default();
        let watcher = Watcher::start(doors.subscribe());
        let clients = Clients {
            own,
            name: name.to_owned(),
            cluster,
            ledger: Arc::clone(ledger),
            clients: doors,
            operations: AtomicU64::new(1),
        };
        Self { clients: Arc::new(clients), steady: JoinSet::new(), watcher }
    }

    pub(crate) fn use_doors(&self, clients: ProtocolClients) {
        self.clients.clients.send_replace(Some(Arc::new(clients)));
    }

    /// Returns a key that nobody has used.
    pub(crate) fn new_key(&self, kind: &str) -> String {
        format!("{}{kind}/{}", self.clients.own, self.clients.operations.fetch_add(1, Relaxed))
    }

    /// Returns a port that takes no write now.
    pub(crate) async fn closed_door(&self) -> Option<&'static str> {
        let clients = self.clients.clients.borrow().clone()?;
        let key = format!("probe-{}", self.clients.operations.fetch_add(1, Relaxed));
        let outcomes = [
            ("the client library", clients.write(Write::new().put("probe", "1")).await),
            ("HTTP", clients.http_put("probe", "1").await),
            ("etcd's API", clients.etcd_create(&[key], "1").await),
        ];
        outcomes.into_iter().find(|(_, outcome)| !matches!(outcome, Outcome::Acked { .. })).map(|(door, _)| door)
    }

    /// Runs about this many operations.
    pub(crate) async fn burst(&self, count: usize) {
        let client = async || {
            for _ in 0..count.div_ceil(CLIENTS) {
                self.clients.operate().await;
            }
        };
        let _ = timeout(BURST_TIMEOUT, futures::future::join_all((0..CLIENTS).map(|_| client()))).await;
    }

    /// Starts or ends a steady load. Returns whether there was one.
    pub(crate) async fn set_steady(&mut self, is_on: bool) -> bool {
        let was_on = !self.steady.is_empty();
        self.steady.shutdown().await;
        for _ in 0..if is_on { CLIENTS } else { 0 } {
            let clients = Arc::clone(&self.clients);
            self.steady.spawn(async move {
                loop {
                    clients.operate().await;
                    sleep(PAUSE).await;
                }
            });
        }
        was_on
    }
}

impl Clients {
    async fn operate(&self) {
        let Some(clients) = self.clients.borrow().clone() else { return };
        let n = self.operations.fetch_add(1, Relaxed);
        let key = |kind: &str| format!("{}{kind}/{n}", self.own);
        let batch = |kind: &str| ["a", "b", "c"].map(|part| format!("{}/{part}", key(kind))).to_vec();
        let length = if fastrand::u8(..8) == 0 { 30_000 } else { 20 };
        let value: String = std::iter::repeat_with(fastrand::alphanumeric).take(length).collect();
        let put = |key: &String| Write::new().put(&**key, &*value);
        let record = |keys: Vec<String>| self.ledger.send(self.cluster, keys, Change::Put(value.clone()));
        let one = |kind: &str| (key(kind), record(vec![key(kind)]));
        let (number, outcome) = match fastrand::u8(..23) {
            0..3 => {
                let (key, number) = one("put");
                (number, clients.write(put(&key)).await)
            }
            3 => {
                let (key, number) = one("archived");
                (number, clients.write(put(&key).ack(Ack::Archived)).await)
            }
            4 => {
                let (key, number) = one("replicated");
                (number, clients.write(put(&key).replicated()).await)
            }
            5 => {
                let (key, number) = one("http");
                (number, clients.http_put(&key, &value).await)
            }
            6 => (record(batch("etcd")), clients.etcd_create(&batch("etcd"), &value).await),
            7 => {
                let write = batch("batch").into_iter().fold(Write::new(), |write, key| write.put(key, &*value));
                (record(batch("batch")), clients.write(write).await)
            }
            8 | 9 => {
                let (kind, seconds) = if n.is_multiple_of(2) { ("ttl/long", 1800) } else { ("ttl/short", 1) };
                let (key, number) = one(kind);
                (number, clients.write(Write::new().put_ttl(key, &*value, Duration::from_secs(seconds))).await)
            }
            10 | 11 => {
                let number = self.ledger.send(self.cluster, vec![COUNTER.to_owned()], Change::Increment);
                (number, clients.write(Write::new().increment(COUNTER, 1)).await)
            }
            12 | 13 => return self.delete(&clients).await,
            14 => return self.use_pair(&clients, n).await,
            15 => return self.hold_lock(&clients.native).await,
            16 | 17 => {
                let key = format!("{SHARED}{}", jiff::Timestamp::now().as_second());
                (record(vec![key.clone()]), clients.write(put(&key).condition(Condition::absent(&*key))).await)
            }
            18 => return self.use_cache(&clients).await,
            _ => return self.use_register(&clients, n).await,
        };
        self.ledger.answer(number, outcome);
    }

    /// Deletes a key that was put.
    async fn delete(&self, clients: &ProtocolClients) {
        let key = |a: &Attempt| a.keys[0].clone();
        let kind = format!("{}put/", self.own);
        let chosen = {
            let entries = self.ledger.entries();
            let of_kind = || entries.attempts.iter().filter(|a| a.keys[0].starts_with(&kind));
            let is_only = |name: &String| of_kind().filter(|a| a.keys[0] == *name).count() == 1;
            let acked: Vec<_> = of_kind().filter(|a| matches!(a.outcome, Outcome::Acked { .. })).map(key).collect();
            fastrand::choice(acked).filter(is_only)
        };
        if let Some(key) = chosen {
            let number = self.ledger.send(self.cluster, vec![key.clone()], Change::Delete);
            self.ledger.answer(number, clients.write(Write::new().delete(key)).await);
        }
    }

    /// Overwrites two keys together, and reads those of all clusters. They are far apart in key order. The first one counts as
    /// a register.
    async fn use_pair(&self, clients: &ProtocolClients, n: u64) {
        let [first, last] = pair(&self.name);
        let write = Write::new().put(&*first, n.to_string()).put(last, n.to_string());
        self.write_register(clients, &first, RegisterOp::Write(n), write).await;
        let pairs = NAMES.map(pair);
        let Ok(read) = clients.native.get_many(pairs.concat(), Default::default()).await else { return };
        let value =
            |key: &String| read.iter().find(|entry| entry.key == key.as_bytes()).map(|entry| text(&entry.value));
        if let Some([first, last]) = pairs.iter().find(|[first, last]| value(first) != value(last)) {
            let torn = format!("{first} is {:?}, and {last} is {:?}", value(first), value(last));
            self.ledger.entries().torn.push((self.cluster, torn));
        }
    }

    /// Looks for the writes that are older than the cache says it is. Nobody changes these keys again.
    async fn use_cache(&self, clients: &ProtocolClients) {
        let Some(cache) = clients.cache().await else { return };
        let mut entries = self.ledger.entries();
        let kinds = ["http", "batch", "replicated"].map(|kind| format!("{}{kind}/", self.own));
        let is_missing = |attempt: &Attempt| {
            let (Outcome::Acked { at, .. }, key) = (&attempt.outcome, &attempt.keys[0]) else { return false };
            let since = at.elapsed();
            kinds.iter().any(|kind| key.starts_with(kind))
                && cache.get(key).is_ok_and(|read| read.entry.is_none() && read.age.is_none_or(|age| age < since))
        };
        let missing: Vec<_> = (0..entries.attempts.len()).filter(|n| is_missing(&entries.attempts[*n])).collect();
        entries.uncached.extend(missing);
    }

    async fn hold_lock(&self, client: &Client) {
        let Ok(lease) = client.lease(Duration::from_secs(2)).await else { return };
        let key = format!("lock/{}", self.own);
        let take = Write::new().condition(Condition::absent(&*key)).put_leased(key, "held", &lease);
        if client.write(take).await.is_ok_and(|written| written.level != "local") {
            let from = Instant::now();
            sleep(Duration::from_millis(200)).await;
            let to = Instant::now();
            self.ledger.entries().holds.extend(lease.is_alive().then_some(LockInterval {
                cluster: self.cluster,
                from,
                to,
            }));
        }
        let _ = client.revoke(lease).await;
    }

    /// Reads a register, and then may write it or swap its value.
    async fn use_register(&self, clients: &ProtocolClients, n: u64) {
        let key = format!("{}register/{}", self.own, n / REGISTER_LIFE);
        let sent = Instant::now();
        let Ok(entry) = clients.native.get(&*key).await else { return };
        let from = register_value(entry.as_ref().map(|entry| &entry.value[..]));
        self.visit(&key, RegisterOp::Read(from), sent, Some(Instant::now()));
        let put = Write::new().put(&*key, n.to_string());
        let (access, write) = match fastrand::u8(..3) {
            0 => return,
            1 if from > 0 => {
                (RegisterOp::Swap { from, to: n }, put.condition(Condition::value(&*key, from.to_string())))
            }
            _ => (RegisterOp::Write(n), put),
        };
        self.write_register(clients, &key, access, write).await;
    }

    async fn write_register(&self, clients: &ProtocolClients, key: &str, access: RegisterOp, write: Write) {
        let number = self.visit(key, access, Instant::now(), None);
        if clients.write(write).await.is_committed() {
            self.ledger.entries().visits[number].answered = Some(Instant::now());
        }
    }

    /// Records an access, and returns its number.
    fn visit(&self, key: &str, access: RegisterOp, sent: Instant, answered: Option<Instant>) -> usize {
        let visits = &mut self.ledger.entries().visits;
        visits.push(RegisterCall { cluster: self.cluster, key: key.to_owned(), access, sent, answered });
        visits.len() - 1
    }
}

/// The two keys that a cluster always writes together.
pub(crate) fn pair(cluster: &str) -> [String; 2] {
    ["a", "z"].map(|end| format!("{PREFIX}{cluster}/{end}-pair"))
}

/// The number in a register. Nobody writes the one that stands for other contents.
pub(crate) fn register_value(value: Option<&[u8]>) -> u64 {
    value.map_or(0, |value| text(value).parse().ok().filter(|number| *number > 0).unwrap_or(u64::MAX))
}

/// Reads all keys of the load. Returns them with the LSN of that moment.
pub(crate) async fn scan(client: &Client) -> mainstay_client::Result<(Data, u64)> {
    scan_at(client, 0).await
}

/// Reads all keys of the load as of `at_lsn`, where 0 means now. Returns them with the LSN of the read.
pub(crate) async fn scan_at(client: &Client, at_lsn: u64) -> mainstay_client::Result<(Data, u64)> {
    let scan = Scan::prefix(PREFIX).read(ReadOptions { at_lsn, ..ReadOptions::default() });
    let mut entries = client.scan(scan).await?;
    let mut data = Data::new();
    while let Some(entry) = entries.next().await? {
        data.insert(text(&entry.key), text(&entry.value));
    }
    Ok((data, entries.lsn()))
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
