//! Notices a disk that was rolled back, by what the nodes know to be committed (R37).
//!
//! An election relies on each voter to have the records that it once acknowledged. A node whose disk was restored from an earlier
//! copy breaks that promise without knowing it. But every node, also a witness, learns from heartbeats what is committed, and
//! passes that on with its vote. While all disks keep their promises, the winner always has that record.

use std::collections::BTreeMap;

use mainstay_engine::{Epoch, Lsn};

use super::{Core, LogEnd, NodeReport, PeerId, PrimaryProgress};
use crate::rule::DiskId;

impl Core {
    /// The last record that this node knows to be committed. It may not have that record.
    #[must_use]
    pub const fn committed(&self) -> LogEnd {
        self.committed
    }

    /// The last primary that this node has heard since its start, and the last record that was on its disk then.
    #[must_use]
    pub fn last_primary(&self) -> Option<(DiskId, Lsn)> {
        self.primary_durable.map(|(primary, durable)| (primary.disk, durable))
    }

    /// Notes what a heartbeat says about the primary's log.
    pub(super) fn note_progress(
        &mut self,
        from: PeerId,
        epoch: Epoch,
        PrimaryProgress { commit, durable }: PrimaryProgress,
    ) {
        if !self.accepts(epoch, from.disk) {
            return;
        }
        let is_same = self.primary_durable.filter(|(primary, _)| *primary == from);
        self.primary_durable = Some((from, is_same.map_or(durable, |(_, known)| known.max(durable))));
        // After an accepted loss, the primary's history counts, even if this node has seen a higher epoch.
        if commit.0 > 0 && (epoch != self.committed.epoch || commit > self.committed.lsn) {
            self.committed = LogEnd { epoch, lsn: commit };
        }
    }

    /// Returns a committed record that a log which ends at `own` lacks, if this node or a voter knows one.
    pub(super) fn missing_commit(&self, own: LogEnd, votes: &BTreeMap<DiskId, &NodeReport>) -> Option<LogEnd> {
        // This rule would make up for one that a simulation leaves out.
        #[cfg(any(test, feature = "sim"))]
        if self.omitted.is_some() {
            return None;
        }
        let members = votes.iter().filter(|(disk, _)| self.rule().is_some_and(|rule| rule.member(**disk).is_some()));
        members.map(|(_, report)| report.committed).chain([self.committed]).max().filter(|known| *known > own)
    }
}
