//! Tests of the end of leases.

use mainstay_engine::batch::Keyspace;

use super::*;
use crate::service::Operation;
use crate::service::testing::TestService;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_that_needs_several_records_ends_without_a_pause() {
    let node = TestService::start().await;
    let id = node.service.ensure_lease(0, NATIVE_TTL_MAX, None).await.unwrap().id;
    let keys = Vec::from_iter((0..25_000).map(|n| format!("leased/{n}")));
    node.write(keys.iter().map(|key| Operation::PutLeased(key.as_bytes(), b"", id))).await.unwrap().unwrap();
    let (store, epoch, _) = node.driver.require_primary().unwrap();
    node.service.with_timer(epoch, id, |_, timer| timer.ends = None).unwrap();
    node.service.end_due(store, epoch).await.unwrap();
    assert_eq!(store.view().scan_prefix(Keyspace::USER, b"leased/", false).count(), 0);
}
