//! Notices that a node is cut off from its cluster. Its watches would otherwise look as if nobody wrote.
//!
//! The role does not show that: a replica names its last primary until there is another one.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::service::{Failure, Service};

/// Age of its data from which a node may be cut off. An ordinary failover takes less.
const AGE_MAX: Duration = Duration::from_secs(2);
/// Time between two checks while the data is current, and while it is old.
const CURRENT_INTERVAL: Duration = Duration::from_millis(500);
const OLD_INTERVAL: Duration = Duration::from_millis(50);

impl Service {
    /// Checks that the data of this node is current, or that the node applies a record within `patience`, as one that only lags does.
    ///
    /// # Errors
    /// `NotReady` if the node has lost its primary or its majority.
    pub async fn check_contact(&self, patience: Duration) -> Result<(), Failure> {
        let end = Instant::now() + patience;
        let applied = self.applied();
        while self.data_age().is_none_or(|age| age >= AGE_MAX) && self.applied() == applied {
            if Instant::now() >= end {
                let text =
                    "this node is not in contact with a working primary, so it may lack changes; watch at another node";
                return Err(Failure::not_ready(text));
            }
            sleep(OLD_INTERVAL).await;
        }
        Ok(())
    }

    /// Waits until [`Self::check_contact`] fails, and returns that failure.
    pub async fn until_cut_off(self, patience: Duration) -> Failure {
        loop {
            sleep(CURRENT_INTERVAL).await;
            if let Err(failure) = self.check_contact(patience).await {
                return failure;
            }
        }
    }
}
