//! Reports who has deleted a range of keys, because that is the most common accident.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::{Epoch, Lsn};
use mainstay_replication::driver::Driver;
use parking_lot::Mutex;

use crate::events::{EventDetails, EventLog, Kind};
use crate::service::RoleChecks;

/// Some programs delete ranges all the time. In one window, only this many callers get events, and each only this many.
const WINDOW: Duration = Duration::from_secs(60);
const CALLERS_MAX: usize = 20;
const EVENTS_MAX: usize = 10;

/// Emits the events for range deletes.
#[derive(Debug)]
pub(super) struct RangeDeleteReporter {
    driver: Arc<Driver>,
    events: EventLog,
    reported: Mutex<ReportedDeletes>,
}

/// The range deletes that were reported in the present window.
#[derive(Debug, Default)]
struct ReportedDeletes {
    since: Duration,
    by_caller: BTreeMap<String, Vec<Lsn>>,
}

impl ReportedDeletes {
    /// Returns how many more events the caller can get, or `None` if this delete gets none. A repeated request has the same LSN.
    fn admit(&mut self, caller: &str, lsn: Lsn, now: Duration) -> Option<usize> {
        if now.saturating_sub(self.since) >= WINDOW {
            *self = Self { since: now, ..Self::default() };
        }
        if self.by_caller.len() >= CALLERS_MAX && !self.by_caller.contains_key(caller) {
            return None;
        }
        let reported = self.by_caller.entry(caller.to_owned()).or_default();
        let left = EVENTS_MAX.checked_sub(reported.len() + 1).filter(|_| !reported.contains(&lsn))?;
        reported.push(lsn);
        Some(left)
    }
}

impl RangeDeleteReporter {
    pub(super) fn new(driver: Arc<Driver>, events: EventLog) -> Self {
        Self { driver, events, reported: Mutex::default() }
    }

    /// Reports a delete even if its client stops waiting. If the epoch ends first, another write may get its LSN, so nothing is said.
    pub(super) fn report_once_committed(self: &Arc<Self>, caller: &str, epoch: Epoch, lsn: Lsn) {
        let reporter = Arc::clone(self);
        let caller = caller.to_owned();
        mainstay_tasks::spawn(async move {
            let Some(store) = reporter.driver.store() else { return };
            tokio::select! {
                biased;
                () = reporter.driver.until_role_ends(epoch) => {}
                Ok(_) = store.applied().reached(lsn) => reporter.report(&caller, lsn),
            }
        });
    }

    /// Emits the event for a committed write that deletes a range. `caller` is the subject of its sentence.
    pub(super) fn report(&self, caller: &str, lsn: Lsn) {
        let Some(left) = self.reported.lock().admit(caller, lsn, self.driver.now()) else { return };
        let rest = if left == 0 { "; further ones of this caller get no event for up to a minute" } else { "" };
        let text = format!("{caller} deleted a range of keys; `mainstay undo --write {lsn}` reverts that{rest}");
        self.events.emit_with(Kind::RangeDeleted, text, EventDetails { lsn: Some(lsn.0), ..EventDetails::default() });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_caller_does_not_hide_the_delete_of_another_one() {
        let mut deletes = ReportedDeletes::default();
        let mut admit = |caller, lsn, now| deletes.admit(caller, Lsn(lsn), now).is_some();
        assert_eq!((1..100).filter(|lsn| admit("job", *lsn, WINDOW)).count(), EVENTS_MAX);
        assert!(admit("operator", 100, WINDOW));
        assert!(!admit("operator", 100, WINDOW), "the request was repeated");
        assert!(admit("job", 101, WINDOW * 2));
    }
}
