//! The data directories of a cluster with stored settings, and its two repositories, that bd2be677 has written.
//!
//! The cluster has three nodes, and the user `ada` with a password. `copy` is its second repository, and is encrypted with `copy.key`.
//! It has dropped its history, created the restore point `early`, and taken more writes. Then it lost its power while node 3 was
//! stopped. `early.jsonl` and `expected.jsonl` are its exports at the restore point and at the end.
//!
//! `damaged` belongs to another cluster. Its only node has found a damaged table.

use base64::prelude::{BASE64_STANDARD, Engine};

use super::data::{check_records, unpack};
use super::{at, restored, until_copied};
use crate::support::web::{get, request};
use crate::support::{Cluster, OPEN, Scratch, TestNode, assert_same, read_jsonl, succeed, until};

const RELEASE: &str = "bd2be677";
/// The stored settings, apart from the URLs.
const SETTINGS: [&str; 5] = [
    "backup.keep=36500d, 30 daily",
    "backup.schedule=0 3 * * *",
    "copy.keep=73000d",
    "recovery.rpo=1m 17s",
    "recovery.rto=15m",
];

/// Returns the URL of the copy and the path of its key.
fn copy_in(sample: &Scratch) -> (String, String) {
    (format!("file://{}", sample.join("copy").display()), sample.join("copy.key").display().to_string())
}

/// The repositories have moved with the sample, so the nodes get their URLs. They inherit all other settings, except
/// for the retention policies.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_directories_of_bd2be677_open_with_their_settings_and_continue_both_repositories() {
    let sample = Scratch::new();
    let expected = unpack(&sample, RELEASE);
    let bucket = sample.bucket();
    let (copy, key) = copy_in(&sample);
    let args = ["--moved", "--repository", &bucket, "--copy-to", &copy, "--set", &format!("copy.key_file={key}")];
    let mut cluster = Cluster::new(&sample, 3, "quorum", &[&args[..], &[OPEN]].concat());
    cluster.start();
    let primary = cluster.settled().await.node_id;
    let endpoints = cluster.endpoint_list();
    check_records(&endpoints, &expected);
    for node in &cluster.nodes {
        assert_same(&expected, &read_jsonl(&succeed(&at(&node.client, "export --stale"))));
    }

    let primary = &*cluster.node(primary);
    primary.archived("new").await;
    let metrics = async || get(primary, "/metrics").1;
    until("the stored objective", metrics, |text| text.contains("mainstay_rpo_objective_seconds 77")).await;
    let status = String::from_utf8(primary.run(&["status"]).stdout).unwrap();
    for (path, policy) in SETTINGS.iter().filter_map(|s| s.split_once('=')).filter(|(path, _)| path.ends_with(".keep"))
    {
        assert!(status.contains(&format!("the stored {path} = {policy:?} deletes nothing")), "{status}");
    }
    until_copied(&endpoints, &copy, &["--key-file", &key]).await;
    let moved = format!(
        "changed archive.repository from \"file:///var/backups/mainstay\" to \"{bucket}\", \
         copy.repository from \"file:///var/backups/copy\" to \"{copy}\" "
    );
    let logs = async || cluster.nodes.iter().map(TestNode::log).collect::<String>();
    until("an event that names only the URLs", logs, |logs| logs.contains(&moved)).await;
    for (url, args) in [(&bucket, &[][..]), (&copy, &["--key-file", &key])] {
        succeed(&[&["backup", "verify", "--repository", url], args].concat());
    }
}

#[test]
fn both_repositories_of_bd2be677_are_restored_to_their_restore_point_and_their_last_record() {
    let sample = Scratch::new();
    let last = unpack(&sample, RELEASE);
    let early = read_jsonl(&std::fs::read_to_string(sample.join("early.jsonl")).unwrap());
    assert_ne!(early, last);
    let (copy, key) = copy_in(&sample);
    for (url, key) in [(&sample.bucket(), &[][..]), (&copy, &["--key-file", &key])] {
        succeed(&[&["backup", "verify", "--repository", url], key].concat());
        for (target, expected) in [("--to-latest", &last), ("--to-restore-point=early", &early)] {
            let out = restored(url, &[&[target], key].concat());
            assert!(out.status.success(), "{url} {target}: {}", String::from_utf8_lossy(&out.stderr));
            assert_same(expected, &read_jsonl(std::str::from_utf8(&out.stdout).unwrap()));
        }
    }
}

/// The repository has moved with the sample, so the retention policies are named only together with its old URL.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_names_the_settings_that_bd2be677_has_stored() {
    let sample = Scratch::new();
    unpack(&sample, RELEASE);
    let mut node = TestNode::new(&sample, 4, &[OPEN]);
    let data = node.data.display().to_string();
    let said = succeed(&["restore", "--to-latest", "--repository", &sample.bucket(), "--data", &data]);
    for setting in SETTINGS {
        assert_eq!(said.contains(&format!("--set '{setting}'")), !setting.contains(".keep="), "{setting}: {said}");
    }
    node.start();
    let all = SETTINGS.map(|setting| format!("--set '{setting}'")).join(" ");
    let has_all = |log: &String| log.contains("--repository 'file:///var/backups/mainstay'") && log.contains(&all);
    until("an event with all settings", async || node.log(), has_all).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_password_of_bd2be677_keeps_its_rights() {
    let sample = Scratch::new();
    unpack(&sample, RELEASE);
    std::fs::write(sample.join("admin.token"), "0123456789abcdef".repeat(2)).unwrap();
    let bucket = sample.bucket();
    let token = format!("access.admin_token_file={}", sample.join("admin.token").display());
    let users = ["--set", "access.users=true", "--set", &token];
    let args = [&["--moved", "--repository", &bucket, "--copy-to", "none"][..], &users].concat();
    let mut cluster = Cluster::new(&sample, 3, "quorum", &args);
    cluster.nodes.iter_mut().for_each(TestNode::start);
    let put = |login: &str, key: &str| {
        let header = format!("authorization: Basic {}", BASE64_STANDARD.encode(login));
        request(&cluster.nodes[0].http, "PUT", &format!("/v1/kv/{key}"), &[&header], "1").0
    };
    until("a write", async || put("ada:open sesame", "ada/note"), |code| *code == 204).await;
    assert_eq!([put("ada:open sesame", "other"), put("ada:guess", "ada/note")], [403, 401]);
}

/// Nothing reads the table, and the scrub is off.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damage_that_bd2be677_has_found_is_not_forgotten() {
    let sample = Scratch::new();
    unpack(&sample, RELEASE);
    let mut node = TestNode::new(&sample, 1, &[OPEN, "--moved", "--set", "storage.scrub_rate=0"]);
    node.data = sample.join("damaged");
    node.start();
    node.attention(&["damaged"]).await;
}
