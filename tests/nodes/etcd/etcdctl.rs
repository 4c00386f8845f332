//! Runs etcd's own command line against a real etcd and against Mainstay. The answers must be equal, except for the
//! differences that `docs/guides/etcd.md` lists.

use std::process::Stdio;

use mainstay_proto::etcd::LeaseGrantRequest;
use mainstay_proto::etcd::kv_client::KvClient;
use mainstay_proto::etcd::lease_client::LeaseClient;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::Command;
use tonic::transport::Channel;

use super::{RealEtcd, cluster, enable, prefix, program, url};
use crate::support::{Cluster, PATIENCE, Scratch, kill_together, succeed, until};

/// Commands that etcd executes and Mainstay refuses, and what the error recommends.
const REFUSED: [(&str, &str); 5] = [
    ("snapshot save etcd.db", "mainstay backup create"),
    ("user add someone:secret", "mainstay user create"),
    ("user list", "mainstay user list"),
    ("role add reader", "--role"),
    ("role list", "--role"),
];

/// Runs a line of `etcdctl.txt`. Returns the output, or the error.
async fn etcdctl(scratch: &Scratch, endpoints: &str, line: &str) -> Result<String, String> {
    let (line, input) = line.split_once(" <<< ").unwrap_or((line, ""));
    let (line, head) = line.split_once(" | head -").unwrap_or((line, "1000"));
    let mut command = Command::new("etcdctl");
    command.args(["--endpoints", endpoints, "--dial-timeout=60s", "--command-timeout=60s"]).current_dir(scratch.path());
    command.args(line.split(' ').map(|word| word.trim_matches('\'')));
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    child.stdin.take().unwrap().write_all(input.replace(';', "\n").as_bytes()).await.unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let mut output = Vec::new();
    while let Some(text) = tokio::time::timeout(PATIENCE, lines.next_line()).await.expect(line).unwrap() {
        output.push(text);
        if head.parse() == Ok(output.len()) {
            return Ok(output.join("\n"));
        }
    }
    let end = child.wait_with_output().await.unwrap();
    // The other lines are the log of the client library.
    let error: String = String::from_utf8_lossy(&end.stderr).lines().filter(|l| !l.starts_with('{')).collect();
    if end.status.success() { Ok(output.join("\n")) } else { Err(format!("{}: {error}", end.status)) }
}

/// Replaces what two servers cannot have in common. `revisions` has the revision after each command so far.
fn normalize(value: &mut Value, revisions: &[i64]) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| normalize(item, revisions)),
        Value::Object(fields) => {
            for (name, field) in fields {
                match name.as_str() {
                    "header" => *field = (field["revision"].as_i64() == revisions.last().copied()).into(),
                    "create_revision" | "mod_revision" => *field = revisions.iter().position(|r| field == r).into(),
                    "cluster_id" | "member_id" | "raft_term" | "revision" | "ID" | "ttl" => {
                        *field = (field.as_f64() > Some(0.0)).into()
                    }
                    _ => normalize(field, revisions),
                }
            }
        }
        _ => {}
    }
}

/// Returns each command of `etcdctl.txt` with its answer.
async fn transcript(scratch: &Scratch, url: &str) -> Vec<String> {
    let channel = Channel::from_shared(url.to_owned()).unwrap().connect_lazy();
    LeaseClient::new(channel.clone()).lease_grant(LeaseGrantRequest { id: 0x2a, ttl: 900 }).await.unwrap();
    let mut kv = KvClient::new(channel);
    let mut revisions: Vec<i64> = Vec::new();
    let mut answers = Vec::new();
    for line in include_str!("etcdctl.txt").lines().filter(|l| !l.is_empty() && !l.starts_with('#')) {
        let numbered = || (1..10).zip(&revisions);
        let command = numbered().fold(line.to_owned(), |line, (n, r)| line.replace(&format!("@{n}"), &r.to_string()));
        let mut answer = etcdctl(scratch, url, &command).await.unwrap_or_else(|error| error).replace(url, "URL");
        answer =
            numbered().fold(answer, |text, (n, r)| text.replace(&format!("revision {r}"), &format!("revision @{n}")));
        revisions.push(kv.range(prefix("none")).await.unwrap().get_ref().header.unwrap().revision);
        if let Ok(mut json) = serde_json::from_str::<Value>(&answer) {
            normalize(&mut json, &revisions);
            answer = json.to_string();
        }
        answers.push(format!("{line} => {answer}"));
    }
    answers
}

#[tokio::test]
#[ignore = "needs etcd 3.5"]
async fn a_replica_answers_like_etcd() {
    let scratch = Scratch::new();
    let etcd = RealEtcd::start(&scratch);
    let mut cluster = cluster(&scratch, 3);
    let primary = cluster.settled().await.node_id;
    let replica = url(cluster.node(primary % 3 + 1));
    let (expected, found) = tokio::join!(transcript(&scratch, &etcd.url), transcript(&scratch, &replica));
    let different: Vec<_> =
        expected.iter().zip(&found).filter(|(a, b)| a != b).map(|(a, b)| format!("etcd: {a}\nours: {b}")).collect();
    assert!(different.is_empty(), "{}", different.join("\n"));
    for (line, advice) in REFUSED {
        etcdctl(&scratch, &etcd.url, line).await.unwrap();
        let error = etcdctl(&scratch, &replica, line).await.unwrap_err();
        assert!(error.contains(advice), "{line}: {error}");
    }
}

#[tokio::test]
#[ignore = "needs etcd 3.5"]
async fn an_operator_finds_all_members_compares_them_and_moves_the_primary() {
    let scratch = Scratch::new();
    program("etcdctl");
    let mut cluster = cluster(&scratch, 3);
    cluster.client().put("k", "1").await.unwrap();
    let lsn = cluster.client().put("k", "2").await.unwrap().lsn;
    let primary = cluster.settled().await.node_id;
    let endpoint = url(cluster.node(primary));
    let run = async |line: &str| etcdctl(&scratch, &endpoint, line).await;
    let of_all = async |line: &str, field: &str| {
        let all: Vec<Value> =
            serde_json::from_str(&run(&format!("endpoint {line} --cluster -w json")).await.unwrap()).unwrap();
        let values: Vec<_> = all.iter().map(|answer| answer.pointer(field).unwrap().clone()).collect();
        assert_eq!(values, vec![values[0].clone(); 3], "{line}");
        values[0].clone()
    };
    assert_eq!(of_all("health", "/health").await, true);
    assert_eq!(of_all("status", "/Status/leader").await, primary);
    assert_ne!(
        of_all("hashkv", "/HashKV/hash").await,
        of_all(&format!("hashkv --rev {}", lsn - 1), "/HashKV/hash").await
    );
    assert!(run("member remove 2").await.unwrap_err().contains("mainstay cluster remove"));
    assert!(run("move-leader 9").await.unwrap_err().contains("bad leader transferee"));
    run(&format!("move-leader {}", primary % 3 + 1)).await.unwrap();
    assert_eq!(cluster.whole().await.node_id, primary % 3 + 1);

    kill_together(cluster.nodes.iter_mut().filter(|node| node.id != primary));
    until(
        "the loss of the primary",
        || run("endpoint status"),
        |status| status.as_ref().is_ok_and(|s| s.contains("no leader")),
    )
    .await
    .unwrap();
}

#[tokio::test]
#[ignore = "needs etcd 3.5"]
async fn a_user_logs_in_with_a_token_or_a_certificate() {
    let scratch = Scratch::new();
    program("etcdctl");
    let mut cluster = Cluster::with_tls(&scratch, 1);
    let certs = scratch.join("certs").display().to_string();
    succeed(&["cert", "create-node", "named", "--host", "127.0.0.1", "--dir", &certs]);
    *cluster.node(1).args.last_mut().unwrap() = format!("{certs}/named.crt");
    enable(cluster.node(1));
    cluster.start();
    cluster.client().create_user("app", "read-write", &[b"app/".to_vec()], false).await.unwrap();
    let token = cluster.client().create_token("app").await.unwrap().token;
    let endpoint = url(cluster.node(1));
    let run = async |line: &str| etcdctl(&scratch, &endpoint, &format!("--cacert certs/ca.crt {line}")).await;
    run(&format!("--user app:{token} put app/1 v")).await.unwrap();
    assert!(run(&format!("--user app:{token} get other")).await.unwrap_err().ends_with("permission denied"));
    assert!(run("--user app:guess get app/1").await.unwrap_err().contains("authentication failed"));
    assert_eq!(run("--cert certs/admin.crt --key certs/admin.key get app/1").await.unwrap(), "app/1\nv");
}
