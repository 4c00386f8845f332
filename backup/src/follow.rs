//! Follows the archive of a running cluster, for a standby that has no link to its nodes.
//!
//! The records come from the repository, in order and without a gap. The engine checks that each continues the log.

use mainstay_engine::{ClusterId, Lsn, TimelineId};

use crate::activity::check_ended;
use crate::catalog::{Catalog, Piece, TimelineArchive};
use crate::error::{Error, Result};
use crate::log_transfer::fetch_object;
use crate::repository::Repository;
use crate::repository::access::Access;
use crate::repository::names::{Listing, ObjectName};
use crate::timeline::read_timeline;

/// A file with this name marks the data directory of a standby.
pub const STANDBY: &str = "STANDBY";

/// The archive of one timeline.
#[derive(Debug)]
pub struct ArchiveTail {
    repository: Repository,
    cluster: ClusterId,
    timeline: TimelineId,
    /// Whether an operator has named the timeline.
    is_named: bool,
    /// Pieces that were listed and not returned yet, in reverse order.
    pieces: Vec<Piece>,
}

impl ArchiveTail {
    /// Creates a tail. Does not connect to the repository yet.
    #[must_use]
    pub const fn new(repository: Repository, cluster: ClusterId, timeline: TimelineId) -> Self {
        Self { repository, cluster, timeline, is_named: false, pieces: Vec::new() }
    }

    /// Says that an operator has named the timeline. Then it does not matter whether others continue it.
    #[must_use]
    pub const fn named(mut self) -> Self {
        self.is_named = true;
        self
    }

    /// Returns the encoded records that follow `after`, at most one log object. Returns nothing at the end of the archive.
    ///
    /// # Errors
    /// `Gap` if records are missing, `UnknownNames` or `NewerData` if they need a newer program, `Superseded` if the cluster
    /// continues on a new timeline, `Ambiguous` if both are written, `Damaged`, or an error of the store.
    pub async fn next(&mut self, after: Lsn) -> Result<Vec<u8>> {
        let next = after.next();
        if self.pieces.last().is_none_or(|p| p.from != next) {
            self.pieces = self.list(next).await?;
        }
        let Some(piece) = self.pieces.pop() else { return Ok(Vec::new()) };
        let object = fetch_object(&self.repository.access().await?, &piece.name).await?;
        let mut records = Vec::new();
        object.each::<Error>(|record| {
            if (piece.from..=piece.to).contains(&record.header.lsn) {
                records.extend_from_slice(record.bytes);
            }
            Ok(())
        })?;
        Ok(records)
    }

    /// Returns the pieces from `next` on, in reverse order.
    async fn list(&self, next: Lsn) -> Result<Vec<Piece>> {
        self.repository.verify_owner(Some(self.cluster)).await?;
        let access = self.repository.access().await?;
        let mut archive = TimelineArchive::load(&access, self.cluster, self.timeline).await?;
        archive.list(&access, self.timeline, next, Lsn::MAX).await?;
        let (mut pieces, missing) = archive.cover(self.timeline, next, Lsn::MAX);
        if let Some(gap) = missing.first() {
            pieces.retain(|p| p.to < gap.first);
        }
        if pieces.is_empty() {
            if !missing.is_empty() {
                return Err(Error::Gap { missing });
            }
            // They may contain the next records.
            if !archive.unknown.is_empty() {
                return Err(Error::UnknownNames(archive.unknown));
            }
            if !self.is_named {
                self.check_timeline(&access).await?;
            }
        }
        if !pieces.is_empty() {
            self.repository.check_format(&access).await?;
        }
        pieces.reverse();
        Ok(pieces)
    }

    /// Fails if another timeline continues this one.
    async fn check_timeline(&self, access: &Access) -> Result<()> {
        for listed in access.list(Listing::Timelines).await?.0 {
            let ObjectName::Timeline(newer) = listed.name else { continue };
            if newer != self.timeline && read_timeline(access, self.cluster, newer).await?.parent == self.timeline {
                check_ended(access, &Catalog::load(&self.repository).await?, self.timeline, newer).await?;
                return Err(Error::Superseded { timeline: self.timeline, newer });
            }
        }
        Ok(())
    }
}
