//! The JSON gateway and the health checks of the etcd port.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

use serde_json::{Value, json};

use super::{RealEtcd, cluster, enable, url};
use crate::support::web::{request, secure};
use crate::support::{Cluster, PATIENCE, Scratch, TestNode, until};

fn address(node: &TestNode) -> String {
    url(node).split_once("://").unwrap().1.to_owned()
}

/// Sends a POST. Returns the status, and the JSON of each line as it arrives. HTTP/1.0 has no chunks.
fn post(address: &str, path: &str, body: &str) -> (u16, impl Iterator<Item = Value> + use<>) {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    let request = format!("POST {path} HTTP/1.0\r\nhost: {address}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
    stream.write_all(request.as_bytes()).unwrap();
    let mut lines = BufReader::new(stream).lines().map(Result::unwrap);
    let status = lines.next().unwrap().split(' ').nth(1).unwrap().parse().unwrap();
    (status, lines.skip_while(|line| !line.is_empty()).skip(1).map(|line| serde_json::from_str(&line).unwrap()))
}

/// Removes what differs between any two clusters, and between builds of etcd.
fn comparable(json: Value) -> Value {
    match json {
        Value::Array(items) => items.into_iter().map(comparable).collect(),
        Value::Object(fields) => {
            let same = fields.into_iter().filter(|(name, _)| name != "header" && name != "error");
            let field =
                |name: &str, v: Value| if name.ends_with("revision") { v.is_string().into() } else { comparable(v) };
            same.map(|(name, value)| (name.clone(), field(&name, value))).collect()
        }
        other => other,
    }
}

#[test]
#[ignore = "needs etcd 3.5"]
fn the_gateway_answers_as_that_of_etcd() {
    let scratch = Scratch::new();
    let real = RealEtcd::start(&scratch);
    let cluster = cluster(&scratch, 1);
    let both = [real.url.replace("http://", ""), address(&cluster.nodes[0])];
    let watch = r#"{"create_request": {"key": "YQ==", "prev_kv": true, "filters": []}}"#;
    let mut watches = both.each_ref().map(|address| post(address, "/v3/watch", watch).1.map(comparable));
    assert_eq!(watches[0].next(), watches[1].next());
    let txn = r#"{"compare": [{"key": "YQ==", "target": "CREATE", "create_revision": 0}],
        "failure": [{"requestRange": {"key": "YQ=="}}, {"request_txn": {"success": [{"request_put": {"key": "Yw"}}]}}]}"#;
    for (path, body, events) in [
        ("/v3/lease/grant", r#"{"TTL": 600, "ID": "9007199254740993"}"#, 0),
        ("/v3/kv/put", r#"{"key": "YQ==", "value": "/+8=", "lease": 9007199254740993}"#, 1),
        ("/v3beta/kv/put", r#"{"key": "Yg==", "value": null, "unknown": [1]}"#, 0),
        ("/v3/kv/txn", txn, 0),
        ("/v3/kv/range", r#"{"key": "AA==", "rangeEnd": "AA==", "limit": "2", "sort_order": 2}"#, 0),
        ("/v3/kv/range", r#"{"key": "YQ==", "revision": 999999}"#, 0),
        ("/v3/kv/range", "", 0),
        ("/v3/lease/keepalive", r#"{"ID": "9007199254740993"}"#, 0),
        ("/v3/lease/keepalive", r#"{"ID": 1}"#, 0),
        ("/v3/lease/leases", "{}", 0),
        ("/v3/kv/lease/timetolive", r#"{"ID": 1}"#, 0),
        ("/v3/lease/revoke", r#"{"ID": 1}"#, 0),
        ("/v3/kv/deleterange", r#"{"key": "YQ==", "prev_kv": true}"#, 1),
        ("/v3/maintenance/alarm", "{}", 0),
        ("/v3/auth/authenticate", "{}", 0),
    ] {
        let [expected, found] = both.each_ref().map(|address| {
            let (status, mut lines) = post(address, path, body);
            (status, lines.next().map(comparable))
        });
        assert_eq!(found, expected, "{path} {body}");
        for _ in 0..events {
            assert_eq!(watches[0].next(), watches[1].next());
        }
    }
}

#[test]
fn bad_requests_and_web_pages_are_refused() {
    let scratch = Scratch::new();
    let cluster = cluster(&scratch, 1);
    let address = address(&cluster.nodes[0]);
    let many = json!({ "compare": vec![json!({}); 50_000] }).to_string();
    let deep = r#"{"success": [{"request_txn": "#.repeat(1000);
    for (path, header, body, status, says) in [
        ("/v3/kv/put", None, "{", 400, "invalid JSON"),
        ("/v3/kv/put", None, r#"{"key": "a b"}"#, 400, "base64"),
        ("/v3/kv/put", None, r#"{"key": "YQ=="} {}"#, 400, "trailing"),
        ("/v3/kv/txn", None, &many, 400, "too large"),
        ("/v3/kv/txn", None, &deep, 400, "recursion"),
        ("/v3alpha/kv/put", None, "", 404, "/v3/"),
        ("/v2/keys/a", None, "", 404, "/v3/"),
        ("/v3/kv/nothing", None, "", 501, "supported"),
        ("/v3/kv/put", Some("origin: http://other.example"), r#"{"key": "YQ=="}"#, 403, "web page"),
    ] {
        let (code, text) = request(&address, "POST", path, header.as_slice(), body);
        assert!(code == status && text.contains(says), "{says}: {code} {text}");
    }
    assert_eq!(request(&address, "GET", "/v2/keys", &[], "").0, 404);
    assert_eq!(post(&address, "/v3/kv/range", r#"{"key": "YQ=="}"#).1.next().map(comparable), Some(json!({})));
    let answers = post(&address, "/v3/lease/keepalive", r#"{"ID": 1} {"ID": 2}"#).1;
    assert_eq!(answers.map(|line| line["result"]["ID"].clone()).collect::<Vec<_>>(), ["1", "2"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_checks_users_and_reports_its_health_to_everybody() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::with_tls(&scratch, 2);
    cluster.nodes.iter_mut().for_each(enable);
    cluster.start();
    cluster.client().create_user("app", "read-write", &[b"a".to_vec()], false).await.unwrap();
    let token = cluster.client().create_token("app").await.unwrap().token;
    let primary = cluster.settled().await.node_id;
    let replica = address(cluster.node(3 - primary));
    let send = |line, header: Option<&str>, body: &str| {
        secure(&replica, &scratch.join("certs"), None, line, header.as_slice(), body)
    };
    let login = format!("authorization: {token}");
    for (line, header, body, status, says) in [
        ("GET /version", None, "", 200, r#""etcdserver":"3."#),
        ("GET /health", None, "", 200, r#""health":"true""#),
        ("GET /readyz", None, "", 200, "ok"),
        ("POST /v3/auth/authenticate", None, &json!({"name": "app", "password": token}).to_string(), 200, &token),
        ("POST /v3/kv/put", None, "", 400, "user name is empty"),
        ("POST /v3/lease/keepalive", Some("authorization: wrong"), "", 401, "invalid auth token"),
        ("POST /v3/kv/put", Some(&login), r#"{"key": "YQ=="}"#, 200, "revision"),
        ("POST /v3/kv/put", Some(&login), r#"{"key": "Yg=="}"#, 403, "permission denied"),
    ] {
        let (code, text) = until(line, || async { send(line, header, body) }, |(code, _)| *code != 503).await;
        assert!(code == status && text.contains(says), "{line}: {code} {text}");
    }
    cluster.node(primary).kill();
    for line in ["GET /health", "GET /readyz"] {
        until(line, || async { send(line, None, "").0 }, |code| *code == 503).await;
    }
    for line in ["GET /livez", "GET /health?exclude=NOSPACE&serializable=true"] {
        assert_eq!(send(line, None, "").0, 200);
    }
    assert_eq!(send("POST /v3/lease/keepalive", Some(&login), r#"{"ID": 1}"#).0, 503, "the lease may still exist");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forwarded_lock_waits_until_the_lease_of_its_owner_ends() {
    let scratch = Scratch::new();
    let mut cluster = cluster(&scratch, 1);
    enable(cluster.newcomer(&scratch, 2, "learner"));
    cluster.node(2).start();
    cluster.settled().await;
    let replica = address(cluster.node(2));
    // The first lease lasts longer than a request waits for a primary.
    for (id, ttl) in [(1, 5), (2, 600)] {
        assert_eq!(post(&replica, "/v3/lease/grant", &json!({"ID": id, "TTL": ttl}).to_string()).0, 200);
        assert_eq!(post(&replica, "/v3/lock/lock", &json!({"name": "bA==", "lease": id}).to_string()).0, 200);
    }
    assert_eq!(post(&replica, "/v3/lease/timetolive", r#"{"ID": 1}"#).1.next().unwrap()["TTL"], "-1");
}
