//! The task that lists the timelines of the copy, on every node with data. A cluster that was restored from the copy may write only
//! there.

use std::time::Duration;

use mainstay_backup::Repository;
use mainstay_backup::timers::scaled;
use mainstay_engine::TimelineId;
use tokio::sync::watch;
use tokio::time::sleep;

/// Time between two listings of the timelines of the copy.
const TIMELINES_INTERVAL: Duration = Duration::from_secs(300);
const TIMELINES_RETRY_PAUSE: Duration = Duration::from_secs(30);
/// Maximum time that a starting node waits for the copy.
pub(super) const COPY_TIMEOUT: Duration = Duration::from_secs(3);

pub(in crate::archive) struct CopyTimelines {
    copy: Option<Repository>,
    /// The timelines, oldest first. `None` until the first listing has ended.
    listed: watch::Sender<Option<Vec<TimelineId>>>,
}

impl CopyTimelines {
    pub(in crate::archive) fn new(copy: Option<Repository>) -> Self {
        Self { copy, listed: watch::Sender::default() }
    }

    pub(super) const fn repository(&self) -> Option<&Repository> {
        self.copy.as_ref()
    }

    /// Whether the copy has timelines, but not `own`.
    pub(super) fn has_only_others(&self, own: TimelineId) -> bool {
        self.listed.borrow().as_ref().is_some_and(|all| !all.is_empty() && !all.contains(&own))
    }

    /// Lists the timelines of the copy periodically, until the future is dropped.
    pub(in crate::archive) async fn repeat(&self) {
        let listed = &self.listed;
        let Some(copy) = &self.copy else {
            listed.send_replace(Some(Vec::new()));
            return;
        };
        let give_up = async {
            sleep(COPY_TIMEOUT).await;
            listed.send_modify(|timelines| _ = timelines.get_or_insert_default());
        };
        let listing = async {
            loop {
                let timelines = copy.timelines_by_age().await;
                let pause = scaled(if timelines.is_ok() { TIMELINES_INTERVAL } else { TIMELINES_RETRY_PAUSE });
                listed.send_modify(|known| *known = timelines.ok().or(known.take()).or(Some(Vec::new())));
                sleep(pause).await;
            }
        };
        tokio::join!(give_up, listing);
    }

    pub(super) async fn until_listed(&self) {
        let _ = self.listed.subscribe().wait_for(Option::is_some).await;
    }

    /// Returns the newest timeline of the copy, if it began after `own`.
    pub(super) fn newer_than(&self, own: TimelineId) -> Option<TimelineId> {
        let timelines = self.listed.borrow();
        timelines.as_ref().filter(|all| all.contains(&own))?.last().copied().filter(|last| *last != own)
    }
}
