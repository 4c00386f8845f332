//! Clusters compare their keys when the log does not help: after a long outage, a restore, or a start from a backup.

use std::time::Duration;

use mainstay_client::{Client, Consistency, Entry, ReadOptions, Scan, Write};

use super::{Data, Region, cut, data, link, reconnect, settle, text};
use crate::support::proxy::Fault;
use crate::support::{Cluster, Scratch, json, mainstay, until};

/// Writes more keys than one page of a comparison has.
async fn fill(region: &Region) -> Data {
    let data: Data = (0..5000).map(|n| (format!("key/{n:04}"), format!("{n:0100}"))).collect();
    region
        .client
        .write(data.iter().fold(Write::new(), |write, (key, value)| write.put(&**key, &**value)))
        .await
        .unwrap();
    data
}

async fn with_repository(name: &'static str) -> Region {
    let region =
        Region::start(name, |scratch| Cluster::new(scratch, 1, "quorum", &["--repository", &scratch.bucket()])).await;
    let list =
        || async { mainstay(&["backup", "list", "--repository", &region.scratch.bucket(), "-o", "json"]).stdout };
    until("the first base backup", list, |bases| String::from_utf8_lossy(bases).contains("\"lsn\"")).await;
    region
}

async fn version(region: &Region, key: &str) -> u64 {
    region.client.get(key).await.unwrap().unwrap().version
}

/// Prepares a cluster with one node that has the data of a backup.
fn restored(scratch: &Scratch, from: &Region, args: &[&str]) -> Cluster {
    let mut cluster = Cluster::new(scratch, 1, "quorum", &[]);
    let node = cluster.node(1);
    node.data = scratch.join("restored");
    node.args = Vec::new();
    let restore = ["restore", "--repository", &from.scratch.bucket(), "--data", node.data.to_str().unwrap()];
    json(&[&restore, args].concat(), &[0]);
    cluster
}

fn short_log(scratch: &Scratch) -> Cluster {
    let config = scratch.join("small.toml");
    let text = "[storage]\nmemtable_bytes = '1MiB'\nsegment_bytes = '21MiB'\nretained_log_bytes = '1MiB'\n";
    std::fs::write(&config, text).unwrap();
    Cluster::new(scratch, 1, "quorum", &["--config", config.to_str().unwrap()])
}

/// Writes until the log no longer has this record.
async fn release_log(region: &Region, lsn: u64) {
    let oldest = async || {
        region.client.put("filler", vec![b'x'; 4 << 20]).await.unwrap();
        region.cluster.primary().await.storage.unwrap().oldest_log_lsn
    };
    until("the end of the log", oldest, |oldest| *oldest > lsn).await;
    region.client.delete("filler").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "needs the feature slow-tests")]
async fn a_large_comparison_refuses_only_the_reads_that_could_see_a_part_of_a_write() {
    let eu = Region::start("eu", short_log).await;
    let us = Region::single("us").await;
    let both = |value| Write::new().put("a", value).put("z", value);
    eu.client.write(both("old")).await.unwrap();
    link(&eu, &us).await;
    cut(&[&eu, &us]).await;
    let first = eu.client.write(both("new")).await.unwrap().lsn;
    for n in 0..24 {
        eu.client.put(format!("m/{n:02}"), vec![b'm'; 1 << 20]).await.unwrap();
    }
    release_log(&eu, first).await;
    eu.proxies[0].set(Fault::Slow(2 << 20));
    until("a part of the differences", || us.list(), |list| list.links[0].is_partly_applied).await;
    eu.proxies[0].set(Fault::Reset);

    let client = Client::builder().endpoints(us.cluster.endpoints()).timeout(Duration::from_secs(2)).connect().unwrap();
    let values = |entries: Vec<Entry>| entries.iter().map(|entry| text(&entry.value)).collect::<Vec<_>>();
    let refusal = client.get_many(["a", "z"], ReadOptions::default()).await.unwrap_err();
    assert!(refusal.to_string().contains("a part of an atomic write"), "{refusal}");
    assert!(client.scan(Scan::all()).await.is_err());
    for (keys, value) in [(["a", "b"], "new"), (["y", "z"], "old")] {
        assert_eq!(values(us.client.get_many(keys, ReadOptions::default()).await.unwrap()), [value]);
    }
    assert_eq!(
        values(
            us.client.get_many(["a", "z"], ReadOptions { consistency: Consistency::Stale, at_lsn: 0 }).await.unwrap()
        ),
        ["new", "old"]
    );

    reconnect(&[&eu, &us]);
    settle(&[&eu, &us]).await;
    assert_eq!(values(us.client.get_many(["a", "z"], ReadOptions::default()).await.unwrap()), ["new", "new"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_link_that_was_down_for_longer_than_the_log_sends_only_differences() {
    let eu = Region::start("eu", short_log).await;
    let us = Region::single("us").await;
    let mut expected = fill(&eu).await;
    link(&eu, &us).await;
    us.has(&expected).await;
    let all_bytes = us.comparison().await.bytes;

    cut(&[&eu, &us]).await;
    us.client.write(Write::new().put("key/4999", "loses").delete("key/0002").increment("count", 1)).await.unwrap();
    let write = Write::new().put("key/4999", "wins").delete("key/0001").increment("count", 2);
    let first = eu.client.write(write).await.unwrap().lsn;
    release_log(&eu, first).await;
    reconnect(&[&eu, &us]);

    expected.retain(|key, _| key != "key/0001" && key != "key/0002");
    expected.extend(data(&[("key/4999", "wins"), ("count", "3")]));
    eu.has(&expected).await;
    us.has(&expected).await;
    settle(&[&eu, &us]).await;
    // The two keys of the atomic write are on different pages.
    assert_eq!(version(&us, "count").await, version(&us, "key/4999").await);
    let comparison = us.comparison().await;
    assert!(comparison.keys >= 5000 && comparison.bytes < all_bytes / 10, "{comparison:?} of {all_bytes} bytes");
    for region in [&eu, &us] {
        assert_eq!(region.lost().await, [("key/4999".into(), "loses".into())]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_cluster_gets_newer_values_back_and_sends_no_old_ones() {
    let mut eu = with_repository("eu").await;
    let us = Region::single("us").await;
    link(&eu, &us).await;
    eu.client.write(Write::new().put("changed", "old").put("deleted", "old").increment("count", 1)).await.unwrap();
    let moment = eu.client.put("same", "old").await.unwrap().lsn;
    let later = Write::new().put("changed", "new").delete("deleted").put("created", "new").increment("count", 2);
    eu.client.write(later).await.unwrap();
    us.client.increment("count", 4).await.unwrap();
    let mut expected = data(&[("changed", "new"), ("created", "new"), ("same", "old"), ("count", "7")]);
    us.has(&expected).await;
    // No tombstone is left that could keep the deleted key away.
    settle(&[&eu, &us]).await;
    eu.client.wait_archived().await.unwrap();
    cut(&[&eu, &us]).await;
    eu.cluster.node(1).stop();

    let mut cluster = restored(&eu.scratch, &eu, &["--to-lsn", &moment.to_string()]);
    cluster.node(1).client.clone_from(&eu.cluster.node(1).client);
    cluster.node(1).args.push("--take-over".to_owned());
    cluster.start();
    eu.client = cluster.client();
    eu.cluster = cluster;
    assert_eq!(eu.client.get("deleted").await.unwrap().unwrap().value, b"old");
    eu.client.write(Write::new().put("after", "new").increment("count", 8)).await.unwrap();
    reconnect(&[&eu, &us]);
    expected.extend(data(&[("after", "new"), ("count", "15")]));
    eu.has(&expected).await;
    us.has(&expected).await;
    settle(&[&eu, &us]).await;
    assert_eq!((eu.compare(&us).await, us.compare(&eu).await, us.lost().await), (0, 0, vec![]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_that_starts_from_a_backup_gets_only_the_differences() {
    let eu = with_repository("eu").await;
    let mut expected = fill(&eu).await;
    let invitation = eu.invite().await;
    eu.client.put("stamped", "eu").await.unwrap();
    eu.client.wait_archived().await.unwrap();
    let us = Region::start("us", |scratch| restored(scratch, &eu, &["--to-latest", "--new-cluster"])).await;
    us.client.write(Write::new().put("key/0001", "us").put("own", "us").delete("key/0002")).await.unwrap();
    eu.client.write(Write::new().put("key/4000", "new").delete("key/4001")).await.unwrap();

    assert!(!us.join(&invitation, true).await.unwrap().kept_data);
    expected.remove("key/4001");
    expected.extend(data(&[("stamped", "eu"), ("key/4000", "new")]));
    us.has(&expected).await;
    settle(&[&eu, &us]).await;
    let comparison = us.comparison().await;
    assert!(comparison.keys >= 5000 && comparison.bytes < 50_000, "{comparison:?}");
    eu.has(&expected).await;
    assert_eq!(eu.lost().await, []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn atomic_writes_arrive_as_a_whole_while_an_operator_compares() {
    let eu = Region::single("eu").await;
    let us = Region::single("us").await;
    fill(&eu).await;
    link(&eu, &us).await;
    let write_and_read = async {
        for n in 0u64.. {
            eu.client.write(Write::new().put("a", n.to_string()).put("z", n.to_string())).await.unwrap();
            let found = us.client.get_many(["a", "z"], ReadOptions::default()).await.unwrap();
            assert_eq!(found.first().map(|a| &a.value), found.get(1).map(|z| &z.value));
        }
    };
    tokio::select! {
        () = write_and_read => {}
        differences = us.compare(&eu) => assert_eq!(differences, 0),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_clone_beside_its_original_neither_disturbs_the_link_nor_counts() {
    let eu = Region::single("eu").await;
    let mut us = with_repository("us").await;
    link(&eu, &us).await;
    us.client.wait_archived().await.unwrap();
    let clone = Region::start("clone", |scratch| restored(scratch, &us, &["--to-latest"])).await;
    eu.client.put("first", "1").await.unwrap();
    for region in [&clone, &us] {
        region.has(&data(&[("first", "1")])).await;
    }
    settle(&[&eu, &us]).await;
    assert!(!us.node().log().contains("another node has started to read"));

    us.node().kill();
    eu.client.put("last", "1").await.unwrap();
    clone.has(&data(&[("first", "1"), ("last", "1")])).await;
    let list = until("the end of the call", || eu.list(), |list| !list.links[0].is_read).await;
    assert_eq!(list.links[0].rpo_records, Some(1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_test_restore_at_the_addresses_of_its_original_changes_no_linked_cluster() {
    let mut eu = with_repository("eu").await;
    let us = Region::single("us").await;
    link(&eu, &us).await;
    eu.client.put("order", "paid").await.unwrap();
    eu.client.wait_archived().await.unwrap();
    let bucket = eu.scratch.bucket();
    let scratch = Scratch::new();
    let mut test = restored(&scratch, &eu, &["--to-latest"]);
    eu.client.put("order", "shipped").await.unwrap();
    us.has(&data(&[("order", "shipped")])).await;
    eu.node().stop();
    test.node(1).client.clone_from(&eu.node().client);
    // First it is a trial, and then it is undecided.
    for flags in [&[][..], &["--repository", &bucket]] {
        test.node(1).args.extend(flags.iter().map(|flag| (*flag).to_owned()));
        test.start();
        test.client().write(Write::new().delete("order").put("test", "junk")).await.unwrap();
        until("the refusal", || us.list(), |list| list.links[0].last_error.contains("may only be a test")).await;
        test.node(1).kill();
        until("its end", || us.list(), |list| !list.links[0].last_error.contains("may only be a test")).await;
    }
    eu.node().start();
    settle(&[&eu, &us]).await;
    for region in [&eu, &us] {
        assert_eq!(region.data().await.unwrap(), data(&[("order", "shipped")]));
    }
}
