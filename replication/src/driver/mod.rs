//! The driver: it carries the core's decisions out with a store, a transport and timers.
//!
//! `step` is the only way into the core, and `run` the loop that feeds it. A primary sends its log in `ship`, a replica
//! receives it in `follow`, and a node that cannot continue its own log fetches all data in `checkpoint`. After a restore, an empty
//! node fetches less, in `offer`.

use parking_lot::{Mutex, MutexGuard};

mod checkpoint;
mod clocks;
mod commit_file;
mod damaged;
mod disk;
mod early_ack;
mod failover_causes;
mod fitness;
mod follow;
mod freshness;
mod incoming_tables;
mod leadership;
mod lost;
mod missed_disk;
mod offer;
mod outgoing;
mod planted;
mod promise_file;
mod receiver;
mod replicas;
mod requests;
mod retention;
mod run;
mod ship;
#[cfg(test)]
mod sim;
mod staged_log;
mod staged_transfer;
mod status;
mod step;
mod table_source;
#[cfg(test)]
mod tests;
mod transport;
mod trouble;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::store::{Identity, Store};
use mainstay_engine::{ClusterId, Env, Epoch, Error, Options, Position, Result, TimelineId};
use tokio_util::task::AbortOnDropHandle;

pub use clocks::{ClockDifference, SenderInfo};
pub use damaged::{give_up_disk, readable_promise};
pub use early_ack::EpochFailover;
pub use failover_causes::{EpochEnd, FailoverCause};
#[cfg(any(test, feature = "sim"))]
pub(crate) use promise_file::{decode_promise, promise_seeds};
pub use replicas::PeerProgress;
pub use requests::{HAND_OVER_PATIENCE, RequestError};
pub use run::ExitReason;
pub use staged_transfer::{KeptData, install_transfer, kept_data};
pub use status::{ClusterView, RoleName, RoleView, SlowPhase};
pub use table_source::{OfferError, TableSource, TableState};
pub use transport::{
    Ack, BaseOffer, CatchUpMethod, CheckpointPart, CheckpointRequest, EPOCHS_MAX, Hello, PROTOCOL, PrimaryMessage,
    REQUEST_TABLES_MAX, Transport, TransportError, Welcome,
};
pub use trouble::Trouble;

use crate::core::{Core, CoreOptions, Promise};
use crate::rule::{DiskId, NodeId};
use clocks::PeerClocks;
use disk::DiskProbes;
use early_ack::SharedAckState;
use failover_causes::FailoverCauseTracker;
use fitness::Fitness;
use freshness::Freshness;
use leadership::Leadership;
use missed_disk::MissedDisk;
use outgoing::TransferMeter;
use promise_file::PromiseFile;
use receiver::IncomingTransfers;
use replicas::Replicas;
use requests::UsedLsns;
use retention::LogRetention;
use run::Lifecycle;
use status::PublishedStatus;
use step::SyncWait;

/// Subdirectory of the data directory for files that are being sent, uploaded or tested. Each start removes it.
pub const SCRATCH_DIR: &str = mainstay_engine::directory::SCRATCH_DIR;
/// Pause before the next attempt at anything that failed.
const RETRY: Duration = Duration::from_millis(50);

/// What a driver is started with.
#[derive(Clone, Debug)]
pub struct DriverSettings {
    /// Who this node is, and how it finds its cluster.
    pub core_options: CoreOptions,
    /// Data directory.
    pub dir: PathBuf,
    /// Inode number of the data directory; 0: not known.
    pub directory: u64,
    /// The operator confirms that the data directory was moved and that the original is gone.
    pub moved: bool,
    /// Whether a primary may answer reads without asking the other nodes, while they have promised not to vote.
    pub read_leases: bool,
    /// The options of the node's store.
    pub options: Options,
    /// Returns a record that follows the first one of an epoch that this node leads, so that replicas get both together.
    pub with_epoch: fn(&Store) -> Option<mainstay_engine::batch::Batch>,
    /// Provides tables that are still in a repository; `None` if all tables are always local.
    pub table_source: Option<Arc<dyn TableSource>>,
}

/// The state under the driver's main lock: the core, its promise file, and when the local disk last made progress.
#[derive(Debug)]
struct DriverState {
    core: Core,
    failover_causes: FailoverCauseTracker,
    file: PromiseFile,
    sync_wait: SyncWait,
    /// The end of the current pause of the ticks.
    quiet_until: Duration,
    /// Streams of replicas outlive [`Driver::run`], but must commit nothing after it: the node then archives its last records.
    has_stopped: bool,
}

/// One node's part in replication.
///
/// Only the fields up to `append_lock` are common to the files of the driver. Each of the others is a part that keeps its state
/// private, in the file that uses it.
///
/// Locks are taken in the order of the numbers at their fields, and those of the store last. No other lock is taken while one
/// without a number is held, or the value of a `watch` channel is borrowed.
#[derive(Debug)]
pub struct Driver {
    env: Env,
    settings: DriverSettings,
    transport: Arc<dyn Transport>,
    /// How often the node was started on its disk.
    starts: u64,
    /// The identity that the data directory had at the start.
    first_identity: Option<Identity>,
    /// Lock 3. Held while the effects of an event are carried out, which can include a sync.
    inner: Mutex<DriverState>,
    /// Lock 2. Held while records of a primary are checked and appended, and while the end of the log is read for a vote: a vote
    /// covers every record that was accepted before it. Contains the epoch of the newest such vote.
    append_lock: Mutex<Epoch>,
    lifecycle: Lifecycle,
    status: PublishedStatus,
    leadership: Leadership,
    early_acks: SharedAckState,
    /// How old the data is while this node is a replica.
    freshness: Freshness,
    replicas: Replicas,
    /// Lock 4. Dropping a slot takes a lock of the store.
    retention: LogRetention,
    /// Lock 1 is in here. It is held while a transfer of the primary's data is being received.
    incoming: IncomingTransfers,
    transfer_meter: TransferMeter,
    /// Lock 4, never held together with `retention`.
    clocks: Mutex<PeerClocks>,
    disk: DiskProbes,
    fitness: Fitness,
    missed: MissedDisk,
    used_lsns: UsedLsns,
}

impl Driver {
    /// Completes a replacement of the data that was interrupted, and reads the node's promise. Nothing runs yet.
    ///
    /// # Errors
    /// A damaged promise, a missing file, a copied data directory, or the operating system's.
    pub fn new(env: Env, mut settings: DriverSettings, transport: Arc<dyn Transport>) -> Result<Arc<Self>> {
        let file = prepare_directory(&env, &settings)?;
        // The part that a node asks for counts only when it joins.
        settings.core_options.part = file.promise.part().unwrap_or(settings.core_options.part);
        let core = Core::new(settings.core_options.clone(), file.promise.clone(), env.clock.monotonic());
        let starts = file.starts;
        let inner = DriverState {
            core,
            failover_causes: FailoverCauseTracker::new(env.clock.monotonic()),
            file,
            sync_wait: SyncWait::default(),
            quiet_until: Duration::ZERO,
            has_stopped: false,
        };
        let driver = Self {
            starts,
            first_identity: Identity::read(&env, &settings.dir)?,
            inner: Mutex::new(inner),
            append_lock: Mutex::default(),
            lifecycle: Lifecycle::default(),
            status: PublishedStatus::default(),
            leadership: Leadership::default(),
            early_acks: SharedAckState::default(),
            freshness: Freshness::default(),
            replicas: Replicas::default(),
            retention: LogRetention::default(),
            incoming: IncomingTransfers::new(&env, &settings.dir),
            transfer_meter: TransferMeter::default(),
            clocks: Mutex::default(),
            disk: DiskProbes::default(),
            fitness: Fitness::new(settings.table_state()),
            missed: MissedDisk::default(),
            used_lsns: UsedLsns::default(),
            env,
            settings,
            transport,
        };
        driver.publish(&driver.inner());
        Ok(Arc::new(driver))
    }

    fn inner(&self) -> MutexGuard<'_, DriverState> {
        // A panic inside the core aborts the release binary; in tests the state is still whole.
        self.inner.lock()
    }

    /// The ID of this node.
    #[must_use]
    pub const fn me(&self) -> NodeId {
        self.settings.core_options.node
    }

    /// What this node promised as a voter.
    #[must_use]
    pub fn promise(&self) -> Promise {
        self.inner().core.promise().clone()
    }

    /// How often this node was started on its disk.
    #[must_use]
    pub const fn starts(&self) -> u64 {
        self.starts
    }

    /// The cluster and the timeline of this node's data, also before that is open. Both are zero if it has none.
    #[must_use]
    pub fn identity(&self) -> Identity {
        let none = Identity { cluster: ClusterId(0), timeline: TimelineId(0) };
        self.store().map(|s| s.identity()).or(self.first_identity).unwrap_or(none)
    }

    fn append_lock(&self) -> MutexGuard<'_, Epoch> {
        self.append_lock.lock()
    }

    fn last(&self) -> Position {
        self.store().map_or_else(Position::default, |s| s.log().last())
    }
}

/// Completes an interrupted transfer, makes sure that the directory belongs to this node, and counts the start.
fn prepare_directory(env: &Env, settings: &DriverSettings) -> Result<PromiseFile> {
    mainstay_engine::fs::create_dir_synced(&*env.fs, &settings.dir).map_err(Error::from)?;
    install_transfer(env, &settings.dir)?;
    let mut file = PromiseFile::read(env, &settings.dir)?.unwrap_or_default();
    damaged::check_complete(env, &settings.dir)?;
    staged_transfer::clean(env, &settings.dir)?;
    let has_data = Identity::read(env, &settings.dir)?.is_some();
    if file.had_data && !has_data {
        // The node has lost records that it has acknowledged, so an election must not count it as the member that had them (R2).
        tracing::warn!("the data is gone; this node joins its cluster again with a new disk id");
        file = PromiseFile { starts: file.starts, ..Default::default() };
    }
    if file.promise.disk == DiskId(0) {
        file.promise.disk = DiskId(env.rng.next_u64().max(1));
    } else if file.directory != settings.directory && file.directory != 0 && !settings.moved {
        let what = "is a copy of another node's data directory, or was moved. Two nodes with the same data would lose \
                        writes. If the original is gone forever, start the node once with --moved";
        return Err(Error::Directory { path: settings.dir.clone(), what: what.into() });
    }
    file.starts += 1;
    file.write(env, &settings.dir)?;
    Ok(file)
}

/// Starts a task that is aborted when the returned handle is dropped.
fn spawn_owned(task: impl Future<Output = ()> + Send + 'static) -> AbortOnDropHandle<()> {
    AbortOnDropHandle::new(mainstay_tasks::spawn(task))
}
