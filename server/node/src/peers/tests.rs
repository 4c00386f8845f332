//! Sends messages to a stand-in for another node, which reports how each one has arrived.

use std::net::SocketAddr;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::BoxStream;
use mainstay_proto::v1;
use mainstay_proto::v1::peer_server::{Peer, PeerServer};
use mainstay_replication::core::{self, Envelope, Message};
use mainstay_replication::driver::{SenderInfo, Transport};
use mainstay_replication::rule::{DiskId, NodeId};
use tokio::sync::{broadcast, mpsc};
use tokio::time::timeout;
use tonic::transport::server::{Server, TcpIncoming};
use tonic::{Request, Response, Status, Streaming};

use super::GrpcTransport;

type Answer<T> = Result<Response<T>, Status>;
type Messages<T> = BoxStream<'static, Result<T, Status>>;

const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Arrival {
    Call,
    Stream,
    RefusedStream,
}

struct Other {
    has_streams: bool,
    /// Reports how each message has arrived, and the address of its connection.
    arrivals: mpsc::Sender<(Arrival, Option<SocketAddr>)>,
    /// Ends the open streams.
    failures: broadcast::Sender<Status>,
}

#[tonic::async_trait]
impl Peer for Other {
    type DeliverAllStream = Messages<v1::Delivered>;
    type ReplicateStream = Messages<v1::PrimaryMessage>;
    type FetchCheckpointStream = Messages<v1::CheckpointChunk>;

    async fn deliver(&self, request: Request<v1::Letter>) -> Answer<v1::Delivered> {
        let _ = self.arrivals.send((Arrival::Call, request.remote_addr())).await;
        Ok(Response::new(v1::Delivered {}))
    }

    async fn deliver_all(&self, request: Request<Streaming<v1::Letter>>) -> Answer<Self::DeliverAllStream> {
        let from = request.remote_addr();
        let arrivals = self.arrivals.clone();
        let mut failures = self.failures.subscribe();
        if !self.has_streams {
            let _ = arrivals.send((Arrival::RefusedStream, from)).await;
            return Err(Status::unimplemented(""));
        }
        let mut letters = request.into_inner();
        let reading = async move {
            loop {
                tokio::select! {
                    Some(Ok(_)) = letters.next() => drop(arrivals.send((Arrival::Stream, from)).await),
                    failure = failures.recv() => return Err(failure.unwrap_or_else(|_| Status::ok(""))),
                }
            }
        };
        Ok(Response::new(futures::stream::once(reading).boxed()))
    }

    async fn identify(&self, _: Request<v1::IdentifyRequest>) -> Answer<v1::Identity> {
        Err(Status::unimplemented(""))
    }

    async fn announce_stop(&self, _: Request<v1::StopNotice>) -> Answer<v1::StopAnswer> {
        Err(Status::unimplemented(""))
    }

    async fn replicate(&self, _: Request<Streaming<v1::ReplicaMessage>>) -> Answer<Self::ReplicateStream> {
        Err(Status::unimplemented(""))
    }

    async fn fetch_checkpoint(&self, _: Request<v1::FetchCheckpointRequest>) -> Answer<Self::FetchCheckpointStream> {
        Err(Status::unimplemented(""))
    }
}

struct Pair {
    transport: GrpcTransport,
    addr: String,
    arrivals: mpsc::Receiver<(Arrival, Option<SocketAddr>)>,
    failures: broadcast::Sender<Status>,
}

impl Pair {
    fn new(has_streams: bool) -> Self {
        let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
        let addr = incoming.local_addr().unwrap().to_string();
        let ((arrived, arrivals), failures) = (mpsc::channel(64), broadcast::Sender::new(1));
        let other = Other { has_streams, arrivals: arrived, failures: failures.clone() };
        tokio::spawn(Server::builder().serve_with_incoming(PeerServer::new(other), incoming));
        Self { transport: GrpcTransport::new(None), addr, arrivals, failures }
    }

    /// Sends messages as a primary sends heartbeats, until one arrives in this way, and not on the connection `not_from`. Returns its
    /// connection.
    async fn send_until(&mut self, expected: Arrival, not_from: Option<SocketAddr>) -> Option<SocketAddr> {
        let from = core::PeerId { node: NodeId(1), disk: DiskId(1) };
        let probe = Envelope {
            from,
            from_addr: Default::default(),
            client_addr: Default::default(),
            zone: Default::default(),
            to: None,
            message: Message::Probe,
        };
        let mut heartbeats = tokio::time::interval(core::Timeouts::SITE.heartbeat);
        let sending = async {
            loop {
                tokio::select! {
                    _ = heartbeats.tick() => self.transport.send(&self.addr, probe.clone(), SenderInfo::default()),
                    Some((arrival, from)) = self.arrivals.recv() => if arrival == expected && from != not_from {
                        return from;
                    },
                }
            }
        };
        timeout(TIMEOUT, sending).await.unwrap_or_else(|_| panic!("no message arrives as {expected:?}"))
    }
}

#[tokio::test]
async fn messages_move_to_a_stream_and_use_calls_while_it_is_broken() {
    let mut pair = Pair::new(true);
    pair.send_until(Arrival::Stream, None).await;
    pair.failures.send(Status::unavailable("")).unwrap();
    pair.send_until(Arrival::Call, None).await;
    pair.send_until(Arrival::Stream, None).await;
}

#[tokio::test]
async fn a_changed_message_moves_the_stream_to_a_new_connection() {
    let mut pair = Pair::new(true);
    let first = pair.send_until(Arrival::Stream, None).await;
    pair.failures.send(Status::data_loss("")).unwrap();
    pair.send_until(Arrival::Stream, first).await;
}

#[tokio::test]
async fn an_older_node_gets_calls_and_is_asked_again_for_a_stream() {
    let mut pair = Pair::new(false);
    for expected in [Arrival::RefusedStream, Arrival::Call, Arrival::RefusedStream] {
        pair.send_until(expected, None).await;
    }
}
