//! Writes that a failover lost are listed on all nodes, exported and imported again.

use std::time::Duration;

use crate::support::{Cluster, Scratch, json, kill_together, mainstay, succeed, until};
use mainstay_client::{Client, StatusResponse, Write};
use serde_json::Value;

/// A cluster whose primary gets writes that the replicas do not get.
struct Divided {
    cluster: Cluster,
    primary: u64,
}

impl Divided {
    async fn start(scratch: &Scratch, mode: &str) -> Self {
        let mut cluster = Cluster::new(scratch, 3, mode, &[]);
        cluster.start();
        let client = Client::connect(cluster.endpoints()).unwrap();
        let old = client.write(Write::new().put("old", "1").put("range/1", "1").put("kept", "1")).await.unwrap();
        let has_all = |s: &StatusResponse| s.peers.iter().filter(|p| p.durable_lsn >= old.lsn).count() == 2;
        let primary = primary_when(&client, "both replicas to have everything", has_all).await;
        Self { cluster, primary }
    }

    /// Stops the replicas. Returns a client that uses only the primary.
    fn isolate(&mut self) -> Client {
        let address = self.cluster.node(self.primary).client.clone();
        kill_together(self.cluster.nodes.iter_mut().filter(|n| n.id != self.primary));
        let client = Client::builder().endpoints([address]).timeout(Duration::from_secs(2)).no_retries();
        client.connect().unwrap()
    }

    fn fail_over(&mut self) {
        self.cluster.node(self.primary).kill();
        self.cluster.nodes.iter_mut().filter(|n| n.id != self.primary).for_each(|n| n.start());
    }

    /// Waits until the old primary is a replica. Returns the lost writes.
    async fn lost_writes(&mut self) -> Value {
        self.cluster.node(self.primary).start();
        let client = Client::connect(self.cluster.endpoints()).unwrap();
        let is_back = |s: &StatusResponse| s.peers.iter().any(|p| p.node_id == self.primary && p.connected);
        primary_when(&client, "the old primary to follow", is_back).await;
        // The primary sees the connection before the replica says that it follows.
        let nodes = self.cluster.endpoint_list();
        let list = async || mainstay(&["cluster", "lost-writes", "-o", "json", "--endpoints", &nodes]);
        let list = until("a complete list", list, |out| out.status.success()).await;
        serde_json::from_slice(&list.stdout).unwrap()
    }
}

/// Waits until the status of the primary satisfies `good`. Returns the primary's ID.
async fn primary_when(client: &Client, what: &str, good: impl Fn(&StatusResponse) -> bool) -> u64 {
    let find = || async {
        let all = client.status_all().await;
        all.into_iter().filter_map(|(_, s)| s.ok()).find(|s| s.role == "primary" && good(s)).map(|s| s.node_id)
    };
    until(what, find, Option::is_some).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_that_a_forced_failover_lost_can_be_imported_again() {
    let scratch = Scratch::new();
    let mut divided = Divided::start(&scratch, "async").await;
    let nodes = divided.cluster.endpoint_list();
    let holder = divided.cluster.client();
    let lease = holder.lease(Duration::from_secs(600)).await.unwrap();
    holder.write(Write::new().put("kept", "1").replicated()).await.unwrap();
    divided.cluster.settled().await;
    let client = divided.isolate();
    let lost = client.write(Write::new().put("lost", b"\xff").delete("old")).await.unwrap();
    client.write(Write::new().delete_range("range/", "range0")).await.unwrap();
    client.write(Write::new().put("again/1", "1").delete_range("again/", "again0").put("again/2", "1")).await.unwrap();
    client.put("lost", b"\xfe").await.unwrap();
    // The cluster changes a key of each of these writes after the failover.
    client.write(Write::new().put("kept", "older").put("with kept", "1")).await.unwrap();
    client.put("session", "1").await.unwrap();
    client.write(Write::new().delete_range("new/", "new0")).await.unwrap();
    client.write(Write::new().put_leased("lock", "", &lease)).await.unwrap();
    divided.fail_over();
    let promote = ["cluster", "promote", "--accept-loss", "--yes", "--endpoints", &nodes];
    let _ = until("a forced failover", || async { mainstay(&promote) }, |out| out.status.success()).await;
    for command in [&["put", "kept", "2"][..], &["delete", "session"], &["put", "new/1", "1"]] {
        succeed(&[command, &["--endpoints", &nodes]].concat());
    }
    holder.revoke_id(lease.id()).await.unwrap();

    let list = divided.lost_writes().await;
    let [entry] = &list["lost"].as_array().unwrap()[..] else { panic!("{list}") };
    assert_eq!((&entry["node"], &entry["committed"]), (&divided.primary.into(), &"possibly".into()), "{list}");
    assert_eq!((&entry["first_lsn"], &entry["writes"]), (&lost.lsn.into(), &8.into()), "{list}");
    let file = entry["path"].as_str().unwrap();
    let table = succeed(&["cluster", "lost-writes", "--endpoints", &nodes]);
    assert!(table.contains(file), "{table}");

    let export = succeed(&["cluster", "lost-writes", file, "--export", "--endpoints", &nodes]);
    let exported = scratch.join("lost.jsonl");
    std::fs::write(&exported, export).unwrap();
    let client = Client::connect(divided.cluster.endpoints()).unwrap();
    for _ in ["the first import", "a repeated one"] {
        let imported = mainstay(&["import", exported.to_str().unwrap(), "--endpoints", &nodes]);
        let listed = String::from_utf8_lossy(&imported.stderr);
        let reasons = ["kept has changed", "session has changed", "new/ has changed", "lock has a lease"];
        assert!(imported.status.code() == Some(3) && reasons.iter().all(|why| listed.contains(why)), "{imported:?}");
        let keys = succeed(&["scan", "--keys-only", "--endpoints", &nodes]);
        assert_eq!(keys, "again/2\nkept\nlost\nnew/1\n");
        for (key, value) in [("lost", &b"\xfe"[..]), ("kept", b"2")] {
            assert_eq!(client.get(key).await.unwrap().unwrap().value, value, "{key}");
        }
    }
    succeed(&["import", exported.to_str().unwrap(), "--if-absent", "--endpoints", &nodes]);
    for (key, exists) in [("with kept", true), ("session", false), ("lock", false)] {
        assert_eq!(client.get(key).await.unwrap().is_some(), exists, "{key}");
    }
    // The old data directory is deleted, because the file has all lost writes.
    let data = std::fs::read_dir(&divided.cluster.node(divided.primary).data).unwrap();
    let names: Vec<_> = data.map(|e| e.unwrap().file_name().into_string().unwrap()).collect();
    assert!(!names.iter().any(|n| n.starts_with("replaced-") || n == "old"), "{names:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_with_an_unknown_outcome_is_listed_as_never_committed() {
    let scratch = Scratch::new();
    let mut divided = Divided::start(&scratch, "quorum").await;
    let nodes = divided.cluster.endpoint_list();
    divided.primary = divided.cluster.write_alone("kept", "unknown").await;
    divided.fail_over();
    // The write proves that there is a new primary. Otherwise, the old one could return in time and lose nothing.
    succeed(&["put", "kept", "2", "--endpoints", &nodes]);
    let list = divided.lost_writes().await;
    let [entry] = &list["lost"].as_array().unwrap()[..] else { panic!("{list}") };
    assert_eq!((&entry["writes"], &entry["committed"]), (&1.into(), &"never".into()), "{list}");

    // A damaged file is reported, but the readable part is still exported.
    let file = entry["path"].as_str().unwrap();
    let bytes = std::fs::read(file).unwrap();
    std::fs::write(file, [&bytes[..], b"damage"].concat()).unwrap();
    let list = json(&["cluster", "lost-writes", "--endpoints", &nodes], &[3]);
    assert!(list["lost"][0]["damage"].is_string(), "{list}");
    let export = mainstay(&["cluster", "lost-writes", "--export", "--endpoints", &nodes]);
    assert_eq!(export.status.code(), Some(3));
    let line: Value = serde_json::from_slice(&export.stdout).unwrap();
    assert_eq!([&line["key"], &line["value"]], ["kept", "unknown"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_destroyed_node_that_returns_may_have_lost_writes_until_it_rejoins() {
    let scratch = Scratch::new();
    let mut divided = Divided::start(&scratch, "async").await;
    let nodes = divided.cluster.endpoint_list();
    divided.isolate().put("lost", "1").await.unwrap();
    divided.fail_over();
    let destroyed = divided.primary.to_string();
    let promote = ["cluster", "promote", "--accept-loss", "--destroyed", &destroyed, "--yes", "--endpoints", &nodes];
    let _ = until("a forced failover", || async { mainstay(&promote) }, |out| out.status.success()).await;
    let old = divided.cluster.node(divided.primary);
    old.start();
    until("the advice", async || old.log(), |log| log.contains("--rejoin")).await;
    for endpoints in [&nodes, &old.client] {
        let list = json(&["cluster", "lost-writes", "--endpoints", endpoints], &[3]);
        assert!(list["unknown"].to_string().contains("--rejoin"), "{list}");
    }
    old.kill();
    old.args.push("--rejoin".to_owned());
    assert_eq!(divided.lost_writes().await["lost"][0]["writes"], 1);
}
