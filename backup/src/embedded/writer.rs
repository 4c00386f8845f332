//! Archives the log of a database whenever that is allowed, until the database closes.

use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::batch::{Batch, Keyspace};
use mainstay_engine::log::{Chunk, Slot};
use mainstay_engine::store::Store;
use mainstay_engine::value::Value;
use mainstay_engine::{Epoch, Lsn, Position};
use parking_lot::Mutex;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::Checked;
use super::admission::{Admission, incarnation};
use super::status::{Part, Shared};
use crate::blocking::blocking;
use crate::catalog::settings::{KEY, Settings};
use crate::evidence::recovery::Recovery;
use crate::supervisor::known_repository::{Known, remember, show_life_when_idle};
use crate::supervisor::of_store;
use crate::upkeep::merge::merge_regularly;
use crate::{Archiver, ArchiverOptions, Error, LogSource, RecordSource, Result, WriterId};

/// Time between two syncs of writes that were not synced. Only durable records are archived: after a power loss, the archive
/// would otherwise have more than the log.
const SYNC_INTERVAL: Duration = Duration::from_millis(250);
/// Pause after the first attempt to archive has failed or was refused. It doubles up to the maximum.
const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// Size to which objects grow while the archive is behind.
const OBJECT_BYTES_MAX: usize = 16 << 20;

/// The one writer of a database's repository.
#[derive(Debug)]
pub(super) struct Writer {
    pub(super) store: Arc<Store>,
    pub(super) log: Arc<OwnLog>,
    pub(super) id: WriterId,
    epoch_start: Lsn,
    pub(super) options: Checked,
    pub(super) shared: Arc<Shared>,
    pub(super) closing: CancellationToken,
    /// Held during a base backup.
    pub(super) backing_up: tokio::sync::Mutex<()>,
    /// Retains the log that is not archived.
    slot: Mutex<Slot>,
}

impl Writer {
    /// The store must have begun an epoch for it.
    pub(super) fn new(store: &Arc<Store>, options: Checked, shared: Arc<Shared>, closing: CancellationToken) -> Self {
        let own = store.identity();
        let (epoch, epoch_start) = store.tree().epoch_history().pop().unwrap_or_default();
        let incarnation = incarnation(store, epoch_start);
        shared.open(store);
        Self {
            log: Arc::new(OwnLog { source: LogSource::new(Arc::clone(store.log())), store: Arc::clone(store) }),
            // Node 0 stands for a copy in a repository.
            id: WriterId { cluster: own.cluster, timeline: own.timeline, epoch, node: 1, incarnation },
            epoch_start,
            slot: Mutex::new(store.log().slot("archiver", Lsn::ZERO)),
            store: Arc::clone(store),
            backing_up: tokio::sync::Mutex::default(),
            options,
            shared,
            closing,
        }
    }

    /// Works until the database closes, and then makes a last attempt to upload everything.
    pub(super) async fn run(self) {
        tokio::select! {
            () = self.work() => {}
            () = self.sync_regularly() => {}
            () = self.release_log() => {}
        }
        self.shared.publish();
    }

    async fn work(&self) {
        let (mut admission, mut pause) = (Admission::default(), PAUSE_MIN);
        loop {
            let is_last = self.closing.is_cancelled();
            let obstacle = match admission.refusal(self).await {
                Ok(None) => self.term(&admission).await.err().map(|e| e.to_string()),
                Ok(refusal) => refusal,
                Err(e) => Some(e.to_string()),
            };
            if obstacle.is_some() {
                self.shared.state.lock().archiver = None;
                self.shared.report(Part::Admission, obstacle);
            } else if self.closing.is_cancelled() {
                return;
            }
            if is_last {
                return;
            }
            self.closing.run_until_cancelled(sleep(pause)).await;
            pause = PAUSE_MAX.min(pause * 2);
        }
    }

    /// Does all that a primary does for its repository, until the database has closed or the archiver fails.
    async fn term(&self, admission: &Admission) -> Result<()> {
        let (repository, archived) = (&self.options.repository, &self.shared.archived);
        repository.prepare_for(self.id.cluster).await?;
        // The repository may have come back as an older copy.
        archived.reset_after_truncation(Lsn::ZERO);
        self.shared.state.lock().bases = crate::upkeep::due::Bases::Unknown;
        self.shared.report(Part::Admission, None);
        let drain = CancellationToken::new();
        let last_records = async {
            remember(&self.store, self.id.epoch, Known::First(repository)).await;
            self.store_settings().await;
            self.closing.cancelled().await;
            self.sync().await;
            drain.cancel();
            Ok(())
        };
        let upkeep = async {
            // Only then is it certain that no other writer has this epoch.
            let _ = archived.reached(Lsn(1)).await;
            self.keep_up().await;
            Ok(())
        };
        tokio::select! {
            ended = async { tokio::try_join!(self.archive(&drain), last_records, upkeep) } => ended.map(drop),
            () = admission.watch(self) => Ok(()),
            () = merge_regularly(repository.clone(), self.id) => Ok(()),
            () = show_life_when_idle(Arc::clone(&self.store), self.id.epoch, repository.clone(), archived.clone()) => Ok(()),
        }
    }

    /// Archives until `drain` is canceled. After a gap, it continues with a new base backup.
    async fn archive(&self, drain: &CancellationToken) -> Result<()> {
        let (origin, epoch_start) = of_store::beginnings(&self.store, self.epoch_start).await;
        let mut options =
            ArchiverOptions { origin, epoch_start, object_bytes_max: OBJECT_BYTES_MAX, ..ArchiverOptions::default() };
        loop {
            let archiver = Archiver::new(
                self.options.repository.clone(),
                self.id,
                Arc::clone(&self.log) as _,
                self.store.durable().clone(),
                self.shared.archived.clone(),
                options.clone(),
            );
            self.shared.state.lock().archiver = Some(archiver.handle());
            let gap = match archiver.run(drain.clone()).await {
                Err(gap @ Error::LogGap { .. }) => gap,
                ended => return ended,
            };
            let (slot, after) = of_store::retain_after_gap(&self.store).await;
            *self.slot.lock() = slot;
            if after.map(|after| after.lsn) <= options.accept_gap.map(|before| before.lsn) {
                return Err(gap);
            }
            self.take_base().await?;
            options.accept_gap = after;
        }
    }

    /// Stores the settings for a node that serves this directory, and for the command that a restore prints.
    async fn store_settings(&self) {
        let settings = Settings { timeline: self.id.timeline.0, ..self.options.stored.clone() };
        let data = Arc::new(serde_json::to_vec(&settings).unwrap_or_default());
        loop {
            let (store, data, epoch) = (Arc::clone(&self.store), Arc::clone(&data), self.id.epoch);
            if blocking(move || Ok(write_settings(&store, epoch, &data)?)).await.is_ok() {
                return;
            }
            sleep(PAUSE_MAX).await;
        }
    }

    async fn sync(&self) {
        if self.store.durable().get() < self.store.appended().get() {
            let store = Arc::clone(&self.store);
            let synced = blocking(move || Ok(store.sync()?)).await;
            self.shared.report(Part::Disk, synced.err().map(|e| e.to_string()));
        }
    }

    async fn sync_regularly(&self) {
        loop {
            sleep(SYNC_INTERVAL).await;
            self.sync().await;
        }
    }

    fn retain_after(&self, at: Lsn) {
        let mut slot = self.slot.lock();
        // A slot whose log was deleted stays lost.
        if slot.lost() {
            *slot = self.store.log().slot("archiver", at);
        }
        slot.advance(at);
    }

    /// Releases the log that is archived. Never returns.
    async fn release_log(&self) {
        loop {
            let at = self.shared.archived.get();
            self.retain_after(at);
            self.shared.publish();
            // Each term lowers the watermark.
            let _ = tokio::time::timeout(PAUSE_MIN, self.shared.archived.reached(at.next())).await;
        }
    }
}

fn write_settings(store: &Store, epoch: Epoch, data: &[u8]) -> mainstay_engine::Result<()> {
    // The recovery has ended here. A node that serves this directory some day must not count the time until then.
    Recovery::remove_from(&*store.env().fs, store.dir());
    let stored = store.get(Keyspace::SYSTEM, KEY)?;
    if !stored.is_some_and(|found| Value::decode(&found.envelope).is_ok_and(|value| value.data == data)) {
        store.append(epoch, Batch::new().put_with(Keyspace::SYSTEM, KEY, &Value::plain(data))?, &[])?;
    }
    Ok(())
}

/// The log of the database, which no other node has.
#[derive(Debug)]
pub(super) struct OwnLog {
    source: LogSource,
    store: Arc<Store>,
}

impl RecordSource for OwnLog {
    fn start(&self) -> mainstay_engine::Result<Position> {
        self.source.start()
    }

    fn read(&self, from: Lsn, upto: Lsn, max_bytes: usize) -> mainstay_engine::Result<Option<Chunk>> {
        self.source.read(from, upto, max_bytes)
    }

    fn is_beyond_repair(&self) -> bool {
        !self.store.damaged_log().is_empty()
    }
}
