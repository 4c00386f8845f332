//! One lasting stream of messages to each node, because a call for each heartbeat would be most of the work of an idle node.
//!
//! A stream accepts messages only after the other node has answered it, and ends with its connection. So no message waits for a node
//! that is away. A message that no stream accepts gets a call of its own.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mainstay_proto::v1::Letter;
use mainstay_proto::v1::peer_client::PeerClient;
use mainstay_replication::core::Timeouts;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::Status;
use tonic::transport::Channel;

/// A message that could not be sent within this time is dropped. The next one has newer information.
pub(super) const SEND_TIMEOUT: Duration = Timeouts::SITE.read_lease.saturating_mul(2);
/// Maximum number of messages that wait for one stream.
const WAITING_MAX: usize = 16;
/// Maximum number of streams. A cluster has fewer members.
const STREAMS_MAX: usize = 64;
/// Time between the end of a stream and the next attempt to open one.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

struct QueuedLetter {
    letter: Letter,
    queued_at: Instant,
}

/// The queue for each address, or `None` while its stream is being opened or has just ended.
#[derive(Debug, Default)]
pub(super) struct LetterStreams(Mutex<BTreeMap<String, Option<mpsc::Sender<QueuedLetter>>>>);

impl LetterStreams {
    /// Sends a message if a stream is open and has room. Otherwise, returns it.
    pub(super) fn offer(&self, addr: &str, letter: Letter) -> Option<Letter> {
        match self.0.lock().get(addr) {
            Some(Some(queue)) => {
                let sent = queue.try_send(QueuedLetter { letter, queued_at: Instant::now() });
                sent.err().map(|refused| refused.into_inner().letter)
            }
            _ => Some(letter),
        }
    }

    /// Opens a stream, and keeps it until it fails or `until` is ready. Returns at once if the address has one, or had one a moment ago.
    pub(super) async fn keep_open(
        self: &Arc<Self>,
        addr: &str,
        mut client: PeerClient<Channel>,
        until: impl Future<Output = ()>,
    ) -> Result<(), Status> {
        {
            let mut streams = self.0.lock();
            if streams.contains_key(addr) || streams.len() >= STREAMS_MAX {
                return Ok(());
            }
            streams.insert(addr.to_owned(), None);
        }
        let streaming = async {
            let (queue, waiting) = mpsc::channel(WAITING_MAX);
            let Ok(opened) = timeout(SEND_TIMEOUT, client.deliver_all(fresh(waiting))).await else { return Ok(()) };
            let mut response = opened?.into_inner();
            self.0.lock().insert(addr.to_owned(), Some(queue));
            response.message().await.map(drop)
        };
        let ended = tokio::select! {
            ended = streaming => ended,
            () = until => Ok(()),
        };
        self.close(addr);
        let this = Arc::clone(self);
        let addr = addr.to_owned();
        tokio::spawn(async move {
            sleep(RETRY_PAUSE).await;
            this.0.lock().remove(&addr);
        });
        ended
    }

    /// Ends the stream to an address, after the messages that it has accepted.
    pub(super) fn close(&self, addr: &str) {
        if let Some(queue) = self.0.lock().get_mut(addr) {
            *queue = None;
        }
    }
}

/// Returns the messages that have not waited too long.
fn fresh(waiting: mpsc::Receiver<QueuedLetter>) -> impl Stream<Item = Letter> {
    ReceiverStream::new(waiting)
        .filter_map(|QueuedLetter { letter, queued_at }| (queued_at.elapsed() < SEND_TIMEOUT).then_some(letter))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_blocked_stream_has_a_bounded_queue_and_drops_stale_messages() {
        let (queue, waiting) = mpsc::channel(WAITING_MAX);
        let streams = LetterStreams(Mutex::new([("a".to_owned(), Some(queue))].into()));
        let is_accepted = |to_disk| streams.offer("a", Letter { to_disk, ..Letter::default() }).is_none();
        assert!((1..WAITING_MAX).all(|_| is_accepted(1)));
        tokio::time::advance(SEND_TIMEOUT).await;
        assert_eq!([2, 3].map(is_accepted), [true, false]);
        streams.close("a");
        assert_eq!(fresh(waiting).map(|letter| letter.to_disk).collect::<Vec<_>>().await, [2]);
    }
}
