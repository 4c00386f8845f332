//! Tells whether a primary still reaches enough nodes. This explains a failover afterward, and decides nothing.

use std::time::Duration;

use super::{Core, Role};

impl Core {
    /// Whether this node is a primary that has received messages from too few nodes lately.
    #[must_use]
    pub fn is_cut_off(&self, now: Duration) -> bool {
        let (Role::Primary(state), Some(rule)) = (&self.role, self.rule()) else { return false };
        let heard = |disk| state.peers.get(&disk).and_then(|peer| peer.last_heard_at);
        let is_here = |disk| {
            disk == self.me.disk || heard(disk).is_some_and(|at| now.saturating_sub(at) < self.timeouts().timeout)
        };
        !rule.proves_leadership(rule.set(is_here))
    }
}
