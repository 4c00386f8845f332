//! Data and the names of callers stay hidden where no setting or flag has asked for anything else.

use mainstay_client::Write;

use super::plain_users::{ADMIN, client, with_users};
use crate::etcd::{channel, enable, prefix};
use crate::support::web::{get, request};
use crate::support::{Scratch, TestNode, check_refusal, json, succeed, until};

const OPEN: &str = "access.users=false";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_with_users_is_served_to_everybody_only_on_request() {
    let scratch = Scratch::new();
    let production = with_users(&scratch, 1);
    let admin = client(&production, ADMIN);
    admin.create_user("shop", "read-write", &[], false).await.unwrap();
    admin.put("card", "4111").await.unwrap();
    admin.wait_archived().await.unwrap();

    let mut clone = TestNode::new(&scratch, 2, &[]);
    let data = clone.data.display().to_string();
    let printed =
        succeed(&["restore", "--repository", &scratch.bucket(), "--to-latest", "--new-cluster", "--data", &data]);
    assert!(printed.contains(OPEN), "{printed}");
    enable(&mut clone);
    clone.start();
    let (code, text) = get(&clone, "/v1/kv/card");
    assert!(code != 200 && text.contains(OPEN), "{code} {text}");
    assert_eq!(get(&clone, "/readyz").0, 503);
    for command in [&["get", "card"][..], &["export"], &["put", "card", "0"], &["link", "invite"]] {
        check_refusal(&clone.run(command), command[0], 1, &["its data has users", OPEN]);
    }
    let refusal =
        mainstay_proto::etcd::kv_client::KvClient::new(channel(&clone)).range(prefix("card")).await.unwrap_err();
    assert!(refusal.message().contains(OPEN), "{refusal}");
    let mut joiner = TestNode::new(&scratch, 3, &["--join", &clone.peer, "--set", OPEN]);
    joiner.spawn();
    until("the refusal of the peer port", async || joiner.log(), |log| log.contains("in --join does not answer")).await;

    clone.kill();
    clone.args.push(format!("--set={OPEN}"));
    clone.start();
    assert_eq!(succeed(&["get", "card", "--endpoints", &clone.client]).trim(), "4111");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_checks_nobody_closes_when_the_first_user_arrives() {
    let scratch = Scratch::new();
    let mut primary = TestNode::new(&scratch, 1, &[]);
    primary.start();
    let create = ["user", "create", "shop", "--role", "read-write"];
    check_refusal(&primary.run(&create), "a user that would close the node", 1, &[OPEN]);
    primary.kill();
    primary.args.push(format!("--set={OPEN}"));
    primary.start();
    let mut replica = TestNode::new(&scratch, 2, &["--join", &primary.peer, "--part", "learner"]);
    replica.start();
    succeed(&["put", "card", "4111", "--endpoints", &primary.client]);
    let read = async || get(&replica, "/v1/kv/card?stale=true");
    until("the key", read, |(code, _)| *code == 200).await;
    assert!(primary.run(&create).status.success());
    until("the refusal", read, |(_, text)| text.contains(OPEN)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_with_a_prefix_sees_no_other_caller() {
    let scratch = Scratch::new();
    let cluster = with_users(&scratch, 1);
    let node = &cluster.nodes[0];
    let admin = client(&cluster, ADMIN);
    let mut tokens = Vec::new();
    for name in ["tenant-a", "tenant-b"] {
        admin.create_user(name, "read-write", &[name.into()], false).await.unwrap();
        tokens.push(admin.create_token(name).await.unwrap().token);
        let own = client(&cluster, tokens.last().unwrap());
        own.write(Write::new().delete_range(name, format!("{name}~"))).await.unwrap();
    }
    // The list of backups is an error until the repository has the cluster's timeline.
    admin.wait_archived().await.unwrap();
    let page = |path, token: &str| {
        let (code, text) = request(&node.http, "GET", path, &[&format!("authorization: Bearer {token}")], "");
        assert_eq!(code, 200, "{path}: {text}");
        text
    };
    for path in ["/metrics", "/v1/cluster", "/v1/events", "/v1/trend", "/v1/backups"] {
        if !matches!(path, "/v1/trend" | "/v1/backups") {
            until(path, async || page(path, ADMIN), |text| text.contains("tenant-b")).await;
        }
        let text = page(path, &tokens[0]);
        assert!(!text.contains("tenant-b"), "{path}: {text}");
    }
    assert!(page("/metrics", &tokens[0]).contains(r#"caller="tenant-a""#));
    let diagnosis = async |token| format!("{:?}", client(&cluster, token).diagnose(&node.client, 0).await.unwrap());
    assert!(diagnosis(ADMIN).await.contains("tenant-b"));
    assert!(!diagnosis(&tokens[0]).await.contains("tenant-b"));
}

#[test]
fn a_scrape_under_a_foreign_name_gets_no_callers() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &[]);
    node.start();
    json(&["put", "a", "1", "--endpoints", &node.client], &[0]);
    for (host, names_callers) in [("localhost", true), ("other.example", false)] {
        let (code, text) = request(&node.http, "GET", "/metrics", &[&format!("host: {host}")], "");
        assert!(code == 200 && text.contains("mainstay_requests"), "{host}: {text}");
        assert_eq!(text.contains("caller=\""), names_callers, "{host}: {text}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_of_the_role_gives_a_user_all_keys_only_on_request() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &["--set", OPEN]);
    node.start();
    let create = |flags: &str| node.run(&format!("user create shop --role {flags}").split(' ').collect::<Vec<_>>());
    assert!(create("read-write --prefix shop/").status.success());
    check_refusal(&create("read-only --replace"), "a wider user", 1, &["shop/", "--all"]);
    for flags in ["read-only --replace --prefix shop/", "read-only --replace --all", "read-write --replace"] {
        assert!(create(flags).status.success(), "{flags}");
    }
}
