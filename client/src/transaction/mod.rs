//! Serializable transactions: a function reads at one LSN, and its writes are committed if nothing that it has read has changed.
//!
//! This file runs the function and commits. `handle` has what the function calls, `view` its reads, and `scan` its scans.
//! The function must never run again if its commit may have been executed.
//!
//! A *run* is one execution of the function, with its commit. An *attempt*, as in the rest of this crate, sends one request to one node.

mod conflict;
mod handle;
mod scan;
mod view;

use std::time::Duration;

use tokio::time::Instant;

use crate::client::Client;
use crate::error::{Error, ErrorClass, Result};
use crate::fallback::CLUSTER_CHANGED;
use crate::nodes::CALL_TIME_MIN;
use crate::retry::random_part;
use crate::write::Written;
use conflict::Conflicts;
pub use handle::Transaction;
use handle::{Commit, TransactionRun};
pub(crate) use view::ClusterTimeline;

/// Lower and upper bound for the duration of a run, which can also include a failover. The pause after a conflict
/// is a multiple of that duration.
const RUN_TIME_MIN: Duration = Duration::from_millis(1);
const RUN_TIME_MAX: Duration = Duration::from_millis(50);
/// Maximum pause after a conflict, in durations of a run. About this many transactions can take turns with few
/// conflicts.
const PAUSE_RUNS_MAX: u32 = 128;
/// Maximum time that is reserved for another run. A commit that times out would have an unknown outcome.
const RESERVE_MAX: Duration = Duration::from_secs(1);

/// How a run of a transaction has ended, unless it has failed.
enum RunEnd<T> {
    Done(T, Option<Written>),
    /// Nothing was written, and another run can succeed. The text says what has changed.
    Conflict(String),
}

impl Client {
    /// Runs a function that reads and writes keys, as if no other write came in between. Its writes are committed together if it
    /// returns `Ok`, and not at all if it fails.
    ///
    /// If a key or a range that it has read changes before the commit, **the function runs again** after a random pause. So it
    /// should have no other effects. The [timeout](crate::Builder::timeout) of the client covers all runs.
    ///
    /// ```no_run
    /// # async fn example(client: mainstay_client::Client) -> Result<(), mainstay_client::Error> {
    /// use futures::TryStreamExt;
    /// use mainstay_client::{Error, Scan};
    ///
    /// let job = client.transaction(async |tx| {
    ///     let Some(job) = tx.scan(Scan::prefix("queue/")).try_next().await? else { return Ok(None) };
    ///     tx.delete(job.key.clone());
    ///     tx.put("running", job.value.clone());
    ///     Ok::<_, Error>(Some(job))
    /// }).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Those of the function, and of [`Client::write`]. `TIMEOUT` with the class [`ErrorClass::NotExecuted`] if each run had a
    /// conflict; its message names the key or the range of the last one. Only after [`ErrorClass::Indeterminate`] may the writes of the last run have been committed.
    // Not `AsyncFnMut`: the compiler cannot prove that its future is `Send` if the function borrows anything.
    pub async fn transaction<T, E, F>(&self, function: impl FnMut(Transaction) -> F) -> std::result::Result<T, E>
    where
        E: From<Error>,
        F: Future<Output = std::result::Result<T, E>>,
    {
        let (value, _written) = self.transaction_written(function).await?;
        Ok(value)
    }

    /// Runs a transaction like [`Client::transaction`], and also returns the acknowledgement of the commit, or `None`
    /// if there were no writes.
    ///
    /// # Errors
    /// The same as [`Client::transaction`].
    pub async fn transaction_written<T, E, F>(
        &self,
        mut function: impl FnMut(Transaction) -> F,
    ) -> std::result::Result<(T, Option<Written>), E>
    where
        E: From<Error>,
        F: Future<Output = std::result::Result<T, E>>,
    {
        let end = self.end();
        let mut conflicts = Conflicts::default();
        loop {
            let began = Instant::now();
            let tx = Transaction::new(self.clone(), end, conflicts.clone());
            let result = function(tx.clone()).await;
            let conflict = match tx.finish() {
                // The function may have wrapped this error, or ignored it.
                Err(lost_view) => lost_view.to_string(),
                Ok(run) => match tx.commit(result?, run).await? {
                    RunEnd::Done(value, written) => return Ok((value, written)),
                    RunEnd::Conflict(conflict) => conflict,
                },
            };
            conflicts.add(&conflict);
            let left = end.saturating_duration_since(Instant::now());
            let Some(pause) = pause_after(conflicts.count, began.elapsed(), left) else {
                return Err(conflicts.timed_out().into());
            };
            self.counters().retries.add();
            tokio::time::sleep(pause.mul_f64(random_part())).await;
        }
    }
}

impl Transaction {
    /// Fails if it is too late to send a request. Its timeout would count against the node, and make the outcome of a commit unknown.
    fn check_time(&self) -> Result<()> {
        if Instant::now() + CALL_TIME_MIN < self.end { Ok(()) } else { Err(self.conflicts.timed_out()) }
    }

    async fn commit<T>(&self, value: T, run: TransactionRun) -> Result<RunEnd<T>> {
        let Some(Commit { write, reads }) = run.into_commit() else { return Ok(RunEnd::Done(value, None)) };
        self.check_time()?;
        let read_conditions = write.request.conditions[..reads].to_vec();
        let error = match self.client.write_until(write, self.end).await {
            Ok((written, _)) => return Ok(RunEnd::Done(value, Some(written))),
            // The client has retried the commit as far as it may. If the outcome is unknown, another run could apply the writes twice.
            Err(error) if error.class() != ErrorClass::NeverRetry => return Err(self.conflicts.explain(error)),
            Err(error) => error,
        };
        match error.code() {
            // The function has added this condition itself, so the failure is no conflict. It numbers its own conditions from 0.
            "CONDITION_FAILED" if error.current().is_some_and(|current| current.condition >= reads) => {
                Err(error.without_first_conditions(reads))
            }
            "CONDITION_FAILED" | CLUSTER_CHANGED => {
                let read = error.current().and_then(|current| read_conditions.get(current.condition));
                Ok(RunEnd::Conflict(read.map_or_else(|| error.to_string(), conflict::changed)))
            }
            _ => Err(error),
        }
    }
}

/// Returns the longest pause after this many runs, of which the last one has taken `took`. Returns `None` if it is too late for another.
fn pause_after(runs: u32, took: Duration, left: Duration) -> Option<Duration> {
    let spare = left.checked_sub(CALL_TIME_MIN + (took * 2).min(RESERVE_MAX))?;
    let multiple = 4_u32.saturating_pow(runs).min(PAUSE_RUNS_MAX);
    Some((took.clamp(RUN_TIME_MIN, RUN_TIME_MAX) * multiple).min(spare / 4))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_with_the_runs_and_leave_time_for_the_next_one() {
        let ms = Duration::from_millis;
        let pauses = [1, 2, 3, 4, 99].map(|runs| pause_after(runs, ms(5), ms(30_000)));
        assert_eq!(pauses, [20, 80, 320, 640, 640].map(|pause| Some(ms(pause))));
        assert_eq!(pause_after(1, ms(20_000), ms(10_000)), Some(ms(200)), "after a failover");
        assert_eq!(pause_after(9, ms(5), ms(120)), Some(ms(25)));
        assert_eq!(pause_after(1, ms(100), ms(200)), None);
    }
}
