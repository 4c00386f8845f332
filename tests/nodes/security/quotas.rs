//! Quotas of users hold on every port, count a request once, and leave other users alone.

use std::time::{Duration, Instant};

use mainstay_client::{Client, ErrorClass, Scan, Tls};
use serde_json::Value;

use crate::etcd;
use crate::support::api::Api;
use crate::support::web::{http, secure};
use crate::support::{Cluster, Scratch, TestNode, check_refusal, json, mainstay, succeed, until};

/// A cluster with TLS and the users `noisy` and `quiet`.
struct Place {
    cluster: Cluster,
    scratch: Scratch,
    noisy: String,
    quiet: String,
}

impl Place {
    async fn new(nodes: u64) -> Self {
        let scratch = Scratch::new();
        let mut cluster = Cluster::with_tls(&scratch, nodes);
        cluster.nodes.iter_mut().for_each(etcd::enable);
        cluster.start();
        let admin = cluster.client();
        let user = async |name| {
            admin.create_user(name, "read-write", &[], false).await.unwrap();
            admin.create_token(name).await.unwrap().token
        };
        Self { noisy: user("noisy").await, quiet: user("quiet").await, cluster, scratch }
    }

    fn builder(&self, token: &str) -> mainstay_client::Builder {
        let tls = Tls::from_ca_file(self.scratch.join("certs/ca.crt")).unwrap();
        Client::builder().endpoints(self.cluster.endpoints()).tls(tls).token(token).timeout(Duration::from_secs(60))
    }

    fn run<T>(&self, words: &str, run: impl Fn(&[&str]) -> T) -> T {
        let certificate = self.scratch.join("certs/admin.crt").display().to_string();
        let endpoints = self.cluster.endpoint_list();
        run(&words.split(' ').chain(["--endpoints", &endpoints, "--tls-cert", &certificate]).collect::<Vec<_>>())
    }

    /// Sets the quota of `noisy`, and waits until all nodes have it.
    async fn quota(&self, flags: &str) {
        let set = || async { self.run(&format!("user quota noisy {flags}"), mainstay) };
        until("all nodes to know quotas", set, |out| out.status.success()).await;
        self.cluster.settled().await;
    }

    /// Sends a request to the HTTP port, or to the etcd port if the path is one of its gateway. Repeats it while there is no
    /// primary.
    async fn send(&self, node: &TestNode, token: &str, line: &str, body: &str) -> (u16, String) {
        let address = if line.contains("/v3/") { etcd::url(node).replace("https://", "") } else { http(node) };
        let token = format!("authorization: Bearer {token}");
        let send = || async { secure(&address, &self.scratch.join("certs"), None, line, &[&token], body) };
        until("a primary", send, |(code, _)| !matches!(code, 503 | 504)).await
    }

    /// Returns a counter of a caller, added up over all nodes.
    async fn counter(&self, name: &str, caller: &str) -> f64 {
        let start = format!("mainstay_caller_{name}_total{{caller=\"{caller}\"}} ");
        let mut sum = 0.0;
        for node in &self.cluster.nodes {
            let metrics = self.cluster.client().diagnose(&node.client, u64::MAX).await.unwrap().metrics;
            sum += metrics.lines().find_map(|l| l.strip_prefix(&start)).map_or(0.0, |n| n.parse().unwrap());
        }
        sum
    }
}

/// The key `k` and the value `v`.
const ETCD_PUT: &str = r#"{"key": "aw==", "value": "dg=="}"#;

#[tokio::test(flavor = "multi_thread")]
async fn a_quota_holds_on_every_port_and_a_forwarded_request_counts_once() {
    for _ in 0..5 {
        if check_every_port().await {
            return;
        }
    }
    panic!("the primary has changed in each attempt");
}

/// Returns false if the primary has changed meanwhile, because each node counts for itself.
async fn check_every_port() -> bool {
    let place = Place::new(2).await;
    let nodes = &place.cluster.nodes;
    place.quota("--bytes 100").await;
    let epoch = place.cluster.settled().await.epoch;
    for node in nodes {
        assert_eq!(place.send(node, &place.quiet, "PUT /v1/kv/k", "quiet").await.0, 204);
        assert_eq!(place.send(node, &place.quiet, "POST /v3/kv/range", r#"{"key": "aw=="}"#).await.0, 200);
    }
    let counted = place.counter("requests", "quiet").await;

    // This is the quota of more than two hours.
    let noisy = place.builder(&place.noisy).no_retries().connect().unwrap();
    let owner = place.builder(&place.noisy).connect().unwrap();
    let lease = owner.lease(Duration::from_secs(600)).await.unwrap();
    let large = noisy.put("large", vec![0; 1 << 20]).await;
    let mut errors = vec![noisy.put("k", "v").await.err(), noisy.get("k").await.err()];
    errors.extend([noisy.scan(Scan::all()).await.err(), noisy.watch(0, "", 0).await.err()]);
    let mut answers = Vec::new();
    for node in nodes {
        answers.push((place.send(node, &place.noisy, "PUT /v1/kv/k", "v").await, "QUOTA_EXCEEDED"));
        answers.push((place.send(node, &place.noisy, "POST /v3/kv/put", ETCD_PUT).await, "too many requests"));
    }
    let renewed = place.send(&nodes[1], &place.noisy, &format!("POST /v1/leases/{}", lease.id()), "").await;
    answers.push((place.send(&nodes[1], &place.noisy, "POST /v1/leases?ttl=1m", "").await, "QUOTA_EXCEEDED"));
    let keep_alive = format!(r#"{{"ID": "{}"}}"#, lease.id().cast_signed());
    let kept = place.send(&nodes[0], &place.noisy, "POST /v3/lease/keepalive", &keep_alive).await;
    if place.cluster.primary().await.epoch != epoch {
        return false;
    }
    assert_eq!(counted, 4.0);
    large.unwrap();
    for error in errors.into_iter().map(Option::unwrap) {
        assert_eq!((error.code(), error.class()), ("QUOTA_EXCEEDED", ErrorClass::NotExecuted), "{error}");
        assert!(error.to_string().contains("100 B a second"), "{error}");
    }
    assert!(answers.iter().all(|((code, body), says)| *code == 429 && body.contains(says)), "{answers:?}");
    assert!(kept.1.contains(r#""TTL":"600""#), "a lease must not end because of the quota: {kept:?}");
    assert_eq!(renewed.0, 200, "{renewed:?}");
    assert_eq!(place.counter("refused", "noisy").await, 9.0);
    let quiet = place.builder(&place.quiet).connect().unwrap();
    assert_eq!(quiet.get("k").await.unwrap().unwrap().value, b"quiet");
    let view = || place.send(&nodes[1], &place.quiet, "GET /v1/cluster", "");
    until("the callers in the console", view, |(_, view)| view.contains(r#""noisy":{"requests":"#)).await;

    // The stream of the client is still open.
    place.quota("--bytes 0").await;
    until("a write without the quota", || noisy.put("k", "v"), Result::is_ok).await.unwrap();
    true
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_is_slowed_down_to_its_rates_without_errors() {
    let place = Place::new(1).await;
    let noisy = place.builder(&place.noisy).connect().unwrap();
    place.quota("--requests 50").await;
    let start = Instant::now();
    let writers = (0..4).map(|_| async {
        for _ in 0..25 {
            noisy.increment("n", 1).await.unwrap();
        }
    });
    futures::future::join_all(writers).await;
    assert!(start.elapsed() >= Duration::from_millis(950), "50 were saved, and 50 must wait");
    assert_eq!(noisy.get("n").await.unwrap().unwrap().value, b"100");

    let admin = place.cluster.client();
    for n in 0..12 {
        admin.put(format!("large/{n}"), vec![0; 1 << 20]).await.unwrap();
    }
    place.quota("--requests 0 --bytes 4MiB").await;
    let start = Instant::now();
    let mut entries = noisy.scan(Scan::prefix("large/")).await.unwrap();
    let mut found = 0;
    while entries.next().await.unwrap().is_some() {
        found += 1;
    }
    assert!(found == 12 && start.elapsed() >= Duration::from_secs(1), "{found} in {:?}", start.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_slows_down_to_the_quota() {
    let place = Place::new(1).await;
    place.quota("--in-flight 1").await;
    let file = |name: &str| place.scratch.join(name).display().to_string();
    let records = file("records.jsonl");
    let token = file("token");
    let ca = file("certs/ca.crt");
    // The first expiry needs the time of the cluster, and that request competes with the batches.
    let line =
        |n: u64| format!("{{\"key\":\"{n}\",\"value\":\"v\",\"expiry_us\":{}}}\n", if n < 80 { 0 } else { 1u64 << 52 });
    std::fs::write(&records, (0..100).map(line).collect::<String>()).unwrap();
    std::fs::write(&token, &place.noisy).unwrap();
    // More batches are refused at once than the client may retry.
    let import = ["import", &records, "--batch-records", "1", "--parallel", "100", "--timeout", "60s"];
    let access = ["--endpoints", &place.cluster.endpoint_list(), "--tls-ca", &ca, "--token-file", &token];
    assert_eq!(json(&[&import[..], &access].concat(), &[0])["records"], 100);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_open_scan_is_in_flight_and_a_watch_is_not() {
    let place = Place::new(1).await;
    let admin = place.cluster.client();
    for n in 0..16 {
        admin.put(format!("large/{n}"), vec![0; 1 << 20]).await.unwrap();
    }
    place.quota("--in-flight 1").await;
    let noisy = place.builder(&place.noisy).no_retries().connect().unwrap();
    let _watch = noisy.watch(0, "k", 0).await.unwrap();
    let api = Api::with_token(&place.cluster.nodes[0], &place.scratch.join("certs"), &place.noisy);
    let _events = api.watch("key=k").await;
    for _ in 0..20 {
        noisy.get("k").await.unwrap();
        noisy.put("k", "v").await.unwrap();
    }
    // The client takes too little for the node to finish it.
    let scan = noisy.scan(Scan::all()).await.unwrap();
    assert!(noisy.get("k").await.unwrap_err().to_string().contains("1 requests in flight"));
    assert_eq!(place.send(&place.cluster.nodes[0], &place.noisy, "GET /v1/kv/k", "").await.0, 429);
    drop(scan);
    until("the place of the scan", || noisy.get("k"), Result::is_ok).await.unwrap();

    place.run("user create noisy --role read-only --replace", succeed);
    assert_eq!(place.run("user quota noisy --requests 7", succeed), "quota of noisy: 7 requests/s, 1 in flight\n");
    let quota = &place.run("user list", |args| json(args, &[0]))["users"][0]["quota"];
    assert_eq!((&quota["requests_per_second"], &quota["bytes_per_second"]), (&7.into(), &Value::Null));
    check_refusal(&place.run("user quota nobody --requests 7", mainstay), "no user", 1, &["there is no user"]);
    check_refusal(&place.run("user quota noisy", mainstay), "no limit", 2, &["--requests"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forbidden_request_waits_for_the_quota_so_that_the_next_one_is_not_refused() {
    let place = Place::new(1).await;
    place.cluster.client().create_user("noisy", "read-write", &[b"own/".to_vec()], true).await.unwrap();
    place.quota("--requests 4").await;
    let client = place.builder(&place.noisy).no_retries().connect().unwrap();
    // That is more than a burst and the longest wait together.
    for _ in 0..12 {
        assert_eq!(client.put("other", "v").await.unwrap_err().code(), "PERMISSION_DENIED");
    }
    client.put("own/k", "v").await.unwrap();
}
