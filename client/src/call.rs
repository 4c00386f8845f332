//! The retry loop of all calls to the primary.
//!
//! The loop may send any call again. This is safe for writes because they carry a session.
//!
//! Waits that most calls do not need are boxed. That keeps the future of a call small, and so cheap to create and to move.

use std::pin::pin;
use std::time::Duration;

use tokio::time::Instant;

use crate::attempt::{Attempt, answer};
use crate::breaker::CallHealth;
use crate::client::Client;
use crate::cluster::{PrimaryRank, WRONG_CLUSTER};
use crate::error::{Error, ErrorClass, Result};
use crate::nodes::{Answered, CALL_TIME_MIN, CallKind, CallPermit, QueueSlot};
use crate::route::{KnownPrimary, SILENCE};

/// A refused change is not sent again with less time than this. Most refusals last until the timeout, and a short stall during
/// the last attempt would replace their reason with "unknown".
const REFUSED_MARGIN: Duration = Duration::from_millis(500);

struct Attempts<'a> {
    client: &'a Client,
    kind: CallKind,
    /// When the call times out.
    end: Instant,
    queue: QueueSlot<'a>,
    count: u32,
    /// Number of attempts whose outcome is unknown.
    unanswered: u32,
    /// The error of the last attempt.
    failed: Option<Error>,
    /// Whether the next attempt takes from the retry budget.
    needs_budget: bool,
    /// The rank of the newest primary, and the number and the longest duration of the attempts there.
    rank: PrimaryRank,
    here: u32,
    longest: Duration,
}

/// Where the next attempt goes, and the permission to send it.
struct NextAttempt {
    primary: KnownPrimary,
    permit: CallPermit,
}

impl Attempts<'_> {
    /// Returns the final error of the call if its last attempt fails with `error`.
    fn last(&self, error: Error) -> Error {
        error.after(self.failed.as_ref())
    }

    /// Waits until the next attempt may be sent.
    async fn ready(&mut self) -> Result<NextAttempt> {
        let route = self.client.route();
        let nodes = self.client.nodes();
        loop {
            let primary = match route.known() {
                Some(known) => known,
                None => Box::pin(self.find_primary()).await?,
            };
            if primary.is_relay {
                route.try_direct();
            }
            if primary.rank > self.rank {
                self.rank = primary.rank;
                self.here = 0;
                self.longest = Duration::ZERO;
            }
            if self.here > 0 {
                Box::pin(self.pause()).await?;
            }
            let permit = tokio::select! {
                biased;
                permit = nodes.enter(&primary.addr, self.kind, primary.rank, self.end, &mut self.queue) => permit,
                () = async { Box::pin(route.superseded(primary.rank)).await } => continue,
            };
            self.queue.leave();
            let permit = permit.map_err(|e| self.last(e))?;
            route.refresh_members(&primary.addr, permit.at);
            return Ok(NextAttempt { primary, permit });
        }
    }

    async fn find_primary(&mut self) -> Result<KnownPrimary> {
        let route = self.client.route();
        self.queue.join().map_err(|e| self.last(e))?;
        let found = tokio::select! {
            biased;
            found = tokio::time::timeout_at(self.end, route.primary(0)) => found.ok(),
            // Each question is an attempt to reach the cluster.
            () = route.unreachable(self.client.retry().attempts.max(1) - self.count) => None,
        };
        found.ok_or_else(|| self.last(route.no_primary()))
    }

    /// Waits before another attempt at the same primary.
    async fn pause(&mut self) -> Result<()> {
        if self.needs_budget && !self.client.budget().take() {
            self.client.counters().over_budget.add();
            if let Some(error) = self.failed.take() {
                return Err(error);
            }
        }
        self.queue.join().map_err(|e| self.last(e))?;
        let pause = tokio::time::sleep(self.client.retry().pause_before(self.here));
        let _ = tokio::time::timeout_at(self.end, pause).await;
        Ok(())
    }

    /// Counts the next attempt, unless it is too late for one.
    fn begin(&mut self, now: Instant) -> Result<()> {
        let left = self.end.saturating_duration_since(now);
        // If there may not be enough time for another attempt, return the error now. A timeout would make the outcome
        // unknown, although we know that the call was not executed.
        let is_too_late = |e: &mut Error| match e.class() {
            ErrorClass::NotExecuted if e.code() == "REFUSED" => left <= REFUSED_MARGIN.max(self.longest * 2),
            ErrorClass::NotExecuted => left <= CALL_TIME_MIN.max(self.longest * 2),
            _ => left < CALL_TIME_MIN,
        };
        if let Some(error) = self.failed.take_if(is_too_late) {
            return Err(error);
        }
        if self.count > 0 {
            self.client.counters().retries.add();
        }
        self.count += 1;
        self.here += 1;
        Ok(())
    }

    /// Notes that an attempt failed. Returns the error if there must be no other attempt.
    fn fail(&mut self, error: Error, took: Duration) -> Result<()> {
        if error.code() == WRONG_CLUSTER && self.client.route().cluster().rank(0) > self.rank {
            // The client has only learned of a newer timeline. A client without retries must follow it, too.
            self.count -= 1;
        }
        // The budget prevents retries from overloading a primary.
        self.needs_budget = match error.code() {
            // The attempt reached no primary. Every call must survive a failover.
            "NOT_PRIMARY" | "UNREACHABLE" | WRONG_CLUSTER => false,
            // A connection may break under hundreds of calls. Each of them may try once more.
            "BROKEN" => self.here > 1,
            _ => true,
        };
        self.longest = self.longest.max(took);
        self.unanswered += u32::from(error.class() == ErrorClass::Indeterminate);
        // Do not retry READ_FAILED: the node would read the same place on its disk again.
        let repeatable = error.class() != ErrorClass::NeverRetry && error.code() != "READ_FAILED";
        let in_time = Instant::now() + CALL_TIME_MIN < self.end;
        let error = self.last(error);
        if !(repeatable && in_time && self.count < self.client.retry().attempts) {
            return Err(error);
        }
        self.failed = Some(error);
        Ok(())
    }
}

impl Client {
    /// Sends a call to the primary. Retries it until it succeeds, cannot succeed, or times out.
    pub(crate) async fn at_primary<T, F>(&self, kind: CallKind, call: impl Fn(Attempt) -> F) -> Result<T>
    where
        F: Future<Output = std::result::Result<T, tonic::Status>>,
    {
        self.at_primary_until(kind, self.end(), call).await
    }

    /// The same as [`Client::at_primary`] for a call that times out at `end`.
    pub(crate) async fn at_primary_until<T, F>(
        &self,
        kind: CallKind,
        end: Instant,
        call: impl Fn(Attempt) -> F,
    ) -> Result<T>
    where
        F: Future<Output = std::result::Result<T, tonic::Status>>,
    {
        let mut pending = kind.writes().then(|| self.outcomes().begin());
        let done = self.open_at_primary(kind, end, call).await;
        let is_unknown = done.as_ref().is_err_and(|e| e.class() == ErrorClass::Indeterminate);
        if let Some(pending) = pending.as_mut().filter(|_| !is_unknown) {
            pending.decided();
        }
        Ok(done?.answer)
    }

    /// The same as [`Client::at_primary`] for calls that change nothing. The call times out at `end`, and may return a stream.
    /// It is in progress until the caller drops the returned slot.
    pub(crate) async fn open_at_primary<T, F>(
        &self,
        kind: CallKind,
        end: Instant,
        call: impl Fn(Attempt) -> F,
    ) -> Result<Answered<T>>
    where
        F: Future<Output = std::result::Result<T, tonic::Status>>,
    {
        self.budget().earn(self.retry().budget);
        let mut attempts = Attempts {
            client: self,
            kind,
            end,
            queue: self.nodes().queue(kind),
            count: 0,
            unanswered: 0,
            failed: None,
            needs_budget: false,
            rank: 0,
            here: 0,
            longest: Duration::ZERO,
        };
        loop {
            let NextAttempt { primary, mut permit } = attempts.ready().await?;
            let begun = permit.at;
            attempts.begin(begun)?;
            let pipeline = self.route().pipeline(&primary.addr)?;
            let attempt = Attempt { primary: primary.clone(), pipeline, end, unanswered: attempts.unanswered };
            let mut sent = pin!(call(attempt));
            // Most answers come at once. Until then, one timer is enough.
            let answer = match tokio::time::timeout_at(end.min(begun + SILENCE), &mut sent).await {
                Ok(answer) => Ok(Some(answer)),
                Err(_) => Box::pin(self.late_answer(kind, end, &primary, &mut permit, sent)).await,
            };
            let error = match answer {
                Ok(Some(Ok(done))) => {
                    permit.reporter.end(CallHealth::Answered);
                    return Ok(Answered { answer: done, slot: permit.slot });
                }
                Ok(Some(Err(status))) => {
                    self.route().cluster().learn(&primary.addr, &status);
                    Error::from_status(&primary.addr, &status, kind.writes())
                }
                Ok(None) => Error::no_answer(&primary.addr, kind.writes()),
                Err(replaced) => replaced,
            };
            permit.reporter.fail(&error);
            self.route().failed(&primary, &error);
            attempts.fail(error, begun.elapsed())?;
        }
    }

    /// Waits for the answer of a silent primary until `end`. Fails if another node becomes the primary.
    async fn late_answer<T>(
        &self,
        kind: CallKind,
        end: Instant,
        primary: &KnownPrimary,
        permit: &mut CallPermit,
        sent: impl Future<Output = T>,
    ) -> Result<Option<T>> {
        tokio::select! {
            biased;
            answer = answer(end, sent) => Ok(answer),
            _ = self.route().primary(primary.rank + 1) => Err(Error::replaced(&primary.addr, kind.writes())),
            // The wait for a newer primary keeps asking all nodes, which shows whether this one still answers.
            never = self.nodes().watch(&mut permit.reporter, || self.route().answers(&primary.addr)) => match never {},
        }
    }
}
