//! Notes why the term of a primary ends, as far as this node can see it. The server reports these signs as events.
//!
//! Nothing here influences the core.

use std::time::Duration;

use mainstay_engine::Epoch;
use tokio::sync::broadcast;

use super::Driver;
use crate::core::{Core, Event, Facts, Message, Role, STALL};
use crate::rule::NodeId;

/// Maximum number of signs that wait for the server. Further ones replace the oldest.
const WAITING_MAX: usize = 16;

/// Something that explains the end of an epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sign {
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

/// Watches the steps of the core.
#[derive(Debug)]
pub(super) struct Signs {
    found: broadcast::Sender<(Epoch, Sign)>,
    /// Time of the last step.
    stepped: Duration,
    /// The end of the last long time without a step, and its reason.
    pause: Option<(Duration, Sign)>,
    /// The last sign. Some occur again and again until there is a new primary.
    last: Option<(Epoch, Sign)>,
}

impl Signs {
    pub(super) fn new(now: Duration) -> Self {
        Self { found: broadcast::Sender::new(WAITING_MAX), stepped: now, pause: None, last: None }
    }

    /// Notes the `reason` if the core has had no step for so long that the other nodes miss it.
    pub(super) fn note_gap(&mut self, core: &Core, now: Duration, reason: fn(Duration) -> Sign) {
        let gap = now.saturating_sub(std::mem::replace(&mut self.stepped, now));
        if gap >= core.times().timeout {
            self.pause = Some((now, reason(gap)));
        }
    }

    /// Returns the sign to report if the core is not the primary after this step.
    pub(super) fn before(&mut self, core: &Core, facts: &Facts, event: &Event) -> Option<(Epoch, Sign)> {
        let now = facts.now;
        self.note_gap(core, now, Sign::Paused);
        let primary = || core.follows().map(|(primary, _)| primary.node);
        let sign = match (core.role(), event) {
            (_, Event::Ack { .. } | Event::Durable(_)) => return None,
            (Role::Primary(state), _) if state.is_handing_over() => Sign::Returned(core.returns_to()?),
            // After a pause, the disk and the other nodes look silent, too.
            (Role::Primary(_), _) => match self.pause {
                Some((end, reason)) if now.saturating_sub(end) < STALL => reason,
                _ if facts.sync_age >= STALL => Sign::DiskStuck(facts.sync_age),
                _ if core.is_cut_off(now) => Sign::CutOff,
                _ => return None,
            },
            (_, Event::PrimaryGone) => Sign::PrimaryGone(primary()?),
            (_, Event::Received { envelope, .. }) => match envelope.message {
                Message::TakeOver { epoch } if epoch == core.promise().epoch => Sign::AskedToTakeOver(primary()?),
                _ => return None,
            },
            _ => return None,
        };
        Some((core.promise().epoch, sign))
    }

    pub(super) fn after(&mut self, core: &Core, sign: Option<(Epoch, Sign)>) {
        if let Some(found) = sign.filter(|_| !matches!(core.role(), Role::Primary(_)) && sign != self.last) {
            self.last = sign;
            // Nobody listens in tests.
            let _ = self.found.send(found);
        }
    }
}

impl Driver {
    /// Returns the signs from now on, each with the epoch whose end it explains.
    #[must_use]
    pub fn signs(&self) -> broadcast::Receiver<(Epoch, Sign)> {
        self.inner().signs.found.subscribe()
    }
}
