//! The sending end of a transfer to another node.
//!
//! It does not wait forever for a receiver whose disk hangs, and a transfer that ended early never looks complete to the receiver.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mainstay_engine::store::{Identity, Store};
use mainstay_engine::table::TableFile;
use mainstay_engine::tree::{Checkpoint, CheckpointFiles, TableCopy};
use mainstay_engine::{ClusterId, EpochStartLsn, Error, Position};
use mainstay_tasks::{blocking, spawn_blocking};
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::SendTimeoutError;

use super::retention::transfer_slot;
use super::transport::{CheckpointPart, CheckpointRequest, EPOCHS_MAX};
use super::{Driver, SCRATCH_DIR, TableState};

/// How long the receiver may accept nothing: longer than a slow disk takes to sync a large table.
const SEND_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum number of parts that wait for the receiver.
const WINDOW: usize = 8;
/// Size of the parts of a table. The thread that sends them also sends the records, which wait while it copies a part. From
/// 128 KiB on, the allocator of a node would map new memory for each copy.
const PART_BYTES: usize = 120 << 10;
/// Number of parts that are read at a time, while the previous ones are sent.
const CHUNK_PARTS: usize = 8;
/// A smaller transfer says little about the rate, because buffers hold much of it.
const MEASURED_BYTES_MIN: u64 = 16 << 20;

/// Measures how fast this node sends its data. Concurrent transfers share the network, so their bytes count together.
#[derive(Debug, Default)]
pub(super) struct TransferMeter {
    sent_bytes: AtomicU64,
    /// Bytes per second during the last large transfer, or 0.
    rate: AtomicU64,
}

impl TransferMeter {
    fn add(&self, parts: &[CheckpointPart]) {
        let bytes = parts.iter().map(|part| if let CheckpointPart::Data(data) = part { data.len() as u64 } else { 0 });
        self.sent_bytes.fetch_add(bytes.sum(), Ordering::Relaxed);
    }

    /// Notes that a transfer has ended, which began when `before` bytes had been sent.
    fn finish(&self, before: u64, took: Duration) {
        let bytes = self.sent_bytes.load(Ordering::Relaxed).saturating_sub(before);
        if bytes >= MEASURED_BYTES_MIN {
            self.rate.store((bytes as f64 / took.as_secs_f64().max(1e-3)) as u64, Ordering::Relaxed);
        }
    }
}

/// The receiving end of a transfer. It yields parts, and finally an error if the transfer ended early.
type PartReceiver<T> = mpsc::Receiver<Result<T, String>>;

impl Driver {
    /// The bytes per second that this node has sent during its last large transfer, if there was one since its start.
    #[must_use]
    pub fn transfer_rate(&self) -> Option<u64> {
        Some(self.transfer_meter.rate.load(Ordering::Relaxed)).filter(|rate| *rate > 0)
    }

    /// Streams a checkpoint of this node, without the tables that the receiver has. The stream may end with an error.
    ///
    /// # Errors
    /// This node is not the primary, belongs to another cluster, or still fetches its tables.
    pub async fn serve_checkpoint(
        self: &Arc<Self>,
        request: CheckpointRequest,
    ) -> Result<PartReceiver<CheckpointPart>, String> {
        let CheckpointRequest { cluster, tables: known, accepts_offer } = request;
        let leads = self.inner().core.leads();
        let (Some(store), Some(_)) = (self.store().cloned(), leads) else {
            return Err(format!("node {} is not the primary", self.me()));
        };
        let own = store.identity().cluster;
        if cluster != ClusterId(0) && cluster != own {
            return Err(format!("this node belongs to cluster {own}, not to {cluster}"));
        }
        // This node would read its missing tables in the repository, where the receiver may just have failed to get them. A receiver
        // with data can wait. An empty one cannot, because the first commit may need it.
        if cluster != ClusterId(0) && self.settings.table_state() != TableState::Local {
            return Err(format!("node {} has not fetched all of its own tables yet", self.me()));
        }
        let (out, peer) = part_channel();
        if accepts_offer && let Some(offer) = self.find_offer(&store).await {
            // The offer is the whole response. The receiver then asks again, and names the tables that it can read in the repository.
            let sent = out.send(vec![CheckpointPart::Offer(offer)]).await;
            out.end(sent);
            return Ok(peer);
        }
        let name = format!("seed-{:016x}", self.env.rng.next_u64());
        // Before the checkpoint is made, so that the log after it stays for the new node.
        let retained_after = store.applied().get();
        let slot = transfer_slot(&store, &name, retained_after);
        let this = Arc::clone(self);
        mainstay_tasks::spawn(async move {
            let dir = store.dir().join(SCRATCH_DIR).join(name);
            let sent = this.send_checkpoint(store, dir.clone(), known, &out).await;
            match &sent {
                // Before the response ends, because the receiver can then say hello and claim the slot.
                Ok(position) => {
                    debug_assert!(
                        retained_after <= position.lsn,
                        "the slot does not retain the log after the checkpoint"
                    );
                    this.retention.retain_after_transfer(*position, slot, this.now());
                }
                Err(why) => {
                    tracing::warn!(why, "a checkpoint was not sent completely");
                    drop(slot);
                }
            }
            out.end(sent.map(drop));
            spawn_blocking(move || this.env.fs.remove_dir_all(&dir));
        });
        Ok(peer)
    }

    /// Makes a checkpoint in `dir` and sends it. Returns its position.
    async fn send_checkpoint(
        &self,
        store: Arc<Store>,
        dir: PathBuf,
        known: Vec<[u8; 32]>,
        out: &PartSender<CheckpointPart>,
    ) -> Result<Position, String> {
        let own = Arc::clone(&store);
        let files = store.tree().checkpoint_files(&dir);
        let made = blocking(move || make_checkpoint(&own, &dir)).await.map_err(|e| e.to_string())?;
        let MadeCheckpoint { checkpoint: Checkpoint { position, mut tables, manifest }, epochs } = made;
        let Identity { cluster, timeline } = store.identity();
        let mut chunk = vec![CheckpointPart::Start { cluster, timeline, position, epochs, manifest }];
        let known = BTreeSet::from_iter(known);
        tables.retain(|table| !known.contains(&table.blake3));
        let mut reader = CheckpointReader { store: Arc::clone(&store), files, tables: tables.into_iter(), table: None };
        let began = self.now();
        let sent_before = self.transfer_meter.sent_bytes.load(Ordering::Relaxed);
        while !chunk.is_empty() {
            // The receiver could not continue from this checkpoint. Of a newer one, it lacks only the tables that have changed.
            if store.log().oldest() > position.lsn.next() {
                return Err(self.why_log_is_gone());
            }
            self.transfer_meter.add(&chunk);
            let reading = blocking(move || reader.next_chunk().map(|next| (reader, next)));
            let (read, sent) = tokio::join!(reading, out.send(chunk));
            sent?;
            (reader, chunk) = read.map_err(|e| e.to_string())?;
        }
        self.transfer_meter.finish(sent_before, self.now().saturating_sub(began));
        Ok(position)
    }
}

struct MadeCheckpoint {
    checkpoint: Checkpoint,
    /// The newest epochs of the log. The receiver finds with them which of its own records belong to this history.
    epochs: Vec<EpochStartLsn>,
}

/// Makes a checkpoint in `dir`.
fn make_checkpoint(store: &Store, dir: &Path) -> Result<MadeCheckpoint, Error> {
    if let Some(parent) = dir.parent() {
        store.env().fs.create_dir_all(parent).map_err(|e| Error::io("create", parent, e))?;
    }
    let mut epochs = store.epochs()?;
    epochs.drain(..epochs.len().saturating_sub(EPOCHS_MAX));
    Ok(MadeCheckpoint { checkpoint: store.checkpoint(dir)?, epochs })
}

struct CheckpointReader {
    store: Arc<Store>,
    files: CheckpointFiles,
    tables: std::vec::IntoIter<TableFile>,
    table: Option<TableCopy>,
}

impl CheckpointReader {
    /// Returns the next parts, or none at the end. Blocks.
    fn next_chunk(&mut self) -> Result<Vec<CheckpointPart>, Error> {
        std::iter::from_fn(|| self.next_part().transpose()).take(CHUNK_PARTS).collect()
    }

    fn next_part(&mut self) -> Result<Option<CheckpointPart>, Error> {
        if let Some(table) = self.table.as_mut().filter(|table| table.left() > 0) {
            return Ok(Some(CheckpointPart::Data(table.read(PART_BYTES)?.into())));
        }
        let Some(table) = self.tables.next() else { return Ok(None) };
        self.table = Some(self.files.open(&*self.store.env().fs, &table)?);
        Ok(Some(CheckpointPart::Table { id: table.id, bytes: table.bytes, blake3: table.blake3 }))
    }
}

/// The sending end of a transfer. If dropped before [`PartSender::end`], it tells the receiver that it broke off.
struct PartSender<T> {
    parts: mpsc::Sender<Result<T, String>>,
    /// A reserved channel slot for the final error, which must not wait for the receiver.
    last: Option<mpsc::OwnedPermit<Result<T, String>>>,
    ended: Result<(), String>,
}

fn part_channel<T>() -> (PartSender<T>, PartReceiver<T>) {
    let (parts, receiver) = mpsc::channel(WINDOW + 1);
    let last = parts.clone().try_reserve_owned().ok();
    (PartSender { parts, last, ended: Err("the transfer broke off at the sender".into()) }, receiver)
}

impl<T> PartSender<T> {
    async fn send(&self, parts: Vec<T>) -> Result<(), String> {
        for part in parts {
            self.parts.send_timeout(Ok(part), SEND_TIMEOUT).await.map_err(|e| match e {
                SendTimeoutError::Closed(_) => "the receiver closed the connection".to_owned(),
                SendTimeoutError::Timeout(_) => format!("the receiver accepted nothing for {SEND_TIMEOUT:?}"),
            })?;
        }
        Ok(())
    }

    /// Ends the transfer with `Ok` if everything was sent, or else with the reason why not.
    fn end(mut self, ended: Result<(), String>) {
        self.ended = ended;
    }
}

impl<T> Drop for PartSender<T> {
    fn drop(&mut self) {
        if let (Err(why), Some(room)) = (&self.ended, self.last.take()) {
            room.send(Err(why.clone()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_large_transfer_gives_a_rate_and_concurrent_ones_add_up() {
        let meter = TransferMeter::default();
        let send = |mib: usize| meter.add(&[CheckpointPart::Data(vec![0; mib << 20].into())]);
        send(15);
        meter.finish(0, Duration::from_secs(1));
        assert_eq!(meter.rate.load(Ordering::Relaxed), 0);
        [20, 20].into_iter().for_each(send);
        meter.finish(15 << 20, Duration::from_secs(4));
        assert_eq!(meter.rate.load(Ordering::Relaxed), 10 << 20);
    }

    #[tokio::test(start_paused = true)]
    async fn a_receiver_that_accepts_nothing_is_given_up_and_sees_that_the_transfer_is_not_complete() {
        let (out, mut peer) = part_channel();
        let sent = out.send((0..100).collect()).await;
        out.end(sent);
        for n in 0..WINDOW {
            assert_eq!(peer.recv().await, Some(Ok(n)));
        }
        assert_eq!(peer.recv().await, Some(Err("the receiver accepted nothing for 120s".to_owned())));
        assert_eq!(peer.recv().await, None);
    }

    #[tokio::test]
    async fn a_transfer_ends_without_an_error_only_when_everything_was_sent() {
        for (ended, heard) in [(Ok(()), None), (Err("damaged".to_owned()), Some(Err("damaged".to_owned())))] {
            let (out, mut peer) = part_channel();
            out.send(vec![7]).await.unwrap();
            out.end(ended);
            assert_eq!((peer.recv().await, peer.recv().await), (Some(Ok(7)), heard));
        }
        let (out, mut peer) = part_channel::<u64>();
        drop(out);
        assert!(peer.recv().await.unwrap().unwrap_err().contains("broke off"));
        let (out, peer) = part_channel();
        drop(peer);
        assert!(out.send(vec![7]).await.unwrap_err().contains("closed"));
    }
}
