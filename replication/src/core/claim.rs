//! Whether this node may lead, as far as the server knows of its archive and of other clusters with the same data.
//!
//! The server also uses this to keep an empty node from creating a cluster while it may belong to one (R0).

use super::{Core, Role};

/// Whether this node's data is that of the cluster. The server finds this out, because it needs more than messages.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Claim {
    /// No evidence contradicts this node's data.
    #[default]
    Undisputed,
    /// Another cluster continues the same data. This node may lead, and an operator can decide for it by force.
    Disputed,
    /// Another cluster has taken over, for this reason. This node may follow, but it neither creates a cluster nor leads
    /// until an operator decides for it by force.
    Denied(String),
    /// The server still compares the log with the archive. Until then, the node does not lead (R38).
    Unchecked,
    /// The archive has records that the log lacks, as the text explains. The node does not lead until it has seen a primary, or an
    /// operator decides for it by force (R38).
    Behind(String),
}

impl Claim {
    /// Whether the node may become a candidate without an operator.
    pub(super) const fn may_lead(&self) -> bool {
        matches!(self, Self::Undisputed | Self::Disputed)
    }

    /// Why the node does not lead, if an operator has to know.
    pub(super) const fn refusal(&self) -> Option<&String> {
        match self {
            Self::Denied(why) | Self::Behind(why) => Some(why),
            Self::Undisputed | Self::Disputed | Self::Unchecked => None,
        }
    }
}

impl Core {
    /// Whether this node has led or followed since its start.
    #[must_use]
    pub const fn has_seen_primary(&self) -> bool {
        self.has_seen_primary
    }

    /// Whether this node neither leads, nor tries to, nor hears a primary.
    pub(crate) fn is_without_primary(&self) -> bool {
        matches!(self.role, Role::Following) && !self.primary_is_alive()
    }

    /// Whether the archive or another cluster contradicts the data of this node, or may do so.
    pub(crate) const fn is_disputed(&self) -> bool {
        !matches!(self.claim, Claim::Undisputed | Claim::Unchecked)
    }

    /// Notes that there is a primary. From now on, no failover waits for the archive.
    pub(super) fn note_primary(&mut self) {
        self.has_seen_primary = true;
        if matches!(self.claim, Claim::Unchecked | Claim::Behind(_)) {
            self.claim = Claim::Undisputed;
        }
    }

    pub(super) fn on_claim(&mut self, claim: Claim) {
        self.claim = claim;
        if self.has_seen_primary {
            self.note_primary();
        }
        if !self.claim.may_lead() {
            match &self.role {
                Role::Primary(_) => self.resign(),
                Role::Candidate(c) if !c.accepts_loss() => self.step_down(),
                // An operator is just deciding.
                Role::Candidate(_) | Role::Following => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mainstay_engine::{Epoch, Lsn};

    use super::super::{ChangeRefusal, CoreOptions, Effect, Event, ForcedPromotion, LocalFacts, LogEnd, Promise};
    use super::*;
    use crate::rule::{DiskId, NodeId, Part};

    #[test]
    fn a_node_whose_claim_is_denied_leads_only_after_an_operator_has_decided() {
        let start = CoreOptions {
            node: NodeId(1),
            addr: "a:1".into(),
            client_addr: "a:2".into(),
            zone: String::new(),
            contacts: Vec::new(),
            part: Part::Voter,
            join: false,
            rejoin: false,
            degrade_after: Duration::ZERO,
            mode: None,
            min_in_sync: 1,
            policy: crate::policy::Policy::default(),
            seed: 7,
        };
        let mut core = Core::new(start, Promise { disk: DiskId(1), ..Promise::default() }, Duration::ZERO);
        let mut ms = 0;
        // `epoch` is that of the last record, if the node has data.
        let mut step = |event, epoch: Option<u64>| {
            ms += 1000;
            let last = LogEnd { epoch: Epoch(epoch.unwrap_or(0)), lsn: Lsn(epoch.unwrap_or(0)) };
            let has_data = epoch.is_some();
            core.step(LocalFacts { now: Duration::from_millis(ms), last, has_data, ..LocalFacts::default() }, event)
        };
        let refusal = Effect::Refused(ChangeRefusal("why".into()));
        let denied = || Event::Claim(Claim::Denied("why".into()));
        step(denied(), None);
        assert_eq!(step(Event::Tick, None), std::slice::from_ref(&refusal));
        step(Event::Claim(Claim::Undisputed), None);
        assert!(step(Event::Tick, None).contains(&Effect::CreateLog));

        step(denied(), Some(0));
        assert_eq!(step(Event::Tick, Some(0)), std::slice::from_ref(&refusal));
        assert_eq!(step(Event::Force(ForcedPromotion::default()), Some(0)), [refusal]);
        // The second time, the node leads already.
        for (before, claim) in [(0, None), (1, Some(Claim::Disputed))] {
            claim.into_iter().for_each(|claim| drop(step(Event::Claim(claim), Some(before))));
            let epoch = Epoch(before + 1);
            let decision = ForcedPromotion { accept_loss: true, ..ForcedPromotion::default() };
            assert!(step(Event::Force(decision), Some(before)).contains(&Effect::SyncLog { epoch }));
            // What the server finds meanwhile changes nothing.
            step(if before == 0 { denied() } else { Event::Claim(Claim::Undisputed) }, Some(before));
            let last = LogEnd { epoch: Epoch(before), lsn: Lsn(before) };
            let effects = step(Event::LogSynced { epoch, last }, Some(before));
            assert!(effects.contains(&Effect::StartEpoch { epoch, lossy: true }), "{effects:?}");
            step(Event::EpochStarted { epoch, start: Lsn(epoch.0) }, Some(epoch.0));
        }
    }
}
