//! A bad deploy is undone as a map says, from the cluster's history and from the archive alike.
//!
//! Each write goes to two copies of the same tenants. One copy is repaired at once. The other is repaired when the cluster has neither the
//! history nor the log of that time.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Output;
use std::time::Duration;

use mainstay_client::{Client, Lease, Write, Written};
use mainstay_engine::rng::{Rng, SeededRng};
use serde_json::Value;

use crate::support::{Cluster, Scratch, is_full, mainstay, read_jsonl, succeed, until};

const COPIES: [&str; 2] = ["early", "later"];
const TENANTS: [&str; 3] = ["blog/", "shop/", "shop2/"];
const KEYS: [&str; 9] = ["a/1", "a/2", "a/3", "a/4", "b/1", "b/2", "b/3", "c", "d"];
const DAY: Duration = Duration::from_secs(86_400);

/// What ends a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Life {
    Nothing,
    Day,
    Moment,
    /// A lease that outlasts the test.
    Lease,
    /// A lease that ends before the undo.
    EndingLease,
}

type Data = BTreeMap<String, (String, Life)>;

/// Makes the cluster give up its history of keys and its log.
pub(super) async fn forget(client: &Client, endpoints: &str) {
    let last = client.lsn_at(0).await.unwrap();
    let is_gone = async || {
        client.write(Write::new().put("filler", vec![0; 10 << 20]).delete("filler")).await.unwrap();
        // A base backup flushes the memtables, which hold the log.
        succeed(&["backup", "create", "--endpoints", endpoints]);
        succeed(&["cluster", "drop-history", "--yes", "--endpoints", endpoints]);
        client.watch(last, "", last).await.is_err_and(|e| e.code() == "LOG_GONE")
    };
    until("the end of the log", is_gone, |is_gone| *is_gone).await;
}

struct World {
    cluster: Cluster,
    client: Client,
    rng: SeededRng,
    lease: Lease,
}

/// One bad deploy, in the tenant `shop/` of its own round.
struct Deploy {
    round: u32,
    ending_lease: Option<Lease>,
    data: Data,
    /// The keys that were put or deleted since this was last cleared.
    written: BTreeSet<String>,
    /// The keys whose last write was a delete. Others may be gone, too, because they have expired.
    deleted: BTreeSet<String>,
    writes: u64,
}

/// The undo of a deploy, and what it must do.
struct Repair {
    round: u32,
    flags: Vec<String>,
    to: Written,
    expected: Data,
    kept: BTreeSet<String>,
}

/// What the commands that only read have printed.
struct Answers {
    /// What must be the same from the history and from the archive.
    exact: Vec<String>,
    /// All lines of the listings. The archive must have each line of the history.
    listed: BTreeSet<String>,
}

impl World {
    fn pick<T: Copy>(&self, all: &[T]) -> T {
        all[self.rng.below(all.len() as u64) as usize]
    }

    fn run(&self, args: &[&str]) -> Output {
        mainstay(&[args, &["--endpoints", &self.cluster.endpoint_list(), "--timeout=60s"]].concat())
    }

    async fn put(&self, deploy: &mut Deploy, keys: &[(String, Life)]) -> Written {
        deploy.writes += 1;
        let mut write = Write::new();
        for (key, life) in keys {
            // Two equal values with a time to live would differ by a time that the map does not know.
            let value = match life {
                Life::Nothing => self.pick(&["x", "y"]).to_owned(),
                _ => format!("{life:?} {}", deploy.writes),
            };
            for copy in COPIES {
                let key = format!("{copy}/{}/{key}", deploy.round);
                let value = &*value;
                write = match life {
                    Life::Nothing => write.put(key, value),
                    Life::Day => write.put_ttl(key, value, DAY),
                    Life::Moment => write.put_ttl(key, value, Duration::from_millis(100)),
                    Life::Lease => write.put_leased(key, value, &self.lease),
                    Life::EndingLease => write.put_leased(key, value, deploy.ending_lease.as_ref().unwrap()),
                };
            }
            deploy.data.insert(key.clone(), (value, *life));
            deploy.written.insert(key.clone());
            deploy.deleted.remove(key);
        }
        let written = self.client.write(write).await.unwrap();
        println!("LSN {}: put {keys:?}", written.lsn);
        written
    }

    /// Waits until the node has deleted the keys that live only for a moment.
    async fn until_expired(&self, deploy: &mut Deploy, put: &Written) {
        let mut keys = deploy.data.extract_if(.., |_, (_, life)| *life == Life::Moment).count();
        let mut changes = self.client.watch(put.lsn + 1, format!("later/{}/", deploy.round), 0).await.unwrap();
        while keys > 0 {
            let change = changes.next().await.unwrap().unwrap();
            assert!(change.is_expiry, "{change:?}");
            keys -= change.operations.len();
        }
    }

    async fn delete(&self, deploy: &mut Deploy, start: &str, is_prefix: bool) {
        let all = COPIES.map(|copy| format!("{copy}/{}/{start}", deploy.round));
        let write = all.into_iter().fold(Write::new(), if is_prefix { Write::delete_prefix } else { Write::delete });
        let lsn = self.client.write(write).await.unwrap().lsn;
        println!("LSN {lsn}: delete {start}{}", if is_prefix { "*" } else { "" });
        let keys = TENANTS.iter().flat_map(|tenant| KEYS.map(|key| format!("{tenant}{key}")));
        for key in keys.filter(|key| if is_prefix { key.starts_with(start) } else { key == start }) {
            deploy.data.remove(&key);
            deploy.written.insert(key.clone());
            deploy.deleted.insert(key);
        }
    }

    /// Makes random writes, mostly in the tenant of the deploy, between failovers and base backups.
    async fn write(&mut self, deploy: &mut Deploy, writes: u64, lives: &[Life]) {
        for _ in 0..writes {
            let tenant = self.pick(&["shop/", "shop/", "shop/", "blog/", "shop2/"]);
            let key = format!("{tenant}{}", self.pick(&KEYS));
            match self.rng.below(10) {
                0 => self.delete(deploy, &format!("{tenant}{}", self.pick(&["a/", "b/"])), true).await,
                1 | 2 => self.delete(deploy, &key, false).await,
                _ => {
                    let put = self.put(deploy, &[(key, self.pick(lives))]).await;
                    self.until_expired(deploy, &put).await;
                }
            }
            if self.rng.below(25) == 0 {
                succeed(&["backup", "create", "--endpoints", &self.cluster.endpoint_list(), "--timeout=60s"]);
            }
        }
    }

    async fn fail_over(&mut self) {
        let primary = self.cluster.settled().await.node_id;
        self.cluster.node(primary).kill();
        self.client.put("failover", "").await.unwrap();
        self.cluster.node(primary).start();
        self.cluster.settled().await;
    }

    async fn deploy(&mut self, round: u32) -> Repair {
        use Life::{Day, EndingLease, Lease, Moment, Nothing};
        let ending_lease = Some(self.client.lease(DAY).await.unwrap());
        let deploy = &mut Deploy {
            round,
            ending_lease,
            data: Data::new(),
            written: BTreeSet::new(),
            deleted: BTreeSet::new(),
            writes: 0,
        };
        let all = TENANTS.iter().flat_map(|tenant| KEYS.map(|key| format!("{tenant}{key}")));
        let good: Vec<_> = all.filter(|_| self.rng.below(4) > 0).map(|key| (key, Nothing)).collect();
        self.put(deploy, &good).await;
        self.write(deploy, 6, &[Nothing, Day, Lease, Moment]).await;
        let to = self.put(deploy, &[("blog/c".to_owned(), Nothing)]).await;
        let before = deploy.data.clone();

        self.write(deploy, 10, &[Nothing, Nothing, Day, Lease, Moment, EndingLease]).await;
        // This key is gone when the deploy ends, although no write has deleted it.
        let short = self.put(deploy, &[("shop/a/1".to_owned(), Moment)]).await;
        self.until_expired(deploy, &short).await;
        if round.is_multiple_of(3) {
            self.fail_over().await;
        }
        // The end of these values comes after the deploy, and must not count as a later write.
        let until = self.put(deploy, &[("shop/c".to_owned(), Moment), ("shop/d".to_owned(), EndingLease)]).await;
        let after = deploy.data.clone();
        let deleted = deploy.deleted.clone();
        self.until_expired(deploy, &until).await;

        deploy.written.clear();
        self.write(deploy, 6, &[Nothing, Nothing, Day, Moment, EndingLease]).await;
        if round % 3 == 1 {
            self.fail_over().await;
        }
        self.client.revoke(deploy.ending_lease.take().unwrap()).await.unwrap();
        deploy.data.retain(|_, (_, life)| *life != EndingLease);

        let only =
            ["deleted,changed,created", "changed,created", "deleted,changed,created", "deleted"][round as usize % 4];
        let moment =
            |write: &Written| self.pick(&[&write.lsn.to_string(), &format!("@{}", write.commit_ts_us)]).clone();
        let flags = ["--to", &moment(&to), "--until", &moment(&until), "--only", only].map(str::to_owned).into();
        let mut repair = Repair { round, flags, to, expected: deploy.data.clone(), kept: BTreeSet::new() };
        for key in KEYS.map(|key| format!("shop/{key}")) {
            let kind = match (before.get(&key), after.get(&key)) {
                (old, wrong) if old == wrong => continue,
                (_, None) if deleted.contains(&key) => "deleted",
                (None, _) => "created",
                _ => "changed",
            };
            if !only.contains(kind) || before.get(&key) == deploy.data.get(&key) {
                continue;
            }
            if deploy.written.contains(&key) {
                repair.kept.insert(key);
            } else {
                repair.expected.remove(&key);
                repair.expected.extend(before.get(&key).map(|old| (key, old.clone())));
            }
        }
        repair
    }

    /// Returns what the commands that only read say about the past of the later copy.
    fn look(&self, repair: &Repair) -> Answers {
        let prefix = format!("later/{}/shop/", repair.round);
        let time = format!("@{}", repair.to.commit_ts_us);
        let flags: Vec<_> = repair.flags.iter().map(String::as_str).collect();
        let commands = [
            vec!["export", &prefix, "--at", &time],
            vec!["history", "--prefix", &prefix, "--since", &time, "--summary"],
            vec!["history", "--prefix", &prefix, "--since", &time],
            vec!["history", "--prefix", &prefix, "--since", &time, "-o", "json"],
            [&["undo", "--prefix", &prefix, "--dry-run", "-o", "json"], &flags[..]].concat(),
        ];
        let print = |command: Vec<&str>| {
            let out = self.run(&command);
            assert!(out.status.success(), "{command:?}: {out:?}");
            String::from_utf8(out.stdout).unwrap()
        };
        let key = format!("{prefix}a/1");
        let got = self.run(&["get", &key, "--at", &repair.to.lsn.to_string()]);
        let [exported, summary, table, listed, preview] = commands.map(print);
        let without_single_deletes =
            table.lines().filter(|line| !line.contains("\tdelete\t") || line.ends_with(" keys"));
        let required = without_optional_deletes(&exported, &listed);
        let got = format!("{:?} {:?}", got.status, got.stdout);
        Answers {
            exact: vec![exported, summary, without_single_deletes.collect(), required, preview, got],
            listed: table.lines().chain(listed.lines()).map(str::to_owned).collect(),
        }
    }

    /// Repairs one copy, and checks the result. Returns the report.
    fn repair(&self, repair: &Repair, copy: &str) -> Value {
        let root = format!("{copy}/{}/", repair.round);
        let prefix = format!("{root}shop/");
        let flags: Vec<_> = repair.flags.iter().map(String::as_str).collect();
        let out = self.run(&[&["undo", "--prefix", &prefix, "--yes", "-o", "json"], &flags[..]].concat());
        let said = String::from_utf8_lossy(&out.stderr);
        let named = said.lines().filter_map(|line| line.strip_prefix(&root)?.split_once(" was changed meanwhile"));
        assert_eq!(
            named.map(|(key, _)| key.to_owned()).collect::<BTreeSet<_>>(),
            repair.kept,
            "{root} {flags:?}: {said}"
        );
        assert_eq!(out.status.code(), Some(if repair.kept.is_empty() { 0 } else { 3 }), "{said}");
        let entry = |line: &str| {
            let line: Value = serde_json::from_str(line).unwrap();
            let life = match (line["expiry_us"].is_null(), line["lease"].is_null()) {
                (true, true) => Life::Nothing,
                (false, _) => Life::Day,
                (_, false) => Life::Lease,
            };
            (line["key"].as_str().unwrap()[root.len()..].to_owned(), (line["value"].as_str().unwrap().to_owned(), life))
        };
        let found: Data = str::from_utf8(&self.run(&["export", &root]).stdout).unwrap().lines().map(entry).collect();
        assert_eq!(found, repair.expected, "{root} {flags:?}: {said}");
        serde_json::from_slice(&out.stdout).unwrap()
    }
}

/// A compaction may remove the delete of a key that was missing or had expired, so the cluster's history need not list it.
fn without_optional_deletes(exported: &str, listed: &str) -> String {
    let mut live: BTreeSet<_> = read_jsonl(exported).into_keys().collect();
    let is_required = |line: &&str| {
        let change: Value = serde_json::from_str(line).unwrap();
        let key = change["key"].as_str().unwrap();
        let was_live = live.remove(key);
        let Some(value) = change["value"].as_str() else { return was_live };
        live.extend((!value.starts_with("Moment")).then(|| key.to_owned()));
        true
    };
    listed.lines().filter(is_required).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bad_deploy_is_undone_exactly_at_any_age() {
    let rng = SeededRng::new(mainstay_tasks::sim::seeds::one(0));
    let scratch = Scratch::new();
    let mut cluster =
        Cluster::new(&scratch, 3, "quorum", &["--repository", &scratch.bucket(), "--archive-interval-ms=50"]);
    cluster.start();
    let client = cluster.client();
    let lease = client.lease(DAY).await.unwrap();
    let mut world = World { cluster, client, rng, lease };
    let mut early = Vec::new();
    for round in 0..if is_full() { 30 } else { 4 } {
        let repair = world.deploy(round).await;
        early.push((world.look(&repair), world.repair(&repair, "early"), repair));
    }
    forget(&world.client, &world.cluster.endpoint_list()).await;
    for (looks, mut report, repair) in early {
        let archived = world.look(&repair);
        for (from_history, from_archive) in looks.exact.iter().zip(&archived.exact) {
            assert_eq!(from_history, from_archive, "round {}", repair.round);
        }
        let missing: Vec<_> = looks.listed.difference(&archived.listed).collect();
        assert!(missing.is_empty(), "in round {}, the archive does not list {missing:?}", repair.round);
        let later = world.repair(&repair, "later");
        assert_eq!([&report["source"], &later["source"]], ["history", "archive"]);
        for differs in ["source", "lsn"] {
            report[differs] = later[differs].clone();
        }
        assert_eq!(report, later);
    }
}
