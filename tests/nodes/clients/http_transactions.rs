//! What a client needs for transactions and safe retries over HTTP.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use mainstay_engine::limits::VALUE_BYTES_MAX;
use serde_json::{Value, json};

use super::forwarding::pair;
use super::http_keys::started;
use crate::support::Scratch;
use crate::support::api::Api;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_are_read_at_an_earlier_lsn() {
    let scratch = Scratch::new();
    let node = started(&scratch);
    let api = Api::new(&node);
    let old = api.call("PUT /v1/kv/a", "old").await.lsn();
    let new = api.call("PUT /v1/kv/a", "new").await.lsn();
    let binary = api.call("PUT /v1/kv/%FF", "").await.lsn();
    let read = api.call(&format!("GET /v1/kv/a?lsn={old}"), "").await;
    assert_eq!((read.lsn(), &*read.text), (old, "old"));
    assert_eq!(api.call(&format!("GET /v1/kv/%FF?lsn={new}"), "").await.status, 404);
    assert_eq!(api.call("GET /v1/kv/a?lsn=1000000", "").await.status, 400);

    let get = async |lsn| {
        let keys = r#"{"keys_base64": ["/w==", "YQ==", "YQ=="]}"#;
        api.call(&format!("POST /v1/get?transaction=true&lsn={lsn}"), keys).await.json()
    };
    let entry = json!({"key": "a", "value": "old", "version": old});
    let condition = json!({"key": "a", "version": old});
    let conditions = json!([{"key_base64": "/w==", "version": 0}, condition, condition]);
    assert_eq!(get(old).await, json!({"lsn": old, "entries": [entry, entry], "conditions": conditions}));
    assert_eq!(get(binary).await["entries"][0], json!({"key_base64": "/w==", "value": "", "version": binary}));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_commits_unless_what_it_has_read_has_changed() {
    let scratch = Scratch::new();
    let node = started(&scratch);
    let api = Api::new(&node);
    let batch = async |conditions: &[Value], operations: &[Value]| {
        api.call("POST /v1/batch", &json!({"conditions": conditions, "operations": operations}).to_string()).await
    };
    let mut reset = vec![json!({"op": "delete_prefix", "key": "k/"})];
    reset.extend(["k/2", "k/4", "k/6"].map(|key| json!({"op": "put", "key": key, "value": ""})));
    // Of the keys k/1 to k/7, a write to the listed ones conflicts with the first pages of the read.
    for (read, pages, covered) in [
        ("POST /v1/get?", 1, "23"),
        ("GET /v1/scan?prefix=k/&", 1, "1234567"),
        ("GET /v1/scan?prefix=k/&limit=2&", 1, "1234"),
        ("GET /v1/scan?prefix=k/&limit=3&", 1, "123456"),
        ("GET /v1/scan?prefix=k/&limit=3&", 2, "1234567"),
        ("GET /v1/scan?prefix=k/&limit=2&keys_only&", 2, "1234567"),
        ("GET /v1/scan?prefix=k/&limit=2&reverse&", 1, "4567"),
        ("GET /v1/scan?prefix=k/&limit=2&reverse&", 2, "1234567"),
        ("GET /v1/scan?start=k/3&end=k/4&", 1, "3"),
    ] {
        let puts = "1234567".chars().map(|key| ("PUT", key));
        for (method, key) in puts.chain("246".chars().map(|key| ("DELETE", key))) {
            batch(&[], &reset).await.lsn();
            let mut line = format!("{read}transaction=true");
            let mut conditions = Vec::new();
            for _ in 0..pages {
                let keys = if line.starts_with("POST") { r#"{"keys": ["k/2", "k/3"]}"# } else { "" };
                let page = api.call(&line, keys).await.json();
                conditions.extend_from_slice(page["conditions"].as_array().unwrap());
                line = format!("GET {}", page["next_page"].as_str().unwrap_or_default());
            }
            api.call(&format!("{method} /v1/kv/k/{key}"), "").await.lsn();
            let commit = batch(&conditions, &[json!({"op": "delete", "key": "other"})]).await;
            let expected = if covered.contains(key) { "412 CONDITION_FAILED" } else { "200" };
            assert_eq!(commit.outcome(), expected, "{method} k/{key} after {pages} of {read}: {conditions:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_confirmed_refusal_also_stops_the_attempts_that_are_still_on_their_way() {
    let scratch = Scratch::new();
    let cluster = pair(&scratch, |_| ()).await;
    let api = Api::new(&cluster.nodes[1]);
    // Without the header, the client must expect that the delayed attempt succeeds.
    for (id, unanswered, delayed, read) in [(1, Some("1"), 422, 404), (2, None, 204, 200)] {
        let id = format!("idempotency-key: {id}");
        let first = [&*id, "if-none-match: *"];
        let retry = [&first[..], unanswered.map(|_| "mainstay-unanswered: 1").as_slice()].concat();
        api.call("PUT /v1/kv/lock", "other").await.lsn();
        let refused = api.send("PUT /v1/kv/lock", &retry, "mine").await;
        assert_eq!((refused.status, refused.header("mainstay-unanswered")), (412, unanswered));
        api.call("DELETE /v1/kv/lock", "").await.lsn();
        assert_eq!(api.send("PUT /v1/kv/lock", &first, "mine").await.status, delayed);
        assert_eq!(api.call("GET /v1/kv/lock", "").await.status, read);
    }
    for headers in [&["mainstay-unanswered: 1"][..], &["idempotency-key: 3", "mainstay-unanswered: some"]] {
        let refused = api.send("PUT /v1/kv/lock", headers, "").await;
        assert_eq!((refused.status, refused.header("mainstay-unanswered")), (400, None), "{headers:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forwarded_batch_takes_the_largest_value_in_base64() {
    let scratch = Scratch::new();
    let cluster = pair(&scratch, |_| ()).await;
    let api = Api::new(&cluster.nodes[1]);
    let value = BASE64_STANDARD.encode(vec![0xff; VALUE_BYTES_MAX]);
    let batch = format!(r#"{{"operations": [{{"op": "put", "key": "k", "value_base64": "{value}"}}]}}"#);
    api.call("POST /v1/batch", &batch).await.lsn();
    assert!(api.call("POST /v1/get", r#"{"keys": ["k"]}"#).await.json()["entries"][0]["value_base64"] == value);
}
