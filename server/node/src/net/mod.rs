//! The ports of a node: they accept connections, check certificates and limit what callers can use.
//!
//! Every port uses a [`Listener`]. It adds a [`Connection`] to the extensions of each request.

mod addresses;
mod admin_token;
mod arrivals;
pub(crate) mod authority;
mod certificate;
mod channels;
mod executor;
mod frames;
mod limit;
mod listener;
#[cfg(feature = "otel")]
pub mod otel;
mod reply_budget;
mod reservations;
mod serve;
mod stream;
mod tls;
pub(crate) mod trace;
mod validity;

use std::net::SocketAddr;
use std::sync::Arc;

pub use addresses::{AddressBook, PortUrls};
pub use admin_token::AdminToken;
pub use arrivals::{IncompleteRequest, IncompleteRequests};
pub use certificate::{ADMIN_UNIT, CallerCertificate, CertificateKind, NODE_UNIT, host_names};
pub use channels::{AddressError, AuthenticatedChannel, ChannelPool};
pub use frames::spawn_for_call;
pub use limit::{CallGuard, CallLimits, ConnectionLimiter, calls_max, connections_max};
pub use listener::Listener;
pub use reply_budget::{ReplyBudget, ReplyMemoryGuard};
pub use reservations::MemoryReservation;
pub use serve::{Http2Options, grpc_timeout, serve};
pub use tls::read;
pub use tls::{Pem, Tls, TlsFiles, crypto_provider};
pub use validity::CertificateValidity;

/// Maximum size of a message in bytes. The largest batch must fit.
pub const MESSAGE_BYTES_MAX: usize = 24 << 20;

/// The connection that a request came from. Every request has one in its extensions.
#[derive(Clone, Debug)]
pub struct Connection {
    /// Address of the caller.
    pub remote: SocketAddr,
    /// The verified certificate of the caller, if it has one.
    pub certificate: Option<CallerCertificate>,
    activity: Arc<limit::ConnectionActivity>,
    /// The part of the connection's window that waiting requests may fill. Set only for HTTP/2.
    window: Option<Arc<arrivals::SpareWindow>>,
}

#[cfg(any(test, feature = "sim"))]
impl Connection {
    /// Returns a connection without a socket and without a certificate.
    pub(crate) fn fake() -> Self {
        Self { remote: ([127, 0, 0, 1], 1).into(), certificate: None, activity: Arc::default(), window: None }
    }
}

/// How a port treats new connections.
#[derive(Clone, Copy, Debug)]
pub struct PortOptions {
    /// Name of the callers, for log lines.
    pub callers: &'static str,
    /// The protocols that TLS offers. If that is only [`H2`], a connection must start with the preface of HTTP/2.
    pub alpn: &'static [&'static str],
    /// With TLS, the port accepts only the certificates of nodes.
    pub is_for_nodes: bool,
    /// A connection may also start with the preface of [`mainstay_proto::frames`].
    pub has_frames: bool,
}

/// The name of HTTP/2 in TLS.
pub const H2: &str = "h2";
/// The name of HTTP/1.1 in TLS.
pub const HTTP1: &str = "http/1.1";
