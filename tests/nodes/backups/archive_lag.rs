//! How far the archive is behind: what `status` says about it, and how writes wait for it.

use std::time::Duration;

use mainstay_client::{Ack, Client, ErrorClass, Write};
use mainstay_proto::etcd::PutRequest;
use mainstay_proto::etcd::kv_client::KvClient;

use crate::etcd;
use crate::support::{PATIENCE, Scratch, TestNode, until};

fn archived(key: &str) -> Write {
    Write::new().put(key, "value").ack(Ack::Archived)
}

#[tokio::test]
async fn writes_wait_for_the_archive_if_the_objective_is_enforced() {
    let scratch = Scratch::new();
    let settings = ["--set", "recovery.rpo=2s", "--set", "recovery.enforce_rpo=true", "--archive-interval-ms", "50"];
    let mut node = TestNode::new(
        &scratch,
        1,
        &[&settings[..], &["--repository", &scratch.bucket(), crate::support::OPEN]].concat(),
    );
    etcd::enable(&mut node);
    node.start();
    let builder = || Client::builder().endpoints([&node.client]);
    let patient = builder().timeout(PATIENCE).connect().unwrap();
    patient.write(archived("first")).await.unwrap();

    // All of it, because an audit would write a missing `repo.json` again.
    std::fs::rename(scratch.join("bucket"), scratch.join("away")).unwrap();
    let hasty = builder().no_retries().connect().unwrap();
    let refused =
        until("writes to stop", || hasty.put("key", "value"), |r| r.as_ref().is_err_and(|e| e.code() == "OVERLOADED"));
    let e = refused.await.unwrap_err();
    assert!(e.class() == ErrorClass::NotExecuted && e.to_string().contains("recovery.enforce_rpo"), "{e}");
    let put = PutRequest { key: etcd::bytes("key"), ..PutRequest::default() };
    assert_eq!(KvClient::new(etcd::channel(&node)).put(put).await.unwrap_err().code(), tonic::Code::ResourceExhausted);
    // Reads, leases and the administration of users continue.
    patient.revoke(patient.lease(Duration::from_secs(60)).await.unwrap()).await.unwrap();
    assert!(patient.get("first").await.unwrap().is_some());
    patient.create_user("app", "read-only", &[], false).await.unwrap();

    std::fs::rename(scratch.join("away"), scratch.join("bucket")).unwrap();
    patient.put("last", "value").await.unwrap();
}

/// With a pause before each, these writes would take far longer than the timeout.
#[tokio::test]
async fn an_archived_write_does_not_wait_for_the_interval() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &["--repository", &scratch.bucket(), "--archive-interval-ms", "25s"]);
    node.start();
    let client = Client::connect([&node.client]).unwrap();
    let writes = async {
        for _ in 0..20 {
            client.write(archived("key")).await.unwrap();
        }
    };
    tokio::time::timeout(PATIENCE, writes).await.unwrap();
}
