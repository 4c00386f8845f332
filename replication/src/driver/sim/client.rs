//! Clients. They admit and acknowledge a write by the same facts of the driver as the server does.

use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::batch::Batch;
use mainstay_tasks::sim;

use super::ms;
use super::world::World;
use crate::driver::{Driver, RoleName, RoleView};

const KEYS: u64 = 40;
const WRITE_TIMEOUT: Duration = ms(5000);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AckKind {
    Committed,
    /// Acknowledged before the commit, within `max_lag`.
    Early,
}

impl World {
    /// Sends a write of a random key to a node. It has no result if it is refused, or its outcome is unknown.
    pub(super) fn write(self: &Arc<Self>, n: u64) -> impl Future<Output = Option<AckKind>> + use<> {
        let world = Arc::clone(self);
        let asked = self.ask(n, async move |driver| execute(&world, &driver).await);
        async { asked.await? }
    }

    /// Writes to the primary until `count` writes are acknowledged. Returns false if that takes longer than `time`.
    pub(super) async fn writes_within(self: &Arc<Self>, count: u32, time: Duration) -> bool {
        let writing = async {
            for _ in 0..count {
                while self.write(self.primary().unwrap_or(1)).await.is_none() {
                    tokio::time::sleep(ms(50)).await;
                }
            }
        };
        tokio::time::timeout(time, writing).await.is_ok()
    }

    /// Writes to the primary until `count` writes are acknowledged. Panics if that takes more than a minute.
    pub(super) async fn writes(self: &Arc<Self>, count: u32) {
        assert!(self.writes_within(count, ms(60_000)).await, "writes do not succeed{}", self.describe());
    }

    /// Writes to every node that takes itself for the primary, without waiting for the outcomes.
    pub(super) async fn load(self: Arc<Self>, longest_gap: Duration) {
        loop {
            let leads = |n: &u64| self.driver(*n).is_some_and(|driver| driver.status.role().role == RoleName::Primary);
            self.nodes().filter(leads).for_each(|n| drop(self.write(n)));
            sim::delay(if sim::chance(50) { ms(2) } else { longest_gap }).await;
        }
    }
}

async fn execute(world: &World, driver: &Driver) -> Option<AckKind> {
    let mut role = driver.role();
    let store = driver.store()?;
    let epoch = role.borrow().epoch;
    let leads = |role: &RoleView| (role.role, role.epoch) == (RoleName::Primary, epoch);
    if !leads(&role.borrow()) || role.borrow().is_handing_over || driver.holds_writes() {
        return None;
    }
    let key = vec![sim::below(KEYS) as u8];
    let value = sim::chance(90).then(|| sim::below(u64::MAX).to_le_bytes().repeat(1 + sim::below(150) as usize));
    let mut batch = Batch::new();
    match &value {
        Some(value) => batch.put(&key, value).unwrap(),
        None => batch.delete(&key).unwrap(),
    };
    let at = store.append(epoch, &batch, &[]).inspect_err(|e| tracing::trace!("a write is refused: {e}")).ok()?;
    world.ledger.lock().appended(at, (key, value));
    let level = tokio::select! {
        biased;
        _ = role.wait_for(|role| !leads(role)) => return None,
        applied = store.applied().reached(at.lsn) => applied.ok().map(|_| AckKind::Committed)?,
        _ = driver.acknowledged().reached(at.lsn) => AckKind::Early,
        () = tokio::time::sleep(WRITE_TIMEOUT) => return None,
    };
    world.ledger.lock().acknowledge(at, level);
    Some(level)
}
