//! Says what a node that is not ready is doing, for its log, its supervisor and `/readyz`.
//!
//! `/readyz` needs no authentication, so these texts contain no addresses and no errors.

use std::sync::atomic::Ordering;

use mainstay_replication::driver::{RoleName, SlowPhase};
use mainstay_status::format::size::bytes;

use super::Node;
use crate::system::bytes_read;

impl Node {
    /// Returns what the node is doing and how far it is, or `None` during normal operation.
    #[must_use]
    pub fn activity(&self) -> Option<String> {
        match self.driver.slow_phase() {
            Some(SlowPhase::Opening) => {
                let read = bytes_read().map(|n| format!(": {} read", bytes(n))).unwrap_or_default();
                return Some(format!("opening the data and replaying the log{read}"));
            }
            Some(SlowPhase::Transfer { done, total }) => {
                return Some(format!("fetching the data of the primary: {} of {}", bytes(done), bytes(total)));
            }
            Some(SlowPhase::Verifying { done, total }) => {
                return Some(format!("checking the tables of an interrupted transfer: {done} of {total}"));
            }
            None => {}
        }
        let applied = self.driver.store().map(|store| store.applied().get());
        if let Some(standby) = self.archive.standby() {
            return applied.map_or_else(|| Some("starting".to_owned()), |applied| standby.activity(applied));
        }
        let role = self.driver.role().borrow().role;
        if role == RoleName::Primary || self.has_caught_up.load(Ordering::Relaxed) {
            return None;
        }
        Some(match applied.filter(|_| self.driver.cluster().has_live_primary) {
            Some(applied) => format!("catching up with the primary: at LSN {applied}"),
            None if self.archive.settings.repository().is_some() => {
                "waiting for the other nodes or the repository".to_owned()
            }
            None => "waiting for the other nodes".to_owned(),
        })
    }
}
