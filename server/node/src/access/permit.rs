//! Applies the quota of a caller to its calls, and counts them.
//!
//! A call is refused before its handler starts, so it is provably not executed \[I1\].

use std::time::Duration;

use super::meter::MeterHandle;
use super::quota::WAIT_MAX;
use super::{Action, Caller, KeyScope, Permissions};
use crate::service::Failure;

/// How a call counts toward the quota of its caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallKind {
    /// One request that is in flight until its answer is sent.
    Single,
    /// One request that is in flight until it ends, and whose responses are sent at the rate of the quota.
    Scan,
    /// A long-lived stream whose responses are sent at the rate of the quota. It does not count as in flight.
    Watch,
    /// One request that can wait for a long time, so it is not in flight.
    Lock,
    /// A stream whose requests go through a [`PipelinePermit`]. Only its answers count here.
    Pipeline,
    /// A request that is counted, but never waits. A user must not lose its locks because of its other requests.
    KeepAlive,
}

/// The permission to execute one call. The call is in flight until this is dropped or finished.
#[derive(Debug)]
pub struct CallPermit {
    /// How long the call has to wait before it starts.
    pub wait: Duration,
    meter: MeterHandle,
    /// The caller, if the answers are sent at the rate of its quota.
    paced: Option<Caller>,
    /// The part of a pause that is left after its current step.
    pause: Duration,
}

/// Admits the requests of a stream one by one.
#[derive(Debug)]
pub struct PipelinePermit {
    caller: Caller,
    meter: MeterHandle,
    permissions: Result<Permissions, Failure>,
}

impl Caller {
    /// Applies the quota to a call, and counts it.
    ///
    /// # Errors
    /// `QuotaExceeded`.
    pub fn admit(&self, kind: CallKind) -> Result<CallPermit, Failure> {
        let mut meter = self.meter();
        let wait = match kind {
            CallKind::Single | CallKind::Scan => meter.admit(0, true, WAIT_MAX)?,
            CallKind::Watch | CallKind::Lock => meter.admit(0, false, WAIT_MAX)?,
            CallKind::Pipeline => Duration::ZERO,
            CallKind::KeepAlive => {
                meter.count(0);
                Duration::ZERO
            }
        };
        let paced = matches!(kind, CallKind::Scan | CallKind::Watch).then(|| self.clone());
        Ok(CallPermit { wait, meter, paced, pause: Duration::ZERO })
    }

    /// Returns the permit for a stream of this caller's requests.
    #[must_use]
    pub fn into_pipeline(self) -> PipelinePermit {
        PipelinePermit { permissions: self.find_permissions(), meter: self.meter(), caller: self }
    }
}

impl CallPermit {
    /// Returns a permit that only counts bytes, for the request of this call.
    #[must_use]
    pub fn for_request(&self) -> Self {
        Self { wait: Duration::ZERO, meter: self.meter.clone(), paced: None, pause: Duration::ZERO }
    }

    /// Counts bytes of the call. Returns how long it has to pause before it calls [`Self::resume`], if at all.
    pub fn transferred(&mut self, bytes: usize) -> Option<Duration> {
        self.pause = self.meter.charge(bytes);
        self.next_step()
    }

    /// Returns the next step of a pause, or `None` at its end. A pause has steps, so that a higher quota ends a long one.
    pub fn resume(&mut self) -> Option<Duration> {
        // If the caller is no longer valid, the handler ends the stream.
        self.meter.set_quota(self.paced.as_ref()?.find_permissions().ok()?.quota);
        // Later requests of the user must not extend the pause, or the stream could starve.
        self.pause = self.pause.min(self.meter.charge(0));
        self.next_step()
    }

    fn next_step(&mut self) -> Option<Duration> {
        let step = self.pause.min(WAIT_MAX);
        self.pause -= step;
        (self.paced.is_some() && !step.is_zero()).then_some(step)
    }

    /// Notes that the call is no longer in flight.
    pub fn finish(&mut self) {
        self.meter.release_finished(0);
    }
}

impl PipelinePermit {
    /// The sender of the requests.
    #[must_use]
    pub const fn caller(&self) -> &Caller {
        &self.caller
    }

    /// Reads the permissions and the quota of the caller again. Call this for each group of requests that arrive together.
    pub fn refresh(&mut self) {
        self.permissions = self.caller.permissions();
        if let Ok(permissions) = &self.permissions {
            self.meter.set_quota(permissions.quota);
        }
    }

    /// Counts a request of this size, applies the quota, and authorizes it. Returns how long it has to wait. A request that
    /// waits is not authorized yet: call [`Self::refresh`] and [`Self::authorize`] after the wait.
    ///
    /// # Errors
    /// `QuotaExceeded`, and those of [`Caller::authorize`].
    pub fn admit<'k>(
        &mut self,
        action: Action,
        keys: impl IntoIterator<Item = KeyScope<'k>>,
        bytes: usize,
        timeout: Option<Duration>,
    ) -> Result<Duration, Failure> {
        if let Err(failure) = &self.permissions {
            self.meter.count(bytes);
            return Err(failure.clone());
        }
        // A write that the client gives up while it waits would have an unknown outcome.
        let patience = timeout.map_or(WAIT_MAX, |timeout| WAIT_MAX.min(timeout / 2));
        let wait = self.meter.admit(bytes, true, patience)?;
        // A forbidden request must wait, too. Otherwise its debt would get the next ones refused.
        if wait.is_zero() {
            self.authorize(action, keys)?;
        }
        Ok(wait)
    }

    /// Checks that the caller may do something with some keys.
    ///
    /// # Errors
    /// Those of [`Caller::authorize`].
    pub fn authorize<'k>(&self, action: Action, keys: impl IntoIterator<Item = KeyScope<'k>>) -> Result<(), Failure> {
        self.caller.authorize_with(self.permissions.as_ref().map_err(Clone::clone)?, action, keys)
    }

    /// Notes how many of the admitted requests have no reply yet.
    pub fn set_in_flight(&mut self, requests: usize) {
        self.meter.release_finished(requests);
    }
}
