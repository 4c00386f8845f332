//! Rewrites, which undo and import use: metadata and leases travel with a value.

use std::time::Duration;

use mainstay_client::{Client, Metadata, Scan, Write};
use mainstay_proto::v1;
use mainstay_proto::v1::kv_client::KvClient;
use mainstay_proto::v1::operation::Op;

use crate::support::{Scratch, TestNode};

const YEAR: Duration = Duration::from_secs(365 * 86_400);

fn start(scratch: &Scratch) -> (TestNode, Client) {
    let mut node = TestNode::new(scratch, 1, &[]);
    node.start();
    let client = Client::connect([node.client.clone()]).unwrap();
    (node, client)
}

async fn metadata(client: &Client, prefix: &str) -> Option<Metadata> {
    let mut entries = client.scan(Scan::prefix(prefix)).await.unwrap();
    entries.next_with_metadata().await.unwrap().map(|(_, metadata)| metadata)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unknown_fields_travel_and_those_of_one_write_do_not() {
    let scratch = Scratch::new();
    let (_node, client) = start(&scratch);
    let stamp = [1, 2, 0xaa, 0xbb];
    let unknown = [200, 1, 0xcc];
    let with = |fields: &[u8]| Metadata { lease: 0, fields: fields.to_vec() };
    client.write(Write::new().rewrite("n", "1", None, &with(&[&stamp[..], &unknown].concat()))).await.unwrap();
    assert_eq!(metadata(&client, "n").await, Some(with(&unknown)));
    assert_eq!(client.increment("n", 1).await.unwrap(), 2);
    assert_eq!(metadata(&client, "n").await, Some(with(&unknown)));
    client.put("n", "another value").await.unwrap();
    assert_eq!(metadata(&client, "n").await, Some(Metadata::default()));
    let cut_off = client.write(Write::new().rewrite("n", "1", None, &with(&[200, 9]))).await;
    assert_eq!(cut_off.unwrap_err().code(), "BAD_REQUEST");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_returns_only_while_its_lease_exists() {
    let scratch = Scratch::new();
    let (node, client) = start(&scratch);
    let leased = |lease| Metadata { lease, fields: Vec::new() };
    for _ in 0..2 {
        client.ensure_lease(7, YEAR).await.unwrap();
    }
    let write = Write::new().rewrite("a", "", None, &leased(7)).rewrite("b", "", None, &leased(8));
    let write = write.rewrite("c", "", None, &leased(7)).rewrite("c", "", None, &leased(0));
    assert_eq!(client.write_skipping(write).await.unwrap().1, [1]);
    assert_eq!(metadata(&client, "a").await, Some(leased(7)));
    assert_eq!(metadata(&client, "b").await, None);
    client.revoke_id(7).await.unwrap();
    assert_eq!(metadata(&client, "a").await, None);
    assert_eq!(metadata(&client, "c").await, Some(leased(0)));

    // A retry gets the result of the first attempt, although the lease exists again.
    let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{}", node.client)).unwrap();
    let mut kv = KvClient::new(endpoint.connect().await.unwrap());
    let put = v1::Put { key: "a".into(), lease: 7, rewrite: true, ..Default::default() };
    let operations = vec![v1::Operation { op: Some(Op::Put(put)) }];
    let request = v1::WriteRequest { operations, session: 1, sequence: 1, ..Default::default() };
    let first = kv.write(request.clone()).await.unwrap().into_inner();
    assert_eq!(first.skipped, [0]);
    client.ensure_lease(7, YEAR).await.unwrap();
    assert_eq!(kv.write(request).await.unwrap().into_inner(), first);
    assert_eq!(metadata(&client, "a").await, None);
}
