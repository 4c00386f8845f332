//! The server side of the peer protocol, `mainstay.v1.Peer`: it passes messages on to the driver.

use std::sync::Arc;
use std::time::Duration;

use mainstay_backup::RateLimiter;
use mainstay_proto::v1;
use mainstay_proto::v1::peer_server::Peer;
use mainstay_replication::core::Message;
use mainstay_replication::driver::{CheckpointPart, Driver};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

use super::wire::{self, DecodedLetter};
use crate::admin::Node;
use crate::host::PeerIdentity;

/// Implements `mainstay.v1.Peer`.
#[derive(Clone, Debug)]
pub struct PeerApi {
    /// Receives the messages.
    pub driver: Arc<Driver>,
    /// Answers the members that stop.
    pub node: Node,
    /// The limit for all transfers of the data together.
    pub rate_limiter: RateLimiter,
    /// Canceled when the node stops.
    pub end: CancellationToken,
}

type BoxStream<T> = std::pin::Pin<Box<dyn futures::Stream<Item = Result<T, Status>> + Send>>;

fn malformed(e: impl ToString) -> Status {
    Status::invalid_argument(e.to_string())
}

impl PeerApi {
    fn receive(&self, DecodedLetter { envelope, sender }: DecodedLetter) {
        // The joiner learns the reason from `identify`. All other messages pass, because the checks for a second cluster need them.
        if matches!(envelope.message, Message::Join { .. }) && self.node.refuses_joiners() {
            return;
        }
        self.driver.receive(envelope, sender);
    }
}

#[tonic::async_trait]
impl Peer for PeerApi {
    type DeliverAllStream = BoxStream<v1::Delivered>;
    type ReplicateStream = BoxStream<v1::PrimaryMessage>;
    type FetchCheckpointStream = BoxStream<v1::CheckpointChunk>;

    async fn deliver(&self, request: Request<v1::Letter>) -> Result<Response<v1::Delivered>, Status> {
        let letter = wire::decode_envelope(request.into_inner()).map_err(malformed)?;
        self.receive(letter);
        Ok(Response::new(v1::Delivered {}))
    }

    async fn deliver_all(
        &self,
        request: Request<Streaming<v1::Letter>>,
    ) -> Result<Response<Self::DeliverAllStream>, Status> {
        let api = self.clone();
        let errors = request.into_inner().filter_map(move |letter| {
            match letter.map(wire::decode_envelope) {
                Ok(Ok(letter)) => api.receive(letter),
                // A newer node may have more kinds of messages.
                Ok(Err(error)) => tracing::debug!(%error, "ignored a message from a node"),
                Err(status) => return Some(Err(status)),
            }
            None
        });
        // The port waits for its open calls before the node can stop.
        Ok(Response::new(Box::pin(futures::StreamExt::take_until(errors, self.end.clone().cancelled_owned()))))
    }

    async fn identify(&self, _: Request<v1::IdentifyRequest>) -> Result<Response<v1::Identity>, Status> {
        let own = PeerIdentity::of(&self.driver);
        Ok(Response::new(v1::Identity {
            node_id: own.node.0,
            cluster_id: if own.cluster.0 == 0 { Default::default() } else { wire::encode_cluster(own.cluster).into() },
            process: *super::PROCESS,
            timeline: own.timeline.0,
            disks: own.disks.iter().map(|disk| disk.0).collect(),
            leads: own.leads,
            refuses_joiners: self.node.refuses_joiners(),
        }))
    }

    async fn announce_stop(&self, request: Request<v1::StopNotice>) -> Result<Response<v1::StopAnswer>, Status> {
        let notice = wire::decode_stop_notice(request.into_inner());
        let answer = self.node.archive.stop.answer(&self.driver, &self.node.service, notice).await;
        Ok(Response::new(wire::encode_stop_answer(answer)))
    }

    async fn replicate(
        &self,
        request: Request<Streaming<v1::ReplicaMessage>>,
    ) -> Result<Response<Self::ReplicateStream>, Status> {
        use v1::replica_message::Message;
        let mut up = request.into_inner();
        let first = tokio::time::timeout(Duration::from_secs(5), up.next()).await;
        if let Ok(Some(Err(status))) = first {
            return Err(status);
        }
        let Ok(Some(Ok(v1::ReplicaMessage { message: Some(Message::Hello(hello)) }))) = first else {
            return Err(Status::invalid_argument("the first message of a replication stream must be a hello"));
        };
        let hello = wire::decode_hello(hello).map_err(malformed)?;
        let (tx, rx) = mpsc::channel(64);
        let (failed, mut failure) = oneshot::channel();
        tokio::spawn(async move {
            // This loop ends when the replica closes the stream. Dropping `tx` then also ends the stream in the driver.
            while let Some(message) = up.next().await {
                let message = match message {
                    Ok(message) => message.message,
                    Err(status) => {
                        let _ = failed.send(status);
                        return;
                    }
                };
                let Some(Message::Ack(ack)) = message else { return };
                if tx.send(wire::decode_ack(ack)).await.is_err() {
                    return;
                }
            }
        });
        let messages = self.driver.serve_replica(hello, rx).await;
        let down = ReceiverStream::new(messages).map(|m| Ok(wire::encode_primary_message(m)));
        // Tell the replica why the stream ends, so that it opens a new connection if this one has changed a message.
        let end = std::iter::from_fn(move || failure.try_recv().ok().map(Err));
        Ok(Response::new(Box::pin(down.chain(tokio_stream::iter(end)))))
    }

    async fn fetch_checkpoint(
        &self,
        request: Request<v1::FetchCheckpointRequest>,
    ) -> Result<Response<Self::FetchCheckpointStream>, Status> {
        let request = wire::decode_checkpoint_request(request.get_ref()).map_err(malformed)?;
        let parts = self.driver.serve_checkpoint(request).await.map_err(Status::failed_precondition)?;
        let rate_limiter = self.rate_limiter.clone();
        let stream = ReceiverStream::new(parts).then(move |part| {
            let rate_limiter = rate_limiter.clone();
            async move {
                if let Ok(CheckpointPart::Data(data)) = &part {
                    rate_limiter.wait(data.len() as u64).await;
                    // Otherwise, the records and acknowledgements on this thread would wait until megabytes were sent.
                    tokio::task::yield_now().await;
                }
                part.map(wire::encode_checkpoint_part).map_err(Status::internal)
            }
        });
        Ok(Response::new(Box::pin(stream)))
    }
}
