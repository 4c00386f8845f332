//! The cluster stores its settings for backups, so that they do not depend on which node is the primary.

use mainstay_bucket::Bucket;

use crate::support::{Cluster, Scratch, TestNode, check_refusal, json, mainstay, succeed, until, web};

/// Starts node 1 with a repository and these flags, and lets two nodes without any of that join.
async fn only_one_is_configured(scratch: &Scratch, flags: &[&str]) -> Cluster {
    let mut first = TestNode::new(scratch, 1, &[&["--repository", &scratch.bucket()], flags].concat());
    first.start();
    first.archived("old").await;
    let mut cluster = Cluster { nodes: vec![first], certificate: None };
    for id in [2, 3] {
        cluster.newcomer(scratch, id, "voter").start();
    }
    let status = async || json(&["status", "--endpoints", &cluster.endpoint_list()], &[0, 3]);
    until("three voters", status, |s| s["survives_node_failures"] == 1).await;
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_without_settings_continue_the_backups_until_an_operator_turns_them_off() {
    let scratch = Scratch::new();
    let mut cluster = only_one_is_configured(&scratch, &["--set", "recovery.rpo=77s"]).await;
    cluster.nodes[0].attention(&[]).await;
    cluster.node(1).kill();
    cluster.nodes[1].archived("new").await;
    let lead = cluster.primary().await.node_id;
    assert!(web::get(cluster.node(lead), "/metrics").1.contains("mainstay_rpo_objective_seconds 77"));
    succeed(&["backup", "create", "--endpoints", &cluster.endpoint_list()]);

    // A restored node inherits nothing, and the flags are printed instead.
    let mut copy = TestNode::new(&scratch, 4, &[]);
    let restore = ["restore", "--repository", &scratch.bucket(), "--data", copy.data.to_str().unwrap(), "--to-latest"];
    let said = succeed(&restore);
    assert!(said.contains(&format!("--repository {} --set 'recovery.rpo=", scratch.bucket())), "{said}");
    copy.start();
    assert_eq!(copy.run(&["get", "new"]).stdout, b"1");
    until("an event", async || copy.log(), |log| log.contains("this cluster takes no backups")).await;
    let refused = copy.run(&["put", "k", "1", "--ack", "archived"]);
    assert!(String::from_utf8_lossy(&refused.stderr).contains("repository"), "{refused:?}");

    succeed(&["backup", "off", "--yes", "--endpoints", &cluster.endpoint_list()]);
    let status = async || String::from_utf8(cluster.nodes[1].run(&["status"]).stdout).unwrap();
    until("the end of the backups", status, |text| text.contains("no repository is configured")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retention_policy_applies_only_to_its_repository_and_only_while_the_primary_sets_it() {
    let scratch = Scratch::new();
    let bucket = scratch.bucket();
    let copy = format!("file://{}", scratch.join("copy").display());
    let mut node = TestNode::new(&scratch, 1, &["--repository", &bucket, "--copy-to", &copy]);
    let plain = node.args.clone();
    let restart = async |node: &mut TestNode, policies: &[&str]| {
        node.kill();
        node.args.clone_from(&plain);
        node.args.extend(policies.iter().flat_map(|policy| ["--set", policy]).map(str::to_owned));
        node.start();
        node.archived("key").await;
        node.attention(&[]).await["findings"].to_string()
    };
    let prune =
        |node: &TestNode, url: &str| node.run(&["backup", "prune", "--dry-run", "--repository", url, "-o", "json"]);
    assert!(!restart(&mut node, &["backup.keep=6h", "copy.keep=6 months"]).await.contains("retention_unapplied"));
    for (url, policy) in [(&bucket, "6h"), (&copy, "186d")] {
        assert_eq!(serde_json::from_slice::<serde_json::Value>(&prune(&node, url).stdout).unwrap()["policy"], policy);
    }

    // The second start shows that the note outlasts a restart.
    for _ in 0..2 {
        let notes = restart(&mut node, &[]).await;
        assert!(notes.contains("the stored backup.keep") && notes.contains("the stored copy.keep"), "{notes}");
    }
    assert!(node.log().contains("the stored backup.keep = \"6h\" deletes nothing"), "{}", node.log());
    check_refusal(&node.run(&["backup", "prune"]), "a prune", 2, &["backup.keep", "--keep"]);
    let data = scratch.join("restored").display().to_string();
    let said = succeed(&["restore", "--repository", &bucket, "--data", &data, "--to-latest"]);
    assert!(!said.contains(".keep"), "{said}");

    restart(&mut node, &["backup.keep=all", "copy.keep=all"]).await;
    until("the change", async || node.log(), |log| log.contains("backup.keep from \"6h\" to none")).await;
    assert!(!restart(&mut node, &[]).await.contains("retention_unapplied"));
}

#[test]
fn the_commands_for_the_configuration_refuse_a_bare_m() {
    let scratch = Scratch::new();
    let file = scratch.join("node.toml").display().to_string();
    std::fs::write(&file, "copy.keep = '6m'").unwrap();
    for command in [&["config", "check", &file][..], &["config", "print", "--config", &file]] {
        check_refusal(&mainstay(command), command[1], 2, &["copy.keep", "6 months"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_same_bucket_at_another_endpoint_is_created_but_not_in_another_region() {
    let scratch = Scratch::new();
    let old = Bucket::start();
    let new = Bucket::start();
    let mut node = TestNode::new(&scratch, 1, &[]);
    node.env.extend(["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"].map(|name| (name.to_owned(), "test".to_owned())));
    let plain = node.args.clone();
    let restart = |node: &mut TestNode, bucket: &Bucket, region: &str| {
        node.kill();
        let url = format!("s3://bucket/prod?endpoint={}&region={region}", bucket.endpoint());
        node.args = [plain.clone(), vec!["--repository".to_owned(), url]].concat();
        node.start();
    };
    for bucket in [&old, &new] {
        restart(&mut node, bucket, "eu");
        node.archived("key").await;
        node.attention(&[]).await;
    }
    old.edit(|objects| objects.clear());
    restart(&mut node, &old, "us");
    node.attention(&["disappeared"]).await;
    assert!(old.names("").is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_could_not_continue_the_backups_is_reported_and_can_lead() {
    let scratch = Scratch::new();
    let key = scratch.join("key").display().to_string();
    succeed(&["backup", "create-key", &key]);
    let mut cluster = only_one_is_configured(&scratch, &["--key-file", &key]).await;
    cluster.node(3).stop();
    cluster.node(3).args.extend(["--key-file", &key, "--set", "backup.keep=1d"].map(str::to_owned));
    cluster.node(3).start();
    cluster.nodes[0].attention(&["node 2", "--key-file", "node 3", "backup.keep"]).await;
    assert!(web::get(cluster.node(2), "/metrics").1.contains("mainstay_backup_problem 1"));
    let back = async || cluster.nodes[0].run(&["cluster", "switchover", "--to", "1"]);
    until("node 1 to lead", back, |out| {
        String::from_utf8_lossy(&out.stderr).contains("already") || out.status.success()
    })
    .await;
    check_refusal(&cluster.nodes[0].run(&["backup", "off", "--yes"]), "its own repository", 1, &["--repository"]);

    // It must neither archive without the key nor create the repository again.
    cluster.node(1).kill();
    let to_two = async || cluster.nodes[1].run(&["cluster", "switchover", "--to", "2"]);
    std::fs::remove_dir_all(scratch.join("bucket")).unwrap();
    until("node 2 to lead", to_two, |out| {
        String::from_utf8_lossy(&out.stderr).contains("already") || out.status.success()
    })
    .await;
    assert!(!cluster.nodes[1].run(&["put", "k", "1", "--ack", "archived", "--timeout", "2s"]).status.success());
    assert!(cluster.nodes[1].run(&["put", "k", "2"]).status.success());
    assert!(!scratch.join("bucket/repo.json").exists());
}
