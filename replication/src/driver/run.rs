//! The loop of a node: it opens or receives the data, lets time pass for the core, and follows the primary.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mainstay_engine::store::{Identity, Store};
use mainstay_engine::{Error, Lsn, Result};
use mainstay_tasks::{blocking, periodic};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use super::checkpoint::ReceivedTransfer;
use super::fitness::until_damaged;
use super::{Driver, DriverState, SCRATCH_DIR, SlowPhase, Trouble, spawn_owned};
use crate::core::{ChangeRefusal, Event, Timeouts};
use crate::rule::Part;

/// Interval of the core's clock ticks, while it needs them.
const TICK: Duration = Duration::from_millis(10);

/// Why [`Driver::run`] ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExitReason {
    /// It was told to.
    Stopped,
    /// A transfer is complete, but this driver cannot open it. Either the old store is still open, or some tables are in a repository,
    /// and the driver's file system cannot read them. The next start installs the transfer and opens it.
    RestartToOpenTransfer,
}

/// The store of the node, and the signals between the loop and the other tasks.
#[derive(Debug, Default)]
pub(super) struct Lifecycle {
    store: OnceLock<Arc<Store>>,
    /// Becomes true when `store` is set, and the role is published.
    ready: watch::Sender<bool>,
    is_open: AtomicBool,
    /// Becomes true when the core wants a new, empty log.
    wants_log: watch::Sender<bool>,
    /// Ends a pause of the ticks early.
    needs_tick: Notify,
}

impl Lifecycle {
    /// Whether the core gets the messages of other nodes. It gets none until the local log is open: a vote without the log would
    /// hide what it contains.
    pub(super) fn is_open(&self) -> bool {
        self.is_open.load(Ordering::Acquire)
    }

    fn set_open(&self, is_open: bool) {
        self.is_open.store(is_open, Ordering::Release);
    }

    /// Lets the loop create an empty store.
    pub(super) fn request_log(&self) {
        self.wants_log.send_replace(true);
    }
}

impl Driver {
    /// The store, once the node has data.
    #[must_use]
    pub fn store(&self) -> Option<&Arc<Store>> {
        self.lifecycle.store.get()
    }

    /// Becomes true when the node has data.
    #[must_use]
    pub fn ready(&self) -> watch::Receiver<bool> {
        self.lifecycle.ready.subscribe()
    }

    /// Takes part in replication until `stop` is canceled.
    ///
    /// # Errors
    /// A local error after which the node must not continue.
    pub async fn run(self: Arc<Self>, stop: CancellationToken) -> Result<ExitReason> {
        let ended = tokio::select! {
            ended = self.main_loop() => ended,
            () = stop.cancelled() => Ok(ExitReason::Stopped),
        };
        self.lifecycle.set_open(false);
        self.inner().has_stopped = true;
        if let Some(store) = self.store() {
            // Requests that wait here learn that no answer will come.
            store.committed().close();
            store.applied().close();
        }
        ended
    }

    async fn main_loop(self: &Arc<Self>) -> Result<ExitReason> {
        let this = Arc::clone(self);
        let identity = blocking(move || {
            let mut inner = this.inner();
            if inner.file.directory != this.settings.directory {
                // Only now: the caller may have found out that this is a clone after all.
                inner.file.directory = this.settings.directory;
                inner.file.write(&this.env, &this.settings.dir)?;
            }
            Identity::read(&this.env, &this.settings.dir)
        });
        if identity.await?.is_some() {
            self.open_store(Self::open_existing).await?;
        } else {
            self.recall_commit();
        }
        self.lifecycle.set_open(true);
        let _ticks = spawn_owned(Arc::clone(self).tick());
        let _testing = spawn_owned(Arc::clone(self).test_disk());
        let _remembering = spawn_owned(Arc::clone(self).remember_commits());
        let mut role = self.role();
        let mut wants_log = self.lifecycle.wants_log.subscribe();
        let mut watcher = None;
        loop {
            role.mark_unchanged();
            if let Some(store) = self.store().filter(|_| watcher.is_none()) {
                let durable = spawn_owned(Arc::clone(self).watch_durable(Arc::clone(store)));
                let fitness = spawn_owned(Arc::clone(self).watch_fitness(Arc::clone(store)));
                let clock = spawn_owned(Arc::clone(self).steer_clock(Arc::clone(store)));
                watcher = Some([durable, fitness, clock]);
            }
            let follows = self.inner().core.follows().map(|(primary, m)| (primary, m.addr.clone()));
            let is_witness = self.settings.core_options.part == Part::Witness;
            match (self.store().cloned(), follows) {
                (None, _) if *wants_log.borrow_and_update() => self.open_store(Self::create_new).await?,
                (Some(store), Some((primary, addr))) => {
                    // When either branch has a transfer, the stream has ended or is dropped, so the node acknowledges nothing more.
                    let transfer = tokio::select! {
                        transfer = self.follow(&store, primary, &addr) => transfer?,
                        transfer = self.replace_if_needed(&store, &addr) => Some(transfer?),
                    };
                    if let Some(transfer) = transfer {
                        // A vote would name the end of a log that is about to be replaced.
                        self.lifecycle.set_open(false);
                        let Err(e) = transfer.complete().await else { return Ok(ExitReason::RestartToOpenTransfer) };
                        // The node must follow again at once, so it does not pause.
                        self.note_failed_transfer(e)?;
                        self.lifecycle.set_open(true);
                    }
                }
                (None, Some((_, addr))) if !is_witness => {
                    if let Some(exit) = self.fetch_first_data(&addr).await? {
                        return Ok(exit);
                    }
                }
                _ => {
                    tokio::select! {
                        _ = role.changed() => {}
                        _ = wants_log.changed() => {}
                        () = tokio::time::sleep(10 * Timeouts::SITE.timeout) => {}
                    }
                }
            }
        }
    }

    /// Lets time pass for the core. A tick that is refused says why there is no primary, which is trouble only until there is one.
    async fn tick(self: Arc<Self>) {
        let mut reported = None;
        loop {
            if let Err(ChangeRefusal(why)) = self.step(Event::Tick) {
                reported = Some(Trouble::CannotJoinOrLead(why));
                self.status.set_trouble(reported.clone());
            } else if let Some(trouble) = reported.take_if(|_| self.inner().core.primary_is_alive()) {
                self.replace_trouble(Some(&trouble), None);
            }
            self.pause_ticks().await;
        }
    }

    /// Waits until the core needs the next tick.
    async fn pause_ticks(&self) {
        let until = {
            let mut inner = self.inner();
            inner.quiet_until = inner.core.quiet_until();
            inner.quiet_until
        };
        let _ = tokio::time::timeout(until.saturating_sub(self.now()).max(TICK), self.lifecycle.needs_tick.notified())
            .await;
    }

    /// Wakes the tick loop if the core now needs a tick earlier.
    pub(super) fn resume_ticks(&self, inner: &mut DriverState) {
        if inner.core.quiet_until() < inner.quiet_until {
            inner.quiet_until = Duration::ZERO;
            self.lifecycle.needs_tick.notify_one();
        }
    }

    /// Gives the node its data: opened, created, or received.
    async fn open_store(self: &Arc<Self>, open: impl FnOnce(&Self) -> Result<Store> + Send + 'static) -> Result<()> {
        self.status.set_slow_phase(Some(SlowPhase::Opening));
        let this = Arc::clone(self);
        let store = blocking(move || {
            let store = open(&this)?;
            {
                let mut inner = this.inner();
                if !inner.file.had_data {
                    // From now on an empty directory means that the data was lost. So this comes after the data is on disk, and
                    // before any of it is acknowledged.
                    inner.file.had_data = true;
                    inner.file.write(&this.env, &this.settings.dir)?;
                }
            }
            mainstay_engine::directory::clear(&this.env, &this.settings.dir.join(SCRATCH_DIR))?;
            if let Some(torn) = &store.recovered().torn {
                tracing::warn!(
                    file = %torn.path.display(),
                    offset = torn.offset,
                    bytes = torn.bytes,
                    lsn = torn.lsn.0,
                    "cut unfinished writes from the end of the log; none of them was acknowledged as durable"
                );
            }
            Ok::<_, Error>(Arc::new(store))
        })
        .await?;
        self.retention.retain_history(&store);
        self.pass_time_to(&store);
        let _ = self.lifecycle.store.set(store);
        self.status.set_slow_phase(None);
        self.recall_commit();
        self.status.set_trouble(None);
        self.publish(&self.inner());
        self.lifecycle.ready.send_replace(true);
        Ok(())
    }

    /// Gives an empty node its data, unless it must start again to read them. Failures of the primary are left to the next attempt.
    async fn fetch_first_data(self: &Arc<Self>, addr: &str) -> Result<Option<ExitReason>> {
        if !self.incoming.has_failed() {
            // The reason why this node could not join is over, and the transfer may take long.
            self.status.set_trouble(None);
        }
        let transfer = match self.fetch_first_transfer(addr).await {
            Ok(transfer) => transfer,
            Err(e) => return self.fetch_failed(e).await.map(|()| None),
        };
        let has_remote_tables = transfer.has_remote_tables();
        let staged = match transfer.complete().await {
            Ok(staged) => staged,
            Err(e) => return self.fetch_failed(e).await.map(|()| None),
        };
        if has_remote_tables {
            // The node chose its file system at the start, when it had no remote tables.
            return Ok(Some(ExitReason::RestartToOpenTransfer));
        }
        debug_assert_eq!(
            staged.catch_up_to,
            Lsn::ZERO,
            "the catch-up LSN must be stored before the transfer is installed"
        );
        self.open_store(move |this| {
            staged.install(&this.env, &this.settings.dir)?;
            this.open_existing()
        })
        .await?;
        Ok(None)
    }

    fn open_existing(&self) -> Result<Store> {
        Store::open(self.env.clone(), &self.settings.dir, &self.settings.options)
    }

    fn create_new(&self) -> Result<Store> {
        let identity = Identity::random(&self.env);
        let store = Store::create(self.env.clone(), &self.settings.dir, &self.settings.options, identity)?;
        tracing::info!(cluster = %identity.cluster, "created the cluster");
        Ok(store)
    }

    /// Fetches the primary's data if the local data is damaged, or while it cannot be fetched from the repository. Meanwhile this node
    /// goes on following.
    async fn replace_if_needed(self: &Arc<Self>, store: &Arc<Store>, addr: &str) -> Result<ReceivedTransfer> {
        let attempt = || async {
            match self.fetch_transfer(addr).await {
                Ok(transfer) => Ok(Some(transfer)),
                Err(e) => self.fetch_failed(e).await.map(|()| None),
            }
        };
        loop {
            let transfer = tokio::select! {
                damaged = until_damaged(store) => {
                    damaged?;
                    tracing::warn!("the data of this node is damaged; fetching the primary's");
                    attempt().await?
                }
                () = self.until_stalled(true) => {
                    tracing::warn!("this node cannot fetch its tables from the repository; fetching the primary's data");
                    tokio::select! {
                        transfer = attempt() => transfer?,
                        () = self.until_stalled(false) => {
                            tracing::info!("the repository has the tables again, so this node needs no transfer");
                            self.forget_failed_transfers();
                            None
                        }
                    }
                }
            };
            if let Some(transfer) = transfer {
                return Ok(transfer);
            }
        }
    }

    /// Tells the core about every advance of the local durable LSN.
    async fn watch_durable(self: Arc<Self>, store: Arc<Store>) {
        let runtime = tokio::runtime::Handle::current();
        let told = AtomicU64::new(0);
        let durable = store.durable().clone();
        let tell: Arc<dyn Fn() + Send + Sync> = Arc::new(move || {
            let at = durable.get();
            if told.swap(at.0, Ordering::SeqCst) != at.0 {
                // Effects start tasks.
                let _entered = runtime.enter();
                let _ = self.step(Event::Durable(at));
            }
        });
        store.after_syncs(&tell);
        loop {
            // For what the log writer does not see: a cut, and syncs before it has started.
            tell();
            periodic::wait(2 * Timeouts::SITE.heartbeat).await;
        }
    }
}
