//! The limits that clients can reach. The client gets an error, and the operator a metric and an event that say what helps.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::events::{EventLog, Kind};

/// Minimum time between two events about the same limit.
const EVENT_INTERVAL: Duration = Duration::from_secs(600);

macro_rules! limits {
    ($($limit:ident $name:literal $text:literal,)+) => {
        /// A limit of a node. The names are a public interface.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Limit {
            $(#[doc = $text] $limit,)+
        }

        /// The name of each limit, and the text of its event.
        const ALL: &[(&str, &str)] = &[$(($name, $text),)+];
    };
}

limits! {
    Connections "connections"
        "the node closes idle connections to accept new ones; raise storage.memory_limit, and the limit for open files",
    PeerConnections "peer_connections"
        "the port for nodes closes idle connections to accept new ones; only nodes should connect to listen.peer",
    Calls "calls" "the node refuses calls, because too many are in progress; raise storage.memory_limit",
    CallsOfConnection "calls_of_connection"
        "a client has too many streams and calls on one connection; raise storage.memory_limit, or use more connections",
    Strangers "unauthenticated_calls"
        "calls without a valid certificate or token are too many or too slow; no setting changes this limit",
    PartialRequests "partial_requests"
        "the node has no memory for more large requests, or drops those that arrive slowly; raise storage.memory_limit",
    UnreadResponses "unread_responses"
        "the node disconnects clients that do not read their responses, because it needs the memory; raise storage.memory_limit",
    ResponseSize "response_size" "a response is too large; raise storage.memory_limit, or read in pages",
    Writes "writes" "the node refuses writes, because too many wait for their commit; raise storage.memory_limit",
    ArchiveWaits "archive_waits"
        "the node refuses writes, because too many wait for the archive; lower archive.interval_ms, or use another level",
    Watches "watches" "the node refuses watches, because it has too many; no setting changes this limit, so use more nodes",
    Scans "scans" "the node refuses scans, because too many are open; no setting changes this limit, so use more nodes",
    Leases "leases"
        "the node refuses leases, because the cluster or a user has too many; no setting changes this limit, so share leases",
    Forwarding "forwarding"
        "the node forwards too many requests; no setting changes this limit, so give clients the addresses of all nodes",
    Logins "logins" "the node refuses logins with a password, because too many wait; no setting changes this limit",
}

static COUNTS: [AtomicU64; ALL.len()] = [const { AtomicU64::new(0) }; ALL.len()];
static REPORTED: Mutex<[Option<Instant>; ALL.len()]> = Mutex::new([None; ALL.len()]);
static EVENTS: OnceLock<EventLog> = OnceLock::new();

/// Sets the event log for reached limits. The limits belong to the process, like its ports.
pub(crate) fn report_to(events: &EventLog) {
    EVENTS.get_or_init(|| events.clone());
}

impl Limit {
    /// Counts that a client has reached this limit, and tells the operator.
    pub fn reached(self) {
        let at = self as usize;
        COUNTS[at].fetch_add(1, Relaxed);
        let mut reported = REPORTED.lock();
        if reported[at].is_none_or(|last| last.elapsed() >= EVENT_INTERVAL) {
            reported[at] = Some(Instant::now());
            drop(reported);
            let (name, text) = ALL[at];
            EVENTS.get().inspect(|events| events.emit(Kind::LimitReached, format!("limit {name}: {text}")));
        }
    }
}

/// Returns the name of each limit, and how often it was reached in this process.
pub fn counts() -> impl Iterator<Item = (&'static str, u64)> {
    ALL.iter().zip(&COUNTS).map(|((name, _), count)| (*name, count.load(Relaxed)))
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_reference_names_every_limit() {
        let page = include_str!("../../../docs/reference/configuration.md");
        for (name, _) in super::counts() {
            assert!(page.contains(&format!("| `{name}` |")), "{name}");
        }
    }
}
