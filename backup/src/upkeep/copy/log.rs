//! Copies the log.
//!
//! Objects must arrive one after the other, or the copy would have holes. So that this is fast, the records of many small objects go
//! into one.

use futures::TryStreamExt;
use mainstay_engine::{Lsn, Position};
use mainstay_tasks::blocking;

use super::{Copier, writer};
use crate::catalog::log_transfer::{FetchedSlice, fetch_ahead, upload};
use crate::catalog::{LogCoverage, LogSlice, NAMES_AHEAD, TimelineArchive};
use crate::error::{Error, Result};
use crate::names::ObjectName;
use crate::repository::create_document;
use crate::repository::documents::TimelineDoc;
use crate::repository::wal_object::{WalObject, WalObjectBuilder};

/// Target size of the records in an object, in uncompressed bytes.
const OBJECT_BYTES: usize = 16 << 20;

/// Packs consecutive records into objects.
struct Packer {
    /// The last record in the copy. Before the first record of a cluster, it has no timestamp.
    after: Position,
    next: Option<WalObjectBuilder>,
    full: Vec<WalObjectBuilder>,
}

impl Packer {
    fn add(&mut self, slice: &LogSlice, object: &WalObject) -> Result<()> {
        let mut prev = Position { lsn: object.header.prev_lsn, chain: object.header.prev_chain, ..Position::default() };
        object.each::<Error>(|record| {
            let before = std::mem::replace(&mut prev, record.position());
            if !(slice.from..=slice.to).contains(&record.header.lsn) {
                return Ok(());
            }
            let timeline = slice.name.timeline;
            let after = before.lsn;
            let diverged = |what: String| Error::Diverged { timeline, after, what };
            // A history is identified by its hash [I14].
            if self.next.is_none() && self.after.ts.0 > 0 && before.chain != self.after.chain {
                return Err(diverged("the copy has other records".to_owned()));
            }
            let next = self.next.get_or_insert_with(|| WalObjectBuilder::new(before, OBJECT_BYTES));
            while !next.push(record).map_err(|e| diverged(e.to_string()))? {
                self.full.push(std::mem::replace(next, WalObjectBuilder::new(before, OBJECT_BYTES)));
            }
            Ok(())
        })
    }
}

impl Copier {
    pub(super) async fn log_of(&self, doc: &TimelineDoc) -> Result<()> {
        let timeline = doc.timeline;
        loop {
            let after = self.progress.of(timeline).log.ok_or(Error::NoBase { timeline })?;
            let mut archive = self.source_epochs(timeline, after.lsn.next()).await?;
            let listed = archive.list_ahead(&self.source, timeline, after.lsn.next()..=Lsn::MAX, NAMES_AHEAD).await?;
            let LogCoverage { mut slices, missing } = archive.cover(timeline, after.lsn.next(), listed);
            slices.retain(|slice| missing.first().is_none_or(|gap| slice.to < gap.first));
            let (beyond, error) = match (self.copy_slices(doc, &archive, after, slices).await, missing.first()) {
                (Err(e), _) if e.is_unusable() => {
                    let what = format!("cannot copy the log from {} to {}", self.from.url(), self.to.url());
                    (
                        self.progress.of(timeline).log.unwrap_or(after).lsn.next(),
                        Error::Uncopied { what, why: e.to_string() },
                    )
                }
                (Err(e), _) => return Err(e),
                (Ok(()), Some(gap)) => (gap.last, Error::Gap { missing }),
                (Ok(()), None) if listed < Lsn::MAX => continue,
                (Ok(()), None) if archive.unknown.is_empty() => return Ok(()),
                (Ok(()), None) => return Err(Error::UnknownNames(archive.unknown)),
            };
            let bases = self.source_bases(timeline, beyond).await?;
            let base = bases.iter().find(|base| base.at.lsn >= beyond).ok_or(error)?;
            self.continue_from(doc, base).await?;
        }
    }

    /// Copies consecutive records. They continue `after`, unless that has no timestamp.
    pub(super) async fn copy_slices(
        &self,
        doc: &TimelineDoc,
        archive: &TimelineArchive,
        after: Position,
        slices: Vec<LogSlice>,
    ) -> Result<()> {
        if slices.is_empty() {
            return Ok(());
        }
        self.to.state_format_of(&self.from).await?;
        let mut packer = Packer { after, next: None, full: Vec::new() };
        let mut objects = fetch_ahead(self.source.clone(), slices);
        let read = loop {
            let (slice, object) = match objects.try_next().await {
                Ok(Some(FetchedSlice { slice, object })) if object.header.cluster == doc.cluster => (slice, object),
                Ok(Some(FetchedSlice { slice, .. })) => {
                    break Err(Error::damaged(slice.name, "it belongs to another cluster"));
                }
                // Everything before an unusable object is worth copying.
                end => break end.map(drop),
            };
            packer = blocking(move || packer.add(&slice, &object).map(|()| packer)).await?;
            for full in std::mem::take(&mut packer.full) {
                self.append(doc, archive, full).await?;
            }
        };
        if let Some(rest) = packer.next {
            self.append(doc, archive, rest).await?;
        }
        read
    }

    /// Adds an object to the copy's log.
    async fn append(&self, doc: &TimelineDoc, archive: &TimelineArchive, object: WalObjectBuilder) -> Result<()> {
        let timeline = doc.timeline;
        let epoch = object.end().epoch;
        let writer = writer(doc, epoch);
        let (header, bytes) = blocking(move || object.finish(&writer).map_err(|e| Error::Task(e.to_string()))).await?;
        // As for the archiver: an object must not count if the repository has disappeared before or during its upload.
        self.check_target().await?;
        if let Some(start) = archive.epochs.get(&epoch).filter(|_| !self.progress.of(timeline).epochs.contains(&epoch))
        {
            let name = ObjectName::Epoch(timeline, epoch);
            if create_document(&self.target, &name, start)
                .await?
                .is_some_and(|other| other.start_lsn > header.name.first)
            {
                return Err(self.target.conflict(&name));
            }
        }
        let size = bytes.len() as u64;
        upload(&self.target, &header.name, bytes).await?;
        self.to.check_present(doc.cluster).await?;
        self.progress.update(timeline, |progress, copied| {
            progress.log = progress.log.into_iter().chain([header.end()]).max_by_key(|at| at.lsn);
            progress.unrecorded = progress.unrecorded.max(Some(header.name.last));
            progress.epochs.insert(epoch);
            copied.records += header.records;
            copied.bytes += size;
        });
        Ok(())
    }
}
