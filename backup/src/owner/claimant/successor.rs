//! Fences the owner before the data that succeeds it is complete.
//!
//! A restore that reads the end of the archive after its fence misses no confirmed write \[I17\]. Its database then records that same
//! fence. If another writer has created one in between, the data may be stale, and never takes over.

use std::time::Duration;

use mainstay_engine::ClusterId;
use mainstay_engine::store::Identity;

use super::{Claimant, RepositoryObservation, WriterInfo};
use crate::catalog::owners::FenceDoc;
use crate::error::Result;
use crate::owner::machine::RECORD_TIMEOUT;
use crate::owner::silence::{WriterSign, last_sign};
use crate::owner::succession::OperatorDecision;
use crate::repository::documents::FORMAT;
use crate::timers::scaled;

/// Whether a new timeline may fence the owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FenceTiming {
    /// The timeline may create the fence with this number.
    Now(u64),
    /// Another writer has been silent only for `quiet`. The wait ends after `left`, unless that writes again.
    Later { quiet: Duration, left: Duration },
}

impl Claimant {
    /// Finds out whether the owner has closed or is silent. Changes nothing.
    pub(crate) async fn fence_timing(&mut self, cluster: ClusterId, decision: OperatorDecision) -> Result<FenceTiming> {
        self.observe_fence_timing(cluster, decision).await.inspect_err(|_| self.silence.interrupt())
    }

    async fn observe_fence_timing(&mut self, cluster: ClusterId, decision: OperatorDecision) -> Result<FenceTiming> {
        let access = self.repository.access().await?;
        let mut observed = RepositoryObservation {
            began: self.repository.env().clock.monotonic(),
            ..RepositoryObservation::default()
        };
        self.read_owners(&access, cluster, &mut observed).await?;
        let fenced_us = self.unrecorded(&access, &observed).await?.map(|fence| fence.written_us);
        if let Some(written_us) = fenced_us.filter(|_| !observed.owners.is_withdrawn) {
            let quiet = self.silence.age(&self.repository, written_us, observed.began).await?;
            if let Some(left) = scaled(RECORD_TIMEOUT).checked_sub(quiet) {
                return Ok(FenceTiming::Later { quiet, left });
            }
        }
        if let Some(&timeline) = observed.order.last().filter(|_| decision == OperatorDecision::None)
            && let Some(WriterSign { written_us, epoch }) =
                last_sign(&access, cluster, timeline, &observed.owners, &self.documents).await?
            && !observed.owners.on(timeline).is_some_and(|owner| owner.is_closed && epoch <= owner.fence.epoch)
        {
            // A fence counts as a write, because its time is lost to the owner.
            let written_us = fenced_us.unwrap_or(0).max(written_us);
            let left = self.silence.time_left(&self.repository, written_us, observed.began).await?;
            if !left.is_zero() {
                return Ok(FenceTiming::Later {
                    quiet: self.silence.age(&self.repository, written_us, observed.began).await?,
                    left,
                });
            }
        }
        Ok(FenceTiming::Now(observed.owners.newest.saturating_add(1)))
    }

    /// Creates a fence for a timeline that may have no record yet. Returns false if another writer has this number.
    pub(crate) async fn fence_early(&mut self, Identity { cluster, timeline }: Identity, number: u64) -> Result<bool> {
        // The record of the owner says in which epoch, and where, it begins.
        let doc = FenceDoc {
            format: FORMAT,
            cluster,
            number,
            process: self.process,
            node: 1,
            timeline,
            ..FenceDoc::default()
        };
        self.create_fence(doc).await
    }

    /// Tells the owner that the early fence will get no record, if there is one.
    pub(crate) async fn withdraw_early(&mut self) {
        let number = std::mem::take(&mut self.created).number;
        if number > 0 {
            self.withdraw(number).await;
        }
    }

    /// Lets the next claim continue with the early fence. From now on, a new timeline takes over with that one or not at all.
    pub(crate) async fn continue_early(&mut self, writer: &WriterInfo) {
        let mut fence = None;
        // A fence whose record cannot be written is as good as none.
        if self.created.number > 0
            && let Ok(doc) = self.describe_fence(writer, self.created.number).await
        {
            fence = Some(doc.number);
            self.created = doc;
        }
        self.machine.continue_early(writer.id.timeline, writer.id.epoch, fence);
    }
}
