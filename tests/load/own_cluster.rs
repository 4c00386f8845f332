//! Runs `bench` and `drill run chaos` on clusters that the tests start. The faults are local scripts that signal these nodes.

use std::process::{Command, Stdio};

use mainstay_client::{Client, Scan};
use serde_json::Value;

use crate::support::{BINARY, Cluster, Scratch, TestNode, check_refusal, json, mainstay, succeed, until};

async fn keys(client: &Client, prefix: &str) -> Vec<String> {
    let Ok(mut entries) = client.scan(Scan::prefix(prefix).keys_only()).await else { return vec!["?".to_owned()] };
    let mut keys = Vec::new();
    while let Ok(Some(entry)) = entries.next().await {
        keys.push(String::from_utf8(entry.key).unwrap());
    }
    keys
}

/// Starts three nodes. The file `N.pid` has the process ID of node N.
async fn three(scratch: &Scratch) -> Cluster {
    let mut cluster = Cluster::new(scratch, 3, "quorum", &[]);
    cluster.start();
    for node in &cluster.nodes {
        std::fs::write(scratch.join(&format!("{}.pid", node.id)), node.pid().to_string()).unwrap();
    }
    cluster.whole().await;
    cluster
}

/// Returns a command that notes a signal in the file `signals`, and sends it to a node.
fn signal(scratch: &Scratch, name: &str) -> String {
    format!("cd {} && echo {name} {{id}} >>signals && kill -{name} $(cat {{id}}.pid)", scratch.path().display())
}

fn signals(scratch: &Scratch) -> Vec<String> {
    std::fs::read_to_string(scratch.join("signals")).unwrap_or_default().lines().map(str::to_owned).collect()
}

/// Returns the arguments of a light chaos drill.
fn chaos<'a>(scratch: &'a Scratch, endpoints: &'a str, more: &[&'a str]) -> Vec<&'a str> {
    let load = ["--writes-per-second", "50", "--clients", "2", "--records", "100", "--timeout", "60s"];
    let places = ["--endpoints", endpoints, "--dir", scratch.path().to_str().unwrap()];
    [&["drill", "run", "chaos"][..], &load, &places, more].concat()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_with_a_token_runs_a_bench_that_leaves_other_keys_alone() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::with_tls(&scratch, 1);
    cluster.start();
    let endpoints = cluster.endpoint_list();
    let file = |name: &str| scratch.join(name).display().to_string();
    let certificate = file("certs/admin.crt");
    let ca = file("certs/ca.crt");
    let token = file("token");
    let admin = |args: &[&str]| succeed(&[args, &["--endpoints", &endpoints, "--tls-cert", &certificate]].concat());
    admin(&["user", "create", "app", "--role", "read-write", "--prefix", "app/"]);
    std::fs::write(&token, admin(&["user", "token", "app"])).unwrap();
    let others = ["app/", "app/0", "app/z", "pre/00000001"];
    let client = cluster.client();
    for key in others {
        client.put(key, "mine").await.unwrap();
    }

    let access = ["--endpoints", &endpoints, "--tls-ca", &ca, "--token-file", &token, "--timeout", "60s"];
    let bench = [&["bench", "--for", "1s", "--writes-per-second", "100"][..], &access].concat();
    check_refusal(&mainstay(&bench), "a prefix that is not allowed", 1, &["mainstay-bench/", "app/"]);
    let report = json(&[&bench[..], &["--prefix", "app/"]].concat(), &[0]);
    let counts = &report["counts"];
    let checked = counts["present"].as_u64().unwrap() + counts["superseded"].as_u64().unwrap();
    assert!(checked > 0 && report["acked"] == checked && counts["lost"] == 0, "{report:#}");
    assert!(report["write_latency"]["p50_ms"].as_f64().unwrap() > 0.0, "{report:#}");
    assert_eq!(keys(&client, "").await, others);
}

#[test]
fn a_load_that_is_too_high_ends_in_time_and_is_checked() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &[]);
    node.start();
    let bench = ["bench", "--for", "2s", "--writes-per-second", "100000", "--clients", "2", "--timeout", "60s"];
    let report = json(&[&bench[..], &["--endpoints", &node.client]].concat(), &[0, 3]);
    // A busy machine can cause a real interruption.
    assert!(report["verdict"] == "pass" || report["longest_gap_s"].as_f64() >= Some(2.0), "{report:#}");
    let [acked, shed] = ["acked", "shed"].map(|field| report[field].as_u64().unwrap());
    assert!(shed > 0 && acked + shed <= 200_000, "{report:#}");
}

#[test]
fn a_bench_whose_writes_are_refused_does_not_pass() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::with_tls(&scratch, 1);
    cluster.start();
    let all = cluster.endpoint_list();
    let certs = scratch.join("certs").display().to_string();
    let admin = ["--endpoints", &all, "--tls-cert", &format!("{certs}/admin.crt")];
    let run = |args: &[&str]| succeed(&[args, &admin].concat());
    run(&["user", "create", "app", "--role", "read-write"]);
    run(&["user", "quota", "app", "--requests", "20"]);
    let token = scratch.join("token").display().to_string();
    std::fs::write(&token, run(&["user", "token", "app"])).unwrap();
    let user = ["--endpoints", &all, "--tls-ca", &format!("{certs}/ca.crt"), "--token-file", &token];
    let report = json(&[&["bench", "--for", "2s", "--writes-per-second", "400"][..], &user].concat(), &[3]);
    assert!(report["reasons"].to_string().contains("writes failed"), "{report:#}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_bench_reports_a_lost_write_and_deletes_its_keys() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &[]);
    node.start();
    let client = Client::connect([node.client.clone()]).unwrap();
    let mut bench = Command::new(BINARY);
    bench.args(["bench", "--for", "10m", "--writes-per-second", "100", "-o", "json", "--timeout", "60s"]);
    let bench = bench.args(["--endpoints", &node.client, "--dir"]).arg(scratch.path()).stdout(Stdio::piped());
    let bench = bench.spawn().unwrap();
    let has_load = |keys: &Vec<String>| keys.iter().any(|key| key.contains("/bat/"));
    let written = until("the load", || keys(&client, ""), has_load).await;
    // The load never deletes these keys.
    client.delete(written.into_iter().rfind(|key| key.contains("/bat/")).unwrap()).await.unwrap();
    assert!(Command::new("kill").args(["-INT", &bench.id().to_string()]).status().unwrap().success());

    let out = bench.wait_with_output().unwrap();
    let report: Value = serde_json::from_slice(&out.stdout).unwrap();
    assert_eq!((out.status.code(), report["counts"]["lost"].as_u64()), (Some(4), Some(1)), "{report:#}");
    assert_eq!(keys(&client, "").await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn chaos_asks_first_and_then_breaks_one_node_at_a_time() {
    let scratch = Scratch::new();
    let cluster = three(&scratch).await;
    let endpoints = cluster.endpoint_list();
    let stop = signal(&scratch, "STOP");
    let resume = signal(&scratch, "CONT");
    let refuses = |more: &[&str], says| check_refusal(&mainstay(&chaos(&scratch, &endpoints, more)), says, 2, &[says]);
    refuses(&["--faults", &stop], "Pass --yes");
    refuses(&["--faults", &stop, "--max-down", "2", "--yes"], "does not survive");
    refuses(&["--faults", "echo {node}", "--yes"], "share a host");
    assert_eq!(signals(&scratch), [""; 0]);

    let more = ["--faults", &stop, "--heal", &resume, "--duration", "3s", "--yes"];
    let report = json(&chaos(&scratch, &endpoints, &more), &[0, 3]);
    // On a busy machine, a switchover may be refused, and a pause may be over before the drill looks.
    assert!(report["reasons"].as_array().unwrap().iter().all(|why| why.to_string().contains("effect")), "{report:#}");
    let faults = report["faults"].as_array().unwrap();
    assert!(faults.len() == 2 && faults.iter().all(|f| f["reprotected_s"].is_f64()), "{report:#}");
    let node = &faults.iter().find(|f| f["fault"] == stop).unwrap()["nodes"][0];
    assert_eq!(signals(&scratch), [format!("STOP {node}"), format!("CONT {node}")]);
    assert!(!keys(&cluster.client(), "").await.iter().any(|key| key.starts_with("mainstay-bench/")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn chaos_stops_at_the_first_lost_write_and_at_a_node_that_stays_down() {
    let scratch = Scratch::new();
    let cluster = three(&scratch).await;
    let endpoints = cluster.endpoint_list();
    let run = |more: &[&str]| {
        let more = [more, &["--for", "10m", "--duration", "2s", "--yes"]].concat();
        json(&chaos(&scratch, &endpoints, &more), &[4])
    };
    let delete = format!("{BINARY} delete --prefix mainstay-bench/ --yes --timeout 60s --endpoints {endpoints}");
    let report = run(&["--faults", &format!("{} && {delete}", signal(&scratch, "CONT"))]);
    assert!(report["reasons"][0].as_str().unwrap().contains("acknowledged writes are lost"), "{report:#}");
    assert_eq!(signals(&scratch).len(), 1, "{report:#}");

    let report = run(&["--faults", &signal(&scratch, "STOP"), "--recovery-timeout", "2s"]);
    // On a busy machine, the time can run out before the fault.
    assert!(
        report["reasons"].to_string().contains("the cluster did not") && signals(&scratch).len() <= 2,
        "{report:#}"
    );
    assert_eq!(report["counts"]["lost"], 0, "{report:#}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_chaos_heals_the_node() {
    let scratch = Scratch::new();
    let cluster = three(&scratch).await;
    let endpoints = cluster.endpoint_list();
    // The parent of the shell is the drill.
    let stop = format!("{} && kill -INT $PPID", signal(&scratch, "STOP"));
    let resume = signal(&scratch, "CONT");
    let more = ["--faults", &stop, "--heal", &resume, "--for", "10m", "--duration", "2s", "--yes"];
    let report = json(&chaos(&scratch, &endpoints, &more), &[130]);
    assert!(signals(&scratch).last().unwrap().starts_with("CONT"), "{report:#}");
    assert!(!keys(&cluster.client(), "").await.iter().any(|key| key.starts_with("mainstay-bench/")));
}
