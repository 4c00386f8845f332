//! Rolling upgrades from a release. `MAINSTAY_RELEASED_BINARY` names its binary, which `.ci/run` builds.

use std::path::PathBuf;

use crate::support::load::Load;
use crate::support::{BINARY, Cluster, Scratch, mainstay, succeed};

/// Replaces the binary of a node while the others run, and waits until the cluster can lose a node again.
async fn replace(cluster: &mut Cluster, id: u64, binary: impl Into<PathBuf>) {
    let node = cluster.node(id);
    node.stop();
    node.binary = binary.into();
    node.start();
    cluster.whole().await;
}

/// Does what writes messages, records and documents of all kinds.
fn operate(cluster: &Cluster, round: &str) {
    let endpoints = cluster.endpoint_list();
    for command in ["cluster mode sync", "cluster mode quorum", "backup create", "cluster switchover"] {
        let words: Vec<_> = command.split(' ').chain(["--endpoints", &endpoints]).collect();
        succeed(&words);
    }
    succeed(&["user", "create", round, "--role", "read-only", "--endpoints", &endpoints]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_upgrade_loses_nothing_and_can_be_undone_before_it_is_complete() {
    let Some(released) = std::env::var_os("MAINSTAY_RELEASED_BINARY").map(PathBuf::from) else {
        println!("skipped: MAINSTAY_RELEASED_BINARY does not name the binary of a release");
        return;
    };
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &["--repository", &scratch.bucket()]);
    cluster.nodes.iter_mut().for_each(|n| n.binary.clone_from(&released));
    cluster.start();
    cluster.settled().await;
    let load = Load::start(&cluster.endpoints());
    load.more(100).await;
    for id in [1, 2] {
        replace(&mut cluster, id, BINARY).await;
        load.more(100).await;
        operate(&cluster, &format!("user{id}"));
    }
    // The old node would not enforce it.
    let quota = mainstay(&["user", "quota", "user1", "--requests", "9", "--endpoints", &cluster.endpoint_list()]);
    assert!(!quota.status.success(), "{quota:?}");
    for id in [2, 1] {
        replace(&mut cluster, id, &released).await;
        load.more(100).await;
    }
    operate(&cluster, "undone");
    for id in [3, 2, 1] {
        replace(&mut cluster, id, BINARY).await;
        load.more(100).await;
    }
    operate(&cluster, "complete");
    let written = load.end().await;
    cluster.settled().await;
    written.check(&cluster.client()).await;
    written.all_succeeded();
    let users = succeed(&["user", "list", "--endpoints", &cluster.endpoint_list()]);
    assert!(["user1", "user2", "undone", "complete"].iter().all(|name| users.contains(name)), "{users}");
}
