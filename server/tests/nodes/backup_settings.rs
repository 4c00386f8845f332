//! The cluster stores its settings for backups, so that they do not depend on which node is the primary.

use crate::support::{Cluster, Node, Scratch, check_refusal, json, succeed, until, web};

/// Starts node 1 with a repository and these flags, and lets two nodes without any of that join.
async fn only_one_is_configured(scratch: &Scratch, flags: &[&str]) -> Cluster {
    let mut first = Node::new(scratch, 1, &[&["--repository", &scratch.bucket()], flags].concat());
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
    let mut copy = Node::new(&scratch, 4, &[]);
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
