//! Checks that a watch resumes in the history that it has followed.
//!
//! After all disks were rolled back, the cluster uses the same LSNs and epochs for other writes. Only the hash tells them apart \[I14\].

use std::time::Duration;

use bytes::Bytes;
use mainstay_engine::{Chain, Lsn, Position, TimelineId};
use mainstay_tasks::block_in_place;

use crate::service::{Code, Failure, ReadOptions, RetryClass, RoleChecks, Service};

/// Maximum time to wait for a replica that is behind a watch.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// How far a client has followed the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchPosition {
    /// The timeline of the node that has sent the last change, if the client knows it.
    pub timeline: Option<TimelineId>,
    /// The client has all changes up to this LSN.
    pub lsn: Lsn,
    /// An encoded [`SeenRecord`], or nothing.
    pub seen: Vec<u8>,
}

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
        self.catch_up_with(lsn).await?;
        if block_in_place(|| store.log().position_at(lsn))?.is_some_and(|found| found.chain == chain) {
            return Ok(());
        }
        let text = format!(
            "the cluster has lost the write at LSN {lsn}, which the watch has passed: it was undone by a restore or a forced \
             failover, or the disks were rolled back; read the data again"
        );
        Err(Failure::new(Code::LogGone, RetryClass::NeverRetry, text))
    }

    /// Checks that a watch from this position on misses no change, as far as the position allows that.
    ///
    /// # Errors
    /// Those of [`Self::check_seen`]. `LogGone` also if the log has never reached the position.
    pub async fn check_position(&self, position: &WatchPosition) -> Result<(), Failure> {
        let WatchPosition { timeline, lsn, seen } = position;
        let store = self.driver.require_store()?;
        let gone = |text: &str| Err(Failure::new(Code::LogGone, RetryClass::NeverRetry, text));
        // Only a hash can show that another timeline has the same past.
        if seen.is_empty() && timeline.is_some_and(|timeline| timeline != store.identity().timeline) {
            return gone("the watch has followed another timeline; read the data again");
        }
        self.check_seen(seen).await?;
        self.catch_up_with(*lsn).await?;
        if *lsn > store.appended().get() {
            return gone(&format!(
                "the log has not reached LSN {lsn}, so that LSN belongs to other data; read the data again"
            ));
        }
        Ok(())
    }

    /// Waits until this node has applied an LSN, or has proved that it has all committed records.
    async fn catch_up_with(&self, lsn: Lsn) -> Result<(), Failure> {
        if lsn <= self.applied() {
            return Ok(());
        }
        // A primary that was frozen may not know yet that another one has committed this LSN. A fresh read finds that out.
        if self.driver.require_primary().is_ok() {
            return self.system_view(ReadOptions::default()).await.map(drop);
        }
        // A replica may lack the record, or have another one that will be truncated.
        let behind =
            |_| Failure::not_ready(format!("this node has not reached LSN {lsn}, which the watch has seen; try again"));
        tokio::time::timeout(CATCH_UP_TIMEOUT, self.until_applied(lsn)).await.map_err(behind)
    }
}
