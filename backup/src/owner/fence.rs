//! What an owner holds: its fence, and the record in which it tells the next owner where to continue.

use std::sync::atomic::{AtomicBool, Ordering};

use mainstay_engine::{CommitTs, Position};
use parking_lot::{Mutex, MutexGuard};

use crate::catalog::base::BaseInfo;
use crate::catalog::end::TimelineEnd;
use crate::catalog::owners::{AbandonedWrites, OwnerDoc};
use crate::error::{Error, Result};
use crate::names::ObjectName;
use crate::repository::access::Access;
use crate::repository::{Repository, create_document};

/// The right to write to a repository, until another writer creates the next fence.
#[derive(Debug)]
pub struct Fence {
    access: Access,
    /// The first version of the record.
    first: OwnerDoc,
    /// The newest base backup when the ownership began.
    base: Option<BaseInfo>,
    record: Mutex<OwnerDoc>,
    saved: tokio::sync::Mutex<SavedRecord>,
    is_end_taken: AtomicBool,
    is_lost: AtomicBool,
}

/// What the repository has of the owner's record.
#[derive(Debug)]
struct SavedRecord {
    /// The highest version that may exist. An upload that has failed may still have arrived.
    version: u64,
    /// The last content that is known to exist.
    content: OwnerDoc,
}

impl PartialEq for Fence {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Fence {
    pub(super) fn new(access: Access, first: OwnerDoc, base: Option<BaseInfo>) -> Self {
        let record = first.clone().into();
        let saved = SavedRecord { version: 1, content: first.clone() }.into();
        Self { access, first, base, record, saved, is_end_taken: false.into(), is_lost: false.into() }
    }

    /// Fails with `Fenced` if the next fence exists. Otherwise, every later owner sees all that was uploaded before this call.
    pub(crate) async fn check(&self) -> Result<()> {
        if self.is_lost() || !is_newest(&self.access, self.first.fence.number).await? {
            return Err(self.lose());
        }
        Ok(())
    }

    /// Fails with `Fenced` if the next fence exists, or if this one is gone: the repository may have been rolled back.
    pub(crate) async fn verify(&self) -> Result<()> {
        self.access.size(&ObjectName::Fence(self.first.fence.number)).await?.ok_or_else(|| self.lose())?;
        self.check().await
    }

    /// Ends the ownership. Only a new fence begins it again.
    pub(crate) fn lose(&self) -> Error {
        self.is_lost.store(true, Ordering::Relaxed);
        Error::Fenced(self.access.url().to_owned())
    }

    pub(super) fn is_lost(&self) -> bool {
        self.is_lost.load(Ordering::Relaxed)
    }

    /// Returns the recorded end of the archive to the first archiver, which then need not look for it.
    pub(crate) fn take_end(&self) -> Option<Position> {
        self.first.end.filter(|_| !self.is_end_taken.swap(true, Ordering::Relaxed)).map(Into::into)
    }

    pub(crate) const fn base(&self) -> Option<&BaseInfo> {
        self.base.as_ref()
    }

    /// Returns what the takeovers of the last day have left behind.
    #[must_use]
    pub fn left_behind(&self, now: CommitTs) -> Vec<AbandonedWrites> {
        self.first.left_behind.iter().filter(|left| left.is_recent(now)).copied().collect()
    }

    /// Returns the timeline of the owner before, and where its archive ended, if this one has archived nothing before its fence.
    #[must_use]
    pub fn taken_over_at(&self) -> Option<TimelineEnd> {
        let previous = self.first.earlier.last().filter(|_| self.first.end.is_none())?;
        Some(TimelineEnd { timeline: previous.timeline, end: previous.end?.into() })
    }

    /// Whether another timeline has had the owner before.
    pub(super) const fn has_predecessor(&self) -> bool {
        !self.first.earlier.is_empty()
    }

    /// The record in memory. [`Fence::save`] uploads changes.
    pub(crate) fn record(&self) -> MutexGuard<'_, OwnerDoc> {
        self.record.lock()
    }

    /// Adds a version of the record, if it has news for the next owner.
    pub(crate) async fn save(&self, repository: &Repository) -> Result<()> {
        let SavedRecord { version, content: saved } = &mut *self.saved.lock().await;
        let record = self.record().clone();
        debug_assert_eq!(record.fence, self.first.fence, "all versions of a record belong to one fence");
        // Versions are never deleted, so an audit or a prune is worth one only if it is the first of a run or of a base backup.
        let news = |doc: &OwnerDoc| {
            let times = [(doc.audited_us, self.first.audited_us), (doc.pruned_us, self.first.pruned_us)];
            let upkeep = times.map(|(us, first_us)| (us == 0, us == first_us));
            (upkeep, OwnerDoc { audited_us: 0, pruned_us: 0, ..doc.clone() })
        };
        if news(&record) != news(saved) && !self.is_lost() {
            repository.check_present(record.fence.cluster).await?;
            *version += 1;
            create_document(&self.access, &ObjectName::Owner(record.fence.number, *version), &record).await?;
            *saved = record;
        }
        Ok(())
    }
}

/// Whether no fence follows the one with this number.
pub(crate) async fn is_newest(access: &Access, number: u64) -> Result<bool> {
    Ok(!access.exists(&ObjectName::Fence(number.saturating_add(1))).await?)
}
