//! Counters that the application can read.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::breaker::CircuitState;

/// What a client has done since it was created, and what it is doing now. Clones of a client share these numbers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Calls that were sent again after a failure.
    pub retries: u64,
    /// Retries and hedged reads that the client did not send because its retry budget was empty.
    pub over_budget: u64,
    /// Calls that the client did not send because of a limit or an open circuit.
    pub rejected: u64,
    /// Reads that were also sent to a second node, because the first one took long.
    pub hedges: u64,
    /// Hedged reads that the second node answered first.
    pub hedges_won: u64,
    /// The nodes that this client has used.
    pub nodes: Vec<NodeStats>,
}

/// The state of one node, as this client sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeStats {
    /// Address of the node.
    pub addr: String,
    /// The circuit for reads, scans and watches.
    pub read_circuit: CircuitState,
    /// The circuit for writes.
    pub write_circuit: CircuitState,
    /// How often one of the circuits has opened.
    pub opened: u64,
    /// The calls in progress.
    pub in_progress: InProgress,
}

/// Number of calls in progress at a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InProgress {
    /// Number of reads in progress.
    pub reads: usize,
    /// Number of writes in progress.
    pub writes: usize,
    /// Open scans.
    pub scans: usize,
    /// Open watches.
    pub watches: usize,
}

#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) retries: Counter,
    pub(crate) over_budget: Counter,
    pub(crate) hedges: Counter,
    pub(crate) hedges_won: Counter,
}

#[derive(Debug, Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    pub(crate) fn add(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}
