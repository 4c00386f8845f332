//! The primary deletes expired keys by itself, and watchers see the deletes.

use crate::support::{PATIENCE, Scratch, TestNode, succeed};
use mainstay_client::{Changes, Client, Operation, Write};

async fn next(changes: &mut Changes) -> Vec<Operation> {
    let change = tokio::time::timeout(PATIENCE, changes.next()).await;
    change.unwrap().unwrap().unwrap().operations
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watcher_sees_the_delete_of_an_expired_key() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &[]);
    node.start();
    let client = Client::connect([node.client.clone()]).unwrap();
    let ttl = std::time::Duration::from_millis(100);
    let written = client.write(Write::new().put_ttl("session", "s", ttl)).await.unwrap();
    let mut changes = client.watch(written.lsn, "", 0).await.unwrap();
    assert!(matches!(&next(&mut changes).await[..], [Operation::Put { ttl_ms: 1..=100, .. }]));
    assert_eq!(next(&mut changes).await, [Operation::Delete { key: b"session".into() }]);
    assert_eq!(client.get("session").await.unwrap(), None);
    assert_eq!(succeed(&["export", "--endpoints", &node.client]), "");

    // After a restart, the node still knows which keys expire.
    let ttl = std::time::Duration::from_secs(2);
    let written = client.write(Write::new().put_ttl("session", "s", ttl)).await.unwrap();
    node.stop();
    node.start();
    let mut changes = client.watch(written.lsn + 1, "", 0).await.unwrap();
    assert_eq!(next(&mut changes).await, [Operation::Delete { key: b"session".into() }]);
}
