//! Following a primary: its records go into the local log as they are, and acknowledgements go back.

use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::store::Store;
use mainstay_engine::{Epoch, Error, Lsn, Position, Result};
use mainstay_tasks::{block_in_place, blocking};
use parking_lot::MutexGuard;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::checkpoint::ReceivedTransfer;
use super::planted::{Bug, planted};
use super::transport::{Ack, CatchUpMethod, Hello, PROTOCOL, PrimaryMessage, Welcome};
use super::{Driver, RETRY, Trouble, spawn_owned};
use crate::core::{Event, PeerId, Timeouts};

/// Records up to this size in bytes may be appended without `block_in_place`.
const SMALL_BYTES: usize = 64 << 10;
/// Maximum size of records in the log's buffers at which appending does not wait for the disk, in bytes.
const BUFFERED_BYTES_MAX: usize = 8 << 20;
/// Maximum time between two acknowledgements. While a large record is on its way, they show the primary's side of the connection
/// that the replica is alive.
const ACK_INTERVAL: Duration = Duration::from_millis(500);

/// Why a stream from the primary ended.
enum StreamEnd {
    /// Check again which primary to follow, and reconnect.
    TryAgain,
    /// The local log does not connect to the primary's.
    NeedsCheckpoint,
}

/// What the acknowledging task needs to know from the receiving one.
#[derive(Clone, Copy, Default)]
struct ReceiveProgress {
    /// Last record that is known to be the primary's. Nothing above it is acknowledged.
    last: Lsn,
    messages: u64,
}

impl Driver {
    /// Follows `primary` until its stream ends or another primary is to be followed. Returns a transfer of the primary's data if
    /// the logs do not connect.
    pub(super) async fn follow(
        self: &Arc<Self>,
        store: &Arc<Store>,
        primary: PeerId,
        addr: &str,
    ) -> Result<Option<ReceivedTransfer>> {
        let epoch = self.inner().core.promise().epoch;
        let end = tokio::select! {
            end = self.stream_from(store, primary, addr, epoch) => match end {
                // A shortage of disk space or file handles may end soon, and then the node continues.
                Err(e) if e.is_shortage() => {
                    self.status.set_trouble(Some(Trouble::Shortage(e.to_string())));
                    StreamEnd::TryAgain
                }
                end => end?,
            },
            // The stream of an old primary ends at once.
            () = self.until_not_accepted(epoch, primary) => return Ok(None),
        };
        if matches!(end, StreamEnd::TryAgain) {
            // A refused connection shows that the machine is up and the process is gone, so the election need not wait for the
            // timeout (R16).
            if self.transport.is_refused(addr, self.timeouts().read_lease).await {
                let _ = self.step(Event::PrimaryGone);
            }
            tokio::time::sleep(RETRY).await;
            return Ok(None);
        }
        self.incoming.set_log_connects(false);
        // The old data stays in use until the new transfer is complete.
        match self.fetch_transfer(addr).await {
            Ok(transfer) => Ok(Some(transfer)),
            Err(e) => self.fetch_failed(e).await.map(|()| None),
        }
    }

    fn accepts(&self, epoch: Epoch, primary: PeerId) -> bool {
        self.inner().core.accepts(epoch, primary.disk) || planted(Bug::FollowAfterVote)
    }

    /// Returns the lock under which `primary` may change the local log, if this node still accepts that primary.
    fn lock_log_for(&self, epoch: Epoch, primary: PeerId) -> Option<MutexGuard<'_, Epoch>> {
        // The lock comes first, so that no vote can follow the check.
        let voted = self.append_lock();
        if !self.accepts(epoch, primary) {
            return None;
        }
        assert!(epoch >= *voted, "the primary of epoch {epoch} changes the log after a vote in epoch {voted} [I5]");
        Some(voted)
    }

    async fn until_not_accepted(&self, epoch: Epoch, primary: PeerId) {
        let mut role = self.role();
        while self.accepts(epoch, primary) {
            if role.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    async fn stream_from(
        self: &Arc<Self>,
        store: &Arc<Store>,
        primary: PeerId,
        addr: &str,
        epoch: Epoch,
    ) -> Result<StreamEnd> {
        let timeouts = self.timeouts();
        let identity = store.identity();
        let last = store.log().last();
        let last_epoch_start = uncommitted_start(store, last.epoch).await.unwrap_or_default();
        let fillers = self.early_acks.uncommitted_fillers(store).await;
        let hello = Hello {
            protocol: PROTOCOL,
            from: self.inner().core.me(),
            to: primary.disk,
            epoch,
            cluster: identity.cluster,
            timeline: identity.timeline,
            last,
            last_epoch_start,
            fillers,
            commit: store.committed().get(),
        };
        let opened = tokio::time::timeout(timeouts.timeout, self.transport.replicate(addr, hello)).await;
        let Ok(Ok((acks, mut messages))) = opened else { return Ok(StreamEnd::TryAgain) };
        let received = watch::Sender::new(ReceiveProgress::default());
        let acking = Arc::clone(self).send_acks(Arc::clone(store), epoch, primary, received.subscribe(), acks);
        let _acking = spawn_owned(acking);
        let mut matched = Lsn::ZERO;
        let mut first_timeout = Some(timeouts.timeout);
        loop {
            // Only the first message has a timeout, because a large record can take any time on a slow network. The transport ends
            // a connection on which no byte arrives.
            let message = match first_timeout.take() {
                Some(timeout) => tokio::time::timeout(timeout, messages.recv()).await.ok().flatten(),
                None => messages.recv().await,
            };
            let Some(Ok(message)) = message else { return Ok(StreamEnd::TryAgain) };
            match message {
                PrimaryMessage::Welcome(welcome) => {
                    match self.on_welcome(store, primary, epoch, last, welcome).await? {
                        Ok(from) => {
                            matched = from;
                            received.send_replace(ReceiveProgress { last: matched, messages: 1 });
                        }
                        Err(end) => return Ok(end),
                    }
                }
                PrimaryMessage::Append { records, commit, sent_at_us, current_at } => {
                    match self.append_records(store, primary, epoch, &records, commit, matched)? {
                        Some(last) => matched = last,
                        None => return Ok(StreamEnd::TryAgain),
                    }
                    self.learn_time_from_old_release(store, primary, sent_at_us);
                    if let Some(time) = current_at {
                        self.freshness.learn(time, commit, store.applied().get());
                    }
                    received.send_modify(|r| {
                        *r = ReceiveProgress { last: matched, messages: r.messages + 1 };
                    });
                }
                PrimaryMessage::Refusal(why) => {
                    self.status.set_trouble(Some(Trouble::RefusedByPrimary(why)));
                    return Ok(StreamEnd::TryAgain);
                }
            }
        }
    }

    /// Handles the primary's answer to a hello. Returns up to where the logs match, or why no records follow.
    async fn on_welcome(
        self: &Arc<Self>,
        store: &Arc<Store>,
        primary: PeerId,
        epoch: Epoch,
        hello_last: Position,
        welcome: Welcome,
    ) -> Result<std::result::Result<Lsn, StreamEnd>> {
        Ok(match welcome.method {
            CatchUpMethod::Stream(from) => {
                self.status.set_trouble(None);
                self.release_history();
                self.retention.release_for_others();
                self.early_acks.note_log_matches_primary(&self.inner().core);
                self.incoming.set_log_connects(true);
                self.incoming.take_failures();
                tracing::debug!(primary = primary.node.0, epoch = epoch.0, from = from.0, "following");
                if welcome.timeline != store.identity().timeline && !planted(Bug::KeepTimeline) {
                    // The primary has compared the logs: this one is a prefix of the new timeline.
                    let store = Arc::clone(store);
                    blocking(move || store.set_timeline(welcome.timeline)).await?;
                }
                Ok(from.prev())
            }
            CatchUpMethod::Truncate(to) => self.truncate_tail(store, primary, epoch, hello_last, to).await.map(Err)?,
            CatchUpMethod::Checkpoint => Err(StreamEnd::NeedsCheckpoint),
        })
    }

    /// Truncates the uncommitted tail, unless the log or the primary has changed since the logs were compared.
    async fn truncate_tail(
        self: &Arc<Self>,
        store: &Arc<Store>,
        primary: PeerId,
        epoch: Epoch,
        hello_last: Position,
        to: Lsn,
    ) -> Result<StreamEnd> {
        let this = Arc::clone(self);
        let target = Arc::clone(store);
        let acknowledged = self.early_acks.tail_may_be_acknowledged();
        let cut = blocking(move || {
            let Some(_append_lock) = this.lock_log_for(epoch, primary) else { return Ok(None) };
            if target.log().last() == hello_last { target.cut_above(to, acknowledged) } else { Ok(None) }
        });
        match cut.await {
            Ok(cut) => {
                if let Some(cut) = cut {
                    tracing::warn!(
                        to = to.0,
                        until = cut.to.0,
                        "cut records that were never committed; `mainstay cluster lost-writes` shows them"
                    );
                    if acknowledged {
                        self.early_acks.report_lost_tail(cut);
                    }
                }
                Ok(StreamEnd::TryAgain)
            }
            Err(Error::BelowCommit { .. }) => Ok(StreamEnd::NeedsCheckpoint),
            Err(e) => Err(e),
        }
    }

    /// Appends records, unless another primary was accepted meanwhile. Returns the end of the matched log.
    fn append_records(
        self: &Arc<Self>,
        store: &Store,
        primary: PeerId,
        epoch: Epoch,
        records: &[u8],
        commit: Lsn,
        matched: Lsn,
    ) -> Result<Option<Lsn>> {
        let must_catch_up = self.inner().core.promise().catch_up_to > Lsn::ZERO;
        let append = || {
            let Some(_append_lock) = self.lock_log_for(epoch, primary) else { return Ok(None) };
            let last = match store.append_replicated(records) {
                Ok(_) if records.is_empty() => matched,
                Ok(position) => position.lsn,
                Err(e) if e.is_shortage() || matches!(e, Error::Record(_) | Error::Malformed(_)) => {
                    self.status.set_trouble(Some(Trouble::CannotAppend { primary: primary.node, why: e.to_string() }));
                    return Ok(None);
                }
                Err(e) => return Err(e),
            };
            // The local log may continue with uncommitted records of an older primary, which the commit LSN must not cover [I2].
            store.commit(if planted(Bug::CommitAllReceived) { last } else { commit.min(last) });
            // After a transfer, the node can vouch for its log again when it has all that this primary has committed (R4). A commit
            // LSN of an older epoch does not prove that, because it may be lower than what was committed then.
            if must_catch_up
                && commit <= last
                && store.log().position_at(commit).ok().flatten().is_some_and(|p| p.epoch == epoch)
            {
                store.log().sync_to(commit)?;
                let _ = self.step(Event::CaughtUp);
            }
            Ok(Some(last))
        };
        // This thread also answers heartbeats, so it must not wait for the disk. But `block_in_place` wakes another thread, which
        // takes longer than copying and applying a few records in memory.
        let stays_in_memory = records.len() <= SMALL_BYTES
            && !must_catch_up
            && store.log().buffered_bytes() <= BUFFERED_BYTES_MAX
            && store.log().reader(store.applied().get().next()).is_ok_and(|unapplied| unapplied.is_in_memory());
        if stays_in_memory { append() } else { block_in_place(append) }
    }
}

/// Returns where an epoch begins in the log, unless this node has applied a part of it. Then every primary has that epoch.
async fn uncommitted_start(store: &Arc<Store>, epoch: Epoch) -> Option<Lsn> {
    if store.tree().applied().epoch >= epoch {
        return None;
    }
    let store = Arc::clone(store);
    let epochs = blocking(move || store.epochs()).await.ok()?;
    epochs.into_iter().find(|start| start.epoch == epoch).map(|start| start.lsn)
}

impl Driver {
    /// Acknowledges every message of the primary. An acknowledgement waits until the records of the message are durable, but
    /// only for a limited time, so that the primary does not consider this node dead.
    async fn send_acks(
        self: Arc<Self>,
        store: Arc<Store>,
        epoch: Epoch,
        primary: PeerId,
        mut received: watch::Receiver<ReceiveProgress>,
        acks: mpsc::Sender<Ack>,
    ) {
        let mut acked = Lsn::ZERO;
        let mut answered = 0;
        let mut late_at = Instant::now();
        loop {
            let newest = *received.borrow_and_update();
            // The primary commits on this acknowledgement, so it names only records that are synced [I3].
            let on_disk = if planted(Bug::AckBeforeSync) { store.appended() } else { store.durable() }.get();
            let durable = on_disk.min(newest.last);
            // Before the first message, it is not known how much of the log is the primary's.
            let is_new = newest.messages > answered;
            let is_due = on_disk >= newest.last || Instant::now() >= late_at;
            let is_silent = Instant::now() >= late_at + ACK_INTERVAL;
            if is_new && is_due || newest.messages > 0 && (durable > acked || is_silent) {
                if !self.accepts(epoch, primary) {
                    // These may be the records of another primary already.
                    return;
                }
                let applied = store.applied().get();
                let time = self.now();
                let ack = Ack { epoch, durable, applied, time };
                if acks.send(ack).await.is_err() {
                    return;
                }
                acked = durable;
                answered = newest.messages;
                late_at = Instant::now() + 2 * Timeouts::SITE.heartbeat;
                continue;
            }
            let goes_on = tokio::select! {
                at = store.durable().reached(on_disk.next()) => at.is_ok(),
                changed = received.changed() => changed.is_ok(),
                () = tokio::time::sleep_until(late_at), if is_new => true,
                () = tokio::time::sleep_until(late_at + ACK_INTERVAL), if newest.messages > 0 => true,
            };
            if !goes_on {
                return;
            }
        }
    }
}
