//! Checks the exit code 0 of each node that stops: a running primary has its acknowledged writes, or a restore returns them.

use std::sync::Arc;

use mainstay_engine::store::Store;
use mainstay_engine::{Lsn, TimelineId};
use mainstay_replication::driver::RoleName;

use super::commands::{LATEST, RestoreArgs};
use super::ledger::Write;
use super::world::{LiveNode, World, env, new_disk};

/// The writes of a stopping node that no running primary has.
pub(super) struct OnlyCopy {
    url: String,
    /// The timeline of the node, and its parent.
    timelines: [TimelineId; 2],
    writes: Vec<usize>,
}

fn has(store: &Store, write: &Write) -> bool {
    write.is_in(store) || store.log().position_at(write.at.lsn).is_ok_and(|own| own == Some(write.at))
}

impl World {
    /// Returns what depends on the repository if a node that stops now loses its disk.
    pub(super) fn only_copy(&self, n: u64, LiveNode { node, driver }: &LiveNode) -> Option<OnlyCopy> {
        let signaled_at = self.machine(n).signaled_at?;
        let ownership = &node.archive.ownership;
        let url = node.archive.settings.repository().filter(|_| !ownership.is_trial(driver))?.url().to_owned();
        let store = driver.store()?;
        let start = store.tree().timeline()?;
        let restored = if ownership.is_settled(driver) { Lsn::ZERO } else { start.fork };
        let runs = |other: &u64| self.machine(*other).signaled_at.is_none_or(|at| at > signaled_at);
        let others = self.numbers().into_iter().filter(runs).filter_map(|other| self.machine(other).for_peers.clone());
        let primaries: Vec<_> = others.filter(|other| other.driver.role().borrow().role == RoleName::Primary).collect();
        let is_kept =
            |write| primaries.iter().filter_map(|primary| primary.driver.store()).any(|store| has(store, write));
        let ledger = self.ledger.lock();
        let writes = ledger.writes.iter().enumerate().filter(|(_, write)| write.at.lsn > restored);
        let writes =
            writes.filter(|(_, write)| write.acknowledged_us.is_some() && has(store, write) && !is_kept(write));
        let writes = writes.map(|(number, _)| number).collect();
        Some(OnlyCopy { url, timelines: [start.timeline, start.parent], writes })
    }

    /// Returns the check of a node that has just ended. It uses the repository as it is now, whenever it runs.
    pub(super) fn check_exit(self: &Arc<Self>, n: u64) -> impl Future<Output = ()> + use<> {
        let is_clean = self.machine(n).exit == Some(Ok(()));
        let only_copy = self.machine(n).must_be_archived.take().filter(|only| is_clean && !only.writes.is_empty());
        let frozen = only_copy.map(|only| (self.frozen(&only.url, env(&new_disk())), only));
        let world = Arc::clone(self);
        async move {
            let Some((repository, OnlyCopy { timelines, writes, .. })) = frozen else { return };
            let known = repository.timelines_by_age().await.unwrap_or_default();
            let args = RestoreArgs { timeline: timelines.into_iter().find(|own| known.contains(own)), ..LATEST };
            let claim = format!("false comfort: node {n} exits with 0");
            let restored =
                world.restore_from(&repository, args).await.unwrap_or_else(|why| panic!("{claim}, but {why}"));
            if let Some(missing) = writes.into_iter().find(|number| !restored.writes.contains(number)) {
                panic!("{claim}, but a restore lacks {}", world.ledger.lock().describe(missing));
            }
        }
    }
}
