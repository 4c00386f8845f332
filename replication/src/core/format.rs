//! The format of the cluster: what all members can read, so that releases can be mixed during an upgrade.
//!
//! Every message says which formats its sender reads. The primary raises the format, which is part of the configuration, once
//! every member reads the new one. Until then nobody writes anything that is newer. A new cluster starts with the format
//! that all its founders read.

use std::time::Duration;

use super::{Core, Envelope, Message, Role, omits};
use crate::rule::DiskId;

/// The format that the releases read which do not report one.
const FIRST: u32 = 1;

impl Core {
    /// Notes the newest format that a node reads. It changes when another release is installed.
    pub(super) fn note_format(&mut self, disk: DiskId, reads: u32) {
        let now = self.facts.now;
        if let Role::Primary(state) = &mut self.role
            && let Some(peer) = state.peers.get_mut(&disk)
            && peer.max_format != reads
        {
            peer.max_format = reads;
            peer.max_format_since = now;
        }
    }

    /// Refuses a new node whose release cannot read the configuration. Returns whether it did.
    pub(super) fn refuses_format(&mut self, envelope: &Envelope, reads: u32) -> bool {
        let Some(configuration) = self.configuration() else { return false };
        let is_new = matches!(envelope.message, Message::Probe | Message::Join { .. });
        if configuration.format <= reads.max(FIRST) || !is_new {
            return false;
        }
        let why = "the release on this node is too old for the cluster; install the release of the other nodes".into();
        self.send(envelope.from_addr.clone(), Some(envelope.from.disk), Message::JoinRefused { why });
        true
    }

    /// The newest format that every member is known to read. A primary knows it.
    #[must_use]
    pub fn members_read(&self) -> u32 {
        let timeouts = self.timeouts();
        let Some((state, configuration)) = self.leading() else { return FIRST };
        let now = self.facts.now;
        let reads = |disk| {
            let peer = state.peers.get(&disk).copied().unwrap_or_default();
            // A message of the release that ran there before may arrive late, so the node has to say it for a while.
            let is_sure = |at: Duration| {
                now.saturating_sub(at) < timeouts.timeout
                    && at.saturating_sub(peer.max_format_since) >= timeouts.timeout
            };
            if peer.last_heard_at.is_some_and(is_sure) { peer.max_format.max(FIRST) } else { FIRST }
        };
        let others = configuration.all_members().filter(|m| m.disk != self.me.disk);
        let all = if omits!(self, Format) {
            self.max_format
        } else {
            others.map(|m| reads(m.disk)).min().unwrap_or(self.max_format)
        };
        all.min(self.max_format)
    }

    /// Raises the format when every member reads a newer one.
    pub(super) fn maybe_raise_format(&mut self) {
        let format = self.members_read();
        if self.configuration().is_some_and(|c| c.confirmed && c.format < format) && self.may_change().is_ok() {
            // If it is refused now, the next tick tries again.
            let _ = self.propose_in(format, |_| ());
        }
    }
}
