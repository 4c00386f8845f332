//! Limits the memory of answers that clients have not taken yet.
//!
//! While the answers together exceed the limit, requests with a large answer wait. If none can continue for some time, the
//! clients that hold the most and take nothing lose their connection. So hostile readers cannot use up the memory, and cannot
//! keep others waiting for long. Small answers never wait.
//!
//! Scans and watches have a limit of their own. A healthy program may leave them for a while to read something else, and that
//! read must not wait for them.
//!
//! Known limit: about 20 stalled scans of 1 MiB values, or two of 16 MiB values, can delay other large scans by up to a minute.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::Connection;
use super::limit::ConnectionActivity;
use crate::limits::Limit;

/// Minimum limit in bytes. The largest message must fit.
const BYTES_MIN: usize = 32 << 20;
/// Number of bytes that a connection must take while others wait for memory, so that it is not closed.
const TAKEN_MIN: u64 = 256 << 10;

/// The answers that the clients of a node have not taken yet. Cheap to clone.
#[derive(Clone, Debug)]
pub struct ReplyBudget(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    bytes_max: usize,
    take_timeout: Duration,
    bytes: AtomicUsize,
    /// The requests that wait for memory. Only the first one is woken when there is some.
    queue: tokio::sync::Mutex<()>,
    released: Notify,
    sent: Mutex<SentChunks>,
}

#[derive(Debug, Default)]
struct SentChunks {
    last: u64,
    chunks: BTreeMap<u64, Chunk>,
}

#[derive(Debug)]
struct Chunk {
    bytes: usize,
    to: Arc<ConnectionActivity>,
}

/// Counts memory toward a reply budget until it is dropped.
#[derive(Debug)]
pub struct ReplyMemoryGuard {
    answers: ReplyBudget,
    bytes: usize,
    chunk: Option<u64>,
}

/// Data that counts toward a reply budget until it is dropped.
struct CountedBytes {
    data: Bytes,
    _counted: ReplyMemoryGuard,
}

impl AsRef<[u8]> for CountedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl ReplyBudget {
    /// Size up to which an answer never waits, in bytes. A connection may need that much anyway.
    pub const SMALL: usize = 4 << 10;

    /// Creates the limit of a node with this memory limit. While others wait for memory, clients have `take_timeout` to take
    /// something.
    #[must_use]
    pub fn new(memory_limit: u64, take_timeout: Duration) -> Self {
        Self::with(usize::try_from(memory_limit / 8).unwrap_or(usize::MAX).max(BYTES_MIN), take_timeout)
    }

    fn with(bytes_max: usize, take_timeout: Duration) -> Self {
        Self(Arc::new(Inner {
            bytes_max,
            take_timeout,
            bytes: AtomicUsize::new(0),
            queue: tokio::sync::Mutex::default(),
            released: Notify::new(),
            sent: Mutex::default(),
        }))
    }

    fn sent(&self) -> MutexGuard<'_, SentChunks> {
        self.0.sent.lock()
    }

    /// Whether requests with a large answer must wait.
    #[must_use]
    pub fn are_too_many(&self) -> bool {
        self.are_too_many_without(0)
    }

    /// Whether a request whose answer already holds `own` bytes must wait for memory.
    #[must_use]
    pub fn are_too_many_without(&self, own: usize) -> bool {
        self.0.bytes.load(Relaxed).saturating_sub(own) >= self.0.bytes_max
    }

    /// Waits until there is memory for another answer. The caller must not hold another large one meanwhile, and must read the
    /// data at once.
    pub async fn until_few(&self) {
        if self.are_too_many() {
            drop(self.reserve(0).await);
        }
    }

    /// Waits for memory, and counts an answer of known size before it is read, so others do not read theirs in vain.
    pub async fn reserve(&self, bytes: usize) -> ReplyMemoryGuard {
        let _first = self.0.queue.lock().await;
        while self.are_too_many() {
            let before = self.written();
            let released = async {
                while self.are_too_many() {
                    self.0.released.notified().await;
                }
            };
            if tokio::time::timeout(self.0.take_timeout, released).await.is_err() {
                self.close_late(&before);
            }
        }
        self.count(bytes)
    }

    /// Returns how much was written to the connection of each chunk.
    fn written(&self) -> BTreeMap<u64, u64> {
        self.sent().chunks.iter().map(|(&number, chunk)| (number, chunk.to.written())).collect()
    }

    /// Closes the connections that have taken neither a chunk nor enough bytes since `before`. Those that hold much less than
    /// another one stay open, because closing them would not help.
    fn close_late(&self, before: &BTreeMap<u64, u64>) {
        let sent = self.sent();
        let mut late = BTreeMap::new();
        for (number, chunk) in &sent.chunks {
            if before.get(number).is_some_and(|before| chunk.to.written() - before < TAKEN_MIN) {
                late.entry(Arc::as_ptr(&chunk.to)).or_insert((0, &chunk.to)).0 += chunk.bytes;
            }
        }
        let Some(most) = late.values().map(|(bytes, _)| *bytes).max() else { return };
        for (_, connection) in late.values().filter(|(bytes, _)| *bytes >= most / 2) {
            connection.close();
            Limit::UnreadResponses.reached();
        }
    }

    /// Counts memory that an answer needs.
    #[must_use]
    pub fn count(&self, bytes: usize) -> ReplyMemoryGuard {
        self.0.bytes.fetch_add(bytes, Relaxed);
        ReplyMemoryGuard { answers: self.clone(), bytes, chunk: None }
    }

    /// Counts the memory of a whole answer until this part of it is dropped.
    #[must_use]
    pub fn count_with(&self, part: Bytes, bytes: usize) -> Bytes {
        Bytes::from_owner(CountedBytes { data: part, _counted: self.count(bytes) })
    }

    /// Copies a value, and counts the copy until it is dropped.
    #[must_use]
    pub fn hold(&self, value: &[u8]) -> Bytes {
        if value.len() <= Self::SMALL {
            return Bytes::copy_from_slice(value);
        }
        // Count first, so that others do not copy at the same time.
        let guard = self.count(value.len());
        Bytes::from_owner(CountedBytes { data: Bytes::copy_from_slice(value), _counted: guard })
    }

    /// Counts a chunk of an answer until the client has taken it.
    #[must_use]
    pub fn send(&self, chunk: Bytes, to: &Connection) -> Bytes {
        self.track(self.count(chunk.len()), chunk, to)
    }

    /// Tracks a value from [`Self::hold`], which counts already, until the client has taken it.
    #[must_use]
    pub fn send_held(&self, value: Bytes, to: &Connection) -> Bytes {
        self.track(self.count(0), value, to)
    }

    fn track(&self, mut guard: ReplyMemoryGuard, data: Bytes, to: &Connection) -> Bytes {
        let mut sent = self.sent();
        sent.last += 1;
        let number = sent.last;
        sent.chunks.insert(number, Chunk { bytes: data.len(), to: Arc::clone(&to.activity) });
        guard.chunk = Some(number);
        Bytes::from_owner(CountedBytes { data, _counted: guard })
    }
}

impl Drop for ReplyMemoryGuard {
    fn drop(&mut self) {
        let all = &self.answers.0;
        let bytes_max = self.answers.0.bytes_max;
        let before = all.bytes.fetch_sub(self.bytes, Relaxed);
        if before >= bytes_max && before - self.bytes < bytes_max {
            all.released.notify_one();
        }
        if let Some(chunk) = self.chunk {
            self.answers.sent().chunks.remove(&chunk);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::task::Poll;

    use futures::FutureExt;

    use super::*;
    use crate::net::limit::{ConnectionLimiter, ConnectionPermit};

    async fn connection(limiter: &Arc<ConnectionLimiter>) -> (ConnectionPermit, Connection) {
        let permit = limiter.take().await;
        let activity = permit.activity();
        (permit, Connection { activity, ..Connection::fake() })
    }

    #[tokio::test]
    async fn a_large_answer_waits_until_clients_have_taken_others() {
        let answers = ReplyBudget::with(3 << 20, Duration::from_secs(3600));
        let (_permit, client) = connection(&ConnectionLimiter::new(1, Limit::Connections)).await;
        let value = answers.hold(&vec![7; 2 << 20]);
        answers.until_few().now_or_never().expect("there is memory");
        let chunk = answers.send(value.clone(), &client);
        let mut waiting = [(); 2].map(|()| answers.until_few().boxed());
        assert!(waiting.iter_mut().all(|w| w.now_or_never().is_none()));
        // The value is still in the chunk.
        drop(value);
        assert!(answers.are_too_many());
        drop(chunk);
        futures::future::join_all(waiting).await;
        assert_eq!(answers.0.bytes.load(Relaxed), 0);
        assert!(answers.sent().chunks.is_empty());
    }

    #[tokio::test]
    async fn a_client_that_takes_nothing_loses_its_connection_when_others_need_the_memory() {
        let answers = ReplyBudget::with(1 << 20, Duration::from_millis(1));
        let limiter = ConnectionLimiter::new(2, Limit::Connections);
        let (late, client) = connection(&limiter).await;
        let (other, _) = connection(&limiter).await;
        let chunk = answers.send(vec![7; 1 << 20].into(), &client);
        // The HTTP server drops the answer when the connection is closed.
        let server = async {
            poll_fn(|cx| late.poll_closed(cx)).await;
            drop(chunk);
        };
        tokio::join!(answers.until_few(), server);
        assert!(poll_fn(|cx| Poll::Ready(other.poll_closed(cx))).await.is_pending());
    }

    #[tokio::test]
    async fn a_slow_client_keeps_its_connection_if_it_holds_little_or_takes_something() {
        let answers = ReplyBudget::with(1 << 20, Duration::from_millis(1));
        let limiter = ConnectionLimiter::new(3, Limit::Connections);
        let (slow, client) = connection(&limiter).await;
        let small = answers.send(vec![7; 64 << 10].into(), &client);
        let (steady, client) = connection(&limiter).await;
        let large = answers.send(vec![7; 1 << 20].into(), &client);
        let (late, client) = connection(&limiter).await;
        let chunk = answers.send(vec![7; 1 << 20].into(), &client);
        let before = answers.written();
        steady.record_write(256 << 10);
        answers.close_late(&before);
        poll_fn(|cx| late.poll_closed(cx)).await;
        for permit in [&slow, &steady] {
            assert!(poll_fn(|cx| Poll::Ready(permit.poll_closed(cx))).await.is_pending());
        }
        drop((small, large, chunk));
    }
}
