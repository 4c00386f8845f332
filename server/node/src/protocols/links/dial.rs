//! Connections to other clusters. They check the other cluster's certificate with its own CA, and present none.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use http_body_util::BodyExt;
use mainstay_client::{Tls, tls_failure};
use mainstay_proto::v1::links_client::LinksClient;
use mainstay_proto::v1::{ErrorDetail, LinkContact};
use prost::Message;
use tokio::sync::Notify;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Request, Response};
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint};

use super::MESSAGE_BYTES_MAX;
use crate::service::{Code, Failure, RetryClass};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of addresses that one round learns from the nodes that it asks.
const NAMED_MAX: usize = 2;
/// Number of bytes that can be in flight. With a delay of 100 ms, a link can pull 80 MiB a second.
const WINDOW_BYTES: u32 = 8 << 20;

/// A connection that signals each frame of a response as it arrives. On a slow network, a message can take minutes.
#[derive(Clone, Debug)]
pub(super) struct LinkConnection {
    channel: Channel,
    progress: Arc<Notify>,
}

impl Service<Request<Body>> for LinkConnection {
    type Response = Response<Body>;
    type Error = tonic::transport::Error;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.channel.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let response = self.channel.call(request);
        let progress = Arc::clone(&self.progress);
        let note = move |frame| {
            progress.notify_one();
            frame
        };
        Box::pin(async move { Ok(response.await?.map(|body| Body::new(body.map_frame(note)))) })
    }
}

/// Returns a client for one node. `ca` is empty if the cluster does not use TLS.
pub(super) fn dial(address: &str, ca: &[u8], progress: Arc<Notify>) -> Result<LinksClient<LinkConnection>, Failure> {
    let failed = |e| Failure::bad(format!("cannot connect to {address}: {:#}", anyhow::Error::new(e)));
    let scheme = if ca.is_empty() { "http" } else { "https" };
    let mut endpoint = Endpoint::from_shared(format!("{scheme}://{address}")).map_err(failed)?;
    if !ca.is_empty() {
        let tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(ca)).domain_name(Tls::NODE_NAME);
        endpoint = endpoint.tls_config(tls.timeout(CONNECT_TIMEOUT)).map_err(failed)?;
    }
    let channel = endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        // The answer to a ping waits behind all data, so send one only when nothing arrives.
        .http2_keep_alive_interval(Duration::from_secs(3))
        .keep_alive_timeout(Duration::from_secs(4))
        .tcp_nodelay(true)
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES)
        .connect_lazy();
    Ok(LinksClient::new(LinkConnection { channel, progress }).max_decoding_message_size(MESSAGE_BYTES_MAX))
}

/// Converts the error of a call. Its code is `NotPrimary` if the node is not the primary.
pub(super) fn failure(address: &str, status: &Status) -> Failure {
    let detail = ErrorDetail::decode(status.details()).unwrap_or_default();
    let (code, class) = match detail.class.as_str() {
        _ if detail.code == Code::NotPrimary.as_str() => (Code::NotPrimary, RetryClass::NotExecuted),
        "never_retry" => (Code::BadRequest, RetryClass::NeverRetry),
        _ => (Code::NotReady, RetryClass::NotExecuted),
    };
    let why = match tls_failure(status) {
        _ if !detail.code.is_empty() => status.message().to_owned(),
        _ if status.code() == tonic::Code::Unimplemented => {
            "its release has no links, or this is not its port for clients".into()
        }
        Some(why) => why,
        None => {
            let causes = std::iter::successors(std::error::Error::source(status), |e| e.source());
            causes.last().map_or_else(|| status.message().to_owned(), ToString::to_string)
        }
    };
    Failure { primary: detail.primary, ..Failure::new(code, class, format!("{address}: {why}")) }
}

/// Adds the primary that a node has named to the addresses of one round, because it may be a new member. Addresses that an
/// operator has chosen stay as they are.
pub(super) fn add_primary(addresses: &mut Vec<String>, contact: &LinkContact, failure: &Failure) {
    let is_new = !failure.primary.is_empty() && !addresses.contains(&failure.primary);
    if is_new && !contact.fixed_addresses && addresses.len() < contact.addresses.len() + NAMED_MAX {
        addresses.push(failure.primary.clone());
    }
}

/// The failure of a call that has taken too long.
pub(super) fn no_answer(address: &str) -> Failure {
    Failure::not_ready(format!("{address} does not answer"))
}

/// Returns the failure that says more about a cluster. Most of its nodes only say that they are not the primary.
pub(super) fn more_telling(old: Option<Failure>, new: Failure) -> Failure {
    let rank = |f: &Failure| (f.class == RetryClass::NeverRetry, f.code != Code::NotPrimary);
    old.filter(|old| rank(old) >= rank(&new)).unwrap_or(new)
}
