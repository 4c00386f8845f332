//! Takes the base backups of a database, deletes old ones, and checks that the repository still has what a restore needs.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::status::Part;
use super::writer::Writer;
use crate::supervisor::of_store;
use crate::timers::scaled;
use crate::upkeep::audit::{AUDIT_INTERVAL, Auditor, SHORT_AUDIT_INTERVAL};
use crate::upkeep::due::{Bases, CHECK_INTERVAL, Due, Facts, PRUNE_INTERVAL, PRUNE_RETRY_PAUSE, RETRY_PAUSE, due};
use crate::upkeep::prune::prune;
use crate::{Error, Result};

impl Writer {
    /// Does what is due until the database closes, and then once more, so that a program that runs briefly gets its backups.
    pub(super) async fn keep_up(&self) {
        let mut auditor = Auditor::new(self.options.repository.clone(), self.id, Some(Arc::clone(&self.log) as _));
        let (mut next_audit, mut next_prune) = (Instant::now(), Instant::now() + scaled(PRUNE_INTERVAL));
        let mut is_damaged = false;
        loop {
            let (is_last, mut pause) = (self.closing.is_cancelled(), CHECK_INTERVAL);
            if let Some(due) = self.due(is_damaged).await {
                let is_taken = self.take_base().await.is_ok();
                if is_taken {
                    (next_audit, next_prune, is_damaged) = (Instant::now(), Instant::now(), false);
                }
                if due == Due::Damage || !is_taken && due == Due::Scheduled {
                    pause = scaled(RETRY_PAUSE);
                }
            }
            let has_base = self.shared.state.lock().bases.newest().is_some();
            if has_base && Instant::now() >= next_prune {
                next_prune = Instant::now() + scaled(self.prune().await);
            }
            if is_last {
                return;
            }
            let rest = async {
                if has_base && Instant::now() >= next_audit {
                    next_audit = Instant::now() + scaled(self.audit(&mut auditor, &mut is_damaged).await);
                }
                sleep(pause).await;
            };
            self.closing.run_until_cancelled(rest).await;
        }
    }

    async fn due(&self, is_damaged: bool) -> Option<Due> {
        if self.shared.state.lock().bases.newest().is_none() {
            let _not_meanwhile = self.backing_up.lock().await;
            let found = Bases::find(&self.options.repository, self.store.identity()).await;
            self.shared.state.lock().bases = found.as_ref().cloned().unwrap_or_default();
            self.shared.report(Part::Base, found.err().map(|e| e.to_string()));
        }
        let (bases, now_us) = (self.shared.state.lock().bases.clone(), self.store.env().clock.wall().0);
        // The archiver asks for the base backup after a gap itself.
        due(&self.options.schedule, &Facts { bases, is_at_gap: false, is_damaged, now_us, prediction: None, rto: None })
    }

    pub(super) async fn take_base(&self) -> Result<()> {
        let _one = self.backing_up.lock().await;
        let made = of_store::create_base(&self.options.repository, &self.id, &self.store, |_, _| ()).await;
        let made = made.map(|base| self.shared.state.lock().bases = Bases::Newest(base));
        self.shared.report(Part::Base, made.as_ref().err().map(|e| format!("cannot create a base backup: {e}")));
        made
    }

    /// Returns the time until the next prune.
    async fn prune(&self) -> Duration {
        let Some(keep) = &self.options.keep else { return PRUNE_INTERVAL };
        let error = prune(&self.options.repository, Some(self.store.identity()), keep, false).await.err();
        let problem = error.as_ref().filter(|e| !matches!(e, Error::InUse { .. }));
        self.shared.report(Part::Prune, problem.map(|e| format!("cannot delete old backups: {e}")));
        if error.is_some() { PRUNE_RETRY_PAUSE } else { PRUNE_INTERVAL }
    }

    /// Notes whether the repository needs a new base backup. Returns the time until the next audit.
    async fn audit(&self, auditor: &mut Auditor, needs_base: &mut bool) -> Duration {
        let audit = auditor.run(self.shared.archived.get(), &[]).await;
        self.shared.report(Part::Audit, audit.as_ref().err().map(|e| format!("cannot check the repository: {e}")));
        let Ok(audit) = audit else { return SHORT_AUDIT_INTERVAL };
        *needs_base = audit.damage.as_ref().is_some_and(|damage| damage.needs_base);
        let interval = if audit.damage.is_some() { SHORT_AUDIT_INTERVAL } else { AUDIT_INTERVAL };
        self.shared.report(Part::Damage, audit.damage.map(|damage| damage.what));
        interval
    }
}
