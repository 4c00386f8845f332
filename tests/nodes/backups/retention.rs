//! Restore points, retention and objectives of a running node.

use crate::support::{BINARY, Cluster, Scratch, TestNode, check_refusal, json, mainstay, succeed, until};
use mainstay_client::{Client, Write};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_points_stay_and_the_time_of_a_restore_is_predicted() {
    let scratch = Scratch::new();
    let bucket = scratch.bucket();
    let settings = ["--set", "backup.keep=7d, 2 daily", "--set", "recovery.rto=15m", "--archive-interval-ms", "50"];
    let mut node = TestNode::new(&scratch, 1, &[&["--repository", &bucket], &settings[..]].concat());
    node.start();
    let client = Client::connect([node.client.clone()]).unwrap();
    client.write(Write::new().put(b"key", b"value")).await.unwrap();
    client.wait_archived().await.unwrap();
    let status = async || json(&["status", "--endpoints", &node.client], &[0, 3]);
    until("a prediction", status, |s| s["predicted_restore_ms"].as_u64().is_some()).await;
    let text = async || String::from_utf8(node.run(&["status"]).stdout).unwrap();
    let shown = until("the verdict", text, |text| text.contains("the objective of 15 min is met.")).await;
    assert!(shown.lines().nth(2).unwrap().starts_with("RPO: a restore would lose"), "{shown}");

    let restore_point = ["backup", "restore-point", "before-migration", "--endpoints", &node.client];
    let point = json(&restore_point, &[0]);
    let taken = mainstay(&restore_point);
    check_refusal(&taken, "a name that is taken", 1, &["before-migration already"]);
    let listed = json(&["backup", "list", "--repository", &bucket], &[0]);
    assert_eq!(listed["restore_points"]["before-migration"], point["base"]);
    let restore = |name: &str| {
        let data = scratch.join("restored").display().to_string();
        mainstay(&["restore", "--repository", &bucket, "--data", &data, "--to-restore-point", name])
    };
    check_refusal(&restore("after-migration"), "an unknown restore point", 5, &["no restore point after-migration"]);
    let restored = restore("before-migration");
    let plan = String::from_utf8(restored.stderr).unwrap();
    assert!(restored.status.success() && plan.contains(point["base"].as_str().unwrap()), "{plan}");
    // The policy is that of the node.
    let plan = json(&["backup", "prune", "--dry-run", "--repository", &bucket, "--endpoints", &node.client], &[0]);
    assert_eq!(plan["policy"], "7d, 2 daily");
    let bases = plan["bases"].as_array().unwrap();
    let why = bases.iter().find(|b| b["id"] == point["base"]).unwrap()["kept_for"].to_string();
    assert!(why.contains("restore point before-migration") && why.contains("any moment"), "{why}");
    succeed(&["backup", "unpin", "before-migration", "--repository", &bucket]);
    let listed = json(&["backup", "list", "--repository", &bucket], &[0]);
    assert_eq!(listed["restore_points"], serde_json::json!({}));
}

/// Returns the IDs of the nodes that took the base backups in a repository, oldest first.
fn taken_by(bucket: &std::path::Path) -> Vec<u64> {
    let Ok(found) = std::fs::read_dir(bucket.join("base")) else { return Vec::new() };
    let mut files: Vec<_> =
        found.map(|file| file.unwrap().path()).filter(|p| p.extension() == Some("json".as_ref())).collect();
    files.sort();
    let node =
        |file| serde_json::from_slice::<serde_json::Value>(&std::fs::read(file).unwrap()).unwrap()["node"].clone();
    files.into_iter().map(|file| node(file).as_u64().unwrap()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_takes_the_scheduled_base_backups_and_the_primary_does_if_no_replica_can() {
    let scratch = Scratch::new();
    let each_second = "backup.schedule=* * * * * *";
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &["--repository", &scratch.bucket(), "--set", each_second]);
    cluster.start();
    let primary = cluster.settled().await.node_id;
    let taken = async || taken_by(&scratch.join("bucket"));
    let _ = until("a base backup of a replica", taken, |nodes| nodes.iter().any(|n| *n != primary)).await;
    for node in cluster.nodes.iter().filter(|node| node.id != primary) {
        // Without this directory, the replica has no place for a checkpoint.
        let seeds = node.data.join("seeds");
        let replace = |at: &std::path::Path| {
            let _ = std::fs::remove_dir_all(at);
            std::fs::write(at, "")
        };
        let _ = until("the end of a backup", async || replace(&seeds), Result::is_ok).await;
    }
    let before = taken_by(&scratch.join("bucket")).len();
    // The last backup of a replica may have been complete already.
    let _ =
        until("a base backup of the primary", taken, |nodes| nodes.iter().skip(before).any(|n| *n == primary)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_command_takes_a_repository_for_that_of_another_cluster() {
    let scratch = Scratch::new();
    let url = scratch.bucket();
    let other = format!("file://{}", scratch.join("staging").display());
    let [mut production, mut staging, mut trial] = [(1, &url), (2, &other), (3, &url)]
        .map(|(id, url)| TestNode::new(&scratch, id, &["--repository", url, "--set", "backup.keep=1d"]));
    production.start();
    production.archived("first").await;
    succeed(&["backup", "restore-point", "kept", "--endpoints", &production.client]);
    let run = |node: &TestNode, args: &[&str]| {
        let mut command = std::process::Command::new(BINARY);
        command.args(args).args(["--endpoints", &node.client]).env("MAINSTAY_REPOSITORY", &url).output().unwrap()
    };
    let dir = scratch.join("report").display().to_string();
    // Both have the cluster ID of production.
    for (clone, says) in [(&mut staging, "neither the repository nor the copy"), (&mut trial, "has archived nothing")] {
        succeed(&["restore", "--repository", &url, "--to-latest", "--data", clone.data.to_str().unwrap()]);
        production.archived("later").await;
        clone.start();
        for args in [&["prune"][..], &["prune", "--repository", &url], &["prune", "--keep", "1d"], &["unpin", "kept"]] {
            check_refusal(&run(clone, &[&["backup"], args].concat()), args[0], 1, &[says, &url]);
        }
        for more in [&[][..], &["--repository", &url]] {
            let mut prune = std::process::Command::new(BINARY);
            prune.env("MAINSTAY_REPOSITORY", &url).env("MAINSTAY_ENDPOINTS", &clone.client);
            check_refusal(
                &prune.args(["backup", "prune", "--keep", "1d"]).args(more).output().unwrap(),
                "prune",
                1,
                &[says],
            );
        }
        for args in [&["backup", "list"][..], &["backup", "verify"], &["report", &dir]] {
            for (node, warns) in [(&*clone, true), (&production, false)] {
                let out = run(node, args);
                // Without an objective, the verdict of a report is unknown.
                let code = if args[0] == "report" { 3 } else { 0 };
                assert!(
                    out.status.code() == Some(code) && String::from_utf8_lossy(&out.stderr).contains(says) == warns,
                    "{args:?}: {out:?}"
                );
            }
        }
    }
    let report = json(&["report", &dir, "--repository", &url, "--endpoints", &staging.client], &[3]);
    assert_eq!([&report["nodes"], &report["recoveries"]], [&serde_json::json!([]); 2]);
    // This is how the repository looks from a machine that mounts it at another path.
    let mounted = format!("file://{}", scratch.join("mounted").display());
    succeed(&["backup", "copy", "--repository", &url, "--to", &mounted]);
    let mut prune = std::process::Command::new(BINARY);
    prune.args(["backup", "prune", "--endpoints", &production.client]).env("MAINSTAY_REPOSITORY", &mounted);
    check_refusal(&prune.output().unwrap(), "prune", 1, &["--keep"]);
    let out = prune.args(["--keep", "1d"]).output().unwrap();
    assert!(out.status.success() && String::from_utf8_lossy(&out.stderr).contains("warning: "), "{out:?}");
    production.stop();
    check_refusal(
        &run(&production, &["backup", "unpin", "kept"]),
        "unpin",
        1,
        &["cannot check whether", "--repository"],
    );
    let out = run(&production, &["backup", "unpin", "kept", "--repository", &url]);
    assert!(out.status.success() && String::from_utf8_lossy(&out.stdout).contains(&url), "{out:?}");
    assert!(String::from_utf8_lossy(&out.stderr).contains("cannot check whether"), "{out:?}");
}
