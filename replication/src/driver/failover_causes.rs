//! Notes why the epoch of a primary ends, as far as this node can see it. The server reports these causes as events.
//!
//! Nothing here influences the core.

use std::time::Duration;

use mainstay_engine::Epoch;
use tokio::sync::broadcast;

use super::Driver;
use crate::core::{Core, Event, LocalFacts, Message, Role, STALL};
use crate::rule::NodeId;

/// Maximum number of failover causes that wait for the server. Further ones replace the oldest.
const WAITING_MAX: usize = 16;

/// Why the epoch of a primary has ended, as far as one node can see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailoverCause {
    /// This node has stepped down, after its disk had made no progress for this time.
    DiskStuck(Duration),
    /// This node has stepped down, after it had not run for this time.
    Paused(Duration),
    /// This node has stepped down while it reached too few nodes.
    CutOff,
    /// This node has stepped down for a node in a preferred zone.
    Returned(NodeId),
    /// The port of the primary refuses connections.
    PrimaryGone(NodeId),
    /// The primary has asked this node to take over.
    AskedToTakeOver(NodeId),
}

/// A cause, with the epoch whose end it explains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EpochEnd {
    /// The epoch that has ended.
    pub epoch: Epoch,
    /// Why it has ended.
    pub cause: FailoverCause,
}

/// A long time in which the core took no step.
#[derive(Clone, Copy, Debug)]
struct Pause {
    ended_at: Duration,
    reason: FailoverCause,
}

/// Derives failover causes from the state of the core before and after each step.
#[derive(Debug)]
pub(super) struct FailoverCauseTracker {
    found: broadcast::Sender<EpochEnd>,
    /// When the core last took a step.
    stepped: Duration,
    pause: Option<Pause>,
    /// The last cause that was reported. Some recur until there is a new primary.
    last: Option<EpochEnd>,
}

impl FailoverCauseTracker {
    pub(super) fn new(now: Duration) -> Self {
        Self { found: broadcast::Sender::new(WAITING_MAX), stepped: now, pause: None, last: None }
    }

    /// Notes the `reason` if the core has had no step for so long that the other nodes miss it.
    pub(super) fn note_gap(&mut self, core: &Core, now: Duration, reason: fn(Duration) -> FailoverCause) {
        let gap = now.saturating_sub(std::mem::replace(&mut self.stepped, now));
        if gap >= core.timeouts().timeout {
            self.pause = Some(Pause { ended_at: now, reason: reason(gap) });
        }
    }

    /// Returns the cause to report if the core is not the primary after this step.
    pub(super) fn before(&mut self, core: &Core, facts: &LocalFacts, event: &Event) -> Option<EpochEnd> {
        let now = facts.now;
        self.note_gap(core, now, FailoverCause::Paused);
        let primary = || core.follows().map(|(primary, _)| primary.node);
        let cause = match (core.role(), event) {
            (_, Event::Ack { .. } | Event::Durable(_)) => return None,
            (Role::Primary(state), _) if state.is_handing_over() => FailoverCause::Returned(core.returns_to()?),
            // After a pause, the disk and the other nodes look silent, too.
            (Role::Primary(_), _) => match self.pause {
                Some(Pause { ended_at, reason }) if now.saturating_sub(ended_at) < STALL => reason,
                _ if facts.sync_age >= STALL => FailoverCause::DiskStuck(facts.sync_age),
                _ if core.is_cut_off(now) => FailoverCause::CutOff,
                _ => return None,
            },
            (_, Event::PrimaryGone) => FailoverCause::PrimaryGone(primary()?),
            (_, Event::Received { envelope, .. }) => match envelope.message {
                Message::TakeOver { epoch } if epoch == core.promise().epoch => {
                    FailoverCause::AskedToTakeOver(primary()?)
                }
                _ => return None,
            },
            _ => return None,
        };
        Some(EpochEnd { epoch: core.promise().epoch, cause })
    }

    pub(super) fn after(&mut self, core: &Core, cause: Option<EpochEnd>) {
        if let Some(found) = cause.filter(|_| !matches!(core.role(), Role::Primary(_)) && cause != self.last) {
            self.last = cause;
            // Nobody listens in tests.
            let _ = self.found.send(found);
        }
    }
}

impl Driver {
    /// Subscribes to the failover causes from now on.
    #[must_use]
    pub fn failover_causes(&self) -> broadcast::Receiver<EpochEnd> {
        self.inner().failover_causes.found.subscribe()
    }
}
