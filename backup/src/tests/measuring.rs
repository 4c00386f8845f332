//! Tests the measurement of a restore's speed.

use mainstay_engine::Options;

use super::archive_all;
use crate::create_base;
use crate::evidence::speed::RestoreSize;
use crate::restore::speed::measure;
use crate::testing::{FaultStore, History, T1, WRITER, repository};

#[tokio::test]
async fn a_part_of_the_newest_backup_is_restored() {
    let store = FaultStore::new(1);
    let root = tempfile::tempdir().unwrap();
    let history = History::new().epoch(1, 60);
    archive_all(&store, &history, WRITER, 400).await;
    let source = history.checkpoint(&root.path().join("source"), 20);
    let base = create_base(&repository(&store), &source, &WRITER, |_, _| ()).await.unwrap();
    let speed = measure(&repository(&store), T1, &root.path().join("scratch"), &Options::tiny()).await.unwrap();
    assert!(speed.objects > 1 && speed.log_bytes > 40 * 8, "{speed:?}");
    assert!(speed.table_bytes > 0 && speed.table_bytes <= base.bytes, "{speed:?}");
    assert!(speed.predict(RestoreSize::of_base(&base).with_log(speed.log_bytes, 9)).is_some());
}
