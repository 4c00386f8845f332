//! Remembers the documents that are written only once and that every restore needs, to write them again if they disappear.
//!
//! They are the oldest objects of a repository, so a rule that deletes by age takes them first.

use std::collections::BTreeMap;

use bytes::Bytes;
use mainstay_engine::{Epoch, Lsn};

use crate::error::{Error, Result};
use crate::names::{ListingScope, ObjectName};
use crate::repository::access::Access;
use crate::repository::documents::DOCUMENT_BYTES_MAX;
use crate::repository::listing::{LIST_PAGE, ListedObject};
use crate::repository::wal_object::WriterId;
use crate::repository::{NEWEST_DATA_FORMAT, Repository};

/// Number of documents that one run newly remembers, among those that a restore to the newest write does not need.
const OLDER_PER_RUN: usize = 8;

/// The documents as they are stored, so that encrypted ones stay encrypted.
#[derive(Debug, Default)]
pub(super) struct RawDocuments(BTreeMap<ObjectName, Bytes>);

impl RawDocuments {
    /// Writes the missing documents again, and remembers new ones. Returns the names of those that were written. The epochs
    /// from `first_epoch` on are those after the newest base backup, if that is known.
    pub(super) async fn keep(
        &mut self,
        repository: &Repository,
        writer: &WriterId,
        archived: Lsn,
        first_epoch: Option<Epoch>,
    ) -> Result<Vec<String>> {
        let present = repository.check_present(writer.cluster).await;
        let is_gone = matches!(present, Err(Error::RepositoryGone(_)));
        if !is_gone || self.0.is_empty() {
            present?;
        }
        let gone = || Error::RepositoryGone(repository.url().to_owned());
        let stored = repository.stored(false).await.map_err(|_| gone())?;
        let mut found = list(&stored, writer).await?;
        // An empty location may be a disk that is not mounted.
        if is_gone && !found.iter().any(|name| self.0.contains_key(name)) && !has_log(&stored, writer, archived).await?
        {
            return Err(gone());
        }
        found.extend((!is_gone).then_some(ObjectName::Repo));
        // A change of the key deletes the older documents on purpose.
        let newest_keys =
            found.iter().chain(self.0.keys()).filter(|name| matches!(name, ObjectName::Keys(_))).max().copied();
        let is_current = |name: &ObjectName| !matches!(name, ObjectName::Keys(_)) || Some(*name) == newest_keys;
        self.0.retain(|name, _| is_current(name));
        found.retain(is_current);
        let mut written = Vec::new();
        // `repo.json` is the last one, because it lets all writers continue.
        for (name, bytes) in self.0.iter().rev().filter(|(name, _)| !found.contains(name)) {
            stored
                .create(name, bytes.clone())
                .await
                .map_err(|e| Error::damaged(name, format!("it is missing, and {e}")))?;
            written.push(name.to_string());
        }
        let is_needed = |name: &ObjectName| match *name {
            ObjectName::Epoch(_, epoch) => first_epoch.is_some_and(|first| epoch >= first),
            ObjectName::Timeline(timeline) => timeline == writer.timeline,
            _ => true,
        };
        let (needed, mut older): (Vec<_>, Vec<_>) = found.into_iter().partition(is_needed);
        older.retain(|name| !self.0.contains_key(name));
        for name in needed.into_iter().chain(older.into_iter().rev().take(OLDER_PER_RUN)) {
            // A catalog reads all others in each audit.
            if !self.0.contains_key(&name) || Some(name) == newest_keys {
                let bytes = stored.get(&name, DOCUMENT_BYTES_MAX as u64).await?;
                if *self.0.entry(name).or_insert(bytes.clone()) != bytes {
                    return Err(Error::damaged(name, "its content has changed"));
                }
            }
        }
        if newest_keys.is_none() && repository.is_encrypted() {
            return Err(Error::damaged("keys/", "the data keys are missing"));
        }
        Ok(written)
    }
}

/// Returns the names of the documents that exist, except `repo.json`. The epochs of other timelines are left out: written again, they
/// would look as if those timelines were still in use.
async fn list(stored: &Access, writer: &WriterId) -> Result<Vec<ObjectName>> {
    let mut names = Vec::new();
    for what in [ListingScope::Keys, ListingScope::Timelines, ListingScope::EpochsOf(writer.timeline)] {
        names.extend(stored.list_objects(what).await?.iter().map(|listed| listed.name));
    }
    for name in (2..=NEWEST_DATA_FORMAT).map(ObjectName::DataFormat) {
        names.extend(stored.size(&name).await?.map(|_| name));
    }
    Ok(names)
}

/// Whether the store has records that count as archived. The archiver counts them only if they went into the repository.
async fn has_log(stored: &Access, writer: &WriterId, archived: Lsn) -> Result<bool> {
    let is_counted = |l: &ListedObject| Some(matches!(l.name, ObjectName::Wal(name) if name.last <= archived));
    Ok(!stored.find(ListingScope::Log(writer.timeline), LIST_PAGE, is_counted).await?.is_empty())
}
