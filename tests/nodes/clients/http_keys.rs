//! Scans, increments, batches and errors of the HTTP API.

use serde_json::{Value, json};

use crate::support::web::{exchange, http, request};
use crate::support::{Scratch, TestNode, mainstay, read_jsonl};

pub(super) fn started(scratch: &Scratch) -> TestNode {
    let mut node = TestNode::new(scratch, 1, &[]);
    node.start();
    node
}

/// Sends a request such as `GET /v1/scan`, whose answer must be JSON.
fn call(node: &TestNode, line: &str, headers: &[&str], body: &str) -> (u16, Value) {
    let (method, path) = line.split_once(' ').unwrap();
    let (code, text) = request(&http(node), method, path, headers, body);
    (code, serde_json::from_str(&text).unwrap_or_else(|e| panic!("{line}: {code} {text:?}: {e}")))
}

fn write(node: &TestNode, operations: Value) -> Value {
    let (code, answer) = call(node, "POST /v1/batch", &[], &json!({ "operations": operations }).to_string());
    assert_eq!(code, 200, "{answer}");
    answer["lsn"].clone()
}

/// Follows the pages of a scan. Returns the keys, with `|` between the pages.
fn pages(node: &TestNode, query: &str, between: impl Fn()) -> String {
    let mut next = Some(format!("/v1/scan?{query}"));
    let mut pages = Vec::new();
    while let Some(path) = next {
        let (code, page) = call(node, &format!("GET {path}"), &[], "");
        assert_eq!(code, 200, "{page}");
        let entries = page["entries"].as_array().unwrap().iter();
        let keys: Vec<_> = entries.map(|e| e["key"].as_str().or(e["key_base64"].as_str()).unwrap()).collect();
        pages.push(keys.join(","));
        next = page["next_page"].as_str().map(str::to_owned);
        between();
    }
    pages.join("|")
}

#[test]
fn the_pages_of_a_scan_show_one_moment() {
    let scratch = Scratch::new();
    let node = started(&scratch);
    let put = |key, value: &str| json!({"op": "put", "key": key, "value": value});
    write(&node, ["a", "k/1", "k/2 +&", "k/3", "l"].map(|key| put(key, "v")).into());
    // The key is "k/\xff".
    let lsn = write(&node, json!([{"op": "put", "key_base64": "ay//", "value_base64": "AAE="}]));
    let binary = call(&node, "GET /v1/scan?prefix=k/%FF", &[], "").1;
    assert_eq!(binary["entries"], json!([{"key_base64": "ay//", "value_base64": "AAE=", "version": lsn}]));
    let bare = call(&node, "GET /v1/scan?prefix=k/%FF&keys_only", &[], "").1;
    assert_eq!(bare["entries"], json!([{"key_base64": "ay//", "version": lsn}]));
    for (query, expected) in [
        ("", "a,k/1,k/2 +&,k/3,ay//,l"),
        ("prefix=k/&limit=1&reverse=true", "ay//|k/3|k/2 +&|k/1"),
        ("prefix=k/&reverse=False&keys_only=True", "k/1,k/2 +&,k/3,ay//"),
        ("prefix=k/&start=a&end=k/3", "k/1,k/2 +&"),
        ("start=z&end=a", ""),
    ] {
        assert_eq!(pages(&node, query, || ()), expected, "{query}");
    }
    let delete = || drop(write(&node, json!([{"op": "delete_prefix", "key": "k/"}])));
    assert_eq!(pages(&node, "prefix=k/&limit=2", delete), "k/1,k/2 +&|k/3,ay//");
    assert_eq!(pages(&node, "", || ()), "a,l");
    write(&node, ["x1", "x2", "x3"].map(|key| put(key, &"v".repeat(600_000))).into());
    assert_eq!(pages(&node, "prefix=x", || ()), "x1,x2|x3");
}

#[test]
fn a_batch_is_atomic_and_is_executed_once_for_each_idempotency_key() {
    let scratch = Scratch::new();
    let mut node = started(&scratch);
    assert_eq!(call(&node, "POST /v1/kv/sold?increment=-5", &[], ""), (200, json!(-5)));
    let order = json!({
        "conditions": [{"key": "sold", "exists": true}, {"key": "order", "version": 0}],
        "operations": [{"op": "put", "key": "order", "value": "2", "ttl": "1h"}, {"op": "increment", "key": "sold", "by": 2}],
    });
    let send = |node: &TestNode, key| call(node, "POST /v1/batch", &[key], &order.to_string());
    let first = send(&node, "idempotency-key: 1");
    assert_eq!((first.0, &first.1["incremented"]), (200, &json!([-3])));
    assert_eq!(send(&node, "idempotency-key: 1"), first);
    node.kill();
    node.start();
    assert_eq!(send(&node, "idempotency-key: 1"), first);
    let (code, refused) = send(&node, "idempotency-key: 2");
    assert_eq!((code, &refused["condition"], &refused["version"]), (412, &json!(1), &first.1["lsn"]));
    assert_eq!(call(&node, "DELETE /v1/kv/sold", &["idempotency-key: 1"], "").0, 422);
    assert_eq!(call(&node, "GET /v1/kv/sold?settled=true", &[], ""), (200, json!(-3)));
    assert!(call(&node, "GET /v1/scan?prefix=order", &[], "").1["entries"][0]["expiry_us"].is_u64());
    // A version can be an ETag, with or without its quotes.
    let lsn = &first.1["lsn"];
    for (version, code) in
        [(format!("\"{lsn}\""), 200), (lsn.to_string(), 200), ("\"1\"".into(), 412), ("*".into(), 400)]
    {
        let conditions = json!([{"key": "order", "version": version}]);
        let batch = json!({"conditions": conditions, "operations": [{"op": "delete", "key": "other"}]});
        assert_eq!(call(&node, "POST /v1/batch", &[], &batch.to_string()).0, code, "{version}");
    }
}

#[test]
fn a_write_waits_for_the_level_that_it_names() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &["--repository", &scratch.bucket()]);
    node.start();
    for level in ["local", "committed", "replicated", "archived"] {
        let header = format!("mainstay-ack: {level}");
        let (code, head, _) = exchange(&http(&node), "PUT", "/v1/kv/level", &[&header], level.as_bytes());
        assert!(code == 204 && head.contains(&header), "{head}");
    }
    node.kill();
    let restored = mainstay(&["restore", "--repository", &scratch.bucket(), "--to-latest", "--prefix", "level"]);
    assert_eq!(read_jsonl(&String::from_utf8_lossy(&restored.stdout))["level"], "archived", "{restored:?}");
}

#[test]
fn if_match_takes_a_version_with_or_without_quotes() {
    let scratch = Scratch::new();
    let node = started(&scratch);
    for quote in ["", "\""] {
        let version = write(&node, json!([{"op": "put", "key": "a", "value": "1"}]));
        let put = || request(&http(&node), "PUT", "/v1/kv/a", &[&format!("if-match: {quote}{version}{quote}")], "2").0;
        assert_eq!([put(), put()], [204, 412]);
    }
}

#[test]
fn every_error_is_json_and_names_the_limit() {
    let scratch = Scratch::new();
    let node = started(&scratch);
    write(&node, json!([{"op": "put", "key": "text", "value": "x"}]));
    let batch = |op, key: &str, n| json!({"operations": vec![json!({"op": op, "key": key}); n]}).to_string();
    for (line, header, body, status, says) in [
        ("GET /nothing", None, "", 404, "/v1/kv/KEY"),
        ("GET /v1/kv/", None, "", 404, "/v1/openapi.json"),
        ("PATCH /v1/kv/a", None, "", 405, "method"),
        ("POST /metrics", None, "", 405, "method"),
        ("POST /v1/switchover", None, "", 403, "mainstay-console"),
        ("POST /v1/batch", Some("origin: http://other.example"), "", 403, "another site"),
        ("POST /v1/kv/a", None, "", 400, "use PUT"),
        ("POST /v1/kv/text?increment=1", None, "", 400, "not a whole number"),
        ("PUT /v1/kv/a", Some("mainstay-ack: all"), "", 400, "replicated or archived"),
        ("PUT /v1/kv/a?ttl=60", None, "", 400, "such as 60s"),
        ("PUT /v1/kv/a?ttl=soon", None, "", 400, "such as 500ms"),
        ("PUT /v1/kv/a", Some("if-match: \"1"), "", 400, "If-Match"),
        ("PUT /v1/kv/a", Some("mainstay-ack: archived"), "", 409, "repository"),
        ("PUT /v1/kv/a", Some("idempotency-key:"), "", 400, "256"),
        ("PUT /v1/kv/a", None, &"v".repeat((16 << 20) + 1), 413, "16777216"),
        ("GET /v1/scan?limit=10001", None, "", 400, "10000"),
        ("GET /v1/scan?reverse=yes", None, "", 400, "true or false"),
        ("GET /v1/kv/a?stale&settled", None, "", 400, "neither"),
        ("POST /v1/batch", None, r#"{"condition": []}"#, 400, "expected `conditions`"),
        ("POST /v1/batch", None, &batch("put", "a", 1), 400, "operations[0]: a put takes"),
        ("POST /v1/batch", None, &batch("delete_prefix", "", 1), 400, "empty"),
        ("POST /v1/batch", None, &batch("delete", "a", 0), 400, "no operation"),
        ("POST /v1/batch", None, &batch("delete", "a", 10_001), 400, "10000"),
        ("POST /v1/batch", None, &batch("increment", "a", 101), 400, "100"),
        ("POST /v1/batch", None, &batch("delete", &"k".repeat(70_000), 1), 400, "65535"),
    ] {
        let (code, answer) = call(&node, line, header.as_slice(), body);
        assert!(code == status && answer["error"].as_str().unwrap().contains(says), "{line}: {code} {answer}");
        assert!(answer["code"].is_string(), "{answer}");
    }
    assert_eq!(pages(&node, "", || ()), "text");
}
