//! The HTTP port of real nodes: metrics and health checks.

use crate::support::web::{exchange, get, http, request};
use crate::support::{Cluster, Scratch, TestNode, kill_together, mainstay, succeed, until};

/// Returns the value of a sample, given as in the output.
fn sample(text: &str, name: &str) -> Option<f64> {
    text.lines().find_map(|l| l.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_and_health_checks_follow_the_state_of_the_node() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &[]);
    cluster.start();
    let first = cluster.whole().await.node_id;
    succeed(&["put", "a", "1", "--endpoints", &cluster.endpoint_list()]);
    let node = cluster.node(first);
    assert_eq!(get(node, "/livez"), (200, "ok\n".to_owned()));
    assert_eq!(get(node, "/readyz?verbose"), (200, "[+]data ok\n[+]primary ok\n[+]disk ok\nready\n".to_owned()));
    assert_eq!(get(node, "/primary").0, 200);
    let is_safe = |(_, text): &(u16, String)| sample(text, "mainstay_tolerated_failures") == Some(1.0);
    let (code, text) = until("a cluster that survives a failure", || async { get(node, "/metrics") }, is_safe).await;
    assert_eq!(code, 200);
    assert!(sample(&text, "mainstay_requests_total{operation=\"write\",result=\"ok\"}") >= Some(1.0), "{text}");
    assert_eq!(sample(&text, "mainstay_role{role=\"primary\"}"), Some(1.0), "{text}");
    assert_eq!(sample(&text, "mainstay_rpo_seconds{failure=\"primary\"}"), Some(0.0), "{text}");
    assert_eq!(sample(&text, "mainstay_rpo_seconds{failure=\"all_nodes\"}"), Some(f64::INFINITY), "{text}");

    let others: Vec<u64> = (1..=3).filter(|id| *id != first).collect();
    let replica = cluster.node(others[0]);
    let (code, text) = get(replica, "/primary");
    assert!(code == 503 && text.contains("the primary is at"), "{text}");
    assert_eq!(sample(&get(replica, "/metrics").1, "mainstay_tolerated_failures"), None, "only the primary knows it");

    // A primary without the others cannot prove that it is still the primary.
    kill_together(cluster.nodes.iter_mut().filter(|node| others.contains(&node.id)));
    let node = cluster.node(first);
    until("a node alone to be not the primary", || async { get(node, "/primary").0 }, |code| *code == 503).await;
    until(
        "a node alone to be not ready",
        || async { get(node, "/readyz") },
        |(code, text)| *code == 503 && text.contains("[-]primary"),
    )
    .await;
    assert_eq!(get(node, "/livez").0, 200, "a restart would not help");
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_name_the_oldest_and_the_newest_moment_that_can_be_restored() {
    let scratch = Scratch::new();
    let bucket = scratch.bucket();
    let mut node = TestNode::new(&scratch, 1, &["--repository", &bucket]);
    node.start();
    succeed(&["put", "a", "1", "--ack", "archived", "--endpoints", &node.client]);
    let moments = || async {
        let text = get(&node, "/metrics").1;
        let moment = |which: &str| sample(&text, &format!("mainstay_{which}_restorable_timestamp_seconds"));
        Some([moment("oldest")?, moment("newest")?])
    };
    let [oldest, newest] = until("a base backup", moments, Option::is_some).await.unwrap().map(|s| (s * 1e6).round());
    let data = scratch.join("restored");
    let can_restore = |us: f64| {
        let to = format!("--to-time=@{us}");
        mainstay(&["restore", "--repository", &bucket, "--data", data.to_str().unwrap(), "--dry-run", &to])
            .status
            .success()
    };
    assert!(can_restore(oldest) && can_restore(newest));
    assert!(!can_restore(oldest - 1.0));
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_can_be_read_and_written_with_curl() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &[]);
    cluster.start();
    let first = cluster.settled().await.node_id;
    let primary = http(cluster.node(first));
    let header = |head: &str, name: &str| {
        head.lines().find_map(|l| l.strip_prefix(name)?.strip_prefix(": ").map(str::to_owned)).unwrap_or_default()
    };
    // A key and a value of any bytes.
    let path = "/v1/kv/a%2Fb%00%FF";
    let value = [0, 255, 10, 13];
    let (code, head, _) = exchange(&primary, "PUT", path, &["if-none-match: *"], &value);
    assert_eq!(code, 204, "{head}");
    let lsn = header(&head, "mainstay-lsn");
    let version = header(&head, "etag");
    assert_eq!(version, format!("\"{lsn}\""));
    assert_eq!(cluster.client().get(b"a/b\0\xff").await.unwrap().unwrap().value, value);
    let (code, head, body) = exchange(&primary, "GET", path, &[], b"");
    assert_eq!((code, &body[..], header(&head, "etag")), (200, &value[..], version.clone()));
    assert_eq!(header(&head, "x-content-type-options"), "nosniff", "a value must not become a page of this server");

    let code = |method, path, headers: &[&str]| request(&primary, method, path, headers, "x");
    assert_eq!(code("PUT", path, &["if-none-match: *"]).0, 412);
    assert_eq!(code("PUT", path, &["if-match: \"1\""]).0, 412);
    assert_eq!(code("PUT", path, &["if-match: one"]).0, 400);
    assert_eq!(code("PUT", "/v1/kv/x?tll=1s", &[]).0, 400);
    assert_eq!(code("PUT", "/v1/kv/%zz", &[]).0, 400);
    assert_eq!(code("PUT", path, &[&format!("if-match: {version}"), "origin: http://evil.example"]).0, 403);
    assert_eq!(code("GET", path, &["host: evil.example"]).0, 403);
    assert_eq!(code("DELETE", path, &[&format!("if-match: {version}")]).0, 204);
    assert_eq!(code("GET", path, &[]).0, 404);
    assert_eq!(code("PUT", "/v1/kv/short?ttl=50ms", &[]).0, 204);
    until("the key to expire", || async { code("GET", "/v1/kv/short", &[]).0 }, |code| *code == 404).await;

    // A replica answers by itself if the caller accepts older data.
    assert_eq!(code("PUT", "/v1/kv/k", &[]).0, 204);
    cluster.settled().await;
    let other = cluster.nodes.iter().find(|n| n.id != first).unwrap();
    assert_eq!(get(other, "/v1/kv/k?max_lag=1us").0, 503);
    let stale = || async { get(other, "/v1/kv/k?max_lag=10s") };
    until("a read from a replica", stale, |answer| *answer == (200, "x".to_owned())).await;
    until("a fresh replica", || async { get(other, "/replica?max_lag=10s").0 }, |code| *code == 200).await;
    assert_eq!(get(other, "/replica?max_lag=1us").0, 503);
    assert_eq!(request(&primary, "GET", "/replica", &[], "").0, 503);
}
