//! Keeps data that has users closed on a node that does not check them.
//!
//! Without TLS, a node trusts every caller by default. Its data may come from a cluster that did not, as after a restore. Only
//! an explicit `access.users=false` opens such data.

use std::time::Duration;

use mainstay_engine::Lsn;
use mainstay_tasks::blocking;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::users::has_users;
use super::{AccessGate, Action};
use crate::service::{AppliedView, Code, Failure, RetryClass};

/// Minimum time between two searches for users. They can arrive with any record.
const INTERVAL: Duration = Duration::from_millis(200);
/// Maximum time that a request waits for the first search.
const FIRST_SEARCH_TIMEOUT: Duration = Duration::from_secs(5);

const WAYS_OUT: &str = "Restart it with --tls-cert, or with access.users=true and access.admin_token_file. To let everybody read and \
                        change all keys, restart it with --set access.users=false";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Users {
    Unknown,
    Absent,
    Present,
}

/// Whether the data has users. Only a node that trusts its callers by default has one.
#[derive(Debug)]
pub(super) struct UserPresence(watch::Sender<Users>);

impl UserPresence {
    pub(super) fn new() -> Self {
        Self(watch::Sender::new(Users::Unknown))
    }

    fn is(&self, users: Users) -> bool {
        *self.0.borrow() == users
    }
}

impl AccessGate {
    /// Searches the data for users whenever it has changed, until the future is dropped.
    pub async fn follow_users(&self) {
        let Some(UserPresence(presence)) = &self.0.presence else { return };
        let mut next = Lsn::ZERO;
        while let Some(AppliedView { view, applied }) = self.0.accounts.service().applied_view(next).await {
            // A failed read does not take back what is known.
            if let Ok(found) = blocking(move || has_users(&view)).await {
                let before = presence.send_replace(if found { Users::Present } else { Users::Absent });
                if found && before != Users::Present {
                    tracing::error!("{}", closed().message);
                }
                next = applied.next();
            }
            sleep(INTERVAL).await;
        }
    }

    /// Waits a moment if this node has just opened its data, and an action depends on whether that has users.
    pub async fn until_users_are_known(&self, action: Action) {
        if let Some(presence) = self.undecided_for(action) {
            let mut users = presence.0.subscribe();
            let _ = timeout(FIRST_SEARCH_TIMEOUT, users.wait_for(|users| *users != Users::Unknown)).await;
        }
    }

    /// Fails if the data has users, and this node trusts its callers only by default.
    ///
    /// # Errors
    /// `Refused`, with the settings that end this.
    pub fn check_open(&self) -> Result<(), Failure> {
        match &self.0.presence {
            Some(presence) if presence.is(Users::Present) => Err(closed()),
            _ => Ok(()),
        }
    }

    /// Fails for an action on keys while the data may have users. An operator can still look at the node, and repair it.
    pub(super) fn check_known(&self, action: Action) -> Result<(), Failure> {
        match self.undecided_for(action) {
            Some(_) => Err(Failure::not_ready("this node could not read yet whether its data has users")),
            None => Ok(()),
        }
    }

    fn undecided_for(&self, action: Action) -> Option<&UserPresence> {
        let uses_keys = matches!(action, Action::Read | Action::Write | Action::Follow);
        self.0
            .presence
            .as_ref()
            .filter(|presence| uses_keys && presence.is(Users::Unknown) && self.0.accounts.are_known())
    }

    /// Fails if a new user would close this node.
    ///
    /// # Errors
    /// `Refused`, with the settings that allow users.
    pub fn check_allows_users(&self) -> Result<(), Failure> {
        if self.0.presence.is_none() {
            return Ok(());
        }
        let text = "this node does not check users, so a user would protect nothing. Restart all nodes with --tls-cert, or with \
                    access.users=true and access.admin_token_file. To create users before that, restart them with --set \
                    access.users=false";
        Err(Failure::new(Code::Refused, RetryClass::NeverRetry, text))
    }
}

fn closed() -> Failure {
    let text = format!("this node serves nobody, because its data has users, and it does not check them. {WAYS_OUT}");
    Failure::new(Code::Refused, RetryClass::NeverRetry, text)
}
