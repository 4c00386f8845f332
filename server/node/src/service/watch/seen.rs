//! Checks that a watch resumes in the history that it has followed.
//!
//! After all disks were rolled back, the cluster uses the same LSNs and epochs for other writes. Only the hash tells them apart \[I14\].

use std::time::Duration;

use bytes::Bytes;
use mainstay_engine::{Chain, Lsn, Position};
use mainstay_tasks::block_in_place;

use crate::service::{Code, Failure, RetryClass, RoleChecks, Service};

/// Maximum time to wait for a replica that is behind a watch.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// A committed record at or after the last change that a watch has sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SeenRecord {
    lsn: Lsn,
    chain: Chain,
}

impl From<Position> for SeenRecord {
    fn from(position: Position) -> Self {
        Self { lsn: position.lsn, chain: position.chain }
    }
}

impl SeenRecord {
    /// Returns the bytes that a client sends back. All releases must understand them.
    #[must_use]
    pub fn encode(self) -> Bytes {
        [&self.lsn.0.to_le_bytes()[..], &self.chain.0].concat().into()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (lsn, chain) = bytes.split_first_chunk()?;
        Some(Self { lsn: Lsn(u64::from_le_bytes(*lsn)), chain: Chain(chain.try_into().ok()?) })
    }
}

impl Service {
    /// Checks that this node has the record that `seen` encodes. An empty one belongs to a new watch.
    ///
    /// # Errors
    /// `LogGone` if the cluster has lost or released it, or `NotReady` if this replica cannot tell yet.
    pub async fn check_seen(&self, seen: &[u8]) -> Result<(), Failure> {
        if seen.is_empty() {
            return Ok(());
        }
        let malformed = || Failure::bad("the history of a watch is malformed; pass it as it was received");
        let SeenRecord { lsn, chain } = SeenRecord::decode(seen).ok_or_else(malformed)?;
        let store = self.driver.require_store()?;
        // A primary has all committed records. A replica may lack some, or have others that will be truncated.
        if self.driver.require_primary().is_err()
            && tokio::time::timeout(CATCH_UP_TIMEOUT, self.until_applied(lsn)).await.is_err()
        {
            let text = format!("this node has not reached LSN {lsn}, which the watch has seen; try again");
            return Err(Failure::not_ready(text));
        }
        if block_in_place(|| store.log().position_at(lsn))?.is_some_and(|found| found.chain == chain) {
            return Ok(());
        }
        let text = format!(
            "the cluster has lost the write at LSN {lsn}, which the watch has passed: it was undone by a restore or a forced \
             failover, or the disks were rolled back; read the data again"
        );
        Err(Failure::new(Code::LogGone, RetryClass::NeverRetry, text))
    }
}
