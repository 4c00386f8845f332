//! One attempt of a call: sends it to one node.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use mainstay_proto::v1;
use mainstay_proto::v1::admin_client::AdminClient;
use mainstay_proto::v1::kv_client::KvClient;
use prost::Message;
use tokio::time::Instant;
use tonic::{Status, Streaming};

use crate::error::refusal;
use crate::messages::Operation;
use crate::pipeline::{MESSAGE_BYTES_MAX, Pipeline, SizedRequest};
use crate::read::newest_lsn;
use crate::route::{KnownPrimary, ask_to_forward};
use crate::token::Connection;

/// Maximum size of a request in bytes. Larger ones would hold up the others, so they get a call of their own.
const REQUEST_BYTES_MAX: usize = 64 << 10;

/// A timer that is at least this late shows that the program was busy.
const LATE: Duration = Duration::from_millis(50);
/// Time to receive answers that have already arrived.
const RECEIVE_TIME: Duration = Duration::from_millis(200);

pub(crate) struct Attempt {
    /// The node that the call is sent to. Its rank is 0 if it need not be the primary.
    pub(crate) primary: KnownPrimary,
    pub(crate) pipeline: Arc<Pipeline>,
    /// When the call times out.
    pub(crate) end: Instant,
    /// Number of earlier attempts whose outcome is unknown.
    pub(crate) unanswered: u32,
}

impl Attempt {
    pub(crate) fn kv(&self) -> KvClient<Connection> {
        KvClient::new(self.pipeline.channel.clone())
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
    }

    pub(crate) fn admin(&self) -> AdminClient<Connection> {
        AdminClient::new(self.pipeline.channel.clone())
    }

    /// Creates a request with the remaining time as its timeout.
    pub(crate) fn request<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        request.set_timeout(self.end.saturating_duration_since(Instant::now()));
        if self.primary.is_relay {
            ask_to_forward(&mut request);
        }
        request
    }

    pub(crate) async fn write(&self, request: &v1::WriteRequest) -> Result<v1::WriteResponse, Status> {
        // An earlier attempt may still be on its way. The count lets the node fence that attempt if it refuses this one.
        let unanswered = self.unanswered;
        let repeated = (unanswered > 0).then(|| Box::new(v1::WriteRequest { unanswered, ..request.clone() }));
        let request = repeated.as_deref().unwrap_or(request);
        let bytes = request.encoded_len();
        if bytes > REQUEST_BYTES_MAX || self.primary.is_relay {
            // In a box, because each call would otherwise copy the memory for this rare one several times.
            let alone = Box::pin(async { self.kv().write(self.request(request.clone())).await });
            return alone.await.map(tonic::Response::into_inner);
        }
        self.pipeline.call(Operation::Write, SizedRequest { message: request, bytes }, self.end).await
    }

    pub(crate) async fn get(&self, request: &v1::GetRequest) -> Result<v1::GetResponse, Status> {
        let bytes = request.encoded_len();
        if bytes > MESSAGE_BYTES_MAX {
            let text = format!("the keys have more than {MESSAGE_BYTES_MAX} bytes; read fewer at once");
            return Err(refusal("LIMIT", "never_retry", text));
        }
        if bytes > REQUEST_BYTES_MAX || self.primary.is_relay {
            let alone = Box::pin(async { self.kv().get(self.request(request.clone())).await });
            return alone.await.map(tonic::Response::into_inner);
        }
        self.pipeline.call(Operation::Get, SizedRequest { message: request, bytes }, self.end).await
    }

    pub(crate) async fn scan(&self, mut request: v1::ScanRequest) -> Result<Streaming<v1::ScanPage>, Status> {
        if self.primary.is_relay {
            // A relay forwards no streams. It reads its own data, as of the LSN that the primary has now.
            let position = v1::GetRequest { at_lsn: request.at_lsn, ..newest_lsn() };
            request.at_lsn = self.get(&position).await?.lsn;
            request.consistency = v1::Consistency::Stale.into();
            request.settled = false;
        }
        let pages = self.kv().scan(self.request(request)).await?;
        self.pipeline.check(pages.metadata())?;
        Ok(pages.into_inner())
    }
}

/// Waits for the answer of a call until `end`.
///
/// The program may have computed for so long that nothing could receive the answer, although it arrived in time. Then this
/// waits a little longer.
pub(crate) async fn answer<T>(end: Instant, call: impl Future<Output = T>) -> Option<T> {
    let mut call = pin!(call);
    let answer = tokio::time::timeout_at(end, &mut call).await.ok();
    if answer.is_some() || end.elapsed() < LATE {
        return answer;
    }
    tokio::time::timeout(RECEIVE_TIME, call).await.ok()
}
