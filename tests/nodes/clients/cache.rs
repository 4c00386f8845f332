//! The client's local copy of a prefix.

use std::time::{Duration, Instant};

use mainstay_client::{Cache, Write};

use crate::support::{Cluster, Scratch, succeed, until};

async fn until_keys(cache: &Cache, expected: &[&str]) {
    let keys =
        async || cache.entries().unwrap().0.into_iter().map(|e| String::from_utf8(e.key).unwrap()).collect::<Vec<_>>();
    until(&format!("the keys {expected:?}"), keys, |keys| keys == expected).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_copy_follows_says_its_age_and_starts_over_after_a_restore() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 1, "quorum", &["--repository", &scratch.bucket()]);
    cluster.start();
    let client = cluster.client();
    client.write(Write::new().put("c/a", "1").put("c/b", "1").put("other", "1")).await.unwrap();
    assert!(cluster.nodes[0].run(&["backup", "create"]).status.success());
    let cache = client.cache("c/").await.unwrap();
    assert_eq!(cache.get("c/a").unwrap().entry, client.get("c/a").await.unwrap());
    assert_eq!(cache.get("other").unwrap_err().code(), "BAD_REQUEST");
    let kept = client.write(Write::new().delete_range("c/b", "c/c").put("c/c", "2")).await.unwrap().lsn;
    cluster.nodes[0].archived("c/undone").await;
    until_keys(&cache, &["c/a", "c/c", "c/undone"]).await;

    // Writes of other keys do not make the copy old.
    client.put("other", "2").await.unwrap();
    let written = Instant::now();
    until(
        "a young copy",
        async || (written.elapsed(), cache.get("c/a").unwrap().age.unwrap()),
        |(since, age)| age < since,
    )
    .await;

    cluster.node(1).kill();
    let killed = Instant::now();
    let read = cache.get_or_cached("c/c").await.unwrap();
    assert_eq!(read.entry.unwrap().value, b"2");
    until("an old copy", async || cache.get("c/a").unwrap().age.unwrap(), |age| *age > Duration::from_secs(3)).await;
    assert!(killed.elapsed() <= cache.get("c/a").unwrap().age.unwrap());

    cluster.node(1).data = scratch.join("restored");
    let data = cluster.node(1).data.display().to_string();
    succeed(&["restore", "--repository", &scratch.bucket(), "--data", &data, "--to-lsn", &kept.to_string()]);
    cluster.start();
    until_keys(&cache, &["c/a", "c/c"]).await;
    client.put("c/new", "3").await.unwrap();
    until_keys(&cache, &["c/a", "c/c", "c/new"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_that_outgrows_its_limit_fails_instead_of_growing_old() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 1, "quorum", &[]);
    cluster.start();
    let client = cluster.client();
    let cache = client.cache_up_to("c/", 1000).await.unwrap();
    client.put("c/large", vec![7; 1000]).await.unwrap();
    let full = until("a full cache", async || cache.get("c/large"), Result::is_err).await;
    assert_eq!(full.unwrap_err().code(), "LIMIT");
    assert_eq!(client.cache_up_to("c/", 1000).await.unwrap_err().code(), "LIMIT");
}
