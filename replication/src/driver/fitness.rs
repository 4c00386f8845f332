//! Finds out whether this node is fit to lead, and lets another one lead if it is not (R36).
//!
//! The core gets the result with its next event, and a replica sends it in its replies to heartbeats.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mainstay_engine::Result;
use mainstay_engine::space::Room;
use mainstay_engine::store::Store;
use mainstay_tasks::blocking;

use super::{Driver, HAND_OVER_PATIENCE, TableState};
use crate::core::{ChangeRefusal, Event, Timeouts};

/// Time between two checks of this node's fitness to lead.
const INTERVAL: Duration = Timeouts::SITE.timeout;
/// Time in which a copy of a damaged table from the repository may repair it.
const DAMAGE_GRACE: Duration = Duration::from_secs(3);
/// Minimum pause between a failed hand-over and the next. Clients can also write for as long as the failed one took.
const HAND_OVER_PAUSE: Duration = Duration::from_secs(3);

/// The result of the last check.
#[derive(Debug)]
pub(super) struct Fitness {
    is_unfit: AtomicBool,
    has_remote_tables: AtomicBool,
}

impl Fitness {
    /// Returns what is known before the store is open.
    pub(super) fn new(tables: TableState) -> Self {
        Self { is_unfit: AtomicBool::new(false), has_remote_tables: AtomicBool::new(tables != TableState::Local) }
    }

    /// Whether the data is damaged or cannot be fetched, or the disk is too full for writes.
    pub(super) fn is_unfit(&self) -> bool {
        self.is_unfit.load(Ordering::Relaxed)
    }

    /// Whether some tables are only in a repository. That alone does not make a node unfit, because it can read them there.
    pub(super) fn has_remote_tables(&self) -> bool {
        self.has_remote_tables.load(Ordering::Relaxed)
    }
}

impl Driver {
    /// Tells the core whether the store is damaged, rejects writes or cannot fetch its tables, and hands over in that case.
    pub(super) async fn watch_fitness(self: Arc<Self>, store: Arc<Store>) {
        let mut damaged_since = None;
        let mut handed_over_at = Duration::ZERO;
        let mut may_hand_over_at = Duration::ZERO;
        let mut logged = Vec::new();
        while let Ok(damage) = damage(&store).await {
            for what in damage.iter().filter(|what| !logged.contains(*what)) {
                tracing::error!(%what, "found a damaged file");
            }
            let is_damaged = !damage.is_empty();
            logged = damage;
            let now = self.now();
            damaged_since = is_damaged.then(|| damaged_since.unwrap_or(now));
            let rejects_writes = store.space().room == Room::WritesRefused || store.open_files().writes_refused;
            let tables = self.settings.table_state();
            let is_stalled = tables == TableState::Stalled;
            self.fitness.has_remote_tables.store(tables != TableState::Local, Ordering::Relaxed);
            self.fitness.is_unfit.store(is_damaged || rejects_writes || is_stalled, Ordering::Relaxed);
            let must_yield = rejects_writes || damaged_since.is_some_and(|since| now >= since + DAMAGE_GRACE);
            if now < may_hand_over_at && self.role().borrow().is_handing_over {
                may_hand_over_at = now + HAND_OVER_PAUSE.max(now.saturating_sub(handed_over_at));
            }
            let to = match (must_yield, is_stalled) {
                _ if now < may_hand_over_at => None,
                // Only to a fit node, because two unfit ones would hand over to each other forever (R36).
                (true, _) => self.inner().core.fit_successor(),
                // Only to a node with all tables, because an outage of the repository stalls every other one, too (R36).
                (false, true) => self.inner().core.complete_successor(),
                (false, false) => None,
            };
            if to.is_some() {
                match self.step(Event::HandOver { to, patience: HAND_OVER_PATIENCE }) {
                    Ok(()) => {
                        handed_over_at = now;
                        may_hand_over_at = now + HAND_OVER_PAUSE;
                    }
                    Err(ChangeRefusal(why)) => {
                        tracing::debug!(why, "cannot hand over although this node is unfit to lead")
                    }
                }
            }
            // The tables of an interrupted transfer go if this node continues with its own data, or that needs their space.
            let continues = self.incoming.log_connects() || self.inner().core.leads().is_some();
            if continues && (!(is_damaged || is_stalled) || rejects_writes) {
                self.discard_incoming().await;
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }

    /// Waits until this node cannot fetch its tables or, if `is_stalled` is false, until it can again.
    pub(super) async fn until_stalled(&self, is_stalled: bool) {
        loop {
            match self.settings.table_state() {
                state if (state == TableState::Stalled) == is_stalled => return,
                TableState::Local => return std::future::pending().await,
                TableState::Fetching | TableState::Stalled => tokio::time::sleep(INTERVAL).await,
            }
        }
    }
}

async fn damage(store: &Arc<Store>) -> Result<Vec<String>> {
    let store = Arc::clone(store);
    blocking(move || Ok(store.damage())).await
}

/// Waits until the store has been damaged for a while.
pub(super) async fn until_damaged(store: &Arc<Store>) -> Result<()> {
    let mut seen = false;
    loop {
        let is_damaged = !damage(store).await?.is_empty();
        if is_damaged && seen {
            return Ok(());
        }
        seen = is_damaged;
        tokio::time::sleep(DAMAGE_GRACE).await;
    }
}
