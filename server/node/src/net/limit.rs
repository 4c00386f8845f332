//! Limits the number of open connections.
//!
//! At the limit, a new connection replaces the one that has been silent for the longest time. If many have not started
//! to speak HTTP, it replaces the oldest of those. So idle or hostile connections cannot lock out anyone, active ones
//! are not affected, and a health check has time for its first bytes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll};

use futures::task::AtomicWaker;
use parking_lot::{Mutex, MutexGuard};
use rustix::process::{Resource, getrlimit};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::limits::Limit;

/// Memory that an idle connection may need, in bytes: buffers of TLS and of HTTP/2.
const CONNECTION_BYTES: u64 = 64 << 10;
/// Memory that a call in progress may need, in bytes.
const CALL_BYTES: u64 = 16 << 10;

/// Returns the maximum number of open connections of clients, if `others` are reserved for other callers. The store keeps at
/// least half of the files that the process may open, and connections use at most as much memory as the store.
#[must_use]
pub fn connections_max(others: usize, memory_limit: u64) -> usize {
    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let max = (files / 2).saturating_sub(others as u64).min(memory_limit / CONNECTION_BYTES).max(1);
    usize::try_from(max).unwrap_or(usize::MAX)
}

/// The maximum number of calls in progress.
#[derive(Clone, Copy, Debug)]
pub struct CallLimits {
    /// At the whole node.
    pub of_node: usize,
    /// On one connection.
    pub of_connection: usize,
}

/// Returns the limits for a node with this much memory.
#[must_use]
pub fn calls_max(memory_limit: u64) -> CallLimits {
    let all = (memory_limit / CALL_BYTES).min(1 << 24) as usize;
    CallLimits { of_node: all, of_connection: (all / 2).max(1024) }
}

/// Limits the open connections of one or more ports.
#[derive(Debug)]
pub struct ConnectionLimiter {
    max: usize,
    limit: Limit,
    free: Arc<Semaphore>,
    open: Mutex<BTreeMap<u64, Arc<ConnectionActivity>>>,
    /// Counts new connections and reads, to order them.
    clock: AtomicU64,
}

#[derive(Debug, Default)]
pub(super) struct ConnectionActivity {
    /// When the last bytes arrived, by `ConnectionLimiter::clock`.
    last: AtomicU64,
    /// Whether the caller has started to speak HTTP.
    is_open: AtomicBool,
    /// Number of bytes written to the socket.
    written: AtomicU64,
    /// Number of calls in progress that count towards the limit.
    calls: AtomicUsize,
    /// Whether more than half of the permits were free when the connection was accepted.
    had_room: bool,
    must_close: AtomicBool,
    reader: AtomicWaker,
}

/// Counts a connection towards the limit until it is dropped.
#[derive(Debug)]
pub(super) struct ConnectionPermit {
    limiter: Arc<ConnectionLimiter>,
    id: u64,
    activity: Arc<ConnectionActivity>,
    _permit: OwnedSemaphorePermit,
}

impl ConnectionLimiter {
    /// Creates a limiter for `max` connections. It reports `limit` when it closes one connection to accept another.
    #[must_use]
    pub fn new(max: usize, limit: Limit) -> Arc<Self> {
        Arc::new(Self {
            max,
            limit,
            free: Arc::new(Semaphore::new(max)),
            open: Mutex::default(),
            clock: AtomicU64::new(0),
        })
    }

    fn open(&self) -> MutexGuard<'_, BTreeMap<u64, Arc<ConnectionActivity>>> {
        self.open.lock()
    }

    fn tick(&self) -> u64 {
        self.clock.fetch_add(1, Relaxed)
    }

    /// Returns a permit for a new connection. If none is free, closes the connection that has been silent for the
    /// longest time, and waits until its socket is closed.
    pub(super) async fn take(self: &Arc<Self>) -> ConnectionPermit {
        let free = Arc::clone(&self.free);
        let permit = match Arc::clone(&free).try_acquire_owned() {
            Ok(permit) => permit,
            Err(_) => {
                self.replace_most_silent();
                match free.acquire_owned().await {
                    Ok(permit) => permit,
                    // Cannot happen: nothing closes the semaphore.
                    Err(_) => std::future::pending().await,
                }
            }
        };
        let id = self.tick();
        let had_room = self.free.available_permits() > self.max / 2;
        let activity =
            Arc::new(ConnectionActivity { last: AtomicU64::new(id), had_room, ..ConnectionActivity::default() });
        self.open().insert(id, Arc::clone(&activity));
        ConnectionPermit { limiter: Arc::clone(self), id, activity, _permit: permit }
    }

    fn replace_most_silent(&self) {
        let mut open = self.open();
        let many_are_mute = open.values().filter(|a| !a.is_open.load(Relaxed)).count() > self.max / 8;
        let rank = |a: &ConnectionActivity| (many_are_mute && a.is_open.load(Relaxed), a.last.load(Relaxed));
        let Some((&id, _)) = open.iter().min_by_key(|(_, a)| rank(a)) else { return };
        if let Some(activity) = open.remove(&id) {
            activity.close();
            self.limit.reached();
        }
    }
}

impl ConnectionActivity {
    pub(super) fn written(&self) -> u64 {
        self.written.load(Relaxed)
    }

    /// Whether more than half of the permits were free when the connection was accepted.
    pub(super) const fn had_room(&self) -> bool {
        self.had_room
    }

    /// Is ready when the connection must close, for example because a new one needs its permit.
    pub(super) fn poll_closed(&self, cx: &Context<'_>) -> Poll<()> {
        // Register first, so that no wake-up is lost.
        self.reader.register(cx.waker());
        if self.must_close.load(Relaxed) { Poll::Ready(()) } else { Poll::Pending }
    }

    pub(super) fn close(&self) {
        self.must_close.store(true, Relaxed);
        self.reader.wake();
    }
}

/// A call that counts towards the limit of its connection until it is dropped.
#[derive(Debug)]
pub struct CallGuard(Arc<ConnectionActivity>);

impl CallGuard {
    /// Counts a call on `connection`. Returns `None` if the connection has `max` calls already.
    #[must_use]
    pub fn start(connection: &super::Connection, max: usize) -> Option<Self> {
        let call = Self(Arc::clone(&connection.activity));
        (call.0.calls.fetch_add(1, Relaxed) < max).then_some(call)
    }
}

impl Drop for CallGuard {
    fn drop(&mut self) {
        self.0.calls.fetch_sub(1, Relaxed);
    }
}

impl ConnectionPermit {
    /// Records that bytes have arrived.
    pub(super) fn record_read(&self) {
        self.activity.last.store(self.limiter.tick(), Relaxed);
    }

    pub(super) fn record_write(&self, bytes: usize) {
        self.activity.written.fetch_add(bytes as u64, Relaxed);
    }

    /// Records that the caller has started to speak HTTP.
    pub(super) fn opened(&self) {
        self.activity.is_open.store(true, Relaxed);
    }

    pub(super) fn activity(&self) -> Arc<ConnectionActivity> {
        Arc::clone(&self.activity)
    }

    pub(super) fn poll_closed(&self, cx: &Context<'_>) -> Poll<()> {
        self.activity.poll_closed(cx)
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.limiter.open().remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;

    #[tokio::test]
    async fn a_new_connection_replaces_the_most_silent_one() {
        let limiter = ConnectionLimiter::new(2, Limit::Connections);
        let first = limiter.take().await;
        let second = limiter.take().await;
        first.record_read();
        let third = tokio::spawn({
            let limiter = Arc::clone(&limiter);
            async move { limiter.take().await }
        });
        poll_fn(|cx| second.poll_closed(cx)).await;
        assert!(!third.is_finished(), "the socket of the second connection is still open");
        drop(second);
        let third = third.await.unwrap();
        for permit in [&first, &third] {
            assert!(poll_fn(|cx| Poll::Ready(permit.poll_closed(cx))).await.is_pending());
        }
    }

    #[tokio::test]
    async fn only_the_first_half_of_the_connections_may_get_frames() {
        let limiter = ConnectionLimiter::new(7, Limit::Connections);
        let all = futures::future::join_all([(); 5].map(|()| limiter.take())).await;
        assert_eq!(all.iter().map(|p| p.activity.had_room()).collect::<Vec<_>>(), [true, true, true, false, false]);
    }

    #[tokio::test]
    async fn connections_without_http_are_replaced_first() {
        let limiter = ConnectionLimiter::new(2, Limit::Connections);
        let client = limiter.take().await;
        let silent = limiter.take().await;
        client.opened();
        limiter.replace_most_silent();
        poll_fn(|cx| silent.poll_closed(cx)).await;
        assert!(poll_fn(|cx| Poll::Ready(client.poll_closed(cx))).await.is_pending());
    }

    #[tokio::test]
    async fn the_newest_connection_has_time_for_its_first_bytes() {
        let limiter = ConnectionLimiter::new(16, Limit::Connections);
        let idle = limiter.take().await;
        idle.opened();
        let health_check = limiter.take().await;
        limiter.replace_most_silent();
        poll_fn(|cx| idle.poll_closed(cx)).await;
        assert!(poll_fn(|cx| Poll::Ready(health_check.poll_closed(cx))).await.is_pending());
    }
}
