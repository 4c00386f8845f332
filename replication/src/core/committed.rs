//! Notices a disk that was rolled back, by what the nodes know to be committed (R37).
//!
//! An election relies on each voter to have the records that it once acknowledged. A node whose disk was restored from an earlier
//! copy breaks that promise without knowing it. But every node, also a witness, learns from heartbeats what is committed, and
//! passes that on with its vote. While all disks keep their promises, the winner always has that record.

use std::collections::BTreeMap;

use mainstay_engine::{Epoch, Lsn};

use super::{Core, LogEnd, NodeReport, PeerId, PrimaryProgress};
use crate::rule::DiskId;

/// How far the log of a primary was on its disk, by its heartbeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PrimaryDurable {
    /// The primary.
    pub primary: PeerId,
    /// The last record that it has reported as synced.
    pub durable: Lsn,
}

impl Core {
    /// The last record that this node knows to be committed. It may not have that record.
    #[must_use]
    pub const fn committed(&self) -> LogEnd {
        self.committed
    }

    /// The last primary that this node has heard since its start, and the last record that was on its disk then.
    #[must_use]
    pub const fn last_primary(&self) -> Option<PrimaryDurable> {
        self.primary_durable
    }

    /// The last record that `primary` has reported as synced. Zero unless it is the last primary that this node has heard.
    pub(super) fn durable_on_primary(&self, primary: PeerId) -> Lsn {
        self.primary_durable.filter(|known| known.primary == primary).map_or(Lsn::ZERO, |known| known.durable)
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
        // Heartbeats can overtake each other.
        let durable = durable.max(self.durable_on_primary(from));
        self.primary_durable = Some(PrimaryDurable { primary: from, durable });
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
