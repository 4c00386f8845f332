//! What this node may do with its repository. The task in `claim.rs` finds that out, and `succession.rs` says what it means after a
//! restore.

mod claim;
mod copy_timelines;
mod succession;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use mainstay_backup::ArchiveStatus;
use mainstay_backup::owner::Verdict;
use mainstay_backup::owner::succession::WaitReason;
use mainstay_backup::upload::archive::ArchiverState;
use mainstay_engine::TimelineId;
use mainstay_replication::core::Claim;
use mainstay_replication::driver::Driver;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::settings::BackupSettings;
use crate::host::Host;
pub(super) use claim::{ClaimTask, EpochPermission, UploadPermission};
pub(super) use copy_timelines::CopyTimelines;
use succession::DataOrigin;
pub(super) use succession::origin_of;
pub(crate) use succession::{leave_record, unstored_record};

/// How long a node that has seen no primary waits for the repository before it leads.
pub(crate) const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// The claim of a node that leads without knowing whether another cluster has taken over. An operator can then decide for it by force.
const UNANSWERED: Claim = Claim::Disputed;

/// What this node knows about its right to use its repository.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct OwnershipStatus {
    /// `None` until the repository has answered. A node without one is `Current`.
    verdict: Option<Verdict>,
    /// Why this node archives nothing, unless another cluster explains it.
    obstacle: Option<String>,
    /// Another cluster that continues the same data.
    other_cluster: Option<String>,
    /// Whether this node leads although the archive has writes that its log lacks.
    is_behind: bool,
    /// The timeline that this node had when an operator promoted it.
    decided_after: Option<TimelineId>,
    origin: DataOrigin,
}

impl OwnershipStatus {
    /// Whether the repository has given a definite verdict on this node.
    const fn is_decided(&self) -> bool {
        !matches!(self.verdict, None | Some(Verdict::Unreadable(_) | Verdict::Waiting(WaitReason::Answer)))
    }

    /// Whether clients should use this cluster, if that is known. A fenced one goes on until an operator decides.
    fn is_in_service(&self) -> Option<bool> {
        match self.verdict.as_ref().filter(|_| self.is_decided())? {
            Verdict::Behind(..) => None,
            Verdict::Foreign(_) | Verdict::Replaced(_) | Verdict::Waiting(_) => Some(false),
            _ => Some(true),
        }
    }

    fn reset(&mut self, verdict: Option<Verdict>) {
        *self = Self { verdict, decided_after: self.decided_after, origin: self.origin, ..Self::default() };
    }
}

fn unanswered(why: &str) -> String {
    format!(
        "{why}; nothing is archived, and it is not known whether the repository has newer writes or another cluster"
    )
}

/// Decides whether this node may lead, archive, and send clients to its cluster.
#[derive(Debug)]
pub struct Ownership {
    settings: Arc<BackupSettings>,
    /// Identifies this process in its fences. Copies of its directory must not have it.
    process: u128,
    /// The operator says that the cluster from which this node was restored is gone.
    takes_over: bool,
    status: watch::Sender<OwnershipStatus>,
    /// Whether the hook holds back the event of a new primary.
    hook_is_held: AtomicBool,
    /// Another cluster that continues the same data, as other nodes say it. Empty if there is none.
    other_peer: Mutex<String>,
}

impl Ownership {
    pub(super) fn new(settings: Arc<BackupSettings>, takes_over: bool, host: &Host) -> Self {
        let process = u128::from(host.env.rng.next_u64()) << 64 | u128::from(host.env.rng.next_u64());
        Self {
            settings,
            process,
            takes_over,
            status: Default::default(),
            hook_is_held: Default::default(),
            other_peer: Default::default(),
        }
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<OwnershipStatus> {
        self.status.subscribe()
    }

    /// Adds to the status of the archiver, if there is one, why this node archives nothing.
    pub(super) fn explain(&self, archiver: Option<ArchiveStatus>) -> ArchiveStatus {
        let OwnershipStatus { verdict, obstacle, .. } = self.status.borrow().clone();
        let status = archiver.unwrap_or_else(|| match verdict == Some(Verdict::Gone) && obstacle.is_some() {
            true => ArchiveStatus { state: ArchiverState::NoRepository, ..Default::default() },
            false => ArchiveStatus::default(),
        });
        ArchiveStatus { last_error: obstacle.or(status.last_error), ..status }
    }

    /// Notes that an operator is about to promote this node by force, while it has this timeline.
    pub(crate) fn expect_promotion(&self, timeline: TimelineId) {
        self.status.send_modify(|s| {
            // A repeated promotion must not take back the one that has begun this timeline.
            s.decided_after.get_or_insert(timeline);
            // If the promotion fails, the next comparison finds this again.
            if std::mem::take(&mut s.is_behind) {
                s.obstacle = None;
            }
        });
    }

    /// Keeps a node with data from leading until it has compared its log with the archive. Call this before the driver runs.
    /// `was_promoted`: an operator has made this node the primary just before this start.
    pub(crate) fn hold_back(&self, driver: &Arc<Driver>, was_promoted: bool) {
        self.status.send_modify(|s| s.origin = DataOrigin::Unknown);
        if was_promoted {
            self.status.send_modify(|s| s.decided_after = Some(TimelineId(0)));
        } else {
            driver.set_claim(Claim::Unchecked);
        }
    }

    pub(super) fn lead_without_repository(&self, driver: &Arc<Driver>) {
        self.status.send_modify(|s| s.reset(Some(Verdict::Current)));
        driver.set_claim(Claim::Undisputed);
    }

    /// Lets the node lead if the repository has not answered in time.
    pub(super) async fn lead_without_answer(&self, driver: &Arc<Driver>) {
        tokio::time::sleep(ANSWER_TIMEOUT).await;
        if self.status.borrow().verdict.is_none() {
            driver.set_claim(UNANSWERED);
            self.status.send_modify(|s| {
                s.obstacle = s.obstacle.take().or(Some(unanswered("cannot get an answer from the repository")))
            });
        }
    }

    /// Whether the archive has writes that the log of this primary lacks.
    #[must_use]
    pub fn is_ahead_of_log(&self) -> bool {
        self.status.borrow().is_behind
    }

    /// Another cluster that continues the same data, and what to do. Empty if there is none.
    #[must_use]
    pub fn other_cluster(&self) -> String {
        let found = self.status.borrow().other_cluster.clone();
        found.unwrap_or_else(|| self.other_peer.lock().clone())
    }

    /// Remembers what the node has learned about other clusters from the nodes at the addresses of its members.
    pub(crate) fn set_other_peer(&self, found: Option<String>) {
        *self.other_peer.lock() = found.unwrap_or_default();
    }
}
