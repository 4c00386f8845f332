//! Slows an import down to the quota of its user. The client retries only within its budget, which many batches at once
//! use up.

use std::time::Duration;

use mainstay_client::{Error, ErrorClass, Write};
use tokio::sync::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::data::bulk::{BulkWriter, BulkWritten};

/// Maximum time for which the first batch in the queue is sent again.
const PATIENCE: Duration = Duration::from_secs(600);
const PAUSE: Duration = Duration::from_millis(200);

/// Whether the quota has refused a write, which was therefore not executed.
pub(super) fn is_refused<T>(result: &Result<T, Error>) -> bool {
    result.as_ref().is_err_and(|e| e.code() == "QUOTA_EXCEEDED" && e.class() == ErrorClass::NotExecuted)
}

/// The batches that the quota has refused. They are sent again one at a time, before any new one.
#[derive(Default)]
pub(super) struct RetryQueue {
    turn: Mutex<()>,
    /// When canceled, refused batches are no longer retried.
    pub(super) stop: CancellationToken,
}

impl RetryQueue {
    /// Like [`BulkWriter::write`], but waits for the quota.
    pub(super) async fn write(&self, bulk: &BulkWriter, write: Write) -> Result<BulkWritten, Error> {
        self.send(|| bulk.write(write.clone())).await
    }

    /// Sends a request until the quota admits it.
    pub(super) async fn send<T, F: Future<Output = Result<T, Error>>>(
        &self,
        request: impl Fn() -> F,
    ) -> Result<T, Error> {
        drop(self.turn.lock().await);
        let mut result = request().await;
        if !is_refused(&result) {
            return result;
        }
        let _turn = self.turn.lock().await;
        let end = Instant::now() + PATIENCE;
        while !self.stop.is_cancelled() {
            result = request().await;
            if !is_refused(&result) || Instant::now() >= end {
                break;
            }
            tokio::time::sleep(PAUSE).await;
        }
        result
    }
}
