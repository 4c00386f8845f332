//! Writes to the same key in several clusters.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use mainstay_client::{Condition, ReadOptions, Write};
use mainstay_engine::rng::{Rng, SeededRng};
use mainstay_proto::v1;

use super::{Region, cut, data, link, reconnect, settle};
use crate::support::proxy::Fault;
use crate::support::until;

async fn take(region: &Region, key: &str, force: bool) -> Result<v1::TakeConflictResponse, String> {
    let id = region.conflicts().await.into_iter().find(|c| c.key == key).unwrap().id;
    let request = v1::TakeConflictRequest { id: id[..8].to_owned(), force };
    region.call(async |mut links| links.take_conflict(request.clone()).await).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_later_write_wins_and_the_other_one_is_listed() {
    let eu = Region::single("eu").await;
    let us = Region::single("us").await;
    link(&eu, &us).await;
    eu.client.increment("known", 1).await.unwrap();
    us.has(&data(&[("known", "1")])).await;
    cut(&[&eu, &us]).await;
    eu.client.increment("known", 6).await.unwrap();
    us.client.delete("known").await.unwrap();
    let earlier = Write::new().put("put", "eu").put("deleted", "eu").delete("created").put("text", "eu");
    eu.client.write(earlier.increment("sum", 1).increment("reset", 5)).await.unwrap();
    let later = Write::new().put("put", "us").delete("deleted").put("created", "us").put("reset", "100");
    us.client.write(later.increment("sum", 2).increment("text", 3)).await.unwrap();
    // The tombstone must wait for the write that it does not know.
    until("the tombstone", || us.list(), |list| list.markers == 2).await;
    reconnect(&[&eu, &us]);

    let mut expected = data(&[("put", "us"), ("created", "us"), ("sum", "3"), ("reset", "100"), ("text", "eu")]);
    let lost = Vec::from_iter(data(&[("put", "eu"), ("deleted", "eu"), ("reset", "5"), ("known", "6"), ("text", "3")]));
    settle(&[&eu, &us]).await;
    for region in [&eu, &us] {
        region.has(&expected).await;
        assert_eq!(region.lost().await, lost);
    }
    let conflict = us.conflicts().await.into_iter().find(|c| c.key == "put").unwrap();
    assert_eq!((&*conflict.lost_from, &*conflict.winner_from, conflict.winner), ("eu", "us", Some("us".into())));

    take(&us, "put", false).await.unwrap();
    assert!(take(&us, "put", false).await.unwrap_err().contains("has changed since"));
    take(&us, "put", true).await.unwrap();
    take(&eu, "deleted", false).await.unwrap();
    take(&eu, "reset", false).await.unwrap();
    assert!(take(&eu, "reset", false).await.unwrap_err().contains("has changed since"));
    assert!(take(&eu, "reset", true).await.unwrap_err().contains("were taken"));
    // The delete knew the first increment.
    take(&eu, "known", false).await.unwrap();
    expected.extend(data(&[("put", "eu"), ("deleted", "eu"), ("reset", "105"), ("known", "6")]));
    eu.has(&expected).await;
    us.has(&expected).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_last_of_many_overwrites_is_a_conflict_and_both_clusters_report_it() {
    let eu = Region::single("eu").await;
    let us = Region::single("us").await;
    link(&eu, &us).await;
    cut(&[&eu, &us]).await;
    for n in 0..10 {
        // Each is a message of its own.
        us.client.put("report", vec![b'0' + n; 200_000]).await.unwrap();
    }
    eu.client.put("report", "last").await.unwrap();
    us.client.put("end", "1").await.unwrap();
    for (reader, source) in [(&eu, &us), (&us, &eu)] {
        reconnect(&[source]);
        reader.has(&data(&[("report", "last"), ("end", "1")])).await;
        let conflicts = reader.conflicts().await;
        assert!(matches!(&conflicts[..], [c] if c.lost[0] == b'9'), "{} conflicts", conflicts.len());
        let log = || async { reader.cluster.nodes[0].log() };
        until("the event", log, |log| log.contains(&format!("new conflicts with {}: 1", source.name))).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn increments_that_were_taken_are_not_added_again_when_more_are_lost() {
    let eu = Region::single("eu").await;
    let us = Region::single("us").await;
    link(&eu, &us).await;
    cut(&[&eu, &us]).await;
    us.client.increment("n", 5).await.unwrap();
    eu.client.put("n", "100").await.unwrap();
    // Only eu reads, so us goes on with the old number.
    reconnect(&[&us]);
    for (lost, sum) in [("5", "105"), ("2", "107")] {
        until("the lost sum", || eu.lost(), |all| *all == [("n".into(), lost.into())]).await;
        take(&eu, "n", false).await.unwrap();
        eu.has(&data(&[("n", sum)])).await;
        if lost == "5" {
            us.client.increment("n", 2).await.unwrap();
        }
    }
    reconnect(&[&eu]);
    settle(&[&eu, &us]).await;
    assert_eq!(us.lost().await, [("n".into(), "0".into())]);
    assert!(take(&us, "n", true).await.unwrap_err().contains("were taken"));
    us.has(&data(&[("n", "107")])).await;
}

/// The manual warns that linked clusters can release each other's locks.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_without_a_lease_ends_when_the_other_cluster_releases_its_own() {
    let eu = Region::single("eu").await;
    let us = Region::single("us").await;
    link(&eu, &us).await;
    cut(&[&eu, &us]).await;
    let lock = |by| Write::new().condition(Condition::absent("lock")).put_ttl("lock", by, Duration::from_secs(3600));
    eu.client.write(lock("first")).await.unwrap();
    us.client.write(lock("us")).await.unwrap();
    us.client.delete("lock").await.unwrap();
    reconnect(&[&eu, &us]);
    eu.has(&data(&[])).await;
    eu.client.write(lock("second")).await.unwrap();
    assert_eq!(eu.lost().await, [("lock".into(), "first".into())]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_loser_and_a_winner_that_do_not_fit_into_one_record_are_both_kept() {
    let eu = Region::single("eu").await;
    let us = Region::single("us").await;
    link(&eu, &us).await;
    cut(&[&eu, &us]).await;
    let key = "k".repeat(65_535);
    eu.client.put(&*key, vec![b'e'; 11 << 20]).await.unwrap();
    us.client.put(&*key, vec![b'u'; 11 << 20]).await.unwrap();
    reconnect(&[&eu, &us]);
    settle(&[&eu, &us]).await;
    for region in [&eu, &us] {
        assert_eq!(region.client.get(&*key).await.unwrap().unwrap().value[0], b'u');
        let conflicts = region.conflicts().await;
        assert!(matches!(&conflicts[..], [c] if c.key == key && c.lost_bytes == 11 << 20 && c.lost[0] == b'e'));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_atomic_write_stays_whole_although_its_losers_do_not_fit_into_one_record() {
    let eu = Region::single("eu").await;
    let us = Region::single("us").await;
    link(&eu, &us).await;
    cut(&[&eu, &us]).await;
    for key in ["a", "b", "c"] {
        us.client.put(key, vec![b'u'; 7 << 20]).await.unwrap();
    }
    eu.client.write(Write::new().put("a", "eu").put("b", "eu").put("c", "eu")).await.unwrap();
    reconnect(&[&eu]);
    until("the write", || us.client.get("c"), |c| matches!(c, Ok(Some(c)) if c.value == b"eu")).await.unwrap();
    let entries = us.client.get_many(["a", "b", "c"], ReadOptions::default()).await.unwrap();
    assert_eq!(entries.iter().map(|entry| entry.version).collect::<Vec<_>>(), [entries[0].version; 3]);
    until("the conflicts", || us.list(), |list| list.links[0].conflicts == 3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "needs the feature slow-tests")]
async fn three_clusters_converge_after_random_writes_and_cuts() {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    let seed = mainstay_tasks::sim::seeds::one(now);
    let rng = SeededRng::new(seed);
    let below = |n: u64| rng.next_u64() % n;
    let eu = Region::single("eu").await;
    let us = Region::single("us").await;
    let asia = Region::single("asia").await;
    let all = [&eu, &us, &asia];
    link(&eu, &us).await;
    link(&eu, &asia).await;
    until("the missing link", || us.list(), |list| list.missing.iter().any(|c| c.name == "asia")).await;
    // Until it exists, changes take the other way.
    asia.client.put("key/0", "1000").await.unwrap();
    us.has(&data(&[("key/0", "1000")])).await;
    assert!(asia.join(&us.invite().await, false).await.unwrap().kept_data);

    let mut sum = 0;
    for step in 0..600 {
        let region = all[below(3) as usize];
        let key = format!("key/{}", below(8));
        let write = match below(20) {
            0..6 => Write::new().put(key, step.to_string()),
            6..9 => Write::new().delete(key),
            9 => Write::new().delete_range(key, "key/9"),
            10 => Write::new().put_ttl(key, step.to_string(), Duration::from_secs(3600)),
            11..16 => Write::new().increment(key, 1),
            _ => {
                sum += step;
                Write::new().increment("sum", step)
            }
        };
        region.client.write(write).await.unwrap();
        if below(40) == 0 {
            region.proxies[0].set([Fault::Reset, Fault::HoldResponses, Fault::None, Fault::None][below(4) as usize]);
        }
    }
    reconnect(&all);
    let state = || {
        futures::future::join_all(all.map(|r| async { (r.data().await.unwrap(), BTreeSet::from_iter(r.lost().await)) }))
    };
    settle(&all).await;
    let same =
        until("the same data and conflicts", state, |states| states.iter().all(|state| *state == states[0])).await;
    assert_eq!(same[0].0["sum"], sum.to_string());
}
