//! Watches over HTTP: server-sent events that resume at any node, or fail clearly.

use serde_json::{Value, json};

use super::forwarding::pair;
use super::http_keys::started;
use crate::support::api::Api;
use crate::support::{Cluster, Scratch, Signal, TestNode, succeed, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_event_holds_the_watched_part_of_one_write() {
    let scratch = Scratch::new();
    let mut node = started(&scratch);
    let api = Api::new(&node);
    api.call("PUT /v1/kv/k/a", "before").await.lsn();
    let mut prefix = api.watch("prefix=k/").await;
    let mut key = api.watch("key=k/a").await;
    let write = async |operations: Value| {
        api.call("POST /v1/batch", &json!({ "operations": operations }).to_string()).await.lsn()
    };
    let [a, longer, other] = ["k/a", "k/ab", "l"].map(|key| json!({"op": "put", "key": key, "value": "1\n\n2"}));
    // The key is "k/\xff".
    let binary = json!({"op": "put", "key_base64": "ay//", "value_base64": "AAE="});
    let delete = json!({"op": "delete", "key": "k/a"});
    let lsns = [
        write(json!([a, longer, other])).await,
        write(json!([other])).await,
        write(json!([binary])).await,
        write(json!([delete])).await,
        write(json!([{"op": "delete_prefix", "key": "k"}])).await,
    ];
    for (watch, expected) in [
        (
            &mut prefix,
            [json!([a, longer]), json!([binary]), json!([{"op": "delete_range", "start": "k/", "end": "k0"}])],
        ),
        (
            &mut key,
            [json!([a]), Value::Null, json!([{"op": "delete_range", "start": "k/a", "end_base64": "ay9hAA=="}])],
        ),
    ] {
        let [first, binary, range] = expected;
        let expected = lsns.into_iter().zip([first, Value::Null, binary, json!([delete]), range]);
        for (lsn, operations) in expected.filter(|(_, operations)| !operations.is_null()) {
            let event = watch.change().await;
            assert_eq!(
                event,
                json!({"lsn": lsn, "operations": operations, "is_expiry": false, "time_us": event["time_us"]})
            );
        }
    }

    api.call("PUT /v1/kv/k/a?ttl=100ms", "").await.lsn();
    let put = key.change().await;
    let expiry = key.change().await;
    assert!(
        put["operations"][0]["expiry_us"].as_u64().unwrap() <= expiry["time_us"].as_u64().unwrap(),
        "{put} {expiry}"
    );
    assert_eq!((&expiry["is_expiry"], &expiry["operations"]), (&json!(true), &json!([delete])));
    assert_eq!(key.next("heartbeat").await.name, "heartbeat");

    node.stop();
    assert_eq!(key.failure().await["code"], "NOT_READY");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_resumes_at_another_node_without_a_missed_or_repeated_change() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &[]);
    cluster.start();
    let first = cluster.settled().await.node_id;
    let [primary, second, third] = [0, 1, 2].map(|n| Api::new(cluster.node((first - 1 + n) % 3 + 1)));
    let count = async |api: &Api| api.call("POST /v1/kv/n?increment=1", "").await.lsn();
    // Like a browser, the client repeats its first URL.
    let query = format!("key=n&after={}", count(&primary).await);
    let mut watch = primary.watch(&query).await;
    let mut lsns = vec![count(&primary).await, count(&primary).await];
    let mut events = vec![watch.change().await];
    cluster.node(first).kill();
    for api in [&second, &third] {
        lsns.push(count(api).await);
        watch = api.resume(&query, &watch.last_id).await.unwrap();
        events.push(watch.change().await);
    }
    events.push(watch.change().await);
    let found = events.iter().map(|event| json!([event["lsn"], event["operations"][0]["value"]]));
    let expected = lsns.iter().zip(["2", "3", "4", "5"]).map(|pair| json!(pair));
    assert_eq!(Vec::from_iter(found), Vec::from_iter(expected));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_position_in_other_data_is_gone() {
    let scratch = Scratch::new();
    let elsewhere = Scratch::new();
    let bucket = scratch.bucket();
    let mut node = TestNode::new(&scratch, 1, &["--repository", &bucket, "--take-over"]);
    node.start();
    let api = Api::new(&node);
    let other_node = started(&elsewhere);
    let other = Api::new(&other_node);
    node.archived("first").await;
    succeed(&["backup", "create", "--endpoints", &node.client]);
    let kept = api.call("PUT /v1/kv/k", "kept").await.lsn();
    let [undone, foreign] = futures::future::join_all([&api, &other].map(async |api| {
        let mut watch = api.watch("key=k").await;
        api.call("PUT /v1/kv/k", "lost").await.lsn();
        (watch.change().await["lsn"].clone(), watch.last_id)
    }))
    .await
    .try_into()
    .unwrap();
    node.archived("last").await;
    // The log has this LSN, so only the rest of the ID can show that it belongs to another cluster.
    until("a longer log", async || api.call("PUT /v1/kv/l", "").await.lsn(), |lsn| Some(*lsn) > foreign.0.as_u64())
        .await;
    let without_history = foreign.1.trim_end_matches(|c| c != '/');
    for (query, id, outcome) in [
        ("key=k", &*foreign.1, "410 LOG_GONE"),
        ("key=k", without_history, "410 LOG_GONE"),
        ("key=k&after=1000000", "", "410 LOG_GONE"),
        ("key=k", "7", "400 BAD_REQUEST"),
        ("key=k", &undone.1[..undone.1.len() - 2], "400 BAD_REQUEST"),
        ("key=k&prefix=k", "", "400 BAD_REQUEST"),
        ("", "", "400 BAD_REQUEST"),
    ] {
        assert_eq!(api.resume(query, id).await.unwrap_err().outcome(), outcome, "{query} {id}");
    }

    node.stop();
    node.data = scratch.join("restored");
    succeed(&[
        "restore",
        "--repository",
        &bucket,
        "--data",
        node.data.to_str().unwrap(),
        "--to-lsn",
        &kept.to_string(),
    ]);
    node.start();
    let new = api.call("PUT /v1/kv/k", "new").await.lsn();
    for (query, id) in [("key=k", &*undone.1), (&format!("key=k&after={}", undone.0), "")] {
        assert_eq!(api.resume(query, id).await.unwrap_err().outcome(), "410 LOG_GONE", "{query} {id}");
    }
    assert_eq!(api.watch(&format!("key=k&after={kept}")).await.change().await["lsn"], new);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_cut_off_serves_only_watches_that_accept_old_data() {
    let scratch = Scratch::new();
    let mut cluster = pair(&scratch, |_| ()).await;
    let api = Api::new(&cluster.nodes[1]);
    let before = api.call("PUT /v1/kv/other", "").await.lsn();
    let [query, stale_query] = ["", "&stale=true"].map(|stale| format!("key=k&after={before}{stale}"));
    let mut watch = api.watch(&query).await;
    let mut stale = api.watch(&stale_query).await;
    let lsn = api.call("PUT /v1/kv/k", "1").await.lsn();
    assert_eq!([&watch.change().await["lsn"], &stale.change().await["lsn"]], [lsn, lsn]);

    cluster.node(1).signal(Signal::STOP);
    assert_eq!(watch.failure().await["code"], "NOT_READY");
    let refusal = async || api.watch_once(&query, "").await.err().map(|reply| reply.outcome());
    assert_eq!(until("a refusal", refusal, Option::is_some).await.unwrap(), "503 NOT_READY");
    assert_eq!(api.watch(&stale_query).await.change().await["lsn"], lsn);

    cluster.node(1).signal(Signal::CONT);
    let lsn = api.call("PUT /v1/kv/k", "2").await.lsn();
    assert_eq!(stale.next("failure").await.data["lsn"], lsn, "the same stream must still be open");
    api.watch(&query).await;
}
