//! The format of the data in a repository: what a program must understand to continue that data.
//!
//! A cluster raises its format when all members read the new one. A standby or a restore is no member, so the repository has to tell
//! them. Before a writer uploads anything, it creates an object for each format up to that of its cluster. A reader only has to look
//! for the first one that it does not know.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use super::access::Access;
use super::documents::{DataFormatDoc, FORMAT};
use super::{Repository, create_document, read_document};
use crate::error::{Error, Result};
use crate::names::ObjectName;

/// The newest format of a cluster whose data this program can continue.
pub const NEWEST_DATA_FORMAT: u32 = 2;

impl Repository {
    /// Says where writers find the format of the cluster. It must be raised before the cluster commits anything in that format.
    pub fn follow_data_format(&self, format: Arc<AtomicU32>) {
        let _ = self.inner.data_format.set(format);
    }

    /// Makes the repository state the format of the cluster.
    pub(crate) async fn state_format(&self, access: &Access) -> Result<()> {
        let stated = self.inner.stated_format.load(Ordering::Acquire);
        let needed = self.inner.data_format.get().map_or(0, |format| format.load(Ordering::Acquire));
        for data_format in stated + 1..=needed {
            create_document(
                access,
                &ObjectName::DataFormat(data_format),
                &DataFormatDoc { format: FORMAT, data_format },
            )
            .await?;
            self.inner.stated_format.fetch_max(data_format, Ordering::AcqRel);
        }
        Ok(())
    }

    /// Makes a copy state the format that its source states. Call this after listing what is to be copied.
    pub(crate) async fn state_format_of(&self, source: &Self) -> Result<()> {
        let access = source.access().await?;
        source.check_format(&access).await?;
        let needed = self.inner.data_format.get_or_init(|| Arc::new(AtomicU32::new(1)));
        for format in needed.load(Ordering::Acquire) + 1..=NEWEST_DATA_FORMAT {
            if access.size(&ObjectName::DataFormat(format)).await?.is_some() {
                needed.fetch_max(format, Ordering::AcqRel);
            }
        }
        self.state_format(&self.access().await?).await
    }

    /// Fails if the repository states a format that this program does not know. Call this after listing what is to be read.
    pub(crate) async fn check_format(&self, access: &Access) -> Result<()> {
        match read_document::<DataFormatDoc>(access, &ObjectName::DataFormat(NEWEST_DATA_FORMAT + 1)).await {
            Err(e) if e.is_not_found() => Ok(()),
            Err(e @ Error::Store { .. }) => Err(e),
            _ => Err(Error::NewerData(self.url().to_owned())),
        }
    }
}
