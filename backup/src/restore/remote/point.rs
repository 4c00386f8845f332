//! The restore point that keeps the tables of one node in the repository, until that node has fetched them.

use std::path::Path;
use std::time::Duration;

use mainstay_engine::Env;

use super::list::RemoteTableList;
use crate::error::{Error, Result};
use crate::names::{INSTANT_POINT, ListingScope, ObjectName};
use crate::repository::Repository;

/// Number of attempts to remove a restore point. With pauses that double up to `PAUSE_MAX`, they take about an hour.
const REMOVE_ATTEMPTS: u32 = 67;
const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// Returns the name of a restore point. `number` must differ between nodes.
pub(crate) fn point_name(number: u64) -> String {
    format!("{INSTANT_POINT}{number:016x}")
}

/// The restore point that keeps a node's tables in the repository until the node has fetched them.
#[derive(Clone, Debug)]
pub struct NodeRestorePoint {
    pub(super) repository: Repository,
    pub(super) name: String,
}

impl NodeRestorePoint {
    /// Returns the restore point of the data directory `dir`, or `None` if all its tables are local.
    ///
    /// # Errors
    /// As [`RemoteTables::open`](super::RemoteTables::open).
    pub fn of(env: &Env, dir: &Path, connect: impl FnOnce(&str) -> Result<Repository>) -> Result<Option<Self>> {
        let Some(list) = RemoteTableList::read(&*env.fs, &dir.join("tables"))? else { return Ok(None) };
        Ok(Some(Self { repository: connect(&list.repository)?, name: list.restore_point }))
    }

    /// Removes the restore point, if it exists. Retries for an hour, because the repository may be having an outage.
    pub async fn remove(self) {
        let mut pause = PAUSE_MIN;
        for left in (0..REMOVE_ATTEMPTS).rev() {
            match self.repository.remove_restore_point(&self.name).await {
                Ok(()) | Err(Error::Point(_)) => return,
                Err(e) if left > 0 && (e.is_transient() || matches!(e, Error::NoRepository(_))) => {}
                Err(error) => {
                    return tracing::info!(%error, name = self.name, "cannot remove the restore point of this node");
                }
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }
}

impl Repository {
    /// Returns the names of the restore points that nodes have created for their tables. Reads none of them.
    ///
    /// # Errors
    /// An error of the store.
    pub async fn node_points(&self) -> Result<Vec<String>> {
        let listed = self.access().await?.list_objects(ListingScope::Points).await?;
        let name = |name| if let ObjectName::Point(point) = name { Some(point.to_string()) } else { None };
        Ok(listed.iter().filter_map(|l| name(l.name)).filter(|name| name.starts_with(INSTANT_POINT)).collect())
    }
}
