//! Remembers the documents of epochs and timelines for readers that poll a repository.
//!
//! These documents never change and are never deleted, so reading all of them at each poll costs more with each failover.
//! A reader that tests whether objects can still be read must not use this.

use std::collections::BTreeMap;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::error::Result;
use crate::repository::access::Access;
use crate::repository::documents::{DOCUMENT_BYTES_MAX, Document};
use crate::repository::listing::Listed;

/// Maximum number of documents to remember. Each has about 500 bytes. Further ones are downloaded each time.
const DOCUMENTS_MAX: usize = 20_000;

/// Documents that were read from one repository.
#[derive(Debug, Default)]
pub struct Remembered(Mutex<BTreeMap<Listed, Bytes>>);

impl Remembered {
    /// Returns a document. Downloads it unless it was read before with the same size and time. Those differ if the
    /// repository was replaced.
    pub(crate) async fn read<D: Document>(&self, access: &Access, listed: Listed) -> Result<D> {
        let known = self.0.lock().get(&listed).cloned();
        if let Some(bytes) = known {
            return D::decode(&listed.name, &bytes);
        }
        let bytes = access.get(&listed.name, DOCUMENT_BYTES_MAX as u64).await?;
        let document = D::decode(&listed.name, &bytes)?;
        let mut all = self.0.lock();
        if all.len() < DOCUMENTS_MAX {
            // The download may be part of a much larger buffer.
            all.insert(listed, Bytes::copy_from_slice(&bytes));
        }
        Ok(document)
    }
}
