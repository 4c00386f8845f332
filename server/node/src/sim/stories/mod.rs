//! Fixed stories. The ledger checks them like a random one, so they only assert what is special about them.

mod archive;
mod members;
mod promotions;
mod regions;
mod reports;
mod restored_modes;
mod retained_log;
mod stops;
mod takeovers;
mod zones;

use std::sync::Arc;

use mainstay_backup::Target;
use mainstay_engine::store::Store;

use super::commands::{LATEST, RestoreArgs};
use super::secs;
use super::world::{EAST, World};

impl World {
    /// Starts two data nodes and a witness. If the replica hangs, writes wait for 90 s. Returns the primary and the replica first.
    async fn create_in_two_zones(self: &Arc<Self>) -> Vec<u64> {
        self.set(&[3], &["node.part=witness"]);
        EAST.into_iter().for_each(|n| self.set(&[n], &[&format!("node.zone=z{n}")]));
        self.create(&EAST, &["node.degrade_after=90s"]).await
    }

    fn store(&self, n: u64) -> Arc<Store> {
        Arc::clone(self.live(n).unwrap().driver.store().unwrap())
    }

    fn has_write(&self, n: u64, write: usize) -> bool {
        self.ledger.lock().writes[write].is_in(&self.store(n))
    }

    /// The arguments of a restore that ends with a write.
    fn up_to(&self, write: usize) -> RestoreArgs<'static> {
        RestoreArgs { target: Target::Lsn(self.ledger.lock().writes[write].at.lsn), ..LATEST }
    }

    /// Checks that no node leads for longer than any election or wait for a repository takes.
    async fn check_no_primary(&self, nodes: &[u64]) {
        assert_eq!(self.within(secs(20), || self.primary(nodes)).await, None);
    }
}
