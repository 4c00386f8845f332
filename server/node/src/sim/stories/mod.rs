//! Fixed stories. The ledger checks them like a random one, so they only assert what is special about them.

mod archive;
mod members;
mod promotions;
mod regions;
mod reports;
mod stops;
mod takeovers;
mod zones;

use std::sync::Arc;

use mainstay_backup::Target;
use mainstay_engine::store::Store;

use super::commands::{LATEST, Restore};
use super::secs;
use super::world::World;

impl World {
    fn store(&self, n: u64) -> Arc<Store> {
        Arc::clone(self.live(n).unwrap().driver.store().unwrap())
    }

    fn has_write(&self, n: u64, write: usize) -> bool {
        self.ledger.lock().writes[write].is_in(&self.store(n))
    }

    /// The arguments of a restore that ends with a write.
    fn up_to(&self, write: usize) -> Restore<'static> {
        Restore { target: Target::Lsn(self.ledger.lock().writes[write].at.lsn), ..LATEST }
    }

    /// Checks that no node leads for longer than any election or wait for a repository takes.
    async fn check_no_primary(&self, nodes: &[u64]) {
        assert_eq!(self.within(secs(20), || self.primary(nodes)).await, None);
    }
}
