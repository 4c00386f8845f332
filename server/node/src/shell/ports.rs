//! The table of a node's ports, and their sockets. A new protocol needs an entry in [`PORTS`], and its setting.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use futures::future::BoxFuture;
use mainstay_engine::Env;
use mainstay_engine::fs::LockGuard;
use tokio::net::TcpListener;
use tokio::time::{Instant, sleep};

use super::servers::ServerContext;
use crate::config::{AnnouncedAddresses, Config, KEYS};
use crate::directory;
use crate::limits::Limit;
use crate::net::{ConnectionLimiter, H2, HTTP1, Listener, PortOptions, PortUrls, Tls};

/// The description of one port of a node: its setting, its defaults and its server.
#[derive(Debug)]
pub struct PortEntry {
    /// The setting with the address. Its last word names the port in the ready line and in [`PortUrls`].
    pub setting: &'static str,
    /// Returns the address that `setting` has in a configuration.
    pub address: fn(&Config) -> Option<SocketAddr>,
    /// The port on the loopback address that is used without the setting, or else any free one. `None`: the port stays closed.
    fallback: Option<u16>,
    /// The scheme without TLS, if other nodes tell clients the URL of this port.
    scheme: Option<&'static str>,
    pub(super) port: PortOptions,
    /// Returns the future that serves the connections until the node stops.
    pub(super) serve: fn(&ServerContext, Listener) -> anyhow::Result<BoxFuture<'static, ()>>,
}

const HTTP: &str = "listen.http";
/// Maximum number of connections before the node can serve clients.
const HEALTH_CHECKS_MAX: usize = 256;
/// Maximum time to wait for a port or the data directory. A process that was killed holds them until it has freed its memory.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);

/// All ports. Every node opens the first three.
pub static PORTS: &[PortEntry] = &[
    PortEntry {
        setting: "listen.client",
        address: |config| Some(config.listen),
        fallback: None,
        scheme: None,
        port: PortOptions { callers: "clients", alpn: &[H2], is_for_nodes: false, has_frames: true },
        serve: ServerContext::clients,
    },
    PortEntry {
        setting: "listen.peer",
        address: |config| Some(config.peer_listen),
        fallback: None,
        scheme: None,
        port: PortOptions { callers: "peers", alpn: &[H2], is_for_nodes: true, has_frames: false },
        serve: ServerContext::peers,
    },
    PortEntry {
        setting: HTTP,
        address: |config| config.http_listen,
        fallback: Some(7402),
        scheme: Some("http"),
        port: PortOptions { callers: "HTTP", alpn: &[HTTP1], is_for_nodes: false, has_frames: false },
        serve: ServerContext::http,
    },
    PortEntry {
        setting: "listen.etcd",
        address: |config| config.etcd_listen,
        fallback: None,
        scheme: Some("http"),
        port: PortOptions { callers: "etcd clients", alpn: &[H2, HTTP1], is_for_nodes: false, has_frames: false },
        serve: ServerContext::etcd,
    },
];

impl PortEntry {
    pub(super) fn name(&self) -> &'static str {
        self.setting.trim_start_matches("listen.")
    }

    /// Binds the port. Returns `None` if the port stays closed.
    async fn bind(&self, config: &Config) -> anyhow::Result<Option<TcpListener>> {
        if let Some(addr) = (self.address)(config) {
            let flag = KEYS.iter().find(|key| key.path == self.setting).and_then(|key| key.flag);
            let how = flag.map_or_else(String::new, |flag| format!(" with --{}", flag.name));
            let failed = || format!("cannot listen on {addr}; choose another address{how}");
            let bound = when_free(|| TcpListener::bind(addr), |e| e.kind() == std::io::ErrorKind::AddrInUse).await;
            return bound.with_context(failed).map(Some);
        }
        let Some(port) = self.fallback else { return Ok(None) };
        let loopback = IpAddr::V4(Ipv4Addr::LOCALHOST);
        if let Ok(socket) = TcpListener::bind((loopback, port)).await {
            return Ok(Some(socket));
        }
        // Another node on this machine may have it.
        let socket = TcpListener::bind((loopback, 0)).await.context("cannot listen on the loopback address")?;
        let addr = socket.local_addr()?;
        tracing::info!(%addr, "port {port} is in use, so the {} port of this node is another one", self.port.callers);
        Ok(Some(socket))
    }
}

/// Repeats `take` for a moment while it fails because another process has what it needs.
async fn when_free<T, E, F: Future<Output = Result<T, E>>>(
    take: impl Fn() -> F,
    is_in_use: fn(&E) -> bool,
) -> Result<T, E> {
    let end = Instant::now() + RELEASE_TIMEOUT;
    loop {
        match take().await {
            Err(e) if is_in_use(&e) && Instant::now() < end => {}
            taken => return taken,
        }
        sleep(Duration::from_millis(20)).await;
    }
}

/// The HTTP port alone, for health checks before the node can open the others. Clients are refused meanwhile, so they try
/// another node at once.
pub(super) struct HttpPort {
    entry: &'static PortEntry,
    socket: std::net::TcpListener,
}

impl HttpPort {
    pub(super) async fn bind(config: &Config) -> anyhow::Result<Option<Self>> {
        let Some(entry) = PORTS.iter().find(|entry| entry.setting == HTTP) else { return Ok(None) };
        let Some(socket) = entry.bind(config).await? else { return Ok(None) };
        Ok(Some(Self { entry, socket: socket.into_std()? }))
    }

    /// Accepts connections. The port stays open when the listener is dropped.
    pub(super) fn listen(&self, tls: Option<Arc<Tls>>) -> std::io::Result<Listener> {
        Listener::new(
            self.entry.port,
            self.socket.try_clone()?,
            tls,
            ConnectionLimiter::new(HEALTH_CHECKS_MAX, Limit::Connections),
        )
    }
}

/// A port whose socket is bound.
pub(super) struct OpenPort {
    pub(super) entry: &'static PortEntry,
    addr: SocketAddr,
    pub(super) socket: std::net::TcpListener,
}

/// The ports as the ready line names them. Each one starts with a space.
pub(super) struct ReadyLinePorts {
    /// The ports that every node has.
    pub(super) before_role: String,
    pub(super) after_role: String,
}

/// What a node holds so that no other process can use it.
pub(super) struct PortsAndLock {
    pub(super) listeners: Listeners,
    /// The lock on the data directory.
    pub(super) lock: Box<dyn LockGuard>,
}

/// The open ports of a node, in the order of [`PORTS`].
pub(super) struct Listeners {
    pub(super) open: Vec<OpenPort>,
    pub(super) client_addr: SocketAddr,
    pub(super) peer_addr: SocketAddr,
}

impl Listeners {
    pub(super) const fn announced<'a>(&self, config: &'a Config) -> AnnouncedAddresses<'a> {
        AnnouncedAddresses { config, bound_client: self.client_addr, bound_peer: self.peer_addr }
    }

    /// Returns the URLs at which clients reach this node.
    pub(super) fn addresses(&self, config: &Config) -> PortUrls {
        let announced = self.announced(config);
        let secure = if config.tls.is_some() { "s" } else { "" };
        let urls = self.open.iter().filter_map(|OpenPort { entry, addr, .. }| {
            let scheme = entry.scheme?;
            let url = format!("{scheme}{secure}://{}", announced.other(*addr));
            Some((entry.name().to_owned(), Some(url)))
        });
        PortUrls(urls.collect())
    }

    pub(super) fn describe(&self) -> ReadyLinePorts {
        let mut ports = self.open.iter().map(|port| format!(" {}={}", port.entry.name(), port.addr));
        let before_role = ports.by_ref().take(3).collect();
        ReadyLinePorts { before_role, after_role: ports.collect() }
    }
}

async fn bind(config: &Config, mut http: Option<HttpPort>) -> anyhow::Result<Listeners> {
    let mut open = Vec::new();
    for entry in PORTS {
        if let Some(HttpPort { socket, .. }) = http.take_if(|_| entry.setting == HTTP) {
            open.push(OpenPort { entry, addr: socket.local_addr()?, socket });
        } else if let Some(socket) = entry.bind(config).await? {
            open.push(OpenPort { entry, addr: socket.local_addr()?, socket: socket.into_std()? });
        }
    }
    let [OpenPort { addr: client_addr, .. }, OpenPort { addr: peer_addr, .. }, ..] = open[..] else {
        anyhow::bail!("a node needs a port for clients and one for peers");
    };
    Ok(Listeners { open, client_addr, peer_addr })
}

/// Binds the ports, except `http` if that is open already, and locks the data directory.
pub(super) async fn bind_and_lock(config: &Config, env: &Env, http: Option<HttpPort>) -> anyhow::Result<PortsAndLock> {
    // Check the directory lock before binding the ports, so that starting a node twice reports "directory in use" and not
    // "address in use". Create the directory only after the ports are bound.
    let is_in_use = |e: &anyhow::Error| matches!(e.downcast_ref(), Some(mainstay_engine::Error::InUse(_)));
    let take_lock = || when_free(|| std::future::ready(directory::lock(env, &config.data)), is_in_use);
    let mut lock = None;
    if directory::has_node(env, &config.data)? {
        lock = Some(take_lock().await?);
    }
    let listeners = bind(config, http).await?;
    let lock = match lock {
        Some(lock) => lock,
        None => take_lock().await?,
    };
    Ok(PortsAndLock { listeners, lock })
}
