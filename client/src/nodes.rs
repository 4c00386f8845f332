//! Bulkheads: the calls in progress at each node are limited for each kind of call, so that one kind, or one slow node,
//! cannot use up everything. A node's circuits are checked at the same place.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};
use tokio::time::Instant;

use crate::breaker::{AdmittedCall, Breaker, CallHealth, Circuit};
use crate::cluster::PrimaryRank;
use crate::error::{Error, ErrorClass, Result};
use crate::stats::{Counter, InProgress, NodeStats};

/// Maximum time that a call waits for an open circuit. A cluster usually replaces a failed primary within this time.
const OPEN_PATIENCE: Duration = Duration::from_secs(1);

/// A call that has waited is not sent if less time than this remains.
pub(crate) const CALL_TIME_MIN: Duration = Duration::from_millis(10);

/// Decides which concurrency limit and which circuit apply to a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallKind {
    Read,
    Write,
    /// A write that waits until it is in the archive. The node is not to blame if that takes long.
    ArchivedWrite,
    Scan,
    Watch,
    /// Administration, and keeping leases alive. These calls have no limit and no circuit, so that they work when nothing
    /// else does. `Query` changes nothing.
    Query,
    Change,
}

impl CallKind {
    /// Whether an unanswered call may have changed something.
    pub(crate) const fn writes(self) -> bool {
        matches!(self, CallKind::Write | CallKind::ArchivedWrite | CallKind::Change)
    }

    const fn limit(self) -> Option<usize> {
        match self {
            CallKind::Read => Some(0),
            CallKind::Write | CallKind::ArchivedWrite => Some(1),
            CallKind::Scan => Some(2),
            CallKind::Watch => Some(3),
            CallKind::Query | CallKind::Change => None,
        }
    }

    const fn circuit(self) -> Option<usize> {
        match self {
            CallKind::Read | CallKind::Scan | CallKind::Watch => Some(0),
            CallKind::Write => Some(1),
            CallKind::ArchivedWrite | CallKind::Query | CallKind::Change => None,
        }
    }
}

/// Maximum number of calls in progress at each node. Further calls wait in a queue until their timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum number of reads.
    pub reads: usize,
    /// Maximum number of writes.
    pub writes: usize,
    /// Maximum number of open scans.
    pub scans: usize,
    /// Maximum number of open watches.
    pub watches: usize,
    /// Maximum number of calls of each kind that wait, for whatever reason. Further calls fail at once.
    pub waiting: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self { reads: 1024, writes: 1024, scans: 64, watches: 256, waiting: 16_384 }
    }
}

impl Limits {
    const fn each(&self) -> [CallLimit; 4] {
        [
            CallLimit { calls: self.reads, what: "reads" },
            CallLimit { calls: self.writes, what: "writes" },
            CallLimit { calls: self.scans, what: "scans" },
            CallLimit { calls: self.watches, what: "watches" },
        ]
    }
}

/// The concurrency limits and the circuit breakers of all nodes.
#[derive(Debug)]
pub(crate) struct NodeLimiter {
    limits: Limits,
    breaker: Breaker,
    /// Whether slow calls count against a node that answers. Rejecting calls to the only primary would turn delays into errors.
    is_strict: bool,
    nodes: Mutex<BTreeMap<String, Arc<NodeLimits>>>,
    /// One queue for each kind of call.
    queues: [Semaphore; 4],
    /// Number of attempts that were not sent because of a limit or an open circuit.
    pub(crate) rejected: Counter,
}

#[derive(Debug)]
struct NodeLimits {
    slots: [Arc<Semaphore>; 4],
    circuits: Mutex<[Circuit; 2]>,
}

/// A call's slot among the calls in progress at a node. Dropping it frees the slot.
#[derive(Debug)]
pub(crate) struct CallSlot(#[expect(dead_code, reason = "held until the call ends")] Option<OwnedSemaphorePermit>);

/// The limit for one kind of call.
#[derive(Clone, Copy)]
struct CallLimit {
    calls: usize,
    /// The name of these calls in a message.
    what: &'static str,
}

/// The answer to a call, which may be a stream. The call counts as in progress until its slot is dropped.
pub(crate) struct Answered<T> {
    pub(crate) answer: T,
    pub(crate) slot: CallSlot,
}

/// Permission to send a call to a node now. The holder reports the result of the call.
#[derive(Debug)]
pub(crate) struct CallPermit {
    pub(crate) slot: CallSlot,
    pub(crate) reporter: CircuitReporter,
    /// When the permit was granted.
    pub(crate) at: Instant,
}

/// The part of a [`CallPermit`] that tells the circuit about the result.
#[derive(Debug)]
pub(crate) struct CircuitReporter(Option<UnreportedCall>);

/// A call whose circuit waits for its result.
#[derive(Debug)]
struct UnreportedCall {
    node: Arc<NodeLimits>,
    /// The index among the circuits of the node.
    circuit: usize,
    admission: AdmittedCall,
    breaker: Breaker,
}

impl CircuitReporter {
    /// Reports the result of the call to its circuit. Only the first report counts.
    pub(crate) fn end(&mut self, outcome: CallHealth) {
        if let Some(UnreportedCall { node, circuit, admission, breaker }) = self.0.take() {
            node.circuits()[circuit].record(admission, outcome, Instant::now(), &breaker);
        }
    }

    pub(crate) fn fail(&mut self, error: &Error) {
        self.end(match error.code() {
            "TIMEOUT" => CallHealth::Failed,
            "BROKEN" | "UNREACHABLE" => CallHealth::Disconnected,
            _ => CallHealth::Answered,
        });
    }
}

impl Drop for CircuitReporter {
    fn drop(&mut self) {
        if let Some(UnreportedCall { node, circuit, admission, .. }) = self.0.take() {
            node.circuits()[circuit].abandon(admission, Instant::now());
        }
    }
}

impl NodeLimits {
    fn circuits(&self) -> MutexGuard<'_, [Circuit; 2]> {
        self.circuits.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A call's slot in the queue of its kind. The call holds the slot only while it waits.
#[derive(Debug)]
pub(crate) struct QueueSlot<'a> {
    limiter: &'a NodeLimiter,
    kind: CallKind,
    permit: Option<SemaphorePermit<'a>>,
}

impl QueueSlot<'_> {
    pub(crate) fn leave(&mut self) {
        self.permit = None;
    }

    /// Takes a slot in the queue. Fails if too many calls are waiting.
    pub(crate) fn join(&mut self) -> Result<()> {
        let Some(i) = self.kind.limit().filter(|_| self.permit.is_none()) else { return Ok(()) };
        self.permit = Some(self.limiter.queues[i].try_acquire().map_err(|_| {
            let n = self.limiter.limits.waiting;
            let what = self.limiter.limits.each()[i].what;
            self.limiter.reject(
                "OVERLOADED",
                format!("this client already has {n} waiting {what}, which is its limit; try again later"),
            )
        })?);
        Ok(())
    }
}

impl NodeLimiter {
    pub(crate) fn new(limits: Limits, breaker: Option<Breaker>) -> Self {
        let is_strict = breaker.is_some();
        let breaker = breaker.unwrap_or_default();
        let queues = std::array::from_fn(|_| Semaphore::new(limits.waiting.min(Semaphore::MAX_PERMITS)));
        Self { limits, breaker, is_strict, nodes: Mutex::default(), queues, rejected: Counter::default() }
    }

    fn node(&self, addr: &str) -> Arc<NodeLimits> {
        let mut nodes = self.nodes.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(node) = nodes.get(addr) {
            return Arc::clone(node);
        }
        let permits =
            self.limits.each().map(|limit| Arc::new(Semaphore::new(limit.calls.clamp(1, Semaphore::MAX_PERMITS))));
        let node = Arc::new(NodeLimits { slots: permits, circuits: Mutex::default() });
        nodes.insert(addr.to_owned(), Arc::clone(&node));
        node
    }

    pub(crate) const fn queue(&self, kind: CallKind) -> QueueSlot<'_> {
        QueueSlot { limiter: self, kind, permit: None }
    }

    /// Whether the node's circuit would let a call through now.
    pub(crate) fn would_admit(&self, addr: &str, kind: CallKind, rank: PrimaryRank) -> bool {
        let node = self.node(addr);
        kind.circuit().is_none_or(|i| node.circuits()[i].would_admit(rank, Instant::now()))
    }

    /// Waits until a call may go to a node.
    ///
    /// # Errors
    /// `CIRCUIT_OPEN` after [`OPEN_PATIENCE`], or `OVERLOADED` if there is no free slot before `end`.
    pub(crate) async fn enter(
        &self,
        addr: &str,
        kind: CallKind,
        rank: PrimaryRank,
        end: Instant,
        queue: &mut QueueSlot<'_>,
    ) -> Result<CallPermit> {
        let node = self.node(addr);
        // A call that is sent in the last moment would only end with an unknown outcome.
        let end = end.checked_sub(CALL_TIME_MIN).unwrap_or(end);
        let mut permit = None;
        let mut give_up = None;
        loop {
            let now = Instant::now();
            if give_up.is_some_and(|at| now >= at) {
                let text = format!("most of the last calls to {addr} failed, so the client does not call it for now");
                return Err(self.reject("CIRCUIT_OPEN", text));
            }
            let Some(reporter) = self.admit(&node, kind, rank, now) else {
                let give_up = *give_up.get_or_insert((now + OPEN_PATIENCE).min(end));
                queue.join()?;
                Box::pin(tokio::time::sleep_until((now + self.breaker.pause / 10).min(give_up))).await;
                continue;
            };
            let Some(i) = kind.limit() else { return Ok(CallPermit { slot: CallSlot(None), reporter, at: now }) };
            if let Some(permit) = permit.take().or_else(|| Arc::clone(&node.slots[i]).try_acquire_owned().ok()) {
                return Ok(CallPermit { slot: CallSlot(Some(permit)), reporter, at: now });
            }
            // Check the circuit again after waiting.
            drop(reporter);
            queue.join()?;
            let free = Box::pin(tokio::time::timeout_at(end, Arc::clone(&node.slots[i]).acquire_owned())).await;
            permit = free.ok().and_then(|p| p.ok());
            if permit.is_none() {
                let CallLimit { calls, what } = self.limits.each()[i];
                let text = format!(
                    "{calls} {what} of this client were in progress at {addr} until the timeout, which is its limit"
                );
                return Err(self.reject("OVERLOADED", text));
            }
        }
    }

    /// Counts a call that is not sent, and returns its error.
    fn reject(&self, code: &str, text: String) -> Error {
        self.rejected.add();
        Error::new(ErrorClass::NotExecuted, code, text)
    }

    fn admit(
        &self,
        node: &Arc<NodeLimits>,
        kind: CallKind,
        rank: PrimaryRank,
        now: Instant,
    ) -> Option<CircuitReporter> {
        let Some(circuit) = kind.circuit() else { return Some(CircuitReporter(None)) };
        let admission = node.circuits()[circuit].admit(rank, now)?;
        let slow = if self.is_strict { self.breaker.slow } else { Duration::MAX };
        let breaker = Breaker { slow, ..self.breaker };
        Some(CircuitReporter(Some(UnreportedCall { node: Arc::clone(node), circuit, admission, breaker })))
    }

    /// Reports a call to its circuit as failed if it takes too long, while it is still in progress. Never returns.
    pub(crate) async fn watch(
        &self,
        reporter: &mut CircuitReporter,
        node_answers: impl Fn() -> bool,
    ) -> std::convert::Infallible {
        tokio::time::sleep(self.breaker.slow).await;
        while !self.is_strict && node_answers() {
            tokio::time::sleep(self.breaker.pause).await;
        }
        reporter.end(CallHealth::Failed);
        std::future::pending().await
    }

    pub(crate) fn stats(&self) -> Vec<NodeStats> {
        let nodes = self.nodes.lock().unwrap_or_else(PoisonError::into_inner);
        let limits = self.limits.each();
        let stats = nodes.iter().map(|(addr, node)| {
            let in_progress = |i: usize| limits[i].calls.max(1).saturating_sub(node.slots[i].available_permits());
            let [reads, writes] = &*node.circuits();
            NodeStats {
                addr: addr.clone(),
                read_circuit: reads.state(),
                write_circuit: writes.state(),
                opened: reads.opened + writes.opened,
                in_progress: InProgress {
                    reads: in_progress(0),
                    writes: in_progress(1),
                    scans: in_progress(2),
                    watches: in_progress(3),
                },
            }
        });
        stats.collect()
    }
}
