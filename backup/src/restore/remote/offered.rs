//! Lets an empty node start with the base backup from which its primary was restored.
//!
//! The node can get the same tables from the primary instead. So no step waits for longer than a few seconds, and an error is only a
//! reason for the operator.

use std::path::Path;
use std::time::Duration;

use futures::TryStreamExt;
use mainstay_engine::table::TableFile;
use mainstay_engine::{ClusterId, Env};
use ulid::Ulid;

use super::create::{read_ends, write_list};
use super::list::RemoteTableEntry;
use super::point::{NodeRestorePoint, point_name};
use super::{RemoteTables, final_if_not_synced};
use crate::error::{Error, Result};
use crate::names::ObjectName;
use crate::repository::documents::{BaseDoc, TableRef};
use crate::repository::{Repository, read_document};

/// Maximum time of one step in using an offered base backup.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// Time between two checks whether a prune has ended, and their number. A prune gives up when it notices the pin of this node.
const PRUNE_PAUSE: Duration = Duration::from_millis(250);
const PRUNE_CHECKS: u32 = 8;

/// A result, or why the node cannot use the base backup.
type StepResult<T> = std::result::Result<T, String>;

/// A base backup that the primary offers in place of its own tables.
#[derive(Clone, Debug)]
pub struct OfferedBase {
    cluster: ClusterId,
    id: Ulid,
    point: NodeRestorePoint,
}

impl OfferedBase {
    /// Describes the base backup `id` in this node's own repository. Each attempt of the node with this `disk` has the same restore point.
    #[must_use]
    pub fn new(repository: Repository, cluster: ClusterId, id: u128, disk: u64) -> Self {
        Self { cluster, id: Ulid(id), point: NodeRestorePoint { repository, name: point_name(disk ^ id as u64) } }
    }

    /// The restore point that [`OfferedBase::attach`] creates. It may also exist after an error.
    #[must_use]
    pub fn into_point(self) -> NodeRestorePoint {
        self.point
    }

    /// Returns the hashes of the tables of the base backup.
    ///
    /// # Errors
    /// Why this node cannot use the base backup.
    pub async fn tables(&self) -> StepResult<Vec<[u8; 32]>> {
        let repository = &self.point.repository;
        let read = async {
            repository.verify_owner(Some(self.cluster)).await?;
            match read_document::<BaseDoc>(&repository.access().await?, &ObjectName::Base(self.id)).await {
                Err(e) if e.is_not_found() => {
                    Err(Error::Point(format!("there is no base backup {} in {}", self.id, repository.url())))
                }
                read => read,
            }
        };
        Ok(self.step(read).await?.tables.iter().map(|table| table.blake3.0).collect())
    }

    /// Creates the restore point, reads the ends of `tables`, and lists them as remote tables of the directory `dir`. Returns the file
    /// system for it.
    ///
    /// # Errors
    /// Why this node cannot use the base backup.
    pub async fn attach(&self, env: &Env, dir: &Path, tables: &[TableFile]) -> StepResult<RemoteTables> {
        let tables: Vec<_> = tables.iter().map(TableRef::from).collect();
        // An error of the reads must not cancel `create_point` before it has released its pin. After a timeout, the pin expires.
        let (kept, entries) = tokio::join!(self.step(self.create_point()), self.ends(&tables));
        let NodeRestorePoint { repository, name } = &self.point;
        // Without the restore point, a prune could delete the tables that the list names.
        kept?;
        let written = write_list(repository, env, dir, entries?, name).await;
        written.map_err(|e| final_if_not_synced(env, &dir.join("tables"), e).to_string())
    }

    async fn create_point(&self) -> Result<()> {
        let NodeRestorePoint { repository, name } = &self.point;
        let pin = repository.pin_at_once("a node creates its restore point").await?;
        let create = async {
            for _ in 0..PRUNE_CHECKS {
                if pin.prune().await?.is_none() {
                    return repository.create_pinned_point(&pin, self.cluster, name, self.id).await;
                }
                tokio::time::sleep(PRUNE_PAUSE).await;
            }
            Err(Error::Point(format!("a prune of {} is running or has just died", repository.url())))
        };
        let created = create.await;
        pin.release().await;
        created
    }

    async fn ends(&self, tables: &[TableRef]) -> StepResult<Vec<RemoteTableEntry>> {
        let access = self.step(self.point.repository.access()).await?;
        let mut ends = read_ends(&access, tables);
        let mut entries = Vec::new();
        while let Some(entry) = self.step(ends.try_next()).await? {
            entries.push(entry);
        }
        Ok(entries)
    }

    async fn step<T>(&self, work: impl Future<Output = Result<T>>) -> StepResult<T> {
        match tokio::time::timeout(STEP_TIMEOUT, work).await {
            Ok(done) => done.map_err(|e| e.to_string()),
            Err(_) => {
                Err(format!("{} has not answered within {} s", self.point.repository.url(), STEP_TIMEOUT.as_secs()))
            }
        }
    }
}
