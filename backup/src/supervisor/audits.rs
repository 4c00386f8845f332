//! Checks regularly that a repository still has what a restore needs, and says what it has lost \[I13\].

use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::{ClusterId, CommitTs, Lsn};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::catalog::owners::BaseRef;
use crate::error::Error;
use crate::evidence::speed::RestoreSize;
use crate::owner::log_source::RecordSource;
use crate::repository::Repository;
use crate::repository::wal_object::WriterId;
use crate::timers::scaled;
use crate::upkeep::audit::{AUDIT_INTERVAL, AuditResult, Auditor, RepositoryDamage, SHORT_AUDIT_INTERVAL};

/// An audit that could not be completed is repeated after this fraction of the time for which audits have failed. So `status`
/// recovers soon after a short outage, and a long one costs few requests.
const RETRY_DIVISOR: u32 = 8;
/// Number of repaired objects that an event names.
const NAMED_MAX: usize = 5;

/// A loss that a repository check has found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FoundLoss {
    /// When it was found.
    pub at: CommitTs,
    /// What was lost.
    pub what: String,
}

/// What the audits of a repository have found.
#[derive(Clone, Debug, Default)]
pub struct AuditStatus {
    /// When the last audit was completed.
    pub at: Option<CommitTs>,
    /// Why the latest attempt at an audit failed, if it did.
    pub error: Option<String>,
    /// Why the newest write cannot be restored.
    pub damage: Option<RepositoryDamage>,
    /// When the last loss was found, and what it was. It may be repaired.
    pub last_loss: Option<FoundLoss>,
    /// When the repository was last known to be intact.
    pub intact_at: Option<CommitTs>,
    /// The times of the last loss.
    pub loss_times: Option<LossTimes>,
    /// What a restore had to fetch at the last audit.
    pub size: Option<RestoreSize>,
    /// A warning that the key of this process no longer opens the repository.
    pub old_key: Option<String>,
}

/// When a repository had lost something.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LossTimes {
    /// When the repository was last known to be intact before the loss.
    pub intact: CommitTs,
    /// When an audit found the loss.
    pub found: CommitTs,
    /// When an audit first found the loss repaired, or else the last audit. It is `found` if that audit repaired it.
    pub until: CommitTs,
}

/// When the next audit is due, in monotonic time.
#[derive(Debug, Default)]
struct Schedule {
    next: Duration,
    /// When to look for new reports of damage.
    next_look: Duration,
    failing_since: Option<Duration>,
}

/// What an audit has to tell the operator.
#[derive(Clone, Debug)]
pub enum AuditEvent {
    /// The repository has lost something.
    Damaged(String),
    /// The repository can restore the newest write again.
    Repaired(String),
}

/// Receives the events of audits.
pub trait AuditListener: std::fmt::Debug + Send + Sync {
    /// Reports an event to the operator. This must not block.
    fn on_event(&self, news: AuditEvent);
}

/// Schedules and runs the audits of one repository, and keeps their status.
#[derive(Debug)]
pub struct AuditScheduler {
    /// The audited repository.
    pub repository: Repository,
    cluster: ClusterId,
    listener: Arc<dyn AuditListener>,
    auditor: tokio::sync::Mutex<Auditor>,
    status: Mutex<AuditStatus>,
    schedule: Mutex<Schedule>,
    /// The newest base backup that is known.
    pub(super) base: Mutex<Option<BaseRef>>,
    /// Notified when damage is repaired.
    pub repaired: Notify,
}

impl AuditScheduler {
    /// Creates a scheduler. Without a `log`, lost records cannot be written again.
    #[must_use]
    pub fn new(
        repository: &Repository,
        writer: WriterId,
        log: Option<Arc<dyn RecordSource>>,
        listener: Arc<dyn AuditListener>,
    ) -> Self {
        Self {
            repository: repository.clone(),
            cluster: writer.cluster,
            listener,
            auditor: Auditor::new(repository.clone(), writer, log).into(),
            status: Mutex::default(),
            schedule: Mutex::default(),
            base: Mutex::default(),
            repaired: Notify::new(),
        }
    }

    /// Returns what the audits have found.
    #[must_use]
    pub fn status(&self) -> AuditStatus {
        self.status.lock().clone()
    }

    /// Whether there is damage that a new base backup would repair.
    #[must_use]
    pub fn needs_base(&self) -> bool {
        self.status.lock().damage.as_ref().is_some_and(|damage| damage.needs_base)
    }

    /// Whether it is time for the next audit, or a reader has reported damage since the last one.
    pub async fn is_due(&self) -> bool {
        let now = self.repository.env().clock.monotonic();
        {
            let mut schedule = self.schedule.lock();
            if now >= schedule.next || now < schedule.next_look {
                return now >= schedule.next;
            }
            schedule.next_look = now + scaled(SHORT_AUDIT_INTERVAL);
        }
        // The archiver reports a repository that does not answer.
        self.auditor.lock().await.has_new_reports().await.unwrap_or(false)
    }

    /// Lets the next call of [`Self::is_due`] look for reports, because a read of this node has failed.
    pub fn expect_reports(&self) {
        self.schedule.lock().next_look = Duration::ZERO;
    }

    /// Notes when an earlier owner has last found the repository intact.
    pub(super) fn inherit(&self, intact_at: Option<CommitTs>) {
        self.status.lock().intact_at = intact_at;
    }

    /// Lets the first audit wait for this time.
    pub(super) fn defer(&self, time: Duration) {
        let now = self.repository.env().clock.monotonic();
        let mut schedule = self.schedule.lock();
        schedule.next = now + time;
        schedule.next_look = now + scaled(SHORT_AUDIT_INTERVAL);
    }

    /// Checks that everything up to `archived` can be restored. Does nothing while it is not known where the archive ends.
    pub async fn run(&self, archived: Lsn) {
        if archived == Lsn::ZERO {
            return;
        }
        let mut auditor = self.auditor.lock().await;
        self.base.lock().iter().for_each(|base| auditor.begin_at(*base));
        let began = self.repository.env().clock.wall();
        // The audit reports any other error of the keys.
        if let Ok(warning) = self.repository.key_warning(self.cluster).await {
            self.status.lock().old_key = warning;
        }
        match auditor.run(archived).await {
            Ok(audit) => self.report(audit, began),
            // The archiver says that, and another node is the primary.
            Err(Error::RepositoryGone(_) | Error::NewerEpoch { .. }) => {}
            Err(e) => self.status.lock().error = Some(e.to_string()),
        }
        let AuditStatus { error, damage, .. } = self.status();
        let now = self.repository.env().clock.monotonic();
        let mut schedule = self.schedule.lock();
        schedule.failing_since = error.map(|_| schedule.failing_since.unwrap_or(now));
        schedule.next_look = now + scaled(SHORT_AUDIT_INTERVAL);
        schedule.next = now
            + match schedule.failing_since {
                Some(since) => scaled(SHORT_AUDIT_INTERVAL).min(now.saturating_sub(since) / RETRY_DIVISOR),
                None if damage.is_some() => scaled(SHORT_AUDIT_INTERVAL),
                None => scaled(AUDIT_INTERVAL),
            };
    }

    fn report(&self, AuditResult { repaired, damage, size }: AuditResult, began: CommitTs) {
        let url = self.repository.url();
        let now = self.repository.env().clock.wall();
        let mut checked = self.status.lock();
        let mut losses = Vec::new();
        if !repaired.is_empty() {
            let named = repaired.iter().take(NAMED_MAX).map(String::as_str).collect::<Vec<_>>().join(", ");
            let more = if repaired.len() > NAMED_MAX { " and more" } else { "" };
            losses.push(format!("it had lost {named}{more}, which this node has written again"));
        }
        let what = |damage: &Option<RepositoryDamage>| damage.as_ref().map(|damage| damage.what.clone());
        losses.extend(what(&damage).filter(|new| Some(new) != what(&checked.damage).as_ref()));
        if !losses.is_empty() {
            let text = losses.join("; ");
            self.listener.on_event(AuditEvent::Damaged(format!("repository {url}: {text}")));
            checked.last_loss = Some(FoundLoss { at: now, what: text });
        }
        if damage.is_none() && (checked.damage.is_some() || !repaired.is_empty()) {
            self.listener.on_event(AuditEvent::Repaired(format!(
                "the data is protected again: {url} can restore the newest write"
            )));
            self.repaired.notify_one();
        }
        if checked.damage.is_some() {
            checked.loss_times.iter_mut().for_each(|times| times.until = now);
        } else if damage.is_some() || !repaired.is_empty() {
            checked.loss_times = Some(LossTimes { intact: checked.intact_at.unwrap_or(began), found: now, until: now });
        }
        if damage.is_none() {
            checked.intact_at = Some(began);
        }
        checked.size = size;
        checked.at = Some(now);
        checked.error = None;
        checked.damage = damage;
    }
}
