//! Messages between nodes over gRPC: the client side, the server side, and the conversion of messages.
//!
//! The meaning of a message is decided in the `replication` crate.

use std::sync::LazyLock;

use mainstay_engine::Env;

mod calls;
mod letter_streams;
mod serve;
#[cfg(test)]
mod tests;
mod transport;
mod wire;

pub use calls::GrpcPeers;
pub use serve::PeerApi;
pub use transport::GrpcTransport;

/// A random number. If another node has the same one, it is this process.
#[expect(clippy::disallowed_methods, reason = "sockets belong to the process")]
static PROCESS: LazyLock<u64> = LazyLock::new(|| Env::real().rng.next_u64());
