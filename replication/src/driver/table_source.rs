//! Tables that a node reads in a repository until it has fetched them, after an instant restore.
//!
//! The driver knows no repository. It decides when a node may do without such tables, and when it must get them from the primary.

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use async_trait::async_trait;
use mainstay_engine::Env;
use mainstay_engine::fs::Fs;
use mainstay_engine::store::Store;
use mainstay_engine::table::TableFile;

use super::DriverSettings;
use super::transport::BaseOffer;
use crate::rule::DiskId;

/// Where the tables of a node are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TableState {
    /// All are on its disk.
    Local,
    /// It is fetching some.
    Fetching,
    /// It cannot fetch some.
    Stalled,
}

/// Why an empty node cannot use the base backup that its primary offers.
#[derive(Debug, thiserror::Error)]
pub enum OfferError {
    /// The node has no repository.
    #[error("this node was started without --repository")]
    NoRepository,
    /// The node could not read the base backup, keep it in the repository, or list its tables. The text says why.
    #[error("{0}")]
    Repository(String),
    /// The checkpoint has no table of the base backup that the node lacks.
    #[error("this node needs none of its tables")]
    NoTableNeeded,
    /// The engine could not make a store of the tables.
    #[error(transparent)]
    CannotOpen(mainstay_engine::Error),
}

/// The repository of a node. No method waits for more than seconds without progress.
#[async_trait]
pub trait TableSource: Send + Sync + fmt::Debug + 'static {
    /// Where the tables of this node are. Once they are local, they stay so.
    fn state(&self) -> TableState;

    /// Returns the free disk space, including what is reserved for the tables that are not fetched yet. `None` if it is not known.
    /// May block.
    fn free_bytes_with_reserved(&self, dir: &Path) -> Option<u64>;

    /// Says how much of the disk the tables of a transfer take. They replace those that are not fetched, so they use the reserved space.
    fn set_transferred_bytes(&self, bytes: u64);

    /// On a primary: the ID of the base backup that empty nodes may use. May block.
    fn base_to_offer(&self, store: &Store) -> Option<u128>;

    /// On an empty node: whether it may use a base backup.
    fn accepts_offer(&self) -> bool;

    /// Returns the hashes of the tables of a base backup. `disk` is this node's.
    async fn table_hashes(&self, offer: BaseOffer, disk: DiskId) -> Result<Vec<[u8; 32]>, OfferError>;

    /// Makes `tables` of a base backup a part of the store in `dir`, without downloading them: keeps them in the repository, and lists
    /// them in `dir`'s directory of tables. Returns a file system that reads them there. The next start of the node must use such a
    /// file system, too. An attempt with the same `disk` replaces earlier ones.
    async fn attach_tables(
        &self,
        offer: BaseOffer,
        disk: DiskId,
        dir: &Path,
        tables: &[TableFile],
    ) -> Result<Arc<dyn Fs>, OfferError>;

    /// Reports why this node takes a full transfer, and stops keeping the tables. It accepts no further offer.
    fn decline(&self, offer: BaseOffer, disk: DiskId, why: &OfferError);
}

impl DriverSettings {
    pub(super) fn table_state(&self) -> TableState {
        self.table_source.as_ref().map_or(TableState::Local, |source| source.state())
    }

    /// Returns the disk space that a transfer may use, if it is known. A download that makes progress keeps what it needs. Blocks.
    pub(super) fn space_for_transfer(&self, env: &Env) -> Option<u64> {
        let dir = &self.dir;
        match &self.table_source {
            Some(source) if source.state() == TableState::Stalled => source.free_bytes_with_reserved(dir),
            _ => env.fs.free_bytes(dir).ok(),
        }
    }

    /// Records how much of the disk the tables of a transfer take.
    pub(super) fn set_transferred_bytes(&self, bytes: u64) {
        if let Some(source) = &self.table_source {
            source.set_transferred_bytes(bytes);
        }
    }
}
