//! A transport of channels. Messages of the core can be lost, late and out of order. Streams keep their order, or break.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use mainstay_tasks::sim::{self, Process};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::ms;
use super::world::World;
use crate::core::{Envelope, Message};
use crate::driver::{
    Ack, CatchUpMethod, CheckpointPart, CheckpointRequest, Hello, PrimaryMessage, SenderInfo, Transport, TransportError,
};

/// Maximum number of messages in each queue of a stream.
const WINDOW: usize = 8;
/// Time between two checks of an idle connection.
const PING_INTERVAL: Duration = ms(1000);
/// After this time without an answer, the node that has opened a connection gives it up.
const CLIENT_TIMEOUT: Duration = ms(2000);
/// The idle timeout of the accepting node. It exceeds `CLIENT_TIMEOUT`, so an old stream can overlap a new one.
const SERVER_TIMEOUT: Duration = ms(10_000);

#[derive(Default)]
pub(super) struct Network {
    /// Nothing gets from the first node to the second.
    pub(super) cuts: Vec<(u64, u64)>,
    /// How much longer than a millisecond anything can take, even without a fault.
    pub(super) latency: Duration,
    /// The percentage of the core's messages that is lost.
    pub(super) loss: u64,
    /// How much longer than usual the core's messages can take.
    pub(super) message_delay: Duration,
    /// How much longer than usual the messages of a stream can take.
    pub(super) stream_delay: Duration,
    /// The end of each stream waits meanwhile, so that no transfer is completed.
    pub(super) holds_transfers: bool,
    /// The IDs of the tables that have begun to arrive at any node.
    pub(super) sent_tables: Vec<u128>,
}

impl World {
    fn reaches(&self, from: u64, to: u64) -> bool {
        !self.network.lock().cuts.contains(&(from, to)) && [from, to].iter().all(|n| !self.machine(*n).is_off)
    }

    fn is_connected(&self, a: u64, b: u64) -> bool {
        self.reaches(a, b) && self.reaches(b, a)
    }

    async fn travel(&self) {
        let Network { latency, stream_delay, .. } = *self.network.lock();
        sim::delay(ms(1) + latency + stream_delay).await;
    }
}

pub(super) struct SimTransport {
    pub(super) world: Arc<World>,
    pub(super) from: u64,
}

impl std::fmt::Debug for SimTransport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SimTransport")
    }
}

fn failed(addr: &str, what: impl Into<String>) -> TransportError {
    TransportError { addr: addr.to_owned(), what: what.into() }
}

impl SimTransport {
    fn resolve(&self, addr: &str) -> Option<u64> {
        self.world.nodes().find(|n| self.world.machine(*n).settings.core_options.addr == addr)
    }

    async fn connect(&self, addr: &str) -> Result<u64, TransportError> {
        self.world.travel().await;
        // A process whose disk has just lost its power ends here.
        tokio::task::yield_now().await;
        let answers = || self.resolve(addr).filter(|to| self.world.is_connected(self.from, *to));
        self.world.within(CLIENT_TIMEOUT, answers).await.ok_or_else(|| failed(addr, "no answer"))
    }

    fn line(&self, from: u64, to: u64, timeout: Duration) -> Line {
        Line { world: Arc::clone(&self.world), sender: self.world.process(from), from, to, timeout }
    }
}

/// One direction of a stream.
struct Line {
    world: Arc<World>,
    sender: Arc<Process>,
    from: u64,
    to: u64,
    timeout: Duration,
}

impl Line {
    /// Passes on what `sent` gets. If the connection breaks, `broken` is the last message.
    fn carry<A: Send + 'static, B: Send + 'static>(
        self,
        mut sent: mpsc::Receiver<A>,
        convert: impl Fn(A) -> B + Send + 'static,
        broken: Option<B>,
    ) -> mpsc::Receiver<B> {
        let (tx, rx) = mpsc::channel(WINDOW);
        Arc::clone(&self.world.outside).spawn(async move {
            let mut answered = sim::now();
            loop {
                let mut messages = Vec::new();
                let count = tokio::select! {
                    count = timeout(PING_INTERVAL, sent.recv_many(&mut messages, WINDOW)) => count,
                    () = tx.closed(), if self.world.reaches(self.to, self.from) => return,
                };
                if !self.crosses(&mut answered).await {
                    break;
                }
                for message in messages {
                    let _ = tx.send(convert(message)).await;
                }
                if count == Ok(0) {
                    self.world
                        .within(SERVER_TIMEOUT, || (!self.world.network.lock().holds_transfers).then_some(()))
                        .await;
                    return;
                }
            }
            if let Some(broken) = broken {
                let _ = tx.send(broken).await;
            }
        });
        rx
    }

    /// Waits until what is sent now has arrived. Returns false if the connection breaks instead.
    async fn crosses(&self, answered: &mut Duration) -> bool {
        let Self { world, sender, from, to, timeout } = self;
        let is_alive = !sender.is_killed();
        world.travel().await;
        let arrives = world.within(*timeout, || world.reaches(*from, *to).then_some(())).await.is_some();
        if world.is_connected(*from, *to) && !sender.is_paused() {
            *answered = sim::now();
        }
        is_alive && arrives && sim::now() <= *answered + *timeout
    }
}

#[async_trait]
impl Transport for SimTransport {
    fn send(&self, addr: &str, envelope: Envelope, sender: SenderInfo) {
        let Self { world, from } = self;
        let Some(to) = self.resolve(addr).filter(|to| world.reaches(*from, *to)) else { return };
        let Some(own) = world.driver(*from) else { return };
        if let (Message::Vote { granted: true, report, .. }, Some(store)) = (&envelope.message, own.store()) {
            assert!(report.last.lsn <= store.durable().get(), "a vote names a record that is not on disk (R1)");
        }
        if sim::chance(world.network.lock().loss) {
            return;
        }
        let Network { latency, message_delay, .. } = *world.network.lock();
        let syncs = world.process(*from).sync_delay();
        let arrival = tokio::time::Instant::now() + syncs + sim::time_up_to(ms(1) + latency + message_delay);
        drop(world.ask(to, async move |driver| {
            tokio::time::sleep_until(arrival).await;
            tracing::trace!("from node {}: {:?}", envelope.from.node, envelope.message);
            driver.receive(envelope, sender);
        }));
    }

    async fn replicate(
        &self,
        addr: &str,
        hello: Hello,
    ) -> Result<(mpsc::Sender<Ack>, mpsc::Receiver<Result<PrimaryMessage, TransportError>>), TransportError> {
        let to = self.connect(addr).await?;
        let (acks, sent) = mpsc::channel(WINDOW);
        let arrived = self.line(self.from, to, SERVER_TIMEOUT).carry(sent, |ack| ack, None);
        let back = self.line(to, self.from, CLIENT_TIMEOUT);
        let served = self.world.ask(to, async move |driver| driver.serve_replica(hello, arrived).await);
        let messages = served.await.ok_or_else(|| failed(addr, "refused"))?;
        let world = Arc::clone(&self.world);
        let from = self.from;
        let count = move |message| {
            if let PrimaryMessage::Welcome(welcome) = &message {
                tracing::debug!("node {to} tells node {from}: {:?}", welcome.method);
                world.ledger.lock().seen.truncations += u64::from(matches!(welcome.method, CatchUpMethod::Truncate(_)));
            }
            Ok(message)
        };
        Ok((acks, back.carry(messages, count, Some(Err(failed(addr, "the connection broke"))))))
    }

    async fn fetch_checkpoint(
        &self,
        addr: &str,
        request: CheckpointRequest,
    ) -> Result<mpsc::Receiver<Result<CheckpointPart, TransportError>>, TransportError> {
        let to = self.connect(addr).await?;
        let back = self.line(to, self.from, CLIENT_TIMEOUT);
        self.world.ledger.lock().seen.resumed += u64::from(!request.tables.is_empty());
        let served = self.world.ask(to, async move |driver| driver.serve_checkpoint(request).await);
        let answer = timeout(CLIENT_TIMEOUT, served).await.ok().flatten().ok_or_else(|| failed(addr, "no answer"))?;
        let parts = answer.map_err(|why| failed(addr, why))?;
        let own = addr.to_owned();
        let broken = Some(Err(failed(addr, "the connection broke")));
        let world = Arc::clone(&self.world);
        let note = move |part: Result<_, String>| {
            if let Ok(CheckpointPart::Table { id, .. }) = &part {
                world.network.lock().sent_tables.push(*id);
            }
            part.map_err(|why| failed(&own, why))
        };
        Ok(back.carry(parts, note, broken))
    }

    async fn is_refused(&self, addr: &str, longest: Duration) -> bool {
        matches!(timeout(longest, self.connect(addr)).await, Ok(Ok(to)) if self.world.driver(to).is_none())
    }
}
