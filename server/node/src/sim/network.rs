//! What a node reaches from its machine: other nodes and buckets. A connection works, or is cut off. The simulation of the drivers
//! has the finer faults of a network.

use std::net::SocketAddrV4;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow};
use async_trait::async_trait;
use futures::StreamExt;
use mainstay_backup::{Key, Repository};
use mainstay_engine::Env;
use mainstay_proto::v1;
use mainstay_replication::core::Envelope;
use mainstay_replication::driver::{
    Ack, CheckpointPart, CheckpointRequest, Hello, PrimaryMessage, SenderInfo, Transport, TransportError,
};
use mainstay_tasks::sim;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;

use super::world::{LiveNode, World};
use super::{ms, secs};
use crate::host::{
    BackupProgress, IdentifyError, NO_EVENTS, PeerClient, PeerIdentity, RepositoryOpener, StopAnswer, StopNotice,
};

const LATENCY_MAX: Duration = ms(2);
/// After this time without an answer, a connection is given up.
const TIMEOUT: Duration = secs(2);
/// Maximum number of messages in each queue of a stream.
const WINDOW: usize = 8;

type Stream<T> = mpsc::Receiver<Result<T, TransportError>>;

#[derive(Clone, Debug)]
pub(super) struct Network {
    pub(super) world: Arc<World>,
    pub(super) from: u64,
    pub(super) env: Env,
}

fn machine_at(addr: &str) -> u64 {
    addr.parse::<SocketAddrV4>().unwrap().ip().octets()[3].into()
}

fn failed(addr: &str, what: impl ToString) -> TransportError {
    TransportError { addr: addr.to_owned(), what: what.to_string() }
}

impl Network {
    fn reaches(&self, to: u64) -> bool {
        let side = |n| Some(self.world.machine(n)).filter(|m| !m.is_off).map(|m| m.is_cut_off);
        side(to).is_some() && side(self.from) == side(to)
    }

    /// Waits until something has crossed the network. Returns false after the timeout.
    async fn cross(&self, to: u64) -> bool {
        sim::delay(LATENCY_MAX).await;
        self.world.within(TIMEOUT, || self.reaches(to).then_some(())).await.is_some()
    }

    async fn call<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
        &self,
        addr: &str,
        request: impl FnOnce(LiveNode) -> F,
    ) -> anyhow::Result<T> {
        let to = machine_at(addr);
        sleep(ms(1)).await;
        anyhow::ensure!(self.cross(to).await, "no answer");
        timeout(TIMEOUT, self.world.ask(to, request)).await?.context("connection refused")
    }

    /// Passes on one direction of a stream, until either side ends it or the connection breaks.
    fn carry<A: Send + 'static, B: Send + 'static>(
        &self,
        addr: &str,
        mut sent: mpsc::Receiver<A>,
        convert: impl Fn(A) -> B + Send + 'static,
    ) -> mpsc::Receiver<B> {
        let ((tx, rx), network, to) = (mpsc::channel(WINDOW), self.clone(), machine_at(addr));
        self.world.outside.spawn(async move {
            let mut messages = Vec::new();
            loop {
                let count = tokio::select! {
                    count = timeout(TIMEOUT, sent.recv_many(&mut messages, WINDOW)) => count,
                    () = tx.closed() => Ok(0),
                };
                if !network.cross(to).await || count == Ok(0) {
                    return;
                }
                for message in messages.drain(..) {
                    let _ = tx.send(convert(message)).await;
                }
            }
        });
        rx
    }
}

#[async_trait]
impl Transport for Network {
    fn send(&self, addr: &str, envelope: Envelope, sender: SenderInfo) {
        let to = machine_at(addr);
        if self.reaches(to) {
            drop(self.world.ask(to, async move |to| {
                sim::delay(LATENCY_MAX).await;
                to.driver.receive(envelope, sender);
            }));
        }
    }

    async fn replicate(
        &self,
        addr: &str,
        hello: Hello,
    ) -> Result<(mpsc::Sender<Ack>, Stream<PrimaryMessage>), TransportError> {
        let (acks, sent) = mpsc::channel(WINDOW);
        let arrived = self.carry(addr, sent, |ack| ack);
        let served = self.call(addr, async move |to| to.driver.serve_replica(hello, arrived).await).await;
        Ok((acks, self.carry(addr, served.map_err(|e| failed(addr, e))?, Ok)))
    }

    async fn fetch_checkpoint(
        &self,
        addr: &str,
        request: CheckpointRequest,
    ) -> Result<Stream<CheckpointPart>, TransportError> {
        let served = self.call(addr, async move |to| to.driver.serve_checkpoint(request).await).await;
        let parts = served.map_err(|e| failed(addr, e))?.map_err(|why| failed(addr, why))?;
        let own = addr.to_owned();
        Ok(self.carry(addr, parts, move |part| part.map_err(|why| failed(&own, why))))
    }

    async fn is_refused(&self, addr: &str, longest: Duration) -> bool {
        let to = machine_at(addr);
        timeout(longest, self.cross(to)).await == Ok(true) && self.world.live(to).is_none()
    }
}

#[async_trait]
impl PeerClient for Network {
    async fn identify(&self, addr: &str, longest: Duration) -> Result<PeerIdentity, IdentifyError> {
        let answer = timeout(longest, self.call(addr, async |to| PeerIdentity::of(&to.driver))).await;
        let Ok(Ok(identified)) = answer else { return Err(IdentifyError::Silent) };
        Ok(PeerIdentity { is_self: machine_at(addr) == self.from, ..identified })
    }

    async fn announce_stop(&self, addr: &str, notice: StopNotice) -> anyhow::Result<StopAnswer> {
        let to = machine_at(addr);
        anyhow::ensure!(self.cross(to).await, "no answer");
        let LiveNode { node, driver } = self.world.machine(to).for_peers.clone().context("connection refused")?;
        let answer = async move { node.archive.stop.answer(&driver, &node.service, notice).await };
        self.world.process(to).spawn(answer).await.ok().context("connection reset")
    }

    async fn diagnose(&self, addr: &str) -> anyhow::Result<v1::DiagnoseResponse> {
        self.call(addr, async |to| to.node.diagnosis(NO_EVENTS).await).await
    }

    async fn create_backup(&self, addr: &str) -> anyhow::Result<BackupProgress> {
        let progress = self.call(addr, async |to| to.node.create_backup(Default::default()).await).await??;
        Ok(ReceiverStream::new(self.carry(addr, progress, |message| message.map_err(|e| anyhow!(e)))).boxed())
    }
}

impl RepositoryOpener for Network {
    fn open(&self, url: &str, key: Option<Key>) -> mainstay_backup::Result<Repository> {
        assert!(key.is_none(), "encryption does not follow a seed");
        Ok(self.world.repository(url, Some(self.from), self.env.clone()))
    }

    /// A simulation has only one thread.
    fn allows_blocking(&self) -> bool {
        false
    }
}
