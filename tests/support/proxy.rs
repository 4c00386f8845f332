//! A proxy that delays, holds, loses and resets what passes it, on the way to a node or to any other server.
//! It routes and counts connections. The drill's [`Network`] carries their bytes.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use mainstay_drill::network::{CutDirection, Network, SiteCut};
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet};
use tokio_util::io::InspectReader;

use super::RUNTIME;
use super::system::second_loopback;

/// The two sites of a proxy's network.
const CLIENTS: u32 = 0;
const NODE: u32 = 1;

/// What happens to the bytes between the clients and the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    None,
    /// Every chunk of bytes arrives this much later.
    Delay(Duration),
    /// This many bytes arrive per second, in each direction of each connection.
    Slow(u32),
    /// Requests do not arrive.
    HoldRequests,
    /// Requests are executed, but responses do not arrive.
    HoldResponses,
    /// Everything that is sent gets lost. When the fault is over, all connections are closed.
    Drop,
    /// All connections break, and new ones too.
    Reset,
}

/// A TCP proxy that injects faults. Dropping it closes all connections.
pub struct Proxy {
    /// Address for clients.
    pub addr: String,
    network: Arc<Network>,
    routes: Arc<Mutex<Routes>>,
    _connections: JoinSet<()>,
}

struct Routes {
    fault: Fault,
    /// Where the next connection leads.
    node: String,
    /// Whether a new connection from this address passes.
    admits: Box<dyn FnMut(SocketAddr) -> bool + Send>,
    /// The task of each connection so far, and how many bytes its client has sent.
    connections: Vec<(AbortHandle, Arc<AtomicUsize>)>,
}

impl Proxy {
    /// The flags of a node that is behind a proxy.
    pub fn args() -> [&'static str; 2] {
        ["--advertise", second_loopback()]
    }

    /// Replaces the addresses of nodes in a text with those at which [`Self::start`] puts their proxies.
    pub fn addresses(nodes: &str) -> String {
        nodes.replace("127.0.0.1", second_loopback())
    }

    /// Starts a proxy for a node with [`Self::args`] that listens at `node`. The proxy has the same port at another loopback
    /// address, so everybody who follows the node's hints passes it.
    pub fn start(node: &str) -> Self {
        Self::at(&Self::addresses(node), node)
    }

    /// Starts a proxy at a free port, for the server that listens at `server`.
    pub fn before(server: &str) -> Self {
        Self::at("127.0.0.1:0", server)
    }

    fn at(addr: &str, node: &str) -> Self {
        let _entered = RUNTIME.enter();
        let listener = std::net::TcpListener::bind(addr).unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        listener.set_nonblocking(true).unwrap();
        let listener = TcpListener::from_std(listener).unwrap();
        let routes =
            Routes { fault: Fault::None, node: node.to_owned(), admits: Box::new(|_| true), connections: Vec::new() };
        let routes = Arc::new(Mutex::new(routes));
        let network = Arc::new(Network::new(Duration::ZERO));
        let shared = Arc::clone(&routes);
        let shared_network = Arc::clone(&network);
        let mut all = JoinSet::new();
        all.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((near, from)) = listener.accept().await {
                while connections.try_join_next().is_some() {}
                let mut routes = shared.lock();
                let sent = Arc::default();
                if routes.fault == Fault::Reset || !(routes.admits)(from) {
                    continue;
                }
                let task = connections.spawn(connect(
                    near,
                    routes.node.clone(),
                    Arc::clone(&shared_network),
                    Arc::clone(&sent),
                ));
                routes.connections.push((task, sent));
            }
        });
        Self { addr, network, routes, _connections: all }
    }

    /// Closes further connections at once, unless `admits` accepts the address of their client.
    pub fn admit(&self, admits: impl FnMut(SocketAddr) -> bool + Send + 'static) {
        self.routes.lock().admits = Box::new(admits);
    }

    /// Leads further connections to another address, as a load balancer may.
    pub fn divert(&self, to: &str) {
        to.clone_into(&mut self.routes.lock().node);
    }

    /// Returns how many bytes the client of each connection has sent, from the oldest connection on.
    pub fn request_bytes(&self) -> Vec<usize> {
        self.routes.lock().connections.iter().map(|(_, sent)| sent.load(Relaxed)).collect()
    }

    /// Closes the connection with this index in [`Self::request_bytes`].
    pub fn close(&self, connection: usize) {
        self.routes.lock().connections[connection].0.abort();
    }

    pub fn set(&self, fault: Fault) {
        let mut routes = self.routes.lock();
        if fault == Fault::Reset || (routes.fault == Fault::Drop && fault != Fault::Drop) {
            routes.connections.iter().for_each(|(task, _)| task.abort());
        }
        routes.fault = fault;
        let (delay, rate, cut) = match fault {
            Fault::None => (Duration::ZERO, 0, None),
            Fault::Delay(time) => (time, 0, None),
            Fault::Slow(rate) => (Duration::ZERO, rate, None),
            Fault::HoldRequests => (Duration::ZERO, 0, Some(CutDirection::To)),
            Fault::HoldResponses => (Duration::ZERO, 0, Some(CutDirection::From)),
            Fault::Drop | Fault::Reset => (Duration::ZERO, 0, Some(CutDirection::Both)),
        };
        self.network.cut(cut.map(|direction| SiteCut { site: NODE, direction }));
        self.network.set_round_trip(NODE, 2 * delay);
        self.network.set_rate(CLIENTS, rate);
        self.network.set_rate(NODE, rate);
    }

    /// Waits until there is no connection.
    pub async fn until_idle(&self) {
        let is_idle = async || self.routes.lock().connections.iter().all(|(task, _)| task.is_finished());
        super::until("the end of all connections", is_idle, |is_idle| *is_idle).await;
    }
}

async fn connect(near: TcpStream, node: String, network: Arc<Network>, sent: Arc<AtomicUsize>) {
    let Ok(far) = TcpStream::connect(node).await else { return };
    near.set_nodelay(true).unwrap();
    far.set_nodelay(true).unwrap();
    let (near_in, near_out) = near.into_split();
    let (far_in, far_out) = far.into_split();
    let near_in = InspectReader::new(near_in, |bytes| _ = sent.fetch_add(bytes.len(), Relaxed));
    tokio::select! {
        _ = network.copy(near_in, far_out, CLIENTS, NODE) => {}
        _ = network.copy(far_in, near_out, NODE, CLIENTS) => {}
    }
}
