//! Remembers the documents of epochs and timelines, and the summaries of base backups, for readers that poll a repository.
//!
//! These documents never change, so reading all of them at each poll would cost more with each failover and each backup.
//! A reader that tests whether objects can still be read must not use this.

use std::collections::BTreeMap;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::error::Result;
use crate::repository::access::Access;
use crate::repository::documents::{BaseDoc, BaseSummary, DOCUMENT_BYTES_MAX, Document};
use crate::repository::listing::ListedObject;
use crate::repository::read_document;

/// Maximum number of documents to remember. Each has about 500 bytes. Further ones are downloaded each time.
const DOCUMENTS_MAX: usize = 20_000;

/// Documents that were read from one repository.
#[derive(Debug, Default)]
pub struct DocumentCache {
    documents: Mutex<BTreeMap<ListedObject, Bytes>>,
    summaries: Mutex<BTreeMap<ListedObject, BaseSummary>>,
}

impl DocumentCache {
    /// Returns a document. Downloads it unless it was read before with the same size and time. Those differ if the
    /// repository was replaced.
    pub(crate) async fn read<D: Document>(&self, access: &Access, listed: ListedObject) -> Result<D> {
        let known = self.documents.lock().get(&listed).cloned();
        if let Some(bytes) = known {
            return D::decode(&listed.name, &bytes);
        }
        let bytes = access.get(&listed.name, DOCUMENT_BYTES_MAX as u64).await?;
        let document = D::decode(&listed.name, &bytes)?;
        let mut all = self.documents.lock();
        if all.len() < DOCUMENTS_MAX {
            // The download may be part of a much larger buffer.
            all.insert(listed, Bytes::copy_from_slice(&bytes));
        }
        Ok(document)
    }

    /// Returns the summary of a base backup. Downloads its document unless that was read with the same size and time.
    pub(crate) async fn read_summary(&self, access: &Access, listed: ListedObject) -> Result<BaseSummary> {
        let known = self.summaries.lock().get(&listed).copied();
        if let Some(summary) = known {
            return Ok(summary);
        }
        let summary = BaseSummary::from(&read_document::<BaseDoc>(access, &listed.name).await?);
        let mut all = self.summaries.lock();
        all.insert(listed, summary);
        // Prunes delete the oldest base backups.
        if all.len() > DOCUMENTS_MAX {
            all.pop_first();
        }
        Ok(summary)
    }
}
