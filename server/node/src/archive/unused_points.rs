//! Finds the restore points that nodes have left behind, because they were deleted before they had fetched their tables.

use std::sync::Arc;
use std::time::Duration;

use mainstay_backup::Repository;
use mainstay_replication::driver::Driver;
use mainstay_tasks::periodic;
use tokio::time::Instant;

use super::owner_session::OwnerSession;

/// Time between two listings while there are such restore points. It doubles up to the maximum.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// Lists them after each audit, and when the last member has fetched its tables.
pub(super) async fn repeat(session: Arc<OwnerSession>, driver: Arc<Driver>, repository: Repository) {
    let mut listed = Vec::new();
    let mut pause = PAUSE_MIN;
    let mut due = None;
    let mut audited = None;
    loop {
        periodic::wait(PAUSE_MIN).await;
        if !driver.cluster().with_remote_tables.is_empty() {
            session.unused_points.lock().clear();
            listed = Vec::new();
            pause = PAUSE_MIN;
            due = Some(Instant::now());
            continue;
        }
        let last_audit = session.supervisor.audits().status().at;
        if std::mem::replace(&mut audited, last_audit) == last_audit && due.is_none_or(|at| Instant::now() < at) {
            continue;
        }
        let before = std::mem::replace(&mut listed, repository.node_points().await.unwrap_or_default());
        // A node removes its restore point a moment after it has its last table.
        *session.unused_points.lock() = listed.iter().filter(|name| before.contains(name)).cloned().collect();
        pause = if listed == before { (pause * 2).min(PAUSE_MAX) } else { PAUSE_MIN };
        due = (!listed.is_empty()).then(|| Instant::now() + pause);
    }
}
