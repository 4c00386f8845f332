//! Finds out whether this node is fit to lead, and lets another one lead if it is not (R36).

use std::sync::Arc;
use std::sync::atomic::Ordering;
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
            let tables = self.table_state();
            let is_stalled = tables == TableState::Stalled;
            self.has_remote_tables.store(tables != TableState::Local, Ordering::Relaxed);
            self.is_unfit.store(is_damaged || rejects_writes || is_stalled, Ordering::Relaxed);
            let must_yield = rejects_writes || damaged_since.is_some_and(|since| now >= since + DAMAGE_GRACE);
            if now < may_hand_over_at && self.role().borrow().is_handing_over {
                may_hand_over_at = now + HAND_OVER_PAUSE.max(now.saturating_sub(handed_over_at));
            }
            let to = match (must_yield, is_stalled) {
                _ if now < may_hand_over_at => None,
                (true, _) => self.inner().core.fit_successor(),
                (false, true) => self.inner().core.complete_successor(),
                (false, false) => None,
            };
            if to.is_some() {
                match self.step(Event::HandOver { to, patience: HAND_OVER_PATIENCE }) {
                    Ok(()) => (handed_over_at, may_hand_over_at) = (now, now + HAND_OVER_PAUSE),
                    Err(ChangeRefusal(why)) => {
                        tracing::debug!(why, "cannot hand over although this node is unfit to lead")
                    }
                }
            }
            // The tables of an interrupted transfer go if this node continues with its own data, or that needs their space.
            let continues = self.log_connects.load(Ordering::Relaxed) || self.inner().core.leads().is_some();
            if continues && (!(is_damaged || is_stalled) || rejects_writes) {
                self.discard_incoming().await;
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }

    /// Waits until this node cannot fetch its tables or, if `is_stalled` is false, until it can again.
    pub(super) async fn until_stalled(&self, is_stalled: bool) {
        loop {
            match self.table_state() {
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
