//! etcd's service `Watch`. Every node serves it from its own log.
//!
//! One task serves each stream, and sends all its responses through one queue, in order.

mod events;
mod stream;

use std::time::Duration;

use futures::TryStreamExt;
use futures::stream::BoxStream;
use mainstay_proto::etcd::watch_server::Watch;
use mainstay_proto::etcd::{WatchRequest, WatchResponse};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::EtcdApi;
use super::error::Error;
use super::guard::{caller, needs_primary};
use crate::net::{ReplyBudget, ReplyMemoryGuard};
use crate::protocols::streaming;
use crate::service::watch::ChangePage;
use stream::WatchStream;

/// Maximum number of small responses that wait for a client.
const WAITING_MAX: usize = 32;
/// How long a node with old data waits for news before it ends the streams that require a primary. An apiserver then reads all
/// objects again, so an ordinary failover must take less.
const CUT_OFF_PATIENCE: Duration = Duration::from_millis(3500);

#[tonic::async_trait]
impl Watch for EtcdApi {
    type WatchStream = BoxStream<'static, Result<WatchResponse, Status>>;

    async fn watch(&self, request: Request<Streaming<WatchRequest>>) -> Result<Response<Self::WatchStream>, Status> {
        let needs_primary = needs_primary(request.metadata().as_ref());
        let (queue, responses) = mpsc::channel(WAITING_MAX);
        let outbox = Outbox { queue: queue.clone(), budget: self.service().streams().clone() };
        let stream = WatchStream::new(self.clone(), caller(&request)?, outbox)?;
        let service = self.service().clone();
        let end = self.end.clone();
        tokio::spawn(async move {
            let error = tokio::select! {
                Err(error) = stream.serve(request.into_inner()) => error,
                _ = service.until_cut_off(CUT_OFF_PATIENCE), if needs_primary => Error::NoLeader.into(),
                () = end.cancelled() => Status::unavailable("etcdserver: server stopped"),
                () = queue.closed() => return,
            };
            let _ = queue.send(Err(error)).await;
        });
        Ok(streaming::respond(ReceiverStream::new(responses).map_ok(|queued| queued.response)))
    }
}

/// The responses of a stream that its client has not taken yet.
struct Outbox {
    queue: mpsc::Sender<Result<QueuedResponse, Status>>,
    budget: ReplyBudget,
}

struct QueuedResponse {
    response: WatchResponse,
    _memory: ReplyMemoryGuard,
}

impl Outbox {
    /// Queues a response that holds `bytes` of memory. If the client has gone, the task ends at its next wait.
    async fn send(&self, response: WatchResponse, bytes: usize) {
        let _ = self.queue.send(Ok(QueuedResponse { response, _memory: self.budget.count(bytes) })).await;
        if bytes > ChangePage::SMALL || self.budget.are_too_many() {
            // Build the next response only after the client has taken this one.
            drop(self.queue.reserve_many(WAITING_MAX).await);
        }
    }
}
