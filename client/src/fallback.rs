//! Sends calls to a linked cluster while the first one has no primary. [`crate::switch`] decides which cluster is in use.
//!
//! Sessions belong to one cluster. So a write that one cluster may have executed must never be sent to the other one.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use mainstay_proto::v1;
use mainstay_proto::v1::condition::Expect;
use tokio::time::Instant;

use crate::attempt::Attempt;
use crate::client::Client;
use crate::error::{Error, ErrorClass, Result};
use crate::nodes::CallKind;
use crate::switch::{ActivePeriod, ClusterSwitch};
use crate::task::BackgroundTask;
use crate::transaction::ClusterTimeline;
use crate::write::Write;

/// The code of an error that means that the client now uses its other cluster.
pub(crate) const CLUSTER_CHANGED: &str = "CLUSTER_CHANGED";
/// Marks the LSNs of the fallback. No cluster reaches an LSN with this bit.
const FALLBACK_BIT: u64 = 1 << 56;

/// One of the two clusters of a client with a [fallback](crate::Builder::fallback).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Side {
    /// The cluster of [`Builder::endpoints`](crate::Builder::endpoints).
    #[default]
    First,
    /// The cluster of [`Builder::fallback`](crate::Builder::fallback).
    Fallback,
}

impl Side {
    pub(crate) const fn other(self) -> Self {
        match self {
            Side::First => Side::Fallback,
            Side::Fallback => Side::First,
        }
    }

    /// Converts an LSN of this cluster to the one that the application sees, or back. An LSN of the other cluster becomes
    /// one that does not exist here.
    pub(crate) const fn convert(self, lsn: u64) -> u64 {
        match self {
            Side::Fallback if lsn != 0 => lsn ^ FALLBACK_BIT,
            _ => lsn,
        }
    }

    /// Converts a position that the application has named. Fails if it belongs to the other cluster.
    pub(crate) fn position(self, lsn: u64) -> Result<u64> {
        let here = self.convert(lsn);
        if here >> 56 == 1 {
            let text = "the LSN belongs to the cluster that this client used before; read the keys again";
            return Err(Error::new(ErrorClass::NeverRetry, CLUSTER_CHANGED, text));
        }
        Ok(here)
    }
}

#[derive(Debug)]
pub(crate) struct FallbackPair {
    pub(crate) switch: Arc<ClusterSwitch>,
    task: Mutex<Option<BackgroundTask>>,
}

impl FallbackPair {
    pub(crate) fn new(switch: ClusterSwitch) -> Self {
        Self { switch: Arc::new(switch), task: Mutex::default() }
    }

    /// Returns which cluster is in use. Starts watching the clusters, also if an earlier runtime has ended.
    pub(crate) fn period(&self) -> ActivePeriod {
        let mut task = self.task.lock().unwrap_or_else(PoisonError::into_inner);
        if task.as_ref().is_none_or(|task| !task.is_running()) {
            *task = Some(BackgroundTask::spawn(Arc::clone(&self.switch).run()));
        }
        self.switch.period()
    }

    /// Executes a call at the cluster in use. If that cluster is lost, starts it again at the other one.
    pub(crate) async fn repeat<'a, T, F>(
        &'a self,
        end: Instant,
        call: impl Fn(&'a Client, ActivePeriod) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        loop {
            let period = self.period();
            let client = self.switch.client(period.side);
            let error = tokio::select! {
                biased;
                done = call(client, period) => match done {
                    Err(e) if is_outage(&e) => e,
                    done => return done,
                },
                () = self.switch.lost(period) => continue,
            };
            // A program that limits its attempts wants the error at once.
            if !client.retry().limits_attempts() {
                let _ = tokio::time::timeout_at(end, self.switch.checked(period)).await;
            }
            if self.switch.period() == period || Instant::now() >= end {
                return Err(self.switch.with_obstacle(error));
            }
        }
    }

    pub(crate) async fn write(&self, write: &Write, kind: CallKind, end: Instant) -> Result<v1::WriteResponse> {
        // Number of attempts that were sent, and not rejected.
        let open = &AtomicU32::new(0);
        let call = |client, period: ActivePeriod| async move {
            if open.load(Ordering::Relaxed) > 0 {
                let text = "the outcome is unknown: the cluster was lost before it answered. If it has executed the \
                            write, the write appears in the other cluster, possibly only when the lost one returns";
                return Err(Error::new(ErrorClass::Indeterminate, "INDETERMINATE", text));
            }
            if write.lease.is_some_and(|lease| lease != period) {
                let text = "the lease has ended, because the client has changed its cluster; create a new one";
                return Err(Error::new(ErrorClass::NeverRetry, "LEASE_GONE", text));
            }
            let side = period.side;
            let done = write_at(client, period, write, kind, end, open).await;
            let done = done.map_err(|e| e.with_version(|version| side.convert(version)))?;
            Ok(v1::WriteResponse { lsn: side.convert(done.lsn), ..done })
        };
        self.repeat(end, call).await
    }
}

/// Whether a call was not executed because it found no primary or no node.
fn is_outage(e: &Error) -> bool {
    let codes = ["UNREACHABLE", "NOT_PRIMARY", "NOT_READY", "BROKEN", "TIMEOUT", "CIRCUIT_OPEN"];
    e.class() == ErrorClass::NotExecuted && codes.contains(&e.code())
}

/// Converts the LSNs in the conditions of a write.
fn for_side(request: &v1::WriteRequest, side: Side) -> v1::WriteRequest {
    let mut request = request.clone();
    for condition in &mut request.conditions {
        if let Some(Expect::Version(version)) = &mut condition.expect {
            *version = side.convert(*version);
        }
        if let Some(range) = &mut condition.range {
            range.lsn = side.convert(range.lsn);
        }
    }
    request
}

/// Executes a write at one cluster, and counts in `open` the attempts that may have been executed.
async fn write_at(
    client: &Client,
    period: ActivePeriod,
    write: &Write,
    kind: CallKind,
    end: Instant,
    open: &AtomicU32,
) -> Result<v1::WriteResponse> {
    let request = &for_side(&write.request, period.side);
    let call = |a: Attempt| async move {
        ClusterTimeline::check(write.timeline, period, &a)?;
        open.fetch_add(1, Ordering::Relaxed);
        a.write(request).await.inspect_err(|status| {
            if Error::from_status(&a.primary.addr, status, true).class() != ErrorClass::Indeterminate {
                open.fetch_sub(1, Ordering::Relaxed);
            }
        })
    };
    client.at_primary_until(kind, end, call).await
}

impl Client {
    /// Returns the cluster that this client uses now. Without a [fallback](crate::Builder::fallback), it is always the
    /// first one.
    #[must_use]
    pub fn cluster(&self) -> Side {
        self.fallback().map_or(Side::First, |fallback| fallback.switch.period().side)
    }

    /// Waits until the client uses the other cluster than `from`, and returns that one. Reads can then miss the last writes
    /// to `from`.
    pub async fn cluster_changed(&self, from: Side) -> Side {
        let period = self.fallback().map(FallbackPair::period).unwrap_or_default();
        if period.side == from {
            self.period_ended(period).await;
        }
        from.other()
    }

    /// Waits until the client has left the cluster of a period. Without a fallback, this never happens.
    pub(crate) async fn period_ended(&self, period: ActivePeriod) {
        match self.fallback() {
            Some(fallback) if fallback.period() == period => fallback.switch.ended(period).await,
            Some(_) => {}
            None => std::future::pending().await,
        }
    }

    /// Checks that the client could use its fallback. Call this when the program starts, so that a wrong address or token
    /// shows before an outage does.
    ///
    /// # Errors
    /// `WRONG_CLUSTER` if the clusters are not linked, `BAD_REQUEST` if there is no fallback, or the error of a read from
    /// one of the clusters.
    pub async fn check_fallback(&self) -> Result<()> {
        let none = || Error::new(ErrorClass::NeverRetry, "BAD_REQUEST", "the client has no fallback");
        self.fallback().ok_or_else(none)?.switch.check().await
    }

    /// Returns the client of the cluster in use.
    pub(crate) fn in_use(&self) -> &Self {
        self.at_side(self.cluster())
    }

    pub(crate) fn at_side(&self, side: Side) -> &Self {
        self.fallback().map_or(self, |fallback| fallback.switch.client(side))
    }
}
