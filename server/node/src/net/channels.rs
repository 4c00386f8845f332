//! Outgoing gRPC connections to other nodes: one for each address, opened when it is first used.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use mainstay_proto::v1::admin_client::AdminClient;
use parking_lot::Mutex;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::transport::{Channel, ClientTlsConfig, Endpoint};

use super::tls::OutgoingTls;
use super::{AdminToken, Tls};

/// Maximum number of open channels. A cluster has fewer members.
const CHANNELS_MAX: usize = 64;

/// The connections of one part of the node. Parts do not share them, so that none can delay another.
#[derive(Debug)]
pub struct ChannelPool {
    tls: Option<Arc<Tls>>,
    token: Option<AdminToken>,
    open: Mutex<OpenChannels>,
    stream_window: u32,
    connection_window: u32,
    /// Maximum size of the frames that arrive. `None` means the 16 KiB of HTTP/2.
    frame_bytes: Option<u32>,
}

#[derive(Debug, Default)]
struct OpenChannels {
    by_addr: BTreeMap<String, Channel>,
    /// Version of the certificate that the channels use.
    certificate: u64,
}

/// A connection that adds the node's token to each request, if it needs one.
#[derive(Clone, Debug)]
pub struct AuthenticatedChannel(Channel, Option<AdminToken>);

impl Service<hyper::Request<Body>> for AuthenticatedChannel {
    type Response = hyper::Response<Body>;
    type Error = tonic::transport::Error;
    type Future = tonic::transport::channel::ResponseFuture;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, mut request: hyper::Request<Body>) -> Self::Future {
        request.headers_mut().extend(self.1.as_ref().map(|token| (hyper::header::AUTHORIZATION, token.header())));
        self.0.call(request)
    }
}

/// A malformed address.
#[derive(Debug, thiserror::Error)]
#[error("cannot connect to {addr}: {source}")]
pub struct AddressError {
    addr: String,
    source: tonic::transport::Error,
}

impl ChannelPool {
    /// Creates a pool without connections.
    #[must_use]
    pub fn new(tls: Option<Arc<Tls>>) -> Self {
        Self {
            tls,
            token: None,
            open: Mutex::default(),
            stream_window: 4 << 20,
            connection_window: 16 << 20,
            frame_bytes: None,
        }
    }

    /// Creates a pool for the ports for clients. There, a node without a certificate identifies itself with `token`.
    #[must_use]
    pub fn to_client_ports(tls: Option<Arc<Tls>>, token: Option<AdminToken>) -> Self {
        Self { token: token.filter(|_| tls.is_none()), ..Self::new(tls) }
    }

    fn authenticated(&self, addr: &str) -> Result<AuthenticatedChannel, AddressError> {
        Ok(AuthenticatedChannel(self.get(addr)?, self.token.clone()))
    }

    /// Sets how many bytes can arrive before they are read: for each response, and for each connection.
    #[must_use]
    pub fn with_windows(self, stream_window: u32, connection_window: u32) -> Self {
        Self { stream_window, connection_window, ..self }
    }

    /// Lets the other node send large frames. They take fewer system calls, but other calls on the connection wait for them.
    #[must_use]
    pub fn with_large_frames(self) -> Self {
        Self { frame_bytes: Some(1 << 20), ..self }
    }

    /// Sends a plain HTTP/2 request.
    ///
    /// # Errors
    /// There is no response. The request may have arrived.
    pub async fn send(&self, addr: &str, request: hyper::Request<Body>) -> anyhow::Result<hyper::Response<Body>> {
        let mut channel = self.authenticated(addr)?;
        std::future::poll_fn(|cx| channel.poll_ready(cx)).await?;
        Ok(channel.call(request).await?)
    }

    /// Returns a client for the operators' calls of the node with the client address `addr`.
    ///
    /// # Errors
    /// The address is malformed.
    pub fn admin(&self, addr: &str) -> Result<AdminClient<AuthenticatedChannel>, AddressError> {
        Ok(AdminClient::new(self.authenticated(addr)?))
    }

    /// Returns a future that is ready when the node has a new certificate or other CAs.
    pub fn renewed(&self) -> impl Future<Output = ()> + use<> {
        let renewed = self.tls.as_ref().map(|tls| tls.renewed());
        async move {
            match renewed {
                Some(renewed) => renewed.await,
                None => std::future::pending().await,
            }
        }
    }

    /// Drops the connection to an address, because it corrupts bytes. It closes when its other calls have ended.
    pub fn give_up(&self, addr: &str) {
        self.open.lock().by_addr.remove(addr);
    }

    /// Returns the connection to an address. It is opened when a request needs it.
    ///
    /// # Errors
    /// The address is malformed.
    pub fn get(&self, addr: &str) -> Result<Channel, AddressError> {
        let mut open = self.open.lock();
        let tls = self.tls.as_ref().map(|tls| tls.outgoing());
        if let Some(OutgoingTls { version, .. }) = &tls
            && open.certificate != *version
        {
            // New connections must use the new certificate. Calls in progress keep their connection.
            *open = OpenChannels { certificate: *version, ..OpenChannels::default() };
        }
        if let Some(channel) = open.by_addr.get(addr) {
            return Ok(channel.clone());
        }
        let failed = |source| AddressError { addr: addr.to_owned(), source };
        let scheme = if tls.is_some() { "https" } else { "http" };
        let mut endpoint = Endpoint::from_shared(format!("{scheme}://{addr}")).map_err(failed)?;
        if let Some(OutgoingTls { config: tls, .. }) = tls {
            endpoint = endpoint.tls_config(ClientTlsConfig::clone(&tls)).map_err(failed)?;
        }
        let endpoint = endpoint
            .connect_timeout(Duration::from_secs(1))
            .http2_keep_alive_interval(Duration::from_secs(1))
            .keep_alive_timeout(Duration::from_secs(2))
            .keep_alive_while_idle(true)
            .tcp_nodelay(true)
            // Responses to canceled calls may still arrive. They must not end the other calls of the connection.
            .http2_max_concurrent_reset_streams(4096)
            .http2_max_local_error_reset_streams(None)
            .max_frame_size(self.frame_bytes)
            .initial_stream_window_size(self.stream_window)
            .initial_connection_window_size(self.connection_window);
        if open.by_addr.len() >= CHANNELS_MAX {
            open.by_addr.clear();
        }
        Ok(open.by_addr.entry(addr.to_owned()).or_insert_with(|| endpoint.connect_lazy()).clone())
    }
}
