//! The keys at a past moment, from the primary or else from the archive.

use anyhow::Context;
use mainstay_backup::RestoreOptions;
use mainstay_backup::restore::ArchivedKeys;
use mainstay_client::{Consistency, Entry, Metadata, ReadOptions};
use mainstay_engine::value::Value;
use mainstay_engine::{KeyRange, Lsn, Options};
use mainstay_node::service::metadata::PortableMetadata;

use super::Past;
use super::archive::{Archive, explain};
use crate::backup::restore::show_progress;
use crate::data::long_scan::LongScan;
use crate::private_directory::PrivateDirectory;

/// The memory limit of the engine that holds the restored keys.
const ENGINE_BYTES: u64 = 128 << 20;

/// The keys with a prefix at past moments. Moments in ascending order need at most one download.
pub(in crate::data) struct PastKeys<'a> {
    past: &'a Past<'a>,
    prefix: Vec<u8>,
    /// The last moment that will be read.
    last_lsn: u64,
    restored: Option<Restored>,
}

struct Restored {
    keys: ArchivedKeys,
    _directory: PrivateDirectory,
}

/// The entries of a range, in key order. They can be read as long as their [`PastKeys`] exist.
pub(in crate::data) enum Entries {
    Cluster(Box<LongScan>),
    /// The archive does not show which write has set a value, so the version of each entry is 0.
    Archive(Box<mainstay_engine::tree::Scan>),
}

impl<'a> PastKeys<'a> {
    pub(in crate::data) fn new(past: &'a Past<'a>, prefix: &[u8], last_lsn: u64) -> Self {
        Self { past, prefix: prefix.to_vec(), last_lsn, restored: None }
    }

    /// Whether any keys have come from the archive.
    pub(in crate::data) const fn is_restored(&self) -> bool {
        self.restored.is_some()
    }

    /// Returns the entries of a range at an LSN.
    pub(in crate::data) async fn at(&mut self, lsn: u64, range: &KeyRange) -> anyhow::Result<Entries> {
        // For a node, LSN 0 would stand for now. The first record changes no key.
        self.read(ReadOptions { consistency: Consistency::Primary, at_lsn: lsn.max(1) }, range).await
    }

    /// Returns the entries that a range has now.
    pub(in crate::data) async fn now(&mut self, range: &KeyRange) -> anyhow::Result<Entries> {
        self.read(ReadOptions { consistency: Consistency::Primary, at_lsn: 0 }, range).await
    }

    /// Like [`PastKeys::at`], with the options of a read.
    pub(in crate::data) async fn read(&mut self, options: ReadOptions, range: &KeyRange) -> anyhow::Result<Entries> {
        match LongScan::open(&self.past.client, range, options).await {
            Ok(scan) => Ok(Entries::Cluster(Box::new(scan))),
            // The archive cannot answer a read of the newest data.
            Err(refusal) if options.at_lsn == 0 => Err(refusal.into()),
            Err(refusal) => {
                let archive = self.past.archive_after(refusal).await?;
                let keys = Box::pin(self.restored_at(archive, Lsn(options.at_lsn))).await?;
                Ok(Entries::Archive(Box::new(keys.scan(range.borrowed()))))
            }
        }
    }

    async fn restored_at(&mut self, archive: &Archive, lsn: Lsn) -> anyhow::Result<&ArchivedKeys> {
        let end = archive.reach_lsn(lsn.0).await?;
        let restored = match self.restored.take().filter(|restored| restored.keys.lsn() <= lsn) {
            Some(restored) => restored,
            None => self.restore(archive, lsn).await?,
        };
        let keys = &mut self.restored.insert(restored).keys;
        keys.advance(lsn, end.min(Lsn(self.last_lsn))).await.map_err(explain)?;
        Ok(keys)
    }

    async fn restore(&self, archive: &Archive, lsn: Lsn) -> anyhow::Result<Restored> {
        let directory = PrivateDirectory::temporary().context("set TMPDIR to a directory for the restored keys")?;
        let options = RestoreOptions {
            engine: Options::with_memory_limit(ENGINE_BYTES),
            progress: show_progress(),
            ..RestoreOptions::default()
        };
        let keys = ArchivedKeys::restore(&archive.reader, &self.prefix, lsn, directory.path(), &options).await;
        Ok(Restored { keys: keys.map_err(explain)?, _directory: directory })
    }
}

impl Entries {
    pub(in crate::data) async fn next(&mut self) -> anyhow::Result<Option<(Entry, Metadata)>> {
        let scan = match self {
            Self::Cluster(scan) => return Ok(scan.next().await?),
            Self::Archive(scan) => scan,
        };
        // A scan of the disk never waits, so a signal would have no chance.
        tokio::task::coop::consume_budget().await;
        let Some(found) = scan.next_entry()? else { return Ok(None) };
        let value = Value::decode(found.envelope).map_err(mainstay_engine::Error::from)?;
        let PortableMetadata { lease, fields } =
            PortableMetadata::of(value.metadata).map_err(mainstay_engine::Error::from)?;
        let expiry_us = value.expiry.map_or(0, |at| at.0);
        let entry = Entry { key: found.key.to_vec(), value: value.data.to_vec(), version: 0, expiry_us };
        Ok(Some((entry, Metadata { lease, fields })))
    }

    /// Returns the LSN of the entries, if they come from the cluster.
    pub(in crate::data) fn lsn(&self) -> Option<u64> {
        match self {
            Self::Cluster(scan) => Some(scan.lsn()),
            Self::Archive(_) => None,
        }
    }

    /// Counts the entries, up to `max`.
    pub(in crate::data) async fn count(mut self, max: u64) -> anyhow::Result<u64> {
        let mut count = 0;
        while count < max && self.next().await?.is_some() {
            count += 1;
        }
        Ok(count)
    }
}
