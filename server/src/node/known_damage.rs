//! Remembers damaged tables across a restart. Otherwise, `status` would be fine until a read or the scrub finds them again.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::fs::write_atomic;
use mainstay_engine::store::Store;
use mainstay_replication::driver::Driver;
use tokio_util::sync::CancellationToken;

/// The file with the ID of each damaged table on a line. It only says where to look, so its loss or damage does no harm.
const NAME: &str = "DAMAGED";
/// Time between two looks for new damage.
const INTERVAL: Duration = Duration::from_millis(250);

fn stored(dir: &Path) -> String {
    std::fs::read_to_string(dir.join(NAME)).unwrap_or_default()
}

/// Reads the tables that were damaged before the start.
pub(super) fn check_again(store: &Store, dir: &Path) {
    for id in stored(dir).lines().filter_map(|line| u128::from_str_radix(line, 16).ok()) {
        store.scrub_table(id);
    }
}

/// Writes the file whenever the damage changes, until `end` is canceled.
pub(super) async fn remember(driver: Arc<Driver>, dir: PathBuf, end: CancellationToken) {
    let mut written = Vec::new();
    while !end.is_cancelled() {
        let _ = tokio::time::timeout(INTERVAL, end.cancelled()).await;
        let Some(store) = driver.store().cloned() else { continue };
        let (damage, dir) = (store.tree().damage(), dir.clone());
        if damage != written {
            let write = move || {
                let ids: String =
                    store.tree().damaged_tables().iter().map(|t| format!("{:032x}\n", t.file.id)).collect();
                write_atomic(&*store.env().fs, &dir, NAME, ids.as_bytes())
            };
            // A full disk may have room later.
            if matches!(tokio::task::spawn_blocking(write).await, Ok(Ok(()))) {
                written = damage;
            }
        }
    }
}
