//! The last uploads of a node that stops.
//!
//! A node is responsible for the archive from the commit of its epoch's first record until it has applied that of a later epoch. So of
//! nodes that stop in any order, one archives all acknowledged writes, or fails.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use mainstay_backup::owner::log_source::find_record;
use mainstay_backup::{LogSource, Repository};
use mainstay_engine::{Epoch, Lsn};
use mainstay_replication::driver::{RoleName, RoleView};
use mainstay_tasks::spawn_blocking;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;

use super::Work;
use crate::archive::ownership::Claiming;
use crate::service::{RoleChecks, is_client_write};

/// Number of attempts, and the pause between them. Each request is repeated, too.
const ATTEMPTS: usize = 3;
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// Maximum time for an attempt that no write of a client needs.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
const EPOCHS_MAX: usize = 16;

/// The last epochs that this process has led, the newest one first. Some may have committed nothing.
pub(super) type Led = Mutex<VecDeque<RoleView>>;

impl Work<'_> {
    /// Notes each epoch that this node leads, until the future is dropped.
    pub(super) async fn note_epochs(&self) {
        let mut roles = self.driver.role();
        while let Ok(view) = roles.wait_for(|view| view.role == RoleName::Primary).await.map(|view| view.clone()) {
            self.led.lock().truncate(EPOCHS_MAX);
            self.led.lock().push_front(view.clone());
            self.driver.until_role_ends(view.epoch).await;
        }
    }

    /// Returns the role in which this node has led, if no later epoch is committed.
    fn led_last(&self) -> Option<RoleView> {
        let now = Some(self.driver.role().borrow().clone()).filter(|now| now.role == RoleName::Primary);
        let led = now
            .into_iter()
            .chain(self.led.lock().clone())
            .find(|led| led.epoch_start <= self.store.committed().get())?;
        let is_newest = self.store.tree().epoch_history().last().is_none_or(|(last, _)| *last <= led.epoch);
        is_newest.then_some(led)
    }

    /// Archives the rest of the log, if a signal stops this node. Its last term was in `epoch`, and has archived up to `archived`.
    ///
    /// # Errors
    /// The repository may lack acknowledged writes, and no other node is known to archive them.
    pub(super) async fn archive_rest(
        &self,
        claiming: &mut Claiming<'_>,
        repository: &Repository,
        (epoch, mut archived): (Epoch, Lsn),
        stop: &CancellationToken,
    ) -> anyhow::Result<()> {
        let (terms, Some(&deadline)) = (&self.archive.terms, self.archive.deadline.get()) else { return Ok(()) };
        // The driver closes it when nothing more can be committed.
        let _ = timeout_at(deadline, self.store.committed().reached(Lsn::MAX)).await;
        let Some(led) = self.led_last() else { return Ok(()) };
        if !self.archive.ownership.must_archive(self.driver) {
            // A stop must not make a trial the successor, so this does not finish the wait.
            let fork = self.store.tree().timeline().map_or(Lsn::ZERO, |start| start.fork);
            anyhow::ensure!(
                !(claiming.is_about_to_take_over() && self.may_have_write_after(fork).await),
                "this node has stopped just before it took over {}, so its writes are not archived. Unless it is a trial, start it \
                 again with --take-over",
                repository.url()
            );
            return Ok(());
        }
        let deadline = match self.may_have_write_after(archived).await {
            true => deadline,
            false if epoch == led.epoch => return Ok(()),
            false => deadline.min(Instant::now() + IDLE_TIMEOUT),
        };
        let mut why = terms.status().last_error;
        let attempts = async {
            for _ in 0..ATTEMPTS {
                let mut source = self.source(repository, led.epoch);
                source.options.stop_timeout = Duration::MAX;
                match claiming.claim_last(&led).await {
                    Ok(None) => return true,
                    Ok(Some(permit)) => {
                        terms.end(self.service);
                        archived = archived.max(self.upload(source, permit, stop).await);
                        why = terms.status().last_error;
                    }
                    Err(error) => why = Some(error),
                }
                if !self.may_have_write_after(archived).await {
                    return true;
                }
                sleep(RETRY_PAUSE).await;
            }
            false
        };
        anyhow::ensure!(
            timeout_at(deadline, Box::pin(attempts)).await == Ok(true)
                || !self.may_have_write_after(archived.max(terms.archived().get())).await,
            "this node has stopped, but {} may lack acknowledged writes. Keep its data, which may be their only copy. \
             The reason: {}",
            repository.url(),
            why.as_deref().unwrap_or("the uploads have failed, or did not end in time")
        );
        Ok(())
    }

    /// Whether a client may have written a committed record after this one.
    async fn may_have_write_after(&self, lsn: Lsn) -> bool {
        let (log, committed) = (LogSource::new(Arc::clone(self.store.log())), self.store.committed().get());
        !matches!(spawn_blocking(move || find_record(&log, lsn, committed, is_client_write)).await, Ok(Ok(None)))
    }
}
