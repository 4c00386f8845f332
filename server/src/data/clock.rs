//! The time of the cluster, by which all commands judge expiry. The clock of this machine can differ from it by any amount, so it
//! only measures how long ago the cluster has answered.

use std::time::Duration;

use mainstay_client::Client;
use mainstay_node::codes::Exit;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::failure::Hint;

/// Maximum age of a reading. An operator can step the clock of the cluster, or slow it by a tenth.
const READING_AGE_MAX: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug)]
struct Reading {
    time_us: u64,
    /// When the response arrived. Counting from here errs toward an earlier time, so no key expires too soon.
    received: Instant,
}

/// Asks the primary for its time when that is first needed, and again when the answer is old.
#[derive(Debug)]
pub(super) struct ClusterClock {
    client: Client,
    last: Mutex<Option<Reading>>,
}

impl ClusterClock {
    pub(super) fn new(client: Client) -> Self {
        Self { client, last: Mutex::default() }
    }

    /// Returns the time in microseconds since the Unix epoch, if that needs no request.
    pub(super) fn known_us(&self) -> Option<u64> {
        let reading = (*self.last.lock())?;
        let age = reading.received.elapsed();
        (age <= READING_AGE_MAX).then(|| reading.time_us.saturating_add(age.as_micros() as u64))
    }

    /// Returns the time in microseconds since the Unix epoch. Without an expiry to judge, returns 0 and sends no request.
    pub(super) async fn now_us_if(&self, has_expiry: bool) -> anyhow::Result<u64> {
        if !has_expiry {
            return Ok(0);
        }
        if let Some(time_us) = self.known_us() {
            return Ok(time_us);
        }
        self.accept(self.client.cluster_time_us().await?)
    }

    /// Keeps the answer that [`Client::cluster_time_us`] has just returned, and returns its time.
    pub(super) fn accept(&self, answer: Option<u64>) -> anyhow::Result<u64> {
        let time_us = answer.ok_or_else(|| Hint {
            what: "a key has an expiry, but the release of the primary does not report the time of the cluster"
                .to_owned(),
            next: "upgrade the primary, or run this command with the `mainstay` of its release".to_owned(),
            exit: Exit::Failed,
        })?;
        *self.last.lock() = Some(Reading { time_us, received: Instant::now() });
        Ok(time_us)
    }
}
