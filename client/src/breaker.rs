//! A circuit breaker: it stops sending calls to a node that does not answer them in time.
//!
//! The breaker judges answers, not their content. A node that rejects calls quickly works as far as the breaker is
//! concerned. Connections are not its business either: however many calls a connection carried, it breaks only once.

use std::time::Duration;

use tokio::time::Instant;

use crate::cluster::PrimaryRank;

/// Number of recent calls that decide whether a circuit opens.
const RECENT: u32 = 20;

/// When the client stops sending calls to a node. Each node has one circuit for reads and one for writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Breaker {
    /// Number of failed calls among the last 20 that opens the circuit. A value above 20 disables the breaker.
    pub failures: u32,
    /// A call that takes at least this long counts as failed. The default is longer than a cluster needs to replace its
    /// primary. Without [`Builder::breaker`](crate::Builder::breaker), it does not count while the node still answers.
    pub slow: Duration,
    /// Time after which an open circuit lets a single call through, to find out whether the node has recovered.
    pub pause: Duration,
}

impl Default for Breaker {
    fn default() -> Self {
        Self { failures: RECENT / 2, slow: Duration::from_secs(5), pause: Duration::from_millis(500) }
    }
}

/// The state of a circuit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CircuitState {
    /// All calls go to the node.
    #[default]
    Closed,
    /// No call goes to the node.
    Open,
    /// A single call goes to the node. Its result closes the circuit or opens it again.
    HalfOpen,
}

/// The result of a call, as far as the breaker is concerned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallHealth {
    /// The node answered in time, even if only with an error.
    Answered,
    /// The node did not answer in time, or it cannot serve such calls.
    Failed,
    /// There was no connection, or it broke.
    Disconnected,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AdmittedCall {
    rank: PrimaryRank,
    begun: Instant,
    is_probe: bool,
}

/// The circuit of one node for one kind of call.
#[derive(Debug, Default)]
pub(crate) struct Circuit {
    /// The rank of the primary that got the calls. A node that becomes the primary again starts with a closed circuit.
    rank: PrimaryRank,
    state: CircuitState,
    /// One bit for each recent call; 1 means failed.
    recent: u32,
    /// When the circuit lets the next call through, if it is open.
    retry_at: Option<Instant>,
    disconnected_at: Option<Instant>,
    /// How often the circuit has opened.
    pub(crate) opened: u64,
}

impl Circuit {
    pub(crate) const fn state(&self) -> CircuitState {
        self.state
    }

    /// Whether [`Circuit::admit`] would let a call through.
    pub(crate) fn would_admit(&self, rank: PrimaryRank, now: Instant) -> bool {
        rank > self.rank
            || match self.state {
                CircuitState::Closed => true,
                CircuitState::Open => self.retry_at.is_none_or(|at| now >= at),
                CircuitState::HalfOpen => false,
            }
    }

    /// Lets a call through, or not. `rank` is that of the primary, or 0 if the call does not need the primary.
    pub(crate) fn admit(&mut self, rank: PrimaryRank, now: Instant) -> Option<AdmittedCall> {
        if !self.would_admit(rank, now) {
            return None;
        }
        if rank > self.rank {
            *self = Self { rank, opened: self.opened, ..Self::default() };
        }
        let is_probe = self.state == CircuitState::Open;
        if is_probe {
            self.state = CircuitState::HalfOpen;
        }
        Some(AdmittedCall { rank: self.rank, begun: now, is_probe })
    }

    pub(crate) fn record(&mut self, call: AdmittedCall, outcome: CallHealth, now: Instant, settings: &Breaker) {
        if call.rank != self.rank || !call.is_probe && self.state != CircuitState::Closed {
            return;
        }
        let is_slow = now.duration_since(call.begun) >= settings.slow;
        let failed = is_slow || outcome != CallHealth::Answered;
        if call.is_probe {
            if failed {
                self.open(now + settings.pause);
            } else {
                self.state = CircuitState::Closed;
                self.recent = 0;
            }
            return;
        }
        if outcome == CallHealth::Disconnected {
            if self.disconnected_at.is_some_and(|at| call.begun < at) {
                return; // This call was on the same connection as one that is already counted.
            }
            self.disconnected_at = Some(now);
        }
        self.recent = ((self.recent << 1) | u32::from(failed)) & ((1 << RECENT) - 1);
        if failed && self.recent.count_ones() >= settings.failures.max(1) {
            self.opened += 1;
            self.open(now + settings.pause);
        }
    }

    /// Notes that the result of a call will never be known, because the caller gave up.
    pub(crate) fn abandon(&mut self, call: AdmittedCall, now: Instant) {
        if call.is_probe && call.rank == self.rank && self.state == CircuitState::HalfOpen {
            self.open(now);
        }
    }

    fn open(&mut self, retry_at: Instant) {
        self.state = CircuitState::Open;
        self.retry_at = Some(retry_at);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// A circuit with a clock that only the test moves.
    struct World {
        circuit: Circuit,
        now: Instant,
        settings: Breaker,
    }

    impl World {
        fn new() -> Self {
            Self { circuit: Circuit::default(), now: Instant::now(), settings: Breaker::default() }
        }

        /// Makes a call that takes `ms`. Returns whether it was let through.
        fn call(&mut self, outcome: CallHealth, ms: u32) -> bool {
            let Some(call) = self.circuit.admit(1, self.now) else { return false };
            self.now += MS * ms;
            self.circuit.record(call, outcome, self.now, &self.settings);
            true
        }

        fn opened() -> Self {
            let mut w = Self::new();
            while w.call(CallHealth::Failed, 1) {}
            w
        }
    }

    #[test]
    fn half_of_the_recent_calls_open_the_circuit_and_one_good_call_closes_it() {
        let mut w = World::new();
        let sent = (0..100).filter(|i| w.call([CallHealth::Answered, CallHealth::Failed][i % 2], 1)).count();
        assert_eq!((sent, w.circuit.state()), (20, CircuitState::Open));
        w.now += w.settings.pause;
        let probe = w.circuit.admit(1, w.now).unwrap();
        assert_eq!(w.circuit.state(), CircuitState::HalfOpen);
        assert!(!w.call(CallHealth::Answered, 1), "only one call may test the node");
        w.circuit.record(probe, CallHealth::Answered, w.now, &w.settings);
        assert_eq!((w.circuit.state(), w.circuit.opened), (CircuitState::Closed, 1));
        assert!((0..9).all(|_| w.call(CallHealth::Failed, 1)), "the old failures are forgotten");
        assert_eq!(w.circuit.state(), CircuitState::Closed);
    }

    #[test]
    fn a_failed_or_abandoned_probe_does_not_close_the_circuit() {
        let mut w = World::opened();
        w.now += w.settings.pause;
        assert!(w.call(CallHealth::Failed, 1));
        assert!(!w.call(CallHealth::Answered, 1));
        w.now += w.settings.pause;
        let probe = w.circuit.admit(1, w.now).unwrap();
        w.circuit.abandon(probe, w.now);
        assert_eq!(w.circuit.state(), CircuitState::Open);
        assert!(w.call(CallHealth::Answered, 1), "the next call tests the node");
        assert_eq!(w.circuit.state(), CircuitState::Closed);
    }

    #[test]
    fn slow_answers_count_as_failures() {
        let mut w = World::new();
        let slow = w.settings.slow.as_millis() as u32;
        assert!((0..100).all(|_| w.call(CallHealth::Answered, slow - 1)));
        assert_eq!((0..100).filter(|_| w.call(CallHealth::Answered, slow)).count(), 10);
    }

    #[test]
    fn a_connection_that_breaks_counts_once() {
        let mut w = World::new();
        let calls: Vec<AdmittedCall> = (0..500).map(|_| w.circuit.admit(1, w.now).unwrap()).collect();
        w.now += MS;
        for call in calls {
            w.circuit.record(call, CallHealth::Disconnected, w.now, &w.settings);
        }
        assert_eq!((w.circuit.state(), w.circuit.recent), (CircuitState::Closed, 1));
        w.now += MS;
        assert_eq!((0..100).filter(|_| w.call(CallHealth::Disconnected, 1)).count(), 9);
    }

    #[test]
    fn a_new_primary_is_tried_at_once() {
        let mut w = World::opened();
        assert!(w.circuit.admit(1, w.now).is_none());
        let old = AdmittedCall { rank: 1, begun: w.now, is_probe: false };
        assert!(w.circuit.admit(2, w.now).is_some());
        (0..30).for_each(|_| w.circuit.record(old, CallHealth::Failed, w.now, &w.settings));
        assert_eq!(w.circuit.state(), CircuitState::Closed, "calls of the old epoch do not count");
    }
}
