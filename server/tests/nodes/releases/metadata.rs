//! A node of 3da5262 works with the metadata and the leases that only newer nodes write, so they need no new format.

use std::time::Duration;

use mainstay_client::{Client, Metadata, Scan, Write};

use crate::support::{BINARY, Cluster, Scratch};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the binary of release 3da5262"]
async fn a_released_primary_reads_values_with_metadata_and_ends_their_leases() {
    let released = super::binary("3da5262");
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 3, "quorum", &[]);
    cluster.nodes.iter_mut().for_each(|node| node.binary.clone_from(&released));
    cluster.start();
    cluster.settled().await;
    let upgraded = cluster.node(1);
    upgraded.stop();
    upgraded.binary = BINARY.into();
    upgraded.start();
    let client = cluster.client();

    move_primary(&cluster, &client, 1).await;
    let metadata = |lease| Metadata { lease, fields: vec![200, 1, 0xcc] };
    for (key, lease) in [("kept", 7), ("kept", 8), ("revoked", 7)] {
        client.ensure_lease(lease, Duration::from_secs(9_000_000_000)).await.unwrap();
        client.write(Write::new().rewrite(key, "value", None, &metadata(lease))).await.unwrap();
    }

    move_primary(&cluster, &client, 2).await;
    assert_eq!(client.get("revoked").await.unwrap().unwrap().value, b"value");
    client.revoke_id(7).await.unwrap();
    assert_eq!(client.ensure_lease(9, Duration::from_secs(60)).await.unwrap_err().code(), "BAD_REQUEST");

    move_primary(&cluster, &client, 1).await;
    let mut left = client.scan(Scan::all()).await.unwrap();
    assert_eq!(left.next_with_metadata().await.unwrap().unwrap().1, metadata(8));
    assert_eq!(left.next().await.unwrap(), None);
}

async fn move_primary(cluster: &Cluster, client: &Client, to: u64) {
    cluster.whole().await;
    if cluster.settled().await.node_id != to {
        client.switch_over(to).await.unwrap();
    }
}
