//! The primary's side of a replica's stream: the comparison of the logs, then the records in order.
//!
//! Records are sent as soon as they are appended, before the local sync, so a commit takes the longer of the local sync and
//! the round trip with the remote sync. The primary never waits for a slow replica: beyond the retained bytes it has to
//! fetch a checkpoint.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mainstay_engine::log::Slot;
use mainstay_engine::store::Store;
use mainstay_engine::watermark::{Closed, Watermark};
use mainstay_engine::{Epoch, Error, Lsn, Position, Result};
use mainstay_tasks::{block_in_place, blocking};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::{Instant, Sleep};

use super::Driver;
use super::planted::{Bug, planted};
use super::status::PeerProgress;
use super::transport::{Ack, CatchUpMethod, Hello, PROTOCOL, PrimaryMessage, Welcome};
use crate::core::{Event, Timeouts};
use crate::lineage::{LogComparison, LogFacts, compare};
use crate::rule::NodeId;

/// Maximum size of the records in one message, in bytes.
const MESSAGE_BYTES: usize = 1 << 20;
/// Maximum number of messages in flight to one replica.
const WINDOW: usize = 8;
/// How long a new commit LSN waits for records that could carry it to the replica.
const COMMIT_DELAY: Duration = Duration::from_millis(5);

/// The streams that a replica has opened, and what the newest one says about it.
#[derive(Debug, Default)]
pub(super) struct ReplicaStreams {
    opened: u64,
    /// While the replica catches up after a transfer of the data: where the log ended when it returned with the transfer.
    catches_up_to: Option<Lsn>,
    pub(super) progress: PeerProgress,
}

struct StoreLog<'a> {
    store: &'a Store,
    epochs: Vec<(Epoch, Lsn)>,
}

impl LogFacts for StoreLog<'_> {
    fn last(&self) -> Position {
        self.store.log().last()
    }
    fn oldest(&self) -> Lsn {
        self.store.log().oldest()
    }
    fn position_at(&self, lsn: Lsn) -> Result<Option<Position>> {
        match self.store.log().position_at(lsn) {
            // Released: the oldest record decides.
            Err(Error::LogGone { .. }) => Ok(None),
            found => found,
        }
    }
    fn epochs(&self) -> Vec<(Epoch, Lsn)> {
        self.epochs.clone()
    }
}

/// Decides how a replica can follow the log of `store`. If the records that it needs are damaged, it gets a transfer of the
/// data, because no other node may be able to take over.
fn compare_with(store: &Store, hello: &Hello) -> Result<LogComparison> {
    let compared =
        compare(&StoreLog { store, epochs: store.epochs()? }, hello.last, hello.last_epoch_start, hello.commit);
    if store.damaged_log().is_empty() || hello.last.lsn >= store.applied().get() {
        return compared;
    }
    let readable = compared.and_then(|comparison| match comparison {
        LogComparison::Stream { from } => store.log().reader(from)?.next(Lsn::MAX, MESSAGE_BYTES).map(|_| comparison),
        other => Ok(other),
    });
    readable.or_else(|e| if e.damaged_file().is_some() { Ok(LogComparison::Checkpoint) } else { Err(e) })
}

impl Driver {
    /// Serves a replica that said hello. Ends when either side closes the stream or another node leads.
    pub async fn serve_replica(
        self: &Arc<Self>,
        hello: Hello,
        acks: mpsc::Receiver<Ack>,
    ) -> mpsc::Receiver<PrimaryMessage> {
        let (tx, rx) = mpsc::channel(WINDOW);
        let this = Arc::clone(self);
        mainstay_tasks::spawn(async move {
            match this.answer_hello(&hello).await {
                Ok((store, welcome)) => {
                    let slot = this.note_welcome(&store, &hello, welcome.method);
                    if tx.send(PrimaryMessage::Welcome(welcome)).await.is_ok()
                        && let Some((from, slot)) = slot
                    {
                        this.serve_stream(&store, &hello, (from, slot), acks, &tx).await;
                    }
                }
                Err(Some(why)) => {
                    let _ = tx.send(PrimaryMessage::Refusal(why)).await;
                }
                // This node does not lead yet, or no longer, or the replica was replaced. It tries again.
                Err(None) => {}
            }
        });
        rx
    }

    /// Compares the logs. Returns the reason for a refusal, or `None` if this node is not the replica's primary.
    async fn answer_hello(
        self: &Arc<Self>,
        hello: &Hello,
    ) -> std::result::Result<(Arc<Store>, Welcome), Option<String>> {
        let me = self.me();
        if hello.protocol != PROTOCOL {
            return Err(Some(format!(
                "node {me} uses version {PROTOCOL} of the peer protocol, node {} version {}; install the same release on \
                 both",
                hello.from.node, hello.protocol
            )));
        }
        let (disk, leads, is_replaced) = {
            let core = &self.inner().core;
            // The stream of a replaced disk would take the place of the member's stream.
            let member = core.rule().and_then(|rule| rule.by_node(hello.from.node));
            (core.me().disk, core.leads(), member.is_some_and(|m| m.disk != hello.from.disk))
        };
        self.is_missed.fetch_or(hello.to != disk, Ordering::Relaxed);
        let Some(store) = self.store().filter(|_| hello.to == disk && leads == Some(hello.epoch) && !is_replaced)
        else {
            return Err(None);
        };
        let own = store.identity();
        if hello.cluster != own.cluster {
            return Err(Some(format!(
                "the data of node {} belongs to cluster {}, not to {}; start it with an empty data directory",
                hello.from.node, hello.cluster, own.cluster
            )));
        }
        let own_store = Arc::clone(store);
        let this = Arc::clone(self);
        let said = hello.clone();
        let decided = blocking(move || {
            this.note_log_end(&said);
            compare_with(&own_store, &said)
        });
        let has_other_history = hello.timeline != own.timeline;
        let method = match decided.await.map_err(|e| Some(e.to_string()))? {
            LogComparison::Stream { from } => CatchUpMethod::Stream(from),
            LogComparison::Truncate { to } if !has_other_history => CatchUpMethod::Truncate(to),
            LogComparison::Diverged | LogComparison::Checkpoint | LogComparison::Truncate { .. } => {
                CatchUpMethod::Checkpoint
            }
        };
        Ok((Arc::clone(store), Welcome { cluster: own.cluster, timeline: own.timeline, method }))
    }

    /// Notes what a replica must do next. If it gets a stream, returns the first LSN of that, and the slot that retains it.
    fn note_welcome(&self, store: &Store, hello: &Hello, method: CatchUpMethod) -> Option<(Lsn, Arc<Slot>)> {
        // This retains the log until the replica has a slot of its own.
        let transfer = self.claim_transfer(hello.last);
        let oldest = store.log().oldest();
        let end = store.appended().get();
        {
            let mut peers = self.peers.lock();
            let streams = peers.entry(hello.from.node).or_default();
            if transfer.is_some() {
                streams.catches_up_to = Some(end);
            }
            let is_log_gone = matches!(method, CatchUpMethod::Checkpoint) && hello.last.lsn.next() < oldest;
            if is_log_gone && streams.catches_up_to.take().is_some() {
                streams.progress.needs_another_transfer = true;
                tracing::warn!(
                    node = hello.from.node.0,
                    why = self.why_log_is_gone(),
                    "a replica must fetch all data again"
                );
            }
        }
        let CatchUpMethod::Stream(from) = method else { return None };
        Some((from, self.retain_log_for(store, hello.from.disk, from, transfer.as_ref())))
    }

    /// Notes that a replica has opened a stream. Returns the number of the stream. The replica's own count of its
    /// starts would not do, because a rollback of its disk lowers it.
    fn stream_opened(&self, node: NodeId) -> u64 {
        let mut peers = self.peers.lock();
        let streams = peers.entry(node).or_default();
        streams.opened += 1;
        // The replica may have replaced what it had on disk earlier.
        streams.progress.connected = true;
        streams.progress.durable = Lsn::ZERO;
        streams.opened
    }

    /// Changes what is known about a replica, unless it has opened a newer stream. After a cut, the old stream can end long
    /// after the new one has begun.
    fn note_progress(&self, node: NodeId, stream: u64, change: impl FnOnce(&mut ReplicaStreams)) {
        let mut peers = self.peers.lock();
        if let Some(streams) = peers.get_mut(&node).filter(|s| s.opened == stream) {
            change(streams);
        }
    }

    async fn serve_stream(
        self: &Arc<Self>,
        store: &Arc<Store>,
        hello: &Hello,
        (from, slot): (Lsn, Arc<Slot>),
        acks: mpsc::Receiver<Ack>,
        tx: &mpsc::Sender<PrimaryMessage>,
    ) {
        let replica = hello.from;
        let epoch = hello.epoch;
        let stream = self.stream_opened(replica.node);
        tracing::debug!(node = replica.node.0, from = from.0, "replica connected");
        // What it had on disk beyond that may have been replaced.
        let _ = self.step(Event::Connected { disk: replica.disk, stream, last: from.prev() });
        let newest_ack = NewestAck::default();
        let why = tokio::select! {
            () = self.receive_acks(store, hello, stream, acks, slot, &newest_ack) => "it closed the stream".to_owned(),
            sent = self.send_records(store, epoch, from, tx, &newest_ack) => match sent {
                Ok(()) => "the stream is over".to_owned(),
                Err(e) => e.to_string(),
            },
            () = tx.closed() => "the stream is over".to_owned(),
        };
        tracing::debug!(node = replica.node.0, why, "replica disconnected");
        self.note_progress(replica.node, stream, |s| s.progress.connected = false);
    }

    async fn receive_acks(
        self: &Arc<Self>,
        store: &Store,
        hello: &Hello,
        stream: u64,
        mut acks: mpsc::Receiver<Ack>,
        slot: Arc<Slot>,
        newest: &NewestAck,
    ) {
        let replica = hello.from;
        let epoch = hello.epoch;
        let mut has_allowance = slot.allowance() > 0;
        while let Some(ack) = acks.recv().await {
            // If a late hello has replaced this stream, its acknowledgements no longer count, and the replica opens another one.
            if ack.epoch != epoch || self.peers.lock().get(&replica.node).is_none_or(|s| s.opened != stream) {
                return;
            }
            newest.set(self.now(), ack.time, self.acknowledged().get());
            let durable = if planted(Bug::CommitBeyondReplica) { self.last().lsn } else { ack.durable };
            let _ = self.step(Event::Ack { disk: replica.disk, stream, epoch, durable });
            slot.advance(ack.durable);
            // Under load, a replica never has the last record. So it has caught up when it reaches the newest segment.
            if has_allowance && store.log().lag_bytes(ack.durable.next()) == 0 {
                slot.set_allowance(0);
                has_allowance = false;
            }
            self.note_progress(replica.node, stream, |streams| {
                streams.catches_up_to.take_if(|end| ack.durable >= *end);
                let p = &mut streams.progress;
                p.needs_another_transfer &= streams.catches_up_to.is_some();
                p.durable = p.durable.max(ack.durable);
                p.applied = p.applied.max(ack.applied);
            });
        }
    }

    async fn send_records(
        &self,
        store: &Arc<Store>,
        epoch: Epoch,
        from: Lsn,
        tx: &mpsc::Sender<PrimaryMessage>,
        newest_ack: &NewestAck,
    ) -> Result<()> {
        let mut reader = store.log().reader(from)?;
        let mut sent = from.prev();
        let mut sent_commit = Lsn::ZERO;
        let mut older_ack = None;
        let mut quiet = pin!(tokio::time::sleep(COMMIT_DELAY));
        loop {
            if self.role.borrow().epoch != epoch {
                return Ok(());
            }
            let head = store.appended().get();
            let mut records = Vec::new();
            if head > sent {
                // `block_in_place` wakes another thread, which takes longer than copying recent records.
                let chunk = match reader.is_in_memory() {
                    true => reader.next(head, MESSAGE_BYTES),
                    false => block_in_place(|| reader.next(head, MESSAGE_BYTES)),
                };
                if let Some(chunk) = chunk? {
                    sent = chunk.last;
                    records = chunk.bytes;
                }
            }
            let newest_ack = newest_ack.get();
            let commit = store.committed().get();
            sent_commit = sent_commit.max(commit);
            let sent_at_us = self.env.clock.wall().0;
            // The commit LSN is current if no other node could lead when the acknowledgement arrived.
            let is_current = |arrived| commit >= self.role.borrow().epoch_start && self.is_fresh(arrived);
            // Without a read lease, only the next heartbeat proves that. Under load, there is a newer acknowledgement by then.
            let proved =
                [newest_ack, older_ack].into_iter().flatten().find(|(at, _, lsn)| commit >= *lsn && is_current(*at));
            older_ack = older_ack.filter(|_| proved.is_none()).or(newest_ack);
            let current_at = proved.map(|(_, time, _)| time);
            // Once more: the log and the commit LSN may be those of a newer primary by now [I2].
            if self.role.borrow().epoch != epoch {
                return Ok(());
            }
            if tx.send(PrimaryMessage::Append { records, commit, sent_at_us, current_at }).await.is_err() {
                return Ok(());
            }
            let news = until_message_due((store.appended(), sent), (store.committed(), sent_commit), quiet.as_mut());
            news.await.map_err(|Closed| Error::Stopped("the store has stopped".into()))?;
        }
    }
}

/// When the newest acknowledgement of a replica arrived, the replica's time in it, and how far writes were
/// acknowledged before their commit by then.
#[derive(Default)]
struct NewestAck(Mutex<Option<(Duration, Duration, Lsn)>>);

impl NewestAck {
    fn set(&self, arrived: Duration, time: Duration, acknowledged: Lsn) {
        *self.0.lock() = Some((arrived, time, acknowledged));
    }

    fn get(&self) -> Option<(Duration, Duration, Lsn)> {
        *self.0.lock()
    }
}

/// Waits until the next message is due. Each watermark comes with the value last sent to the replica.
///
/// Records go at once. A commit waits for records that could carry it, but only briefly, for fresh reads on the replica. While
/// records follow each other, this waits for nothing else, and `quiet` only moves, which takes no lock.
async fn until_message_due(
    (appended, sent): (&Watermark, Lsn),
    (committed, sent_commit): (&Watermark, Lsn),
    mut quiet: Pin<&mut Sleep>,
) -> std::result::Result<(), Closed> {
    let idle = 2 * Timeouts::SITE.heartbeat;
    let expects_commit = sent_commit < sent;
    quiet.as_mut().reset(Instant::now() + if expects_commit { COMMIT_DELAY } else { idle });
    let without_records = async {
        quiet.await;
        if expects_commit {
            tokio::select! {
                Ok(_) = committed.reached(sent_commit.next()) => {}
                () = tokio::time::sleep(idle - COMMIT_DELAY) => {}
            }
        }
    };
    tokio::select! {
        biased;
        at = appended.reached(sent.next()) => at.map(drop),
        () = without_records => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn records_go_at_once_a_commit_within_5_ms_and_a_heartbeat_in_any_case() {
        let ms = Duration::from_millis;
        for (is_record, after, due) in [(true, 2, 2), (true, 30, 30), (false, 0, 5), (false, 30, 30), (false, 900, 100)]
        {
            let appended = Watermark::new(Lsn(7));
            let committed = Watermark::new(Lsn(6));
            let began = Instant::now();
            let mut quiet = pin!(tokio::time::sleep(Duration::ZERO));
            let raise = async {
                tokio::time::sleep(ms(after)).await;
                if is_record {
                    appended.raise(Lsn(8))
                } else {
                    committed.raise(Lsn(7))
                }
                std::future::pending().await
            };
            tokio::select! {
                news = until_message_due((&appended, Lsn(7)), (&committed, Lsn(6)), quiet.as_mut()) => news.unwrap(),
                () = raise => {}
            }
            assert_eq!(began.elapsed(), ms(due), "a record: {is_record}, after {after} ms");
        }
    }
}
