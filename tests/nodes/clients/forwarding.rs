//! Every node answers HTTP requests: in the name of the caller, once, and without hiding an unknown outcome.

use std::path::Path;

use axum::body::Body;
use axum::http::Request;
use serde_json::{Value, json};
use tonic::codegen::Service;
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint, Identity};

use crate::support::api::Api;
use crate::support::proxy::{Fault, Proxy};
use crate::support::web::{exchange, http, request, secure};
use crate::support::{Cluster, Scratch, Signal, TestNode, succeed, until};

/// Starts a primary and a learner. They keep their roles, however slow the machine is.
pub(super) async fn pair(scratch: &Scratch, prepare: impl Fn(&mut TestNode)) -> Cluster {
    let mut cluster = Cluster::new(scratch, 1, "quorum", &[]);
    prepare(cluster.node(1));
    cluster.node(1).start();
    cluster.newcomer(scratch, 2, "learner").start();
    cluster.settled().await;
    cluster
}

/// Sends a request until it is executed.
async fn executed(send: impl Fn() -> (u16, String)) -> (u16, String) {
    until("the request to be executed", || async { send() }, |(code, _)| *code != 503).await
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_answers_before_and_after_a_failover() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &[]);
    cluster.start();
    let first = cluster.settled().await.node_id;
    let count = async |node: &TestNode, key: u64| {
        let key = format!("idempotency-key: {key}");
        let send = || async { request(&http(node), "POST", "/v1/kv/n?increment=1", &[&key], "") };
        until("an outcome", send, |(code, _)| !matches!(code, 503 | 504)).await
    };
    for node in &cluster.nodes {
        assert_eq!(count(node, node.id).await, (200, node.id.to_string()));
    }
    cluster.node(first).kill();
    for node in cluster.nodes.iter().filter(|n| n.is_running()) {
        assert_eq!(count(node, 4).await, (200, "4".to_owned()));
        assert_eq!(count(node, 2).await, (200, "2".to_owned()));
        assert_eq!(executed(|| request(&http(node), "GET", "/v1/kv/n", &[], "")).await, (200, "4".to_owned()));
    }
    let second = cluster.settled().await.node_id;
    cluster.node(second).kill();
    let last = http(cluster.nodes.iter().find(|n| n.is_running()).unwrap());
    assert_eq!(request(&last, "GET", "/v1/kv/n", &[], "").0, 503);
    assert_eq!(request(&last, "PUT", "/v1/kv/n", &[], "0").0, 503);
    assert_eq!(request(&last, "GET", "/v1/kv/n?stale=true", &[], ""), (200, "4".to_owned()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forwarded_request_gets_the_same_answer_as_a_direct_one() {
    let scratch = Scratch::new();
    let cluster = pair(&scratch, |_| ()).await;
    let replica = http(&cluster.nodes[1]);
    let path = format!("/v1/kv/%00%FF{}", "k".repeat(60_000));
    let value = "0123456789abcdef".repeat(1 << 18);
    assert_eq!(executed(|| request(&replica, "PUT", &path, &[], &value)).await.0, 204);
    assert!(request(&replica, "GET", &path, &[], "").1 == value);
    for (method, path) in [("GET", &*path), ("HEAD", &path), ("PUT", &path), ("GET", "/v1/scan?limit=0")] {
        let [direct, forwarded] = [0, 1].map(|n| {
            let (code, head, body) = exchange(&http(&cluster.nodes[n]), method, path, &["if-match: \"1\""], b"");
            assert_eq!(head.contains("mainstay-forwarded: true"), n == 1, "{method}: {head}");
            let changes =
                |line: &&str| ["date:", "mainstay-lsn:", "mainstay-forwarded:"].iter().any(|h| line.starts_with(h));
            let mut head: Vec<_> = head.lines().filter(|line| !changes(line)).map(str::to_owned).collect();
            head.sort();
            (code, head, blake3::hash(&body))
        });
        assert_eq!(direct, forwarded, "{method}");
    }
    assert_eq!(request(&replica, "DELETE", &path, &["origin: http://other.example"], "").0, 403);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_is_reported_as_not_executed_only_if_it_never_left() {
    let scratch = Scratch::new();
    let cluster = pair(&scratch, |node| node.args.extend(Proxy::args().map(str::to_owned))).await;
    let [primary, replica] = [0, 1].map(|n| http(&cluster.nodes[n]));
    let count = move || request(&replica, "POST", "/v1/kv/n?increment=1", &[], "");

    // Nothing listens at the address that the primary advertises.
    let (code, text) = count();
    let refused: Value = serde_json::from_str(&text).unwrap();
    assert_eq!((code, &refused["code"]), (503, &"NOT_PRIMARY".into()), "{text}");
    let named = format!("\"primary_http\":\"http://{primary}\"");
    until("the address of the primary", || async { count().1 }, |text| text.contains(&named)).await;

    let proxy = Proxy::start(&cluster.nodes[0].client);
    assert_eq!(executed(&count).await, (200, "1".to_owned()));
    proxy.set(Fault::HoldResponses);
    let waiting = tokio::task::spawn_blocking(count.clone());
    until("the write", || async { request(&primary, "GET", "/v1/kv/n", &[], "").1 }, |n| n == "2").await;
    proxy.set(Fault::Reset);
    assert_eq!(waiting.await.unwrap().0, 504);
    proxy.set(Fault::None);
    assert_eq!(executed(&count).await, (200, "3".to_owned()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeatable_write_stops_waiting_for_a_frozen_primary_once_it_is_replaced() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &[]);
    cluster.start();
    let count = "POST /v1/kv/n?increment=1";
    let round = async || {
        let first = cluster.settled().await.node_id;
        let primary = &cluster.nodes[first as usize - 1];
        let replica = Api::new(&cluster.nodes[first as usize % 3]);
        // This also opens the connection on which the next request leaves.
        let before: u64 = replica.call(count, "").await.text.parse().unwrap();
        let key = format!("idempotency-key: {before}");
        let sum = (before + 1).to_string();
        primary.signal(Signal::STOP);
        let attempt = replica.once(count, &[&key], "").await;
        assert_eq!(replica.send(count, &[&key], "").await.text, sum, "{attempt:?}");
        // The old primary now receives the first attempt.
        primary.signal(Signal::CONT);
        cluster.settled().await;
        assert_eq!(Api::new(primary).call("GET /v1/kv/n", "").await.text, sum);
        attempt
    };
    // On a busy machine, the election can come before the request, or after the connection has failed.
    let ended = until("a 504 because of the election", round, |reply| reply.text.contains("not answer in time")).await;
    assert_eq!(ended.outcome(), "504 INDETERMINATE");
}

/// Sends a damaged envelope to the path for forwarded requests, with a certificate. Returns the status.
async fn forward_as(node: &TestNode, certs: &Path, name: &str) -> u16 {
    let read = |file: &str| std::fs::read(certs.join(file)).unwrap();
    let tls = ClientTlsConfig::new()
        .ca_certificate(Certificate::from_pem(read("ca.crt")))
        .identity(Identity::from_pem(read(&format!("{name}.crt")), read(&format!("{name}.key"))))
        .domain_name(mainstay_client::Tls::NODE_NAME);
    let endpoint = Endpoint::from_shared(format!("https://{}", node.client)).unwrap().tls_config(tls).unwrap();
    let mut channel = endpoint.connect().await.unwrap();
    std::future::poll_fn(|cx| channel.poll_ready(cx)).await.unwrap();
    let body = tonic::body::Body::new(Body::from("\x0a\x04httpchecksum"));
    channel.call(Request::post("/node/forward").body(body).unwrap()).await.unwrap().status().as_u16()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forwarded_request_has_the_rights_of_its_caller() {
    let scratch = Scratch::new();
    let certs = scratch.join("certs");
    let mut cluster = Cluster::with_tls(&scratch, 2);
    cluster.start();
    let admin = cluster.client();
    admin.create_user("app", "read-write", &[b"app/".to_vec()], false).await.unwrap();
    succeed(&["cert", "create-client", "app", "--dir", certs.to_str().unwrap()]);
    let token = format!("authorization: Bearer {}", admin.create_token("app").await.unwrap().token);
    let first = cluster.settled().await.node_id;
    let replica = cluster.nodes.iter().find(|n| n.id != first).unwrap();
    let send = async |user, headers: &[&str], line: &str, body: &str| {
        executed(|| secure(&http(replica), &certs, user, line, headers, body)).await
    };
    let peek =
        r#"{"conditions": [{"key": "secret", "exists": false}], "operations": [{"op": "delete", "key": "app/1"}]}"#;
    let range = |end: &str| {
        let range = json!({"start": "app/x", "end": end, "lsn": 1, "keys": 0});
        json!({"conditions": [{"range": range}], "operations": [{"op": "delete", "key": "app/1"}]}).to_string()
    };
    for (user, headers) in [(Some("app"), &[][..]), (None, &[&*token]), (Some("admin"), &[&*token])] {
        for (line, body, status) in [
            ("PUT /v1/kv/app/1", "", 204),
            ("GET /v1/scan?prefix=app/", "", 200),
            ("PUT /v1/kv/secret", "", 403),
            ("POST /v1/kv/secret?increment=1", "", 403),
            ("GET /v1/scan?start=app/", "", 403),
            ("POST /v1/batch", peek, 403),
            ("POST /v1/batch", &range("app0"), 200),
            ("POST /v1/batch", &range("b"), 403),
            ("POST /v1/batch", &range(""), 403),
            ("POST /v1/get", r#"{"keys": ["app/1"]}"#, 200),
            ("POST /v1/get", r#"{"keys": ["app/1", "secret"]}"#, 403),
            ("GET /v1/watch?key=secret", "", 403),
            ("GET /v1/watch?prefix=app", "", 403),
            ("POST /v1/batch", r#"{"operations": [{"op": "delete_prefix", "key": "app"}]}"#, 403),
        ] {
            assert_eq!(send(user, headers, line, body).await.0, status, "{user:?}: {line}");
        }
    }
    let (code, text) = send(None, &[], "GET /v1/kv/app/1", "").await;
    assert!(code == 401 && text.contains(r#""code":"UNAUTHENTICATED""#), "{text}");
    for (user, sum) in [("app", "1"), ("admin", "2"), ("app", "1")] {
        assert_eq!(send(Some(user), &["idempotency-key: 1"], "POST /v1/kv/app/n?increment=1", "").await.1, sum);
    }
    for (name, status) in [("app", 403), ("admin", 403), ("node1", 400)] {
        assert_eq!(forward_as(cluster.node(first), &certs, name).await, status, "{name}");
    }
}
