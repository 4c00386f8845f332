//! Limits the memory of requests that have not arrived completely.
//!
//! The parts of a request stay in memory until the last one has arrived. A large request is read only when it has reserved its whole
//! length (`reservations`). Small ones never wait. If they and the buffers of the waiting ones exceed their limit, the sender that
//! has been silent for the longest time loses its request. So slow or hostile senders cannot use up the memory.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Interval, interval};

use super::reservations::{MemoryReservation, ReaderAction, RequestMemory};
use super::{Connection, MESSAGE_BYTES_MAX};
use crate::limits::Limit;

/// Minimum size of all requests together that is always allowed. The largest message must fit.
const BYTES_MIN: usize = 32 << 20;
const _: () = assert!(BYTES_MIN > MESSAGE_BYTES_MAX);
/// Size in bytes above which a request needs a reservation.
const SMALL_BYTES_MAX: usize = 256 << 10;
/// Size above which requests get their own memory and queue, which a few slow ones fill. They also count while running.
const HUGE_BYTES: usize = 4 << 20;
/// A request reserves nothing before this many bytes have arrived. So a sender that stops after its header delays nobody.
const FIRST_BYTES: usize = 16 << 10;
/// In HTTP/2, a request without a length counts as small up to this size. All forwarded ones lack it, and few can wait on a connection.
const UNANNOUNCED_BYTES_MAX: usize = 2 << 20;
/// How often a waiting request checks for silent senders.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The requests on all ports of a node that have not arrived completely. Cheap to clone.
#[derive(Clone, Debug)]
pub struct IncompleteRequests(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    bytes_max: usize,
    requests: Mutex<Requests>,
    large: RequestMemory,
    huge: RequestMemory,
}

#[derive(Debug, Default)]
struct Requests {
    bytes: usize,
    /// Counts the parts that have arrived, to order the requests.
    clock: u64,
    /// The requests by the arrival of their last parts.
    by_arrival: BTreeMap<u64, UnreservedBytes>,
}

/// The memory of a request that has no reservation.
#[derive(Debug)]
struct UnreservedBytes {
    bytes: usize,
    sender: Arc<Sender>,
}

#[derive(Debug, Default)]
struct Sender {
    is_dropped: AtomicBool,
    reader: Arc<AtomicWaker>,
}

/// The part of an HTTP/2 connection's window that waiting requests may fill. If they filled all of it, no other request could arrive
/// there, not even those that they wait for.
#[derive(Debug)]
pub(super) struct SpareWindow {
    stream_bytes: usize,
    /// One permit for each byte.
    free: Arc<Semaphore>,
}

impl SpareWindow {
    pub(super) fn new(stream: u32, connection: u32) -> Self {
        Self { stream_bytes: stream as usize, free: Arc::new(Semaphore::new(connection as usize / 4 * 3)) }
    }
}

/// A request that is arriving. It counts until this is dropped.
#[derive(Debug)]
pub struct IncompleteRequest {
    all: IncompleteRequests,
    /// The key in `Requests::by_arrival`.
    last_part: Option<u64>,
    sender: Arc<Sender>,
    window: Option<Arc<SpareWindow>>,
    received: usize,
    length: usize,
    reservation: Option<MemoryReservation>,
    wait: Option<Wait>,
}

/// What a request holds while it waits for its turn.
#[derive(Debug)]
struct Wait {
    checks: Interval,
    /// Its part of its connection's window.
    _window: Option<OwnedSemaphorePermit>,
}

impl IncompleteRequests {
    /// Creates the limit of a node with this memory limit.
    #[must_use]
    pub fn new(memory_limit: u64) -> Self {
        let part = |divisor| usize::try_from(memory_limit / divisor).unwrap_or(usize::MAX).max(BYTES_MIN);
        Self::with(part(8), part(4))
    }

    fn with(bytes_max: usize, large_bytes_max: usize) -> Self {
        let [large, huge] = [large_bytes_max; 2].map(RequestMemory::new);
        Self(Arc::new(Inner { bytes_max, requests: Mutex::default(), large, huge }))
    }

    /// Starts to count a request.
    #[must_use]
    pub fn register(&self, from: Option<&Connection>) -> IncompleteRequest {
        let all = self.clone();
        let window = from.and_then(|connection| connection.window.clone());
        IncompleteRequest {
            all,
            last_part: None,
            sender: Arc::default(),
            window,
            received: 0,
            length: 0,
            reservation: None,
            wait: None,
        }
    }

    /// Counts a request of several MiB that has arrived, until the result is dropped. Further ones then wait before they are read,
    /// instead of being rejected by a later limit.
    #[must_use]
    pub fn count_if_huge(&self, bytes: usize) -> Option<MemoryReservation> {
        (bytes > HUGE_BYTES).then(|| self.0.huge.count(bytes))
    }
}

impl IncompleteRequest {
    /// Records how much of the request is in memory now, and its whole length as far as that is known.
    pub fn update(&mut self, received: usize, length: usize) {
        self.received = received;
        self.length = length;
        self.count(if self.reservation.is_some() { 0 } else { received });
    }

    /// Records how much of a request without a length is in memory. Once it turns out large, it reserves `length_max`.
    pub fn update_unannounced(&mut self, received: usize, length_max: usize) {
        let small = if self.window.is_some() { UNANNOUNCED_BYTES_MAX } else { SMALL_BYTES_MAX };
        self.update(received, if received > small { length_max } else { 0 });
    }

    /// Records that the request is complete or refused. The next message of a stream may follow.
    pub fn finish(&mut self) {
        self.reservation = None;
        self.wait = None;
        self.update(0, 0);
    }

    /// Call this before reading each part. It is pending while the request waits for memory, and returns false if the request must be
    /// refused. The task is also woken if that happens later.
    pub fn poll_may_read(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        if self.received == 0 {
            return Poll::Ready(true);
        }
        // Register first, so that no wake-up is lost.
        self.sender.reader.register(cx.waker());
        let action = match self.length {
            _ if self.sender.is_dropped.load(Relaxed) => ReaderAction::Refuse,
            length if length <= SMALL_BYTES_MAX || self.received < FIRST_BYTES => return Poll::Ready(true),
            length => {
                let memory = if length > HUGE_BYTES { &self.all.0.huge } else { &self.all.0.large };
                let request = || memory.request(length, Arc::clone(&self.sender.reader));
                self.reservation.get_or_insert_with(request).next_action(self.received)
            }
        };
        if action == ReaderAction::Read {
            self.wait = None;
            self.count(0);
            return Poll::Ready(true);
        }
        if action == ReaderAction::Wait
            && let Some(checks) = self.begin_wait()
        {
            while checks.poll_tick(cx).is_ready() {}
            return Poll::Pending;
        }
        Limit::PartialRequests.reached();
        self.finish();
        Poll::Ready(false)
    }

    /// Counts what arrives while the request is not read. Returns its timer, or `None` if its connection has no room for that.
    fn begin_wait(&mut self) -> Option<&mut Interval> {
        if self.wait.is_none() {
            let left = self.length.saturating_sub(self.received);
            let unread = self.window.as_ref().map_or(0, |window| window.stream_bytes.min(left));
            let room =
                self.window.as_ref().map(|window| Arc::clone(&window.free).try_acquire_many_owned(unread as u32));
            let room = room.transpose().ok()?;
            self.wait = Some(Wait { checks: interval(CHECK_INTERVAL), _window: room });
            self.count(self.received + unread);
        }
        self.wait.as_mut().map(|wait| &mut wait.checks)
    }

    /// Records how much memory the request has without a reservation.
    fn count(&mut self, bytes: usize) {
        // Most requests arrive in one part.
        if self.last_part.is_none() && bytes == 0 {
            return;
        }
        let mut all = self.all.0.requests.lock();
        if let Some(before) = self.last_part.take().and_then(|at| all.by_arrival.remove(&at)) {
            all.bytes -= before.bytes;
        }
        if bytes == 0 {
            return;
        }
        all.clock += 1;
        let now = all.clock;
        self.last_part = Some(now);
        all.by_arrival.insert(now, UnreservedBytes { bytes, sender: Arc::clone(&self.sender) });
        all.bytes += bytes;
        while all.bytes > self.all.0.bytes_max
            && let Some((_, UnreservedBytes { bytes, sender: silent })) = all.by_arrival.pop_first()
        {
            all.bytes -= bytes;
            silent.is_dropped.store(true, Relaxed);
            silent.reader.wake();
        }
    }
}

impl Drop for IncompleteRequest {
    fn drop(&mut self) {
        self.count(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_silent_sender_is_dropped_when_the_memory_is_full() {
        let arrivals = IncompleteRequests::with(100, 0);
        let mut requests = [(); 3].map(|()| arrivals.register(None));
        // The first sender is active again after the second one.
        for (n, bytes) in [(0, 30), (1, 40), (0, 40), (2, 30)] {
            requests[n].update(bytes, 50);
        }
        assert_eq!(requests.each_ref().map(|r| r.sender.is_dropped.load(Relaxed)), [false, true, false]);
        drop(requests);
        assert_eq!(arrivals.0.requests.lock().bytes, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn large_requests_wait_but_never_fill_the_window_of_their_connection() {
        let arrivals = IncompleteRequests::new(0);
        let shared = Connection { window: Some(Arc::new(SpareWindow::new(1 << 20, 4 << 20))), ..Connection::fake() };
        let begin = |from, length| {
            let mut request = arrivals.register(from);
            request.update(FIRST_BYTES, length);
            request
        };
        let poll =
            |request: &mut IncompleteRequest| request.poll_may_read(&mut Context::from_waker(std::task::Waker::noop()));
        let reads = Poll::Ready(true);
        let waits = Poll::Pending;
        let is_refused = Poll::Ready(false);
        let mut large = [16 << 20; 6].map(|length| begin(Some(&shared), length));
        assert_eq!(large.each_mut().map(poll), [reads, reads, waits, waits, waits, is_refused]);
        assert_eq!([begin(Some(&shared), HUGE_BYTES), begin(None, 16 << 20)].each_mut().map(poll), [reads, waits]);
        let [mut silent, mut chunked] = [None; 2].map(|from| arrivals.register(from));
        silent.update(1, 16 << 20);
        chunked.update_unannounced(SMALL_BYTES_MAX + 1, 16 << 20);
        assert_eq!([&mut silent, &mut chunked].map(poll), [reads, waits]);
        large[0].finish();
        assert_eq!([2, 3].map(|n| poll(&mut large[n])), [reads, waits]);
        assert_eq!(poll(&mut begin(Some(&shared), 16 << 20)), waits);
    }
}
