//! The client side of the peer protocol.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use mainstay_client::tls_failure;
use mainstay_engine::TimelineId;
use mainstay_proto::v1;
use mainstay_proto::v1::peer_client::PeerClient;
use mainstay_replication::core::Envelope;
use mainstay_replication::driver::{
    Ack, CheckpointPart, CheckpointRequest, Hello, PrimaryMessage, SenderInfo, Transport, TransportError,
};
use mainstay_replication::rule::{DiskId, NodeId};
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;
use tonic::transport::Channel;

use super::letter_streams::{LetterStreams, SEND_TIMEOUT};
use super::wire;
use crate::host::{IdentifyError, PeerIdentity, StopAnswer, StopNotice};
use crate::net::{AddressError, ChannelPool, MESSAGE_BYTES_MAX, Tls};

/// Maximum number of messages in a queue between the network and the driver.
const WINDOW: usize = 8;
/// Maximum size of an identity, in bytes. It has a few numbers for each member.
const IDENTITY_BYTES_MAX: usize = 64 << 10;
/// Maximum number of addresses whose problems are remembered. A cluster has fewer members.
const NODES_MAX: usize = 64;

/// The gRPC connections to the other nodes.
#[derive(Debug)]
pub struct GrpcTransport {
    connections: Arc<Connections>,
    tls: Option<Arc<Tls>>,
    /// The runtime that receives transfers of the data.
    for_transfers: Handle,
    insecure: Arc<InsecureNodes>,
}

#[derive(Debug)]
struct Connections {
    channels: ChannelPool,
    streams: Arc<LetterStreams>,
}

impl Connections {
    fn client(&self, addr: &str) -> Result<PeerClient<Channel>, TransportError> {
        let malformed = |e: AddressError| TransportError { addr: addr.to_owned(), what: e.to_string() };
        Ok(PeerClient::new(self.channels.get(addr).map_err(malformed)?)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// Closes the connection to `addr` if `status` says that a message was corrupted in transit.
    fn check(&self, addr: &str, status: &tonic::Status) {
        if status.code() == Code::DataLoss {
            tracing::error!(addr, "a message between two nodes has changed on its way; opening a new connection");
            self.channels.give_up(addr);
            self.streams.close(addr);
        }
    }
}

/// The last TLS failure of each address, so that each reason is logged only once.
#[derive(Debug, Default)]
struct InsecureNodes(Mutex<BTreeMap<String, String>>);

impl InsecureNodes {
    fn log(&self, addr: String, delivered: Result<(), &tonic::Status>) {
        let mut nodes = self.0.lock();
        match delivered.map_err(tls_failure) {
            Ok(()) => drop(nodes.remove(&addr)),
            Err(Some(why)) if nodes.len() < NODES_MAX && nodes.get(&addr) != Some(&why) => {
                tracing::error!(addr, %why, "cannot open a secure connection to a node");
                nodes.insert(addr, why);
            }
            Err(_) => {}
        }
    }
}

impl GrpcTransport {
    /// Creates a transport without connections. The current runtime will receive transfers of the data. It should not be the one
    /// for heartbeats: on an overloaded machine, a thread that is always busy waits long for a processor.
    #[must_use]
    pub fn new(tls: Option<Arc<Tls>>) -> Self {
        Self {
            connections: Arc::new(Connections { channels: ChannelPool::new(tls.clone()), streams: Arc::default() }),
            tls,
            for_transfers: Handle::current(),
            insecure: Arc::default(),
        }
    }

    /// Tells the node at `addr` that this one stops.
    pub(super) async fn announce_stop(&self, addr: &str, notice: StopNotice) -> anyhow::Result<StopAnswer> {
        let answer = self.connections.client(addr)?.announce_stop(wire::encode_stop_notice(notice)).await?;
        Ok(wire::decode_stop_answer(answer.into_inner()))
    }

    /// Asks the node at `addr` for its identity.
    ///
    /// # Errors
    /// Why there is no answer within `timeout`.
    pub(super) async fn identify(&self, addr: &str, timeout: Duration) -> Result<PeerIdentity, IdentifyError> {
        let client = self.connections.client(addr).map_err(|_| IdentifyError::Silent)?;
        let mut client = client.max_decoding_message_size(IDENTITY_BYTES_MAX);
        let answer = tokio::time::timeout(timeout, client.identify(v1::IdentifyRequest {})).await;
        let why = |status: tonic::Status| match status.code() {
            Code::Unimplemented | Code::Unauthenticated | Code::PermissionDenied => IdentifyError::OtherPort,
            _ => tls_failure(&status).map_or(IdentifyError::Silent, IdentifyError::Insecure),
        };
        let answer = answer.map_err(|_| IdentifyError::Silent)?.map_err(why)?.into_inner();
        let cluster = wire::decode_cluster(&answer.cluster_id).map_err(|_| IdentifyError::OtherPort)?;
        Ok(PeerIdentity {
            node: NodeId(answer.node_id),
            cluster,
            is_self: answer.process == *super::PROCESS,
            timeline: TimelineId(answer.timeline),
            disks: answer.disks.into_iter().map(DiskId).collect(),
            leads: answer.leads,
            refuses_joiners: answer.refuses_joiners,
        })
    }
}

fn failed(connections: &Arc<Connections>, addr: &str) -> impl Fn(tonic::Status) -> TransportError + use<> {
    let connections = Arc::clone(connections);
    let addr = addr.to_owned();
    move |s| {
        connections.check(&addr, &s);
        let cause = std::error::Error::source(&s).map(|e| format!(": {e}")).unwrap_or_default();
        TransportError { addr: addr.clone(), what: format!("{}{cause}", s.message()) }
    }
}

/// Decodes the messages of a stream and sends them to a bounded channel. Ends after the first error.
fn pump<W, T, E>(
    connections: &Arc<Connections>,
    addr: &str,
    mut stream: impl futures::Stream<Item = Result<W, tonic::Status>> + Send + Unpin + 'static,
    decode: impl Fn(W) -> Result<T, E> + Send + 'static,
) -> mpsc::Receiver<Result<T, TransportError>>
where
    W: Send + 'static,
    T: Send + 'static,
    E: ToString,
{
    let (tx, rx) = mpsc::channel(WINDOW);
    let failed = failed(connections, addr);
    let addr = addr.to_owned();
    tokio::spawn(async move {
        loop {
            let next = tokio::select! {
                next = stream.next() => next,
                () = tx.closed() => return,
            };
            let item = match next {
                Some(Ok(message)) => {
                    decode(message).map_err(|e| TransportError { addr: addr.clone(), what: e.to_string() })
                }
                Some(Err(status)) => Err(failed(status)),
                None => return,
            };
            let last = item.is_err();
            if tx.send(item).await.is_err() || last {
                return;
            }
        }
    });
    rx
}

#[async_trait::async_trait]
impl Transport for GrpcTransport {
    fn send(&self, addr: &str, letter: Envelope, sender: SenderInfo) {
        let Some(letter) = self.connections.streams.offer(addr, wire::encode_envelope(&letter, sender)) else { return };
        let renewed = self.connections.channels.renewed();
        let Ok(mut client) = self.connections.client(addr) else { return };
        let insecure = Arc::clone(&self.insecure);
        let connections = Arc::clone(&self.connections);
        let addr = addr.to_owned();
        tokio::spawn(async move {
            // Do not retry: the next message has newer information.
            let Ok(delivered) = tokio::time::timeout(SEND_TIMEOUT, client.deliver(letter)).await else { return };
            insecure.log(addr.clone(), delivered.as_ref().map(drop));
            let ended = match delivered {
                Ok(_) => connections.streams.keep_open(&addr, client, renewed).await,
                Err(status) => Err(status),
            };
            if let Err(status) = ended {
                connections.check(&addr, &status);
            }
        });
    }

    async fn replicate(
        &self,
        addr: &str,
        hello: Hello,
    ) -> Result<(mpsc::Sender<Ack>, mpsc::Receiver<Result<PrimaryMessage, TransportError>>), TransportError> {
        use v1::replica_message::Message;
        let renewed = Box::pin(self.connections.channels.renewed());
        let mut client = self.connections.client(addr)?;
        let (tx, rx) = mpsc::channel::<Ack>(WINDOW);
        let hello = v1::ReplicaMessage { message: Some(Message::Hello(wire::encode_hello(&hello))) };
        let acks =
            ReceiverStream::new(rx).map(|a| v1::ReplicaMessage { message: Some(Message::Ack(wire::encode_ack(&a))) });
        let up = tokio_stream::once(hello).chain(acks);
        let down = client.replicate(up).await.map_err(failed(&self.connections, addr))?.into_inner();
        // The replica connects again with new certificates. So it stops following a primary whose CA was removed, and `status`
        // shows at once if the two no longer accept each other.
        let down = futures::StreamExt::take_until(down, renewed);
        Ok((tx, pump(&self.connections, addr, down, wire::decode_primary_message)))
    }

    async fn fetch_checkpoint(
        &self,
        addr: &str,
        request: CheckpointRequest,
    ) -> Result<mpsc::Receiver<Result<CheckpointPart, TransportError>>, TransportError> {
        let request = wire::encode_checkpoint_request(&request);
        let tls = self.tls.clone();
        let to = addr.to_owned();
        let fetching = self.for_transfers.spawn(async move {
            // A connection belongs to the runtime that opens it.
            let own =
                Arc::new(Connections { channels: ChannelPool::new(tls).with_large_frames(), streams: Arc::default() });
            let stream = own.client(&to)?.fetch_checkpoint(request).await.map_err(failed(&own, &to))?;
            Ok(pump(&own, &to, stream.into_inner(), wire::decode_checkpoint_part))
        });
        fetching.await.map_err(|e| TransportError { addr: addr.to_owned(), what: e.to_string() })?
    }

    async fn is_refused(&self, addr: &str, patience: Duration) -> bool {
        let connected = tokio::time::timeout(patience, TcpStream::connect(addr)).await;
        matches!(connected, Ok(Err(e)) if e.kind() == ErrorKind::ConnectionRefused)
    }
}
