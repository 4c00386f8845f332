//! There is one cluster where there should be one: after a disk was emptied, a region was lost and returned, or a trial was
//! run beside production.

use std::path::PathBuf;
use std::process::Output;

use crate::support::{
    Scratch, Signal, TestNode, check_refusal, json, mainstay, refused, succeed, until, web, wrong_clock,
};

fn put(node: &TestNode, key: &str) {
    succeed(&["put", key, "1", "--endpoints", &node.client]);
}

fn get(node: &TestNode, key: &str) -> Output {
    mainstay(&["get", key, "--endpoints", &node.client])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_command_changes_whichever_of_two_clusters_answers_first() {
    let scratch = Scratch::new();
    let mut nodes = [1, 2].map(|id| TestNode::new(&scratch, id, &[]));
    nodes.iter_mut().for_each(TestNode::start);
    nodes.iter().for_each(|node| put(node, "k"));
    let both = format!("{},{}", nodes[0].client, nodes[1].client);
    for command in [
        "cluster add-voter 3",
        "cluster replace 3 --with 4",
        "cluster spare-after 10m",
        "cluster prefer-zones --any",
        "cluster correct-time --yes",
        "cluster drop-history --yes",
        "cluster promote --accept-loss --yes",
        "backup restore-point point",
        "backup unpin point",
        "backup prune",
        "backup off --yes",
    ] {
        let args: Vec<_> = command.split(' ').chain(["--endpoints", &both, "-o", "json"]).collect();
        // On a busy machine, the second node can answer too late.
        let run = async || String::from_utf8_lossy(&mainstay(&args).stderr).into_owned();
        until(command, run, |said| said.contains("WRONG_CLUSTER")).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_command_prefers_a_test_restore_to_its_running_cluster() {
    let scratch = Scratch::new();
    let bucket = scratch.bucket();
    let mut production = TestNode::new(&scratch, 1, &["--repository", &bucket]);
    production.start();
    production.archived("k").await;
    let mut test = TestNode::new(&scratch, 2, &[]);
    succeed(&["restore", "--repository", &bucket, "--to-latest", "--data", test.data.to_str().unwrap()]);
    test.start();
    let both = format!("{},{}", production.client, test.client);
    // On a busy machine, the second node can answer too late.
    let run = async || mainstay(&["get", "k", "--endpoints", &both]);
    let refused =
        until("the refusal", run, |out| String::from_utf8_lossy(&out.stderr).contains("may only be a test")).await;
    assert_eq!(refused.status.code(), Some(1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_emptied_node_does_not_create_a_second_cluster() {
    let scratch = Scratch::new();
    // Without a repository, only the messages of the other nodes show that there is a cluster.
    let mut first = TestNode::new(&scratch, 1, &[]);
    first.start();
    let mut others = [2, 3].map(|id| TestNode::new(&scratch, id, &["--join", &first.peer]));
    others.iter_mut().for_each(TestNode::start);
    let status = async || json(&["status", "--endpoints", &first.client], &[0, 3]);
    until("three voters", status, |s| s["survives_node_failures"] == 1).await;
    put(&first, "k");
    first.kill();
    std::fs::remove_dir_all(&first.data).unwrap();
    refused(&first, "an emptied node of a cluster", &["is empty", "--join 127.0.0.1:", "mainstay restore"]);
    first.args.extend(["--join".to_owned(), others[1].peer.clone()]);
    first.start();
    until("the old data", async || get(&first, "k").stdout, |value| value == b"1").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_node_does_not_create_a_cluster_if_its_repository_belongs_to_one() {
    let scratch = Scratch::new();
    let bucket = scratch.bucket();
    let mut node = TestNode::new(&scratch, 1, &["--repository", &bucket, "--archive-interval-ms", "50"]);
    node.start();
    succeed(&["put", "k", "1", "--ack", "archived", "--endpoints", &node.client]);
    succeed(&["backup", "create", "--endpoints", &node.client]);
    node.kill();
    std::fs::remove_file(node.data.join("IDENTITY")).unwrap();
    refused(&node, "a node without IDENTITY", &["without their IDENTITY", "--data NEW_DIR"]);
    std::fs::remove_dir_all(&node.data).unwrap();
    let says = [&bucket[..], "--join", "mainstay restore", "another repository"];
    refused(&node, "an emptied node", &says);
    let document = scratch.join("bucket/repo.json");
    let away = scratch.join("repo.json");
    std::fs::rename(&document, &away).unwrap();
    refused(&node, "an emptied node beside backups without repo.json", &says);
    std::fs::rename(&away, &document).unwrap();
    node.args.extend(["--peers".to_owned(), format!("1={}", node.peer)]);
    refused(&node, "an emptied node with --peers", &says);
    let data = node.data.display().to_string();
    succeed(&["restore", "--repository", &bucket, "--data", &data, "--to-latest"]);
    node.start();
    assert_eq!(get(&node, "k").stdout, b"1");
}

/// A cluster of one node, and its standby, which has the key `k`.
struct Regions {
    scratch: Scratch,
    main: TestNode,
    standby: TestNode,
}

impl Regions {
    async fn start() -> Self {
        Self::with(Scratch::new(), &[]).await
    }

    async fn with(scratch: Scratch, more: &[&str]) -> Self {
        let bucket = scratch.bucket();
        let args = [&["--repository", &bucket, "--archive-interval-ms", "50"], more].concat();
        let mut main = TestNode::new(&scratch, 1, &args);
        // With --peers, a node is also ready if it does not lead.
        main.args.extend(["--peers".to_owned(), format!("1={}", main.peer)]);
        main.start();
        main.archived("k").await;
        succeed(&["backup", "create", "--endpoints", &main.client]);
        let mut standby = TestNode::new(&scratch, 2, &[&args[..], &["--standby"]].concat());
        standby.start();
        let stale = async || mainstay(&["get", "k", "--stale", "--endpoints", &standby.client]).stdout;
        until("the key on the standby", stale, |value| value == b"1").await;
        Self { scratch, main, standby }
    }

    /// Returns the names of everything in the repository that a cluster writes about its history.
    fn written(&self) -> Vec<PathBuf> {
        let mut found = Vec::new();
        let mut dirs =
            ["wal", "timeline", "fence", "base", "owner"].map(|d| self.scratch.join("bucket").join(d)).to_vec();
        while let Some(dir) = dirs.pop() {
            for entry in std::fs::read_dir(dir).into_iter().flatten() {
                let path = entry.unwrap().path();
                if path.is_dir() { dirs.push(path) } else { found.push(path) }
            }
        }
        found.sort();
        found
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_region_that_returns_does_not_lead_until_an_operator_decides() {
    let Regions { scratch, mut main, mut standby } = Regions::start().await;
    main.kill();
    standby.promote("--accept-loss");
    standby.archived("new").await;
    let newer = json(&["status", "--endpoints", &standby.client], &[0, 3])["timeline"].as_str().unwrap().to_owned();

    main.start();
    let status = main.attention(&["another cluster has taken over", &format!("--replace-data {newer}")]).await;
    assert_ne!(status["nodes"][0]["role"], "primary", "{status}");
    let refused = mainstay(&["put", "k", "2", "--endpoints", &main.client, "--timeout", "1s"]);
    assert!(!refused.status.success(), "{refused:?}");

    // The operator prefers the old region. That holds after a restart, for restores, and for the other region.
    standby.kill();
    main.promote("--accept-loss");
    main.archived("decided").await;
    main.attention(&[]).await;
    main.kill();
    main.start();
    main.archived("later").await;
    let own = main.attention(&[]).await["timeline"].as_str().unwrap().to_owned();
    let data = scratch.join("restored").display().to_string();
    let plan = ["restore", "--repository", &scratch.bucket(), "--data", &data, "--to-latest", "--dry-run"];
    let planned = async || String::from_utf8(mainstay(&plan).stdout).unwrap();
    until("a plan for the timeline of the old region", planned, |plan| plan.contains(&own)).await;
    standby.args.retain(|a| a != "--standby");
    standby.args.extend(["--join", &main.peer, "--replace-data", &own].map(str::to_owned));
    standby.start();
    let stale = async || mainstay(&["get", "later", "--stale", "--endpoints", &standby.client]).stdout;
    until("the data of the old region", stale, |value| value == b"1").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_cluster_goes_on_and_reports_a_second_one() {
    let Regions { scratch, mut main, mut standby } = Regions::start().await;
    // Somebody forgot --exercise. Meanwhile, production is quiet.
    main.signal(Signal::STOP);
    standby.promote("--accept-loss");
    standby.archived("trial").await;
    main.signal(Signal::CONT);
    main.attention(&["is fenced"]).await;
    // So far, nothing is in doubt.
    let restore = ["restore", "--repository", &scratch.bucket(), "--to-latest", "--prefix", ""];
    assert!(succeed(&restore).contains("trial"));
    let write = main.run(&["put", "production", "1", "--ack", "archived", "--timeout", "5s"]);
    assert_eq!(write.status.code(), Some(7), "{write:?}");
    let own = main.attention(&["is fenced"]).await["timeline"].as_str().unwrap().to_owned();
    let saved = async || succeed(&[&restore[..], &["--timeline", &own]].concat());
    until("the write on the old timeline", saved, |keys| keys.contains("production")).await;
    assert!(String::from_utf8_lossy(&mainstay(&restore).stderr).contains(&format!("--timeline {own} or")));
    check_refusal(&main.run(&["backup", "create"]), "a base backup of a fenced cluster", 1, &["another cluster"]);
    main.stop();
    main.start();
    // The node reports the other cluster before its election has ended.
    until("a primary", async || get(&main, "production"), |out| out.status.success()).await;
    let status = main.attention(&["two clusters", "mainstay cluster promote"]).await;
    assert_eq!(status["nodes"][0]["role"], "primary", "{status}");
    let both = format!("{},{}", main.client, standby.client);
    let read = async || mainstay(&["get", "trial", "--endpoints", &both]);
    let is_compared =
        |out: &Output| String::from_utf8_lossy(&out.stderr).contains(&format!("ignoring {}", main.client));
    assert_eq!(until("a comparison of both nodes", read, is_compared).await.stdout, b"1");
    assert!(web::get(&main, "/metrics").1.contains("mainstay_other_cluster 1"));
    let events = async || succeed(&["events", "--endpoints", &main.client]);
    until("an event", events, |text| text.contains("two clusters continue the same data")).await;

    standby.kill();
    main.promote("--accept-loss");
    main.archived("decided").await;
    main.attention(&[]).await;
    let data = scratch.join("restored").display().to_string();
    let restore = async || mainstay(&["restore", "--repository", &scratch.bucket(), "--data", &data, "--to-latest"]);
    until("a restore that does not ask", restore, |out| out.status.success()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_exercise_and_a_clone_write_nothing_to_the_repository() {
    let mut regions = Regions::start().await;
    let cluster = regions.main.attention(&[]).await["cluster"].clone();
    let on_main = ["cluster", "promote", "--exercise", "--yes", "--node", &regions.main.client];
    let refused = mainstay(&[&on_main[..], &["--endpoints", &regions.main.client]].concat());
    check_refusal(&refused, "an exercise on a primary", 1, &["is not a standby"]);
    regions.standby.promote("--exercise");
    let write = async || mainstay(&["put", "trial", "1", "--endpoints", &regions.standby.client]);
    until("a write", write, |out| out.status.success()).await;
    let status = regions.standby.attention(&["belongs to cluster"]).await;
    assert_ne!(status["cluster"], cluster);
    assert_eq!(get(&regions.standby, "k").stdout, b"1");

    // A clone without --new-cluster, while the original is written.
    let data = regions.scratch.join("clone");
    let bucket = regions.scratch.bucket();
    succeed(&["restore", "--repository", &bucket, "--data", &data.display().to_string(), "--to-latest"]);
    regions.main.archived("later").await;
    regions.main.stop();
    let before = regions.written();
    let mut clone = TestNode::new(&regions.scratch, 3, &["--repository", &bucket, "--archive-interval-ms", "50"]);
    clone.data = data;
    clone.start();
    put(&clone, "clone");
    clone.attention(&["archives nothing", "--new-cluster"]).await;
    assert_eq!(regions.written(), before);
    clone.kill();
    regions.standby.kill();
    regions.main.start();
    regions.main.archived("last").await;
    regions.main.attention(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_region_does_not_lead_although_it_lacks_the_new_key() {
    let scratch = Scratch::new();
    let [old, new] = ["old.key", "new.key"].map(|name| scratch.join(name).display().to_string());
    succeed(&["backup", "create-key", &old]);
    succeed(&["backup", "create-key", &new]);
    let Regions { scratch, mut main, standby } = Regions::with(scratch, &["--key-file", &old]).await;
    main.kill();
    standby.promote("--accept-loss");
    standby.archived("new").await;
    succeed(&["backup", "change-key", &new, "--repository", &scratch.bucket(), "--key-file", &old]);
    main.start();
    let status = main.attention(&["another cluster has taken over"]).await;
    assert_ne!(status["nodes"][0]["role"], "primary", "{status}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs faketime"]
async fn a_clone_of_a_quiet_cluster_archives_nothing() {
    let regions = Regions::start().await;
    let bucket = regions.scratch.bucket();
    let mut clone = TestNode::new(&regions.scratch, 3, &["--repository", &bucket, "--archive-interval-ms", "50"]);
    succeed(&["restore", "--repository", &bucket, "--data", clone.data.to_str().unwrap(), "--to-latest"]);
    // By the clock of its machine, the cluster has been quiet for long.
    clone.env = wrong_clock("+1h");
    // The flag does not make it a standby, and so not a promoted one either.
    clone.args.push("--standby".to_owned());
    clone.start();
    put(&clone, "clone");
    clone.attention(&["archives nothing", "--new-cluster"]).await;
    let endpoint = clone.client.clone();
    let backup = std::thread::spawn(move || mainstay(&["backup", "create", "--endpoints", &endpoint]));
    regions.main.archived("alive").await;
    check_refusal(&backup.join().unwrap(), "a base backup of a clone", 1, &["another cluster uses the repository"]);
    let data = regions.scratch.join("latest").display().to_string();
    let keys = succeed(&["restore", "--repository", &bucket, "--data", &data, "--to-latest", "--prefix", ""]);
    assert!(keys.contains("\"k\"") && !keys.contains("clone"), "{keys}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_promoted_regions_use_different_lsns() {
    let Regions { scratch: _scratch, mut main, mut standby } = Regions::start().await;
    let range =
        |node: &TestNode| json(&["put", "k", "2", "--endpoints", &node.client], &[0])["lsn"].as_u64().unwrap() >> 32;
    main.kill();
    standby.promote("--accept-loss");
    standby.archived("new").await;
    let first = range(&standby);
    standby.kill();
    main.start();
    main.attention(&["another cluster has taken over"]).await;
    main.promote("--accept-loss");
    assert!(range(&main) > first);
}

/// Lets a hook append the role, the cluster and the timeline to a file.
fn hook(file: &std::path::Path) -> String {
    format!("events.hook=echo $MAINSTAY_HOOK_ROLE $MAINSTAY_HOOK_CLUSTER $MAINSTAY_HOOK_TIMELINE >> {}", file.display())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hook_announces_a_promoted_standby_but_no_exercise() {
    for how in ["--exercise", "--accept-loss"] {
        let scratch = Scratch::new();
        let file = scratch.join("hook");
        let more = ["--set", &hook(&file), "--set", "events.hook_on=info"];
        let Regions { scratch: _scratch, mut main, mut standby } = Regions::with(scratch, &more).await;
        main.kill();
        standby.promote(how);
        until("a write", async || standby.run(&["put", "k", "2"]), |out| out.status.success()).await;
        let status = standby.attention(if how == "--exercise" { &["belongs to cluster"] } else { &[] }).await;
        let own = format!("{} {}", status["cluster"].as_str().unwrap(), status["timeline"].as_str().unwrap());
        let calls = async || std::fs::read_to_string(&file).unwrap();
        if how == "--exercise" {
            let prune = standby.run(&["backup", "prune", "--keep", "1s"]);
            check_refusal(&prune, "a prune through an exercise", 1, &["archived nothing", "--repository"]);
            standby.stop();
            let calls = calls().await;
            assert!(!calls.contains(&own), "{calls}");
        } else {
            until("the hook", calls, |calls| calls.contains(&format!("primary {own}"))).await;
        }
    }
}
