//! Data directories and repositories that a release has written.
//!
//! Each sample is an archive with the directories of three nodes, their repository and an export. The cluster has taken a
//! base backup, was written to afterward, and lost its power while node 3 was stopped.

use std::collections::BTreeMap;
use std::process::{Command, Stdio};

use mainstay_proto::etcd::LeaseLeasesRequest;
use mainstay_proto::etcd::lease_client::LeaseClient;

use crate::etcd::{channel, enable};
use crate::support::{Cluster, OPEN, Scratch, TestNode, assert_same, read_jsonl, succeed, until};

/// Unpacks a sample.
pub(super) fn extract(scratch: &Scratch, name: &str) {
    let packed = std::fs::File::open(super::stored(&format!("{name}.tar.zst"))).unwrap();
    let mut tar =
        Command::new("tar").args(["-xf", "-", "-C"]).arg(scratch.path()).stdin(Stdio::piped()).spawn().unwrap();
    zstd::stream::copy_decode(packed, tar.stdin.take().unwrap()).unwrap();
    assert!(tar.wait().unwrap().success());
}

/// Unpacks the sample of a release. Returns the exported records.
pub(super) fn unpack(scratch: &Scratch, release: &str) -> BTreeMap<String, String> {
    extract(scratch, release);
    let mut records = without_lease(&std::fs::read_to_string(scratch.join("expected.jsonl")).unwrap());
    // Written with a time to live of one second, which may not have passed at the export.
    records.remove("expired");
    records
}

/// Parses an export. The lease of one key ends at some time, so this key is left out.
fn without_lease(export: &str) -> BTreeMap<String, String> {
    let mut records = read_jsonl(export);
    records.remove("leased");
    records
}

pub(super) fn check_records(endpoints: &str, expected: &BTreeMap<String, String>) {
    assert!(expected.len() > 1000 && expected["last"] == "archived");
    assert_same(expected, &without_lease(&succeed(&["export", "--endpoints", endpoints])));
}

async fn check_directories(release: &str, users: &[&str]) {
    let scratch = Scratch::new();
    let expected = unpack(&scratch, release);
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &[OPEN, "--repository", &scratch.bucket(), "--moved"]);
    cluster.start();
    cluster.settled().await;
    let endpoints = cluster.endpoint_list();
    check_records(&endpoints, &expected);
    let found = succeed(&["user", "list", "--endpoints", &endpoints]);
    assert!(users.iter().all(|name| found.contains(name)), "{found}");
    succeed(&["put", "new", "1", "--ack", "archived", "--endpoints", &endpoints]);
    for node in &cluster.nodes {
        let held = succeed(&["export", "--stale", "--endpoints", &node.client]);
        assert_eq!(read_jsonl(&held)["last"], "archived", "on node {}", node.id);
    }
}

fn check_repository(release: &str) {
    let scratch = Scratch::new();
    let expected = unpack(&scratch, release);
    let mut node = TestNode::new(&scratch, 1, &[OPEN]);
    node.data = scratch.join("restored");
    let bucket = scratch.bucket();
    succeed(&["backup", "verify", "--repository", &bucket]);
    succeed(&["restore", "--to-latest", "--repository", &bucket, "--data", node.data.to_str().unwrap()]);
    node.start();
    check_records(&node.client, &expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_directories_of_3da5262_open_with_all_records() {
    check_directories("3da5262", &["ada"]).await;
}

#[test]
fn a_repository_of_3da5262_is_restored_to_its_last_record() {
    check_repository("3da5262");
}

#[test]
fn a_repository_of_472d335_is_restored_to_its_last_record() {
    check_repository("472d335");
}

/// Its nodes speak another protocol, so all of them are replaced at once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_directories_of_472d335_open_with_all_records() {
    check_directories("472d335", &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_directories_of_c9acc92e_open_with_all_records() {
    check_directories("c9acc92e", &["ada"]).await;
}

#[test]
fn a_repository_of_c9acc92e_is_restored_to_its_last_record() {
    check_repository("c9acc92e");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_directories_of_bc845af0_open_with_all_records() {
    check_directories("bc845af0", &["ada"]).await;
}

#[test]
fn a_repository_of_bc845af0_is_restored_to_its_last_record() {
    check_repository("bc845af0");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_directories_of_e130c006_open_with_all_records() {
    check_directories("e130c006", &["ada"]).await;
}

#[test]
fn a_repository_of_e130c006_is_restored_to_its_last_record() {
    check_repository("e130c006");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_directories_of_0d536d29_open_with_all_records() {
    check_directories("0d536d29", &["ada"]).await;
}

#[test]
fn a_repository_of_0d536d29_is_restored_to_its_last_record() {
    check_repository("0d536d29");
}

/// The values of that release name no lease. Only the index does.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_of_3da5262_is_deleted_with_its_lease() {
    let scratch = Scratch::new();
    unpack(&scratch, "3da5262");
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &[OPEN, "--moved"]);
    cluster.nodes.iter_mut().for_each(enable);
    cluster.start();
    let client = cluster.client();
    assert!(client.get("leased").await.unwrap().is_some());
    let list = || async { LeaseClient::new(channel(&cluster.nodes[0])).lease_leases(LeaseLeasesRequest {}).await };
    for lease in until("the leases", list, Result::is_ok).await.unwrap().into_inner().leases {
        client.revoke_id(lease.id.cast_unsigned()).await.unwrap();
    }
    assert_eq!(client.get("leased").await.unwrap(), None);
}
