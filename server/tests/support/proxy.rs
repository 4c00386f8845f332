//! A proxy between clients and a node that delays, holds, loses and resets what they send.
//!
//! The node listens at 127.0.0.1 and tells clients to use 127.0.0.2, where the proxy listens at the same port. So clients
//! that follow the node's hints also use the proxy. Connections between nodes do not.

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
    /// The task of each connection so far, and how many bytes its client has sent.
    connections: Vec<(AbortHandle, Arc<AtomicUsize>)>,
}

impl Proxy {
    /// The flags of a node that is behind a proxy.
    pub const ARGS: [&str; 2] = ["--advertise", "127.0.0.2"];

    /// Starts a proxy for the node that listens at `node`.
    pub async fn start(node: &str) -> Self {
        let addr = node.replace("127.0.0.1", "127.0.0.2");
        let listener = TcpListener::bind(&addr).await.unwrap();
        let fault = watch::Sender::new(Fault::None);
        let routes = Arc::new(Mutex::new(Routes { node: node.to_owned(), connections: Vec::new() }));
        let shared = Arc::clone(&routes);
        let faults = fault.subscribe();
        let mut all = JoinSet::new();
        all.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((near, _)) = listener.accept().await {
                while connections.try_join_next().is_some() {}
                let (mut routes, sent) = (shared.lock(), Arc::default());
                let task = connections.spawn(connect(near, routes.node.clone(), faults.clone(), Arc::clone(&sent)));
                routes.connections.push((task, sent));
            }
        });
        Self { addr, fault, routes, _connections: all }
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
