//! The primary's side of a replica's stream: the comparison of the logs, then the records in order.
//!
//! Records are sent as soon as they are appended, before the local sync, so a commit takes the longer of the local sync and
//! the round trip with the remote sync. The primary never waits for a slow replica: beyond the retained bytes it has to
//! fetch a checkpoint.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::log::Slot;
use mainstay_engine::store::Store;
use mainstay_engine::watermark::{Closed, Watermark};
use mainstay_engine::{Epoch, EpochStartLsn, Error, Lsn, Position, Result};
use mainstay_tasks::{block_in_place, blocking};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::{Instant, Sleep};

use super::Driver;
use super::planted::{Bug, planted};
use super::transport::{Ack, CatchUpMethod, Hello, PROTOCOL, PrimaryMessage, Welcome};
use crate::core::{Event, Timeouts};
use crate::lineage::{LogComparison, LogFacts, compare};

/// Maximum size of the records in one message, in bytes.
const MESSAGE_BYTES: usize = 1 << 20;
/// Maximum number of messages in flight to one replica.
const WINDOW: usize = 8;
/// How long a new commit LSN waits for records that could carry it to the replica.
const COMMIT_DELAY: Duration = Duration::from_millis(5);

/// Why a hello gets no welcome.
enum Unwelcome {
    /// This node does not lead the replica's epoch yet, or no longer, or the replica was replaced. The replica tries again.
    NotItsPrimary,
    /// The reason is for the operator.
    Refused(String),
}

/// The answer to a hello, and the store whose log it refers to.
struct AcceptedHello {
    store: Arc<Store>,
    welcome: Welcome,
}

/// Where the stream of a replica begins.
struct StreamStart {
    from: Lsn,
    /// Retains the log that the replica has not acknowledged.
    slot: Arc<Slot>,
}

struct StoreLog<'a> {
    store: &'a Store,
    epochs: Vec<EpochStartLsn>,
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
    fn epochs(&self) -> Vec<EpochStartLsn> {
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
                Ok(AcceptedHello { store, welcome }) => {
                    let start = this.note_welcome(&store, &hello, welcome.method);
                    if tx.send(PrimaryMessage::Welcome(welcome)).await.is_ok()
                        && let Some(start) = start
                    {
                        this.serve_stream(&store, &hello, start, acks, &tx).await;
                    }
                }
                Err(Unwelcome::Refused(why)) => {
                    let _ = tx.send(PrimaryMessage::Refusal(why)).await;
                }
                Err(Unwelcome::NotItsPrimary) => {}
            }
        });
        rx
    }

    /// Compares the replica's log with the local one.
    async fn answer_hello(self: &Arc<Self>, hello: &Hello) -> std::result::Result<AcceptedHello, Unwelcome> {
        let me = self.me();
        if hello.protocol != PROTOCOL {
            return Err(Unwelcome::Refused(format!(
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
        if hello.to != disk {
            self.missed.note_hello();
        }
        let Some(store) = self.store().filter(|_| hello.to == disk && leads == Some(hello.epoch) && !is_replaced)
        else {
            return Err(Unwelcome::NotItsPrimary);
        };
        let own = store.identity();
        if hello.cluster != own.cluster {
            return Err(Unwelcome::Refused(format!(
                "the data of node {} belongs to cluster {}, not to {}; start it with an empty data directory",
                hello.from.node, hello.cluster, own.cluster
            )));
        }
        let own_store = Arc::clone(store);
        let this = Arc::clone(self);
        let said = hello.clone();
        let decided = blocking(move || {
            this.early_acks.note_log_end(&said);
            compare_with(&own_store, &said)
        });
        let has_other_history = hello.timeline != own.timeline;
        let method = match decided.await.map_err(|e| Unwelcome::Refused(e.to_string()))? {
            LogComparison::Stream { from } => CatchUpMethod::Stream(from),
            LogComparison::Truncate { to } if !has_other_history => CatchUpMethod::Truncate(to),
            LogComparison::Diverged | LogComparison::Checkpoint | LogComparison::Truncate { .. } => {
                CatchUpMethod::Checkpoint
            }
        };
        let welcome = Welcome { cluster: own.cluster, timeline: own.timeline, method };
        Ok(AcceptedHello { store: Arc::clone(store), welcome })
    }

    /// Notes what a replica must do next. Returns the start of its stream, if it gets one.
    fn note_welcome(&self, store: &Store, hello: &Hello, method: CatchUpMethod) -> Option<StreamStart> {
        // This retains the log until the replica has a slot of its own.
        let transfer = self.retention.claim_transfer(hello.last);
        let oldest = store.log().oldest();
        let catches_up_to = transfer.is_some().then(|| store.appended().get());
        let is_log_gone = matches!(method, CatchUpMethod::Checkpoint) && hello.last.lsn.next() < oldest;
        if self.replicas.note_hello(hello.from.node, catches_up_to, is_log_gone) {
            tracing::warn!(
                node = hello.from.node.0,
                why = self.why_log_is_gone(),
                "a replica must fetch all data again"
            );
        }
        let CatchUpMethod::Stream(from) = method else { return None };
        let slot = self.retention.retain_for_replica(store, hello.from.disk, from, transfer.as_ref());
        Some(StreamStart { from, slot })
    }

    async fn serve_stream(
        self: &Arc<Self>,
        store: &Arc<Store>,
        hello: &Hello,
        StreamStart { from, slot }: StreamStart,
        acks: mpsc::Receiver<Ack>,
        tx: &mpsc::Sender<PrimaryMessage>,
    ) {
        let replica = hello.from;
        let epoch = hello.epoch;
        let stream = self.replicas.open_stream(replica.node);
        tracing::debug!(node = replica.node.0, from = from.0, "replica connected");
        // The core must forget earlier acknowledgements beyond this LSN, because the replica may have replaced those records.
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
        self.replicas.close_stream(replica.node, stream);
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
            if ack.epoch != epoch || !self.replicas.is_newest_stream(replica.node, stream) {
                return;
            }
            newest.set(AckTimes { arrived: self.now(), sent: ack.time, acknowledged: self.acknowledged().get() });
            let durable = if planted(Bug::CommitBeyondReplica) { self.last().lsn } else { ack.durable };
            let _ = self.step(Event::Ack { disk: replica.disk, stream, epoch, durable });
            slot.advance(ack.durable);
            // Under load, a replica never has the last record. So it has caught up when it reaches the newest segment.
            if has_allowance && store.log().lag_bytes(ack.durable.next()) == 0 {
                slot.set_allowance(0);
                has_allowance = false;
            }
            self.replicas.note_ack(replica.node, stream, &ack);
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
        let mut sent = Sent { last: from.prev(), commit: Lsn::ZERO };
        let mut older_ack = None;
        let mut quiet = pin!(tokio::time::sleep(COMMIT_DELAY));
        loop {
            if self.status.role().epoch != epoch {
                return Ok(());
            }
            let head = store.appended().get();
            let mut records = Vec::new();
            if head > sent.last {
                // `block_in_place` wakes another thread, which takes longer than copying recent records.
                let chunk = match reader.is_in_memory() {
                    true => reader.next(head, MESSAGE_BYTES),
                    false => block_in_place(|| reader.next(head, MESSAGE_BYTES)),
                };
                if let Some(chunk) = chunk? {
                    sent.last = chunk.last;
                    records = chunk.bytes;
                }
            }
            let newest_ack = newest_ack.get();
            let commit = store.committed().get();
            sent.commit = sent.commit.max(commit);
            let sent_at_us = self.env.clock.wall().0;
            // The commit LSN is current if no other node could lead when the acknowledgement arrived.
            let is_current = |arrived| commit >= self.status.role().epoch_start && self.is_fresh(arrived);
            // Without a read lease, only the next heartbeat proves that. Under load, there is a newer acknowledgement by then.
            let proved = [newest_ack, older_ack]
                .into_iter()
                .flatten()
                .find(|ack| commit >= ack.acknowledged && is_current(ack.arrived));
            older_ack = older_ack.filter(|_| proved.is_none()).or(newest_ack);
            let current_at = proved.map(|ack| ack.sent);
            // The log and the commit LSN may be those of a newer primary by now. With that commit LSN, the replica could apply
            // records of this epoch that were never committed [I2].
            if self.status.role().epoch != epoch {
                return Ok(());
            }
            if tx.send(PrimaryMessage::Append { records, commit, sent_at_us, current_at }).await.is_err() {
                return Ok(());
            }
            let news = until_message_due(store.appended(), store.committed(), sent, quiet.as_mut());
            news.await.map_err(|Closed| Error::Stopped("the store has stopped".into()))?;
        }
    }
}

/// What the primary notes about an acknowledgement, to tell the replica how fresh its data is (see `freshness`).
#[derive(Clone, Copy)]
struct AckTimes {
    /// When the acknowledgement arrived, by the primary's clock.
    arrived: Duration,
    /// [`Ack::time`], by the replica's clock.
    sent: Duration,
    /// How far writes were acknowledged before their commit when it arrived.
    acknowledged: Lsn,
}

/// The newest acknowledgement of a replica.
#[derive(Default)]
struct NewestAck(Mutex<Option<AckTimes>>);

impl NewestAck {
    fn set(&self, ack: AckTimes) {
        *self.0.lock() = Some(ack);
    }

    fn get(&self) -> Option<AckTimes> {
        *self.0.lock()
    }
}

/// How far the messages to a replica have come.
#[derive(Clone, Copy)]
struct Sent {
    /// The last record.
    last: Lsn,
    /// The highest commit LSN.
    commit: Lsn,
}

/// Waits until the next message is due.
///
/// Records go at once. A commit waits for records that could carry it, but only briefly, for fresh reads on the replica. While
/// records follow each other, this waits for nothing else, and `quiet` only moves, which takes no lock.
async fn until_message_due(
    appended: &Watermark,
    committed: &Watermark,
    sent: Sent,
    mut quiet: Pin<&mut Sleep>,
) -> std::result::Result<(), Closed> {
    let idle = 2 * Timeouts::SITE.heartbeat;
    let expects_commit = sent.commit < sent.last;
    quiet.as_mut().reset(Instant::now() + if expects_commit { COMMIT_DELAY } else { idle });
    let without_records = async {
        quiet.await;
        if expects_commit {
            tokio::select! {
                Ok(_) = committed.reached(sent.commit.next()) => {}
                () = tokio::time::sleep(idle - COMMIT_DELAY) => {}
            }
        }
    };
    tokio::select! {
        biased;
        at = appended.reached(sent.last.next()) => at.map(drop),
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
            let sent = Sent { last: Lsn(7), commit: Lsn(6) };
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
                news = until_message_due(&appended, &committed, sent, quiet.as_mut()) => news.unwrap(),
                () = raise => {}
            }
            assert_eq!(began.elapsed(), ms(due), "a record: {is_record}, after {after} ms");
        }
    }
}
