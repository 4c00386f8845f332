//! A proxy that delays, holds, loses and resets what passes it, on the way to a node or to any other server.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::OwnedWriteHalf;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;
use tokio_util::io::InspectReader;

use super::RUNTIME;
use super::system::second_loopback;

/// What happens to the bytes between the clients and the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    None,
    /// Every piece arrives this much later.
    Delay(Duration),
    /// This many bytes arrive per second, in each direction of each connection.
    Slow(u32),
    /// Requests do not arrive.
    HoldRequests,
    /// Requests are executed, but responses do not arrive.
    HoldResponses,
    /// Everything that is sent gets lost. When the fault is over, connections that have lost data are closed.
    Drop,
    /// All connections break, and new ones too.
    Reset,
}

/// Dropping this closes all connections.
pub struct Proxy {
    /// Address for clients.
    pub addr: String,
    fault: watch::Sender<Fault>,
    routes: Arc<Mutex<Routes>>,
    _connections: JoinSet<()>,
}

struct Routes {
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
        let fault = watch::Sender::new(Fault::None);
        let routes = Routes { node: node.to_owned(), admits: Box::new(|_| true), connections: Vec::new() };
        let routes = Arc::new(Mutex::new(routes));
        let shared = Arc::clone(&routes);
        let faults = fault.subscribe();
        let mut all = JoinSet::new();
        all.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((near, from)) = listener.accept().await {
                while connections.try_join_next().is_some() {}
                let (mut routes, sent) = (shared.lock(), Arc::default());
                if !(routes.admits)(from) {
                    continue;
                }
                let task = connections.spawn(connect(near, routes.node.clone(), faults.clone(), Arc::clone(&sent)));
                routes.connections.push((task, sent));
            }
        });
        Self { addr, fault, routes, _connections: all }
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
        self.fault.send_replace(fault);
    }

    /// Waits until there is no connection.
    pub async fn until_idle(&self) {
        // Each connection has receivers, and the listener has one.
        super::until("the end of all connections", async || self.fault.receiver_count(), |n| *n == 1).await;
    }
}

async fn connect(near: TcpStream, node: String, mut faults: watch::Receiver<Fault>, sent: Arc<AtomicUsize>) {
    let Ok(far) = TcpStream::connect(node).await else { return };
    near.set_nodelay(true).unwrap();
    far.set_nodelay(true).unwrap();
    let (near_in, near_out) = near.into_split();
    let (far_in, far_out) = far.into_split();
    let near_in = InspectReader::new(near_in, |bytes| _ = sent.fetch_add(bytes.len(), Relaxed));
    let requests = faults.clone();
    let responses = faults.clone();
    tokio::select! {
        () = copy(near_in, far_out, requests, Fault::HoldRequests) => {}
        () = copy(far_in, near_out, responses, Fault::HoldResponses) => {}
        _ = faults.wait_for(|f| *f == Fault::Reset) => {}
    }
}

async fn copy(mut from: impl AsyncRead + Unpin, to: OwnedWriteHalf, faults: watch::Receiver<Fault>, hold: Fault) {
    // As on a long cable, several pieces are on their way at the same time.
    let (pieces, arriving) = mpsc::channel(16);
    let read = async move {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(n @ 1..) = from.read(&mut buffer).await
            && pieces.send((Instant::now(), buffer[..n].to_vec())).await.is_ok()
        {}
        drop(pieces);
        std::future::pending().await
    };
    tokio::select! {
        () = read => {}
        () = deliver(arriving, to, faults, hold) => {}
    }
}

async fn deliver(
    mut pieces: mpsc::Receiver<(Instant, Vec<u8>)>,
    mut to: OwnedWriteHalf,
    mut faults: watch::Receiver<Fault>,
    hold: Fault,
) {
    while let Some((sent, piece)) = pieces.recv().await {
        let fault = *faults.borrow();
        match fault {
            Fault::Delay(time) => tokio::time::sleep_until(sent + time).await,
            Fault::Slow(rate) => {
                let time = Duration::from_secs(piece.len() as u64) / rate;
                let _ = tokio::time::timeout(time, faults.wait_for(|f| *f != fault)).await;
            }
            Fault::Drop => {
                let _ = faults.wait_for(|f| *f != Fault::Drop).await;
                return;
            }
            _ => {}
        }
        if faults.wait_for(|f| *f != hold && *f != Fault::Reset).await.is_err() || to.write_all(&piece).await.is_err() {
            return;
        }
    }
}
