//! The addresses at which the nodes of a cluster serve HTTP and the etcd API.
//!
//! The configuration of a cluster contains only the addresses for peers and for native clients. A node asks for the others when it
//! needs them, so they are stored nowhere and can change with each restart.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::{BodyExt, Limited};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tonic::body::Body;

use super::{ChannelPool, Tls};

const ASK_TIMEOUT: Duration = Duration::from_millis(500);
/// Time in which a node is not asked again.
const ASK_INTERVAL: Duration = Duration::from_secs(1);
const ANSWER_BYTES_MAX: usize = 4 << 10;
/// Maximum number of nodes to remember. A cluster has fewer members.
const NODES_MAX: usize = 64;

/// The URLs of a node by the names of its ports, as far as they exist and are known.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct PortUrls(pub BTreeMap<String, Option<String>>);

impl PortUrls {
    /// Returns the URL of the port with this name.
    #[must_use]
    pub fn url(&self, port: &str) -> Option<String> {
        self.0.get(port)?.clone()
    }
}

/// Finds the [`PortUrls`] of nodes.
#[derive(Debug)]
pub struct AddressBook {
    own: PortUrls,
    channels: ChannelPool,
    /// By the address for peers.
    others: Mutex<BTreeMap<String, LastAnswer>>,
}

/// The last answer of a node, and when that node was last asked.
#[derive(Debug)]
struct LastAnswer {
    urls: PortUrls,
    asked: Instant,
}

impl AddressBook {
    /// The path on the port for peers that returns [`Self::own`] as JSON.
    pub const PATH: &str = "/node/addresses";

    /// Creates a book that knows only this node.
    #[must_use]
    pub fn new(own: PortUrls, tls: Option<Arc<Tls>>) -> Self {
        Self { own, channels: ChannelPool::new(tls), others: Mutex::default() }
    }

    /// The addresses of this node.
    #[must_use]
    pub const fn own(&self) -> &PortUrls {
        &self.own
    }

    /// Returns the addresses of the node with this peer address. If it does not answer, returns its last answer.
    pub async fn of(&self, peer_addr: &str) -> PortUrls {
        if let Some(last) = self.others().get(peer_addr)
            && last.asked.elapsed() < ASK_INTERVAL
        {
            return last.urls.clone();
        }
        let answer = tokio::time::timeout(ASK_TIMEOUT, self.ask(peer_addr)).await.ok().flatten();
        let mut others = self.others();
        let last = others.remove(peer_addr).map(|last| last.urls);
        let addresses = answer.or(last).unwrap_or_default();
        if others.len() >= NODES_MAX {
            others.clear();
        }
        others.insert(peer_addr.to_owned(), LastAnswer { urls: addresses.clone(), asked: Instant::now() });
        addresses
    }

    fn others(&self) -> MutexGuard<'_, BTreeMap<String, LastAnswer>> {
        self.others.lock()
    }

    async fn ask(&self, peer_addr: &str) -> Option<PortUrls> {
        let request = hyper::Request::get(Self::PATH).body(Body::empty()).ok()?;
        let response = self.channels.send(peer_addr, request).await.ok().filter(|r| r.status().is_success())?;
        let answer = Limited::new(response.into_body(), ANSWER_BYTES_MAX).collect().await.ok()?;
        serde_json::from_slice(&answer.to_bytes()).ok()
    }
}
