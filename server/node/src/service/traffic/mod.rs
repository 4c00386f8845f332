//! What the clients of this node do: the busiest keys, and the slow requests.
//!
//! All of this stays in memory of a fixed size. Keys can be secrets, so it must never reach metrics, logs or a diagnosis.

mod busiest;
mod count;
mod sampler;
mod slow;
mod trace;

use std::net::SocketAddr;
use std::time::Duration;

use mainstay_engine::KeyRange;
use mainstay_proto::v1;
use tokio::time::Instant;

use super::{Failure, Operation, Service};
pub(crate) use count::{Ending, Execution, RequestCount};
use sampler::Sampler;
use slow::SlowLog;
pub use slow::{Kind, SlowRequest};
pub use trace::RequestTrace;

/// Maximum length of the part of a key that is kept, in bytes.
const KEY_BYTES_MAX: usize = 256;

/// The sender of a request.
#[derive(Clone, Debug, Default)]
pub struct RequestSender {
    /// The name of the user or of the certificate, or else empty.
    pub user: String,
    /// The remote address of the connection.
    pub address: Option<SocketAddr>,
}

impl RequestSender {
    fn address_text(&self) -> String {
        self.address.map(|a| SocketAddr::new(a.ip().to_canonical(), a.port()).to_string()).unwrap_or_default()
    }
}

/// The keys of one operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OperationKeys<'a> {
    /// One key.
    Key(&'a [u8]),
    /// The keys of a range.
    Range(KeyRange<&'a [u8]>),
}

fn shortened(key: &[u8]) -> &[u8] {
    key.get(..KEY_BYTES_MAX).unwrap_or(key)
}

/// The key or range of the first operation of a request, and the number of its operations.
#[derive(Clone, Debug, Default)]
pub struct KeySummary {
    bytes: Vec<u8>,
    /// For a range: where its encoded end begins in `bytes`.
    end_at: Option<u16>,
    count: u32,
}

impl KeySummary {
    /// Counts the key or range of an operation. Only the first one is kept.
    #[inline]
    pub fn add(&mut self, target: OperationKeys<'_>) {
        match target {
            _ if self.count > 0 => {}
            OperationKeys::Key(key) => self.bytes.extend_from_slice(shortened(key)),
            OperationKeys::Range(KeyRange { start, end }) => {
                self.bytes = [shortened(start), shortened(end.encoded())].concat();
                self.end_at = Some(shortened(start).len() as u16);
            }
        }
        self.count += 1;
    }

    /// Empties the summary, and keeps its memory.
    #[inline]
    pub fn clear(&mut self) {
        self.bytes.clear();
        self.end_at = None;
        self.count = 0;
    }

    /// Returns the summary of a get.
    pub fn of_keys(keys: &[impl AsRef<[u8]>]) -> Self {
        keys.iter().map(|key| OperationKeys::Key(key.as_ref())).collect()
    }

    fn first(&self) -> OperationKeys<'_> {
        let range = self.end_at.map(|at| self.bytes.split_at(at.into()));
        range.map_or(OperationKeys::Key(&self.bytes), |(start, end)| OperationKeys::Range(KeyRange::decode(start, end)))
    }
}

impl<'a> FromIterator<OperationKeys<'a>> for KeySummary {
    fn from_iter<I: IntoIterator<Item = OperationKeys<'a>>>(targets: I) -> Self {
        let mut summary = Self::default();
        targets.into_iter().for_each(|target| summary.add(target));
        summary
    }
}

/// The samples and the slow requests of a node. Protocols sample a request only after they have authorized it.
#[derive(Debug, Default)]
pub struct TrafficMonitor {
    /// Reads and writes are sampled separately, so that many of one kind do not hide the other.
    reads: Sampler,
    writes: Sampler,
    slow: SlowLog,
    /// A report takes some milliseconds, so only one is computed at a time.
    reporting: tokio::sync::Mutex<()>,
}

impl TrafficMonitor {
    /// Counts a read that has returned this many bytes.
    #[inline]
    pub fn read(&self, origin: &RequestSender, target: OperationKeys<'_>, bytes: usize) {
        self.reads.offer(origin, target, 1, bytes);
    }

    /// Counts the keys of a get. `found` has the keys that exist, in the same order, with the lengths of their values.
    #[inline]
    pub fn get<'a>(
        &self,
        origin: &RequestSender,
        keys: &[impl AsRef<[u8]>],
        found: impl ExactSizeIterator<Item = (&'a [u8], usize)>,
    ) {
        let has_all = found.len() == keys.len();
        let mut found = found.peekable();
        for key in keys.iter().map(AsRef::as_ref) {
            let value_bytes = found.next_if(|(found, _)| has_all || *found == key).map_or(0, |(_, bytes)| bytes);
            self.read(origin, OperationKeys::Key(key), key.len() + value_bytes);
        }
    }

    /// Counts an operation of a write, whether it succeeds or not. So a full disk does not hide the client that has filled it.
    #[inline]
    pub fn write(&self, origin: &RequestSender, operation: Operation<'_>) {
        self.writes.offer(origin, operation.keys(), 1, operation.bytes());
    }

    /// Keeps a request that has ended `now`, if it was slow.
    #[inline]
    pub fn finished(&self, kind: Kind, now: Instant, took: Duration, describe: impl FnOnce() -> SlowRequest) {
        self.slow.offer(kind, now, took, describe);
    }
}

impl Service {
    /// Returns the monitor that samples the requests of this node's clients.
    #[must_use]
    pub fn traffic(&self) -> &TrafficMonitor {
        &self.traffic
    }

    /// Returns the busiest keys and the slow requests. `now_us` is the time of the machine.
    ///
    /// # Errors
    /// The node is stopping.
    pub async fn report_traffic(&self, separator: bytes::Bytes, now_us: u64) -> Result<v1::TrafficResponse, Failure> {
        let _alone = self.traffic.reporting.lock().await;
        let service = self.clone();
        let now = Instant::now();
        mainstay_tasks::blocking(move || {
            let TrafficMonitor { reads, writes, slow, .. } = &service.traffic;
            let busiest = busiest::find(&reads.window(now), &writes.window(now), &separator);
            let slow_requests = slow.list(service.node_id().0, now, now_us);
            Ok(mainstay_status::traffic::merge([v1::TrafficResponse { busiest, slow_requests }]))
        })
        .await
    }
}
