//! The ports of a node: they accept connections, check certificates and limit what callers can use.
//!
//! Every port uses a [`Listener`]. It adds a [`Connection`] to the extensions of each request.

mod addresses;
mod arrivals;
mod certificate;
mod channels;
mod limit;
mod link;
mod listener;
#[cfg(feature = "otel")]
pub(crate) mod otel;
mod reply_budget;
mod tls;
pub(crate) mod trace;
mod validity;

use std::net::SocketAddr;
use std::sync::Arc;

pub use addresses::{AddressBook, Addresses};
pub use arrivals::{Arrival, Arrivals};
pub use certificate::{ADMIN_UNIT, Certificate, Kind, NODE_UNIT};
pub use channels::{AddressError, Channels};
pub use limit::connections_max;
pub use link::Link;
pub use listener::Listener;
pub use reply_budget::{Counted, ReplyBudget};
pub(crate) use tls::read;
pub use tls::{Pem, Tls, TlsFiles};
pub use validity::Validity;

/// Maximum size of a message in bytes. The largest batch must fit.
pub const MESSAGE_BYTES_MAX: usize = 24 << 20;

/// The connection that a request came from. Every request has one in its extensions.
#[derive(Clone, Debug)]
pub struct Connection {
    /// Address of the caller.
    pub remote: SocketAddr,
    /// The verified certificate of the caller, if it has one.
    pub certificate: Option<Certificate>,
    activity: Arc<limit::Activity>,
}

/// A port of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    /// gRPC for clients and operators.
    Clients,
    /// gRPC for the other nodes. With TLS, it accepts only certificates of nodes.
    Peers,
    /// HTTP for monitoring, browsers and load balancers.
    Http,
    /// gRPC and JSON for the clients of etcd.
    Etcd,
}

impl Port {
    /// Name of the callers, for log lines.
    const fn callers(self) -> &'static str {
        match self {
            Port::Clients => "clients",
            Port::Peers => "peers",
            Port::Http => "HTTP",
            Port::Etcd => "etcd clients",
        }
    }
}
