//! Limits the memory of requests that have not arrived completely.
//!
//! The parts of a request stay in memory until the last one has arrived. If all of them together exceed the limit, the
//! sender that has been silent for the longest time loses its request. So slow or hostile senders cannot use up the memory,
//! and active ones are not affected.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll};

use futures::task::AtomicWaker;
use parking_lot::Mutex;

use super::MESSAGE_BYTES_MAX;
use crate::limits::Limit;

/// Minimum size of all requests together that is always allowed. The largest message must fit.
const BYTES_MIN: usize = 32 << 20;
const _: () = assert!(BYTES_MIN > MESSAGE_BYTES_MAX);

/// The requests on all ports of a node that have not arrived completely. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Arrivals(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    bytes_max: usize,
    requests: Mutex<Requests>,
}

#[derive(Debug, Default)]
struct Requests {
    bytes: usize,
    /// Counts the parts that have arrived, to order the requests.
    clock: u64,
    /// The size and the sender of each request, by the arrival of its last part.
    by_arrival: BTreeMap<u64, (usize, Arc<Sender>)>,
}

#[derive(Debug, Default)]
struct Sender {
    is_dropped: AtomicBool,
    reader: AtomicWaker,
}

/// A request that is arriving. It counts until this is dropped.
#[derive(Debug)]
pub struct Arrival {
    all: Arrivals,
    /// The key in `Requests::by_arrival`.
    last_part: Option<u64>,
    sender: Arc<Sender>,
}

impl Arrivals {
    /// Creates the limit of a node with this memory limit.
    #[must_use]
    pub fn new(memory_limit: u64) -> Self {
        Self::with(usize::try_from(memory_limit / 8).unwrap_or(usize::MAX).max(BYTES_MIN))
    }

    fn with(bytes_max: usize) -> Self {
        Self(Arc::new(Inner { bytes_max, requests: Mutex::default() }))
    }

    /// Starts to count a request.
    #[must_use]
    pub fn register(&self) -> Arrival {
        Arrival { all: self.clone(), last_part: None, sender: Arc::default() }
    }
}

impl Arrival {
    /// Records how much of the request is in memory now. 0 means that it is complete.
    pub fn update(&mut self, bytes: usize) {
        // Most requests arrive in one part.
        if self.last_part.is_none() && bytes == 0 {
            return;
        }
        let mut all = self.all.0.requests.lock();
        if let Some((before, _)) = self.last_part.take().and_then(|at| all.by_arrival.remove(&at)) {
            all.bytes -= before;
        }
        if bytes == 0 {
            return;
        }
        all.clock += 1;
        let now = all.clock;
        self.last_part = Some(now);
        all.by_arrival.insert(now, (bytes, Arc::clone(&self.sender)));
        all.bytes += bytes;
        while all.bytes > self.all.0.bytes_max
            && let Some((_, (bytes, silent))) = all.by_arrival.pop_first()
        {
            all.bytes -= bytes;
            silent.is_dropped.store(true, Relaxed);
            silent.reader.wake();
            Limit::PartialRequests.reached();
        }
    }

    /// Is ready when the node needs the memory for others. The request must then be dropped.
    pub fn poll_dropped(&self, cx: &Context<'_>) -> Poll<()> {
        if self.last_part.is_none() {
            return Poll::Pending;
        }
        // Register first, so that no wake-up is lost.
        self.sender.reader.register(cx.waker());
        if self.sender.is_dropped.load(Relaxed) { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Waits until the node needs the memory for others.
    pub async fn dropped(&self) {
        poll_fn(|cx| self.poll_dropped(cx)).await;
    }
}

impl Drop for Arrival {
    fn drop(&mut self) {
        self.update(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_silent_sender_is_dropped_when_the_memory_is_full() {
        let arrivals = Arrivals::with(100);
        let mut requests = [(); 3].map(|()| arrivals.register());
        // The first sender is active again after the second one.
        for (n, bytes) in [(0, 30), (1, 40), (0, 40), (2, 30)] {
            requests[n].update(bytes);
        }
        assert_eq!(requests.each_ref().map(|r| r.sender.is_dropped.load(Relaxed)), [false, true, false]);
        drop(requests);
        assert_eq!(arrivals.0.requests.lock().bytes, 0);
    }
}
