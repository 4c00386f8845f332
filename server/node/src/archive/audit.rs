//! Checks regularly that a repository still has what a restore needs, and says what it has lost \[I13\].

use std::sync::Arc;
use std::time::Duration;

use mainstay_backup::timers::scaled;
use mainstay_backup::upkeep::audit::{AUDIT_INTERVAL, Audit, Auditor, Damage, SHORT_AUDIT_INTERVAL};
use mainstay_backup::upkeep::due::CHECK_INTERVAL;
use mainstay_backup::upload::archive::ArchiverState;
use mainstay_backup::{Error, RecordSource, Repository, WriterId};
use mainstay_engine::{CommitTs, Env, Lsn};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::Archive;
use super::test_restore::Tested;
use crate::events::{Kind, emit};

/// An audit that could not be completed is repeated after this fraction of the time for which audits have failed. So `status`
/// recovers soon after a short outage, and a long one costs few requests.
const RETRY_PART: u32 = 8;
/// Number of repaired objects that an event names.
const NAMED_MAX: usize = 5;

/// What the audits of a repository have found.
#[derive(Clone, Debug, Default)]
pub struct Checked {
    /// When the last one was completed.
    pub at: Option<CommitTs>,
    /// Why a later one was not.
    pub error: Option<String>,
    /// Why the newest write cannot be restored.
    pub damage: Option<Damage>,
    /// When the last loss was found, and what it was. It may be repaired.
    pub last_loss: Option<(CommitTs, String)>,
}

/// When the next audit is due, in monotonic time.
#[derive(Debug, Default)]
struct Schedule {
    next: Duration,
    failing_since: Option<Duration>,
}

/// The audits and test restores of one repository, while this node is the primary.
#[derive(Debug)]
pub(super) struct Audits {
    pub(super) repository: Repository,
    env: Env,
    auditor: tokio::sync::Mutex<Auditor>,
    checked: Mutex<Checked>,
    schedule: Mutex<Schedule>,
    pub(super) tested: Mutex<Option<Tested>>,
    /// Notified when damage is repaired.
    pub(super) repaired: Notify,
}

impl Audits {
    pub(super) fn new(
        repository: &Repository,
        env: &Env,
        writer: WriterId,
        log: Option<Arc<dyn RecordSource>>,
    ) -> Self {
        Self {
            repository: repository.clone(),
            env: env.clone(),
            auditor: Auditor::new(repository.clone(), writer, log).into(),
            checked: Mutex::default(),
            schedule: Mutex::default(),
            tested: Mutex::default(),
            repaired: Notify::new(),
        }
    }

    pub(super) fn checked(&self) -> Checked {
        self.checked.lock().clone()
    }

    pub(super) fn needs_base(&self) -> bool {
        self.checked.lock().damage.as_ref().is_some_and(|damage| damage.needs_base)
    }

    pub(super) fn is_due(&self) -> bool {
        self.env.clock.monotonic() >= self.schedule.lock().next
    }

    /// Checks that everything up to `archived` can be restored. Does nothing while it is not known where the archive ends.
    pub(super) async fn run(&self, archived: Lsn) {
        if archived == Lsn::ZERO {
            return;
        }
        let mut auditor = self.auditor.lock().await;
        let suspects = self.tested.lock().as_ref().map(Tested::suspects).unwrap_or_default();
        match auditor.run(archived, &suspects).await {
            Ok(audit) => self.report(audit),
            // The archiver says that, and another node is the primary.
            Err(Error::RepositoryGone(_) | Error::NewerEpoch { .. }) => {}
            Err(e) => self.checked.lock().error = Some(e.to_string()),
        }
        let (Checked { error, damage, .. }, now) = (self.checked(), self.env.clock.monotonic());
        let mut schedule = self.schedule.lock();
        schedule.failing_since = error.map(|_| schedule.failing_since.unwrap_or(now));
        schedule.next = now
            + match schedule.failing_since {
                Some(since) => scaled(SHORT_AUDIT_INTERVAL).min(now.saturating_sub(since) / RETRY_PART),
                None if damage.is_some() => scaled(SHORT_AUDIT_INTERVAL),
                None => scaled(AUDIT_INTERVAL),
            };
    }

    fn report(&self, Audit { repaired, damage }: Audit) {
        let (url, now) = (self.repository.url(), self.env.clock.wall());
        let mut checked = self.checked.lock();
        let mut losses = Vec::new();
        if !repaired.is_empty() {
            let named = repaired.iter().take(NAMED_MAX).map(String::as_str).collect::<Vec<_>>().join(", ");
            let more = if repaired.len() > NAMED_MAX { " and more" } else { "" };
            losses.push(format!("it had lost {named}{more}, which this node has written again"));
        }
        let what = |damage: &Option<Damage>| damage.as_ref().map(|damage| damage.what.clone());
        losses.extend(what(&damage).filter(|new| Some(new) != what(&checked.damage).as_ref()));
        if !losses.is_empty() {
            let text = losses.join("; ");
            emit(Kind::RepositoryDamaged, format!("repository {url}: {text}"));
            checked.last_loss = Some((now, text));
        }
        if damage.is_none() && (checked.damage.is_some() || !repaired.is_empty()) {
            emit(Kind::RepositoryRepaired, format!("the data is protected again: {url} can restore the newest write"));
            self.repaired.notify_one();
        }
        (checked.at, checked.error, checked.damage) = (Some(now), None, damage);
    }
}

impl Archive {
    pub(super) fn audits(&self) -> Option<Arc<Audits>> {
        Some(Arc::clone(&self.term()?.audits))
    }

    /// What the audits of the repository have found. `None` unless this node archives.
    #[must_use]
    pub fn checked(&self) -> Option<Checked> {
        Some(self.audits()?.checked())
    }

    /// Audits the repository now, if this node archives.
    pub(super) async fn audit(&self) {
        if let Some(audits) = self.audits() {
            audits.run(self.archived().get()).await;
        }
    }

    /// Audits the repository whenever that is due.
    pub(super) async fn audit_regularly(self, audits: Arc<Audits>) {
        let mut base = None;
        loop {
            let newest = self.bases().newest().map(|base| base.id);
            // Perhaps only `repo.json` has disappeared.
            let is_gone = self.status().is_some_and(|(_, s)| s.state == ArchiverState::NoRepository);
            if audits.is_due() || is_gone || newest != base {
                base = newest;
                audits.run(self.archived().get()).await;
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }
}
