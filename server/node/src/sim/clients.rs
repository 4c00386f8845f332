//! Clients. Each write has a key of its own, so that the ledger can find it in any data.

use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::Lsn;
use mainstay_replication::driver::{Driver, RoleName};
use mainstay_tasks::sim;
use tokio::time::{sleep, timeout};

use super::world::{LiveNode, TIMEOUT, World};
use super::{ms, secs};
use crate::service::{Ack, Operation, RoleChecks, Write, deadline};

const WRITE_TIMEOUT: Duration = secs(10);

/// The nodes to which clients write all the time, and their longest pause.
pub(super) type Load = (Vec<u64>, Duration);

impl World {
    pub(super) fn set_load(&self, nodes: &[u64], pause: Duration) {
        self.tell(format!("clients write to {nodes:?}, with pauses of up to {pause:?}"));
        self.load.send_replace(Some((nodes.to_vec(), pause)));
    }

    pub(super) fn rest(&self) {
        self.load.send_replace(None).inspect(|_| self.tell("clients rest"));
    }

    pub(super) async fn run_clients(self: Arc<Self>) {
        let mut load = self.load.subscribe();
        loop {
            let (nodes, pause) = load.wait_for(Option::is_some).await.unwrap().clone().unwrap();
            let ack = if sim::chance(5) {
                Ack::Archived
            } else if sim::chance(*self.local_acks.lock()) {
                Ack::Local
            } else {
                Ack::Committed
            };
            drop(self.primary(&nodes).map(|n| self.try_put(n, ack)));
            let _ = timeout(ms(1) + sim::time_up_to(pause), load.changed()).await;
        }
    }

    /// Sends one write to a node. Returns its number in the ledger.
    pub(super) fn try_put(self: &Arc<Self>, n: u64, ack: Ack) -> impl Future<Output = Result<usize, String>> + use<> {
        let world = Arc::clone(self);
        let answer = self.ask(n, async move |LiveNode { node, driver }| {
            let service = &node.service;
            let key = format!("{:016x}", sim::below(u64::MAX));
            let mut write = Write::new(Vec::new(), ack, deadline(Some(WRITE_TIMEOUT)), Default::default());
            write.add(Operation::Put(key.as_bytes(), &[b'v'; 50], None), service.now()).unwrap();
            let appended = service.append(vec![write]).await.remove(0);
            let number = appended.is_ok().then(|| world.ledger.lock().append(key, driver.store().unwrap()));
            service.outcome(appended).await.map_err(|failure| failure.to_string())?;
            let repository = node.archive.settings.repository().filter(|_| ack == Ack::Archived);
            world.ledger.lock().acknowledge(number.unwrap(), repository.as_ref().map(|r| r.url()));
            Ok(number.unwrap())
        });
        async { answer.await.unwrap_or_else(|| Err("the node is down".to_owned())) }
    }

    /// Tries until the primary of these nodes has acknowledged a write.
    pub(super) async fn put(self: &Arc<Self>, nodes: &[u64], ack: Ack) -> usize {
        let end = sim::now() + TIMEOUT;
        loop {
            match self.try_put(self.primary(nodes).unwrap_or(nodes[0]), ack).await {
                Ok(number) => return number,
                Err(_) if sim::now() < end => sleep(ms(200)).await,
                Err(why) => {
                    panic!("progress: no write succeeds: {why}; status: {:?}", self.status(nodes).await.attention)
                }
            }
        }
    }

    pub(super) async fn archived(self: &Arc<Self>, nodes: &[u64]) -> usize {
        self.put(nodes, Ack::Archived).await
    }

    /// Tells the ledger when a process leads, and what it commits.
    pub(super) async fn note_commits(self: Arc<Self>, driver: Arc<Driver>) {
        let process = sim::below(u64::MAX);
        let mut roles = driver.role();
        while let Ok(epoch) = roles.wait_for(|view| view.role == RoleName::Primary).await.map(|view| view.epoch) {
            self.ledger.lock().lead(process);
            let store = driver.store().unwrap();
            let mut seen = Lsn::ZERO;
            loop {
                tokio::select! {
                    biased;
                    Ok(applied) = store.applied().reached(seen.next()) => seen = applied,
                    () = driver.until_role_ends(epoch) => break,
                }
                self.ledger.lock().commit(store);
            }
        }
    }

    /// Tells the ledger what a node confirms as archived. Any client could have waited for that.
    pub(super) async fn note_confirmations(self: Arc<Self>, LiveNode { node, driver }: LiveNode) {
        let archive = &node.archive;
        let mut seen = Lsn::ZERO;
        while let Ok(end) = archive.sessions.archived().reached(seen.next()).await {
            let repository = archive.settings.repository().filter(|_| archive.sessions.bases().start().is_some());
            self.ledger.lock().confirm(driver.store().unwrap(), end, repository.as_ref().map(|r| r.url()));
            seen = end;
        }
    }
}
