//! Reserves memory for large requests while they arrive.
//!
//! A request reserves its whole length at once, so each one that has begun can finish. The others wait in order. Only while one
//! waits, a sender that has gone silent loses its reservation. Nothing here relies on the task of a request being polled.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::time::Instant;

/// A sender counts as silent if less than this many bytes arrive in [`SILENCE_MAX`].
const PROGRESS_BYTES: usize = 32 << 10;
const SILENCE_MAX: Duration = Duration::from_secs(2);
/// Maximum time that a request waits for its memory.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// The memory for large requests. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct RequestMemory(Arc<Mutex<Queue>>);

#[derive(Debug, Default)]
struct Queue {
    bytes_max: usize,
    /// Total length of the requests in `holders`.
    bytes: usize,
    last_number: u64,
    holders: BTreeMap<u64, Request>,
    waiters: BTreeMap<u64, Request>,
}

#[derive(Debug)]
struct Request {
    length: usize,
    /// `None` if the request is complete.
    due: Option<ProgressDue>,
    reader: Arc<AtomicWaker>,
}

/// A deadline for the progress of a request.
#[derive(Clone, Copy, Debug)]
struct ProgressDue {
    at: Instant,
    /// How many bytes had arrived when the deadline was set.
    received: usize,
}

/// The memory reserved for a request, or its position in the queue.
#[derive(Debug)]
pub struct MemoryReservation {
    all: RequestMemory,
    number: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReaderAction {
    Read,
    /// Ask again after a wake-up, and from time to time.
    Wait,
    Refuse,
}

impl Queue {
    /// Gives memory to the first waiters.
    fn grant(&mut self, now: Instant) {
        while let Some(first) = self.waiters.first_entry() {
            if self.bytes + first.get().length <= self.bytes_max {
                let (number, request) = first.remove_entry();
                request.reader.wake();
                self.hold(number, Request { due: Some(ProgressDue { at: now + SILENCE_MAX, received: 0 }), ..request });
                continue;
            }
            let most_silent = self.holders.iter().filter_map(|(number, holder)| Some((holder.due?.at, *number))).min();
            let Some((_, number)) = most_silent.filter(|(due, _)| *due <= now) else { return };
            self.remove(number).inspect(|silent| silent.reader.wake());
        }
    }

    fn hold(&mut self, number: u64, request: Request) {
        self.bytes += request.length;
        self.holders.insert(number, request);
    }

    fn remove(&mut self, number: u64) -> Option<Request> {
        self.holders.remove(&number).inspect(|holder| self.bytes -= holder.length).or(self.waiters.remove(&number))
    }
}

impl RequestMemory {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self(Arc::new(Mutex::new(Queue { bytes_max, ..Queue::default() })))
    }

    /// Queues a request. `reader` is woken when it gets its memory, and when it loses it.
    pub(super) fn request(&self, length: usize, reader: Arc<AtomicWaker>) -> MemoryReservation {
        self.add(|queue, number| {
            let length = length.min(queue.bytes_max);
            let due = Some(ProgressDue { at: Instant::now() + WAIT_MAX, received: 0 });
            queue.waiters.insert(number, Request { length, due, reader });
        })
    }

    /// Counts a request that is in memory already, even beyond the limit.
    pub(super) fn count(&self, length: usize) -> MemoryReservation {
        self.add(|queue, number| queue.hold(number, Request { length, due: None, reader: Arc::default() }))
    }

    fn add(&self, insert: impl FnOnce(&mut Queue, u64)) -> MemoryReservation {
        let mut queue = self.0.lock();
        queue.last_number += 1;
        let number = queue.last_number;
        insert(&mut queue, number);
        MemoryReservation { all: self.clone(), number }
    }
}

impl MemoryReservation {
    /// Notes how many bytes have arrived, and says how to continue.
    pub(super) fn next_action(&self, received: usize) -> ReaderAction {
        let mut queue = self.all.0.lock();
        let now = Instant::now();
        if queue.waiters.contains_key(&self.number) {
            queue.grant(now);
        }
        if let Some(holder) = queue.holders.get_mut(&self.number) {
            if holder.due.is_some_and(|due| received >= due.received + PROGRESS_BYTES) {
                holder.due = Some(ProgressDue { at: now + SILENCE_MAX, received });
            }
            return ReaderAction::Read;
        }
        match queue.waiters.get(&self.number).and_then(|waiter| waiter.due) {
            Some(due) if now < due.at => ReaderAction::Wait,
            _ => ReaderAction::Refuse,
        }
    }
}

impl Drop for MemoryReservation {
    fn drop(&mut self) {
        let mut queue = self.all.0.lock();
        queue.remove(self.number);
        queue.grant(Instant::now());
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::ReaderAction::{Read, Refuse, Wait};
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn requests_take_turns_and_a_silent_one_loses_its_memory_only_to_a_waiter() {
        let all = RequestMemory::new(2_100_000);
        let request = |length| all.request(length, Arc::default());
        let [steady, trickling] = [1_000_000; 2].map(request);
        assert_eq!([steady.next_action(0), trickling.next_action(0)], [Read, Read]);
        advance(WAIT_MAX).await;
        assert_eq!([steady.next_action(40_000), trickling.next_action(40_000)], [Read, Read]);

        let [third, fourth, small] = [1_000_000, 1_000_000, 100].map(request);
        advance(SILENCE_MAX / 2).await;
        assert_eq!(
            [third.next_action(0), small.next_action(0), steady.next_action(80_000), trickling.next_action(70_000)],
            [Wait, Wait, Read, Read]
        );
        advance(SILENCE_MAX / 2).await;
        assert_eq!(
            [third.next_action(0), fourth.next_action(0), steady.next_action(80_000), trickling.next_action(70_000)],
            [Read, Wait, Read, Refuse]
        );
        drop(steady);
        assert_eq!([fourth.next_action(0), small.next_action(0)], [Read, Read]);
        drop((trickling, third, fourth, small));
        assert_eq!(all.0.lock().bytes, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_waits_for_uncommitted_writes_but_not_forever() {
        let all = RequestMemory::new(100);
        let _write = all.count(200);
        let request = all.request(1, Arc::default());
        advance(WAIT_MAX / 2).await;
        assert_eq!(request.next_action(0), Wait);
        advance(WAIT_MAX / 2).await;
        assert_eq!(request.next_action(0), Refuse);
    }
}
