//! The ports of a node: binds them, and connects the services with them.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use axum::middleware::from_fn_with_state;
use mainstay_backup::Pace;
use mainstay_engine::Env;
use mainstay_engine::fs::LockGuard;
use mainstay_proto::v1::admin_server::AdminServer;
use mainstay_proto::v1::kv_server::KvServer;
use mainstay_proto::v1::links_server::LinksServer;
use mainstay_proto::v1::peer_server::PeerServer;
use mainstay_proto::v1::users_server::UsersServer;
use mainstay_replication::driver::Driver;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tonic::service::Routes;
use tonic::transport::Server;

use super::http;
use crate::access::{Accounts, Gate};
use crate::admin::Node;
use crate::archive::Archive;
use crate::config::Config;
use crate::directory;
use crate::net::{AddressBook, Addresses, Listener, MESSAGE_BYTES_MAX, Port, Tls, connections_max, trace};
use crate::peers::PeerApi;
use crate::protocols::cluster_header::{self, ClusterHeader};
use crate::protocols::etcd::{self, Etcd};
use crate::protocols::forward::{self, Forwarder};
use crate::protocols::links::{self, LinksApi};
use crate::protocols::metered::Metered;
use crate::protocols::native::admin::AdminApi;
use crate::protocols::native::kv::KvApi;
use crate::protocols::native::users::UsersApi;
use crate::protocols::native::{self, Limits, health};
use crate::protocols::{self, guard};
use crate::service::Service;

pub(super) struct Listeners {
    pub(super) client: std::net::TcpListener,
    pub(super) peer: std::net::TcpListener,
    pub(super) http: std::net::TcpListener,
    etcd: Option<std::net::TcpListener>,
    pub(super) client_addr: SocketAddr,
    pub(super) peer_addr: SocketAddr,
    pub(super) http_addr: SocketAddr,
    pub(super) etcd_addr: Option<SocketAddr>,
}

impl Listeners {
    /// Returns the URLs at which clients reach this node.
    fn addresses(&self, config: &Config) -> Addresses {
        let scheme = if config.tls.is_some() { "https" } else { "http" };
        let url = |addr: SocketAddr| match &config.advertise {
            Some(host) if !addr.ip().is_loopback() => format!("{scheme}://{host}:{}", addr.port()),
            _ if addr.ip().is_unspecified() => {
                format!("{scheme}://{}", SocketAddr::new(self.client_addr.ip(), addr.port()))
            }
            _ => format!("{scheme}://{addr}"),
        };
        Addresses { http: Some(url(self.http_addr)), etcd: self.etcd_addr.map(url) }
    }
}

async fn bind(config: &Config) -> anyhow::Result<Listeners> {
    let listen = |addr: SocketAddr| async move {
        let bound = tokio::net::TcpListener::bind(addr).await.and_then(tokio::net::TcpListener::into_std);
        bound.with_context(|| format!("cannot listen on {addr}; choose another address"))
    };
    let client = listen(config.listen).await?;
    let peer = listen(config.peer_listen).await?;
    let http = http::bind(config.http_listen).await?.into_std()?;
    let client_addr = client.local_addr()?;
    let peer_addr = peer.local_addr()?;
    let http_addr = http.local_addr()?;
    let etcd = match config.etcd_listen {
        Some(addr) => Some(listen(addr).await?),
        None => None,
    };
    let etcd_addr = etcd.as_ref().map(std::net::TcpListener::local_addr).transpose()?;
    Ok(Listeners { client, peer, http, etcd, client_addr, peer_addr, http_addr, etcd_addr })
}

/// Binds the ports and locks the data directory.
pub(super) async fn bind_and_claim(config: &Config, env: &Env) -> anyhow::Result<(Listeners, Box<dyn LockGuard>)> {
    // Check the directory lock before binding the ports, so that starting a node twice reports "directory in use" and not
    // "address in use". Create the directory only after the ports are bound.
    let mut claim = None;
    if directory::has_node(env, &config.data)? {
        claim = Some(directory::claim(env, &config.data)?);
    }
    let listeners = bind(config).await?;
    let claim = match claim {
        Some(claim) => claim,
        None => directory::claim(env, &config.data)?,
    };
    Ok((listeners, claim))
}

/// Serves all ports of a node.
pub(super) struct Servers {
    node: Node,
    driver: Arc<Driver>,
    accounts: Accounts,
    gate: Gate,
}

impl Servers {
    pub(super) fn new(
        config: &Config,
        listeners: &Listeners,
        driver: &Arc<Driver>,
        service: &Service,
        archive: &Archive,
        tls: Option<Arc<Tls>>,
    ) -> Self {
        let accounts = Accounts::new(service.clone());
        Self {
            node: Node::new(
                config,
                Arc::clone(driver),
                service.clone(),
                archive.clone(),
                listeners.addresses(config),
                tls,
            ),
            driver: Arc::clone(driver),
            gate: Gate::new(accounts.clone(), config.tls.is_some(), &config.data, Env::real()),
            accounts,
        }
    }

    pub(super) const fn node(&self) -> &Node {
        &self.node
    }

    /// Serves all ports until `end` is true. `peers` is the runtime for other nodes.
    pub(super) fn serve(
        &self,
        config: &Config,
        listeners: Listeners,
        peers: &tokio::runtime::Handle,
        end: &watch::Receiver<bool>,
    ) -> anyhow::Result<Vec<JoinHandle<()>>> {
        let listen = |port, socket| {
            let mut max = connections_max(port, config.memory_limit);
            if config.etcd_listen.is_some() && matches!(port, Port::Clients | Port::Etcd) {
                // The two ports share the files and the memory for clients.
                max = max.div_ceil(2);
            }
            Listener::new(port, socket, self.node.tls.clone(), max).context("cannot listen")
        };
        let connections = connections_max(Port::Clients, config.memory_limit);
        let service = &self.node.service;
        let limits = Limits::new(service.arrivals(), connections, service.answers(), service.streams());
        let forwarder = Arc::new(Forwarder::new(self.node.clone()));
        let web = http::router(&forwarder, self.gate.clone());
        // A primary without an etcd port of its own still executes the calls that other nodes forward.
        let api = Etcd::new(self.node.clone(), self.gate.clone(), forwarder, config.memory_limit, end.clone());
        let services = etcd::router(&api, &limits);
        let routers = vec![(&protocols::http::PROTOCOL, web.clone()), (&etcd::PROTOCOL, services.clone())];
        let forwarded = forward::router(self.node.clone(), routers);
        let client =
            tokio::spawn(self.client(&limits, forwarded, listen(Port::Clients, listeners.client)?, end.clone())?);
        let http = listen(Port::Http, listeners.http)?;
        let http = tokio::spawn(http::serve(web, http, end.clone()));
        let mut ports =
            vec![client, http, tokio::spawn(links::follow_links(Arc::clone(&self.node.links), end.clone()))];
        if let Some(socket) = listeners.etcd {
            let router = etcd::with_http(&api, services)?;
            ports.push(tokio::spawn(serve_etcd(router, listen(Port::Etcd, socket)?, end.clone())));
            let window = Duration::from_secs(config.history_window_s);
            ports.push(tokio::spawn(self.node.service.clone().retain_log(window, end.clone())));
        }
        let _entered = peers.enter();
        let peer =
            tokio::spawn(self.peer(Pace::new(config.copy_rate), listen(Port::Peers, listeners.peer)?, end.clone()));
        ports.push(peer);
        Ok(ports)
    }

    fn client(
        &self,
        limits: &Limits,
        forwarded: axum::Router,
        listener: Listener,
        end: watch::Receiver<bool>,
    ) -> anyhow::Result<impl Future<Output = ()> + Send + use<>> {
        let kv = KvServer::new(KvApi {
            service: self.node.service.clone(),
            links: Arc::clone(&self.node.links),
            end: end.clone(),
        })
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
        let admin = limits.administration(AdminServer::new(AdminApi(self.node.clone())));
        let users = limits.administration(UsersServer::new(UsersApi(self.accounts.clone())));
        let links = LinksApi { node: self.node.clone(), accounts: self.accounts.clone(), end: end.clone() };
        let links = LinksServer::new(links).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let (health, reporting) = health::service(self.node.clone(), end.clone());
        let routes = Routes::new(Metered(limits.data(kv), native::status))
            .add_service(admin)
            .add_service(users)
            .add_service(limits.administration(links))
            .add_service(limits.administration(health))
            .add_service(limits.administration(native::reflection()?));
        let routes = routes.into_axum_router().merge(forwarded).into();
        let mut server = for_clients();
        let serving = serve(server.add_routes(self.checked(routes)), listener, end);
        Ok(async move {
            tokio::join!(serving, reporting);
        })
    }

    fn peer(
        &self,
        copies: Pace,
        listener: Listener,
        end: watch::Receiver<bool>,
    ) -> impl Future<Output = ()> + Send + use<> {
        let peer = PeerServer::new(PeerApi(Arc::clone(&self.driver), copies))
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        let addresses = serde_json::to_string(self.node.addresses.own()).unwrap_or_default();
        let routes = Routes::new(peer).into_axum_router().route(AddressBook::PATH, axum::routing::get(addresses));
        serve(base().add_routes(routes.into()), listener, end)
    }

    /// Lets only permitted callers use these services, and only if they mean this cluster.
    fn checked(&self, routes: Routes) -> Routes {
        let guard = from_fn_with_state(self.gate.clone(), guard::check);
        let header = from_fn_with_state(ClusterHeader::new(self.node.service.clone()), cluster_header::check);
        routes.into_axum_router().layer(guard).layer(header).into()
    }
}

async fn serve_etcd(router: axum::Router, listener: Listener, end: watch::Receiver<bool>) {
    // Some gRPC libraries answer pings only every five seconds while their program makes no call.
    let mut server = for_clients()
        .http2_keepalive_interval(Some(Duration::from_secs(10)))
        .http2_keepalive_timeout(Some(Duration::from_secs(20)))
        .accept_http1(true);
    serve(server.add_routes(router.into()), listener, end).await;
}

fn for_clients() -> Server {
    // A node has many clients, and each could fill its windows with requests that have to wait.
    base()
        .initial_stream_window_size(1 << 20)
        .initial_connection_window_size(4 << 20)
        .max_concurrent_streams(1024)
        .trace_fn(trace::span)
}

fn base() -> Server {
    Server::builder()
        .http2_keepalive_interval(Some(Duration::from_secs(2)))
        .http2_keepalive_timeout(Some(Duration::from_secs(4)))
        .initial_stream_window_size(4 << 20)
        .initial_connection_window_size(16 << 20)
        .max_concurrent_streams(4096)
}

/// Serves requests until `end` is true. Open connections then have two seconds to finish.
async fn serve(router: tonic::transport::server::Router, listener: Listener, mut end: watch::Receiver<bool>) {
    let mut ended = end.clone();
    let shutdown = async move {
        let _ = ended.wait_for(|e| *e).await;
    };
    let grace = async {
        let _ = end.wait_for(|e| *e).await;
        tokio::time::sleep(Duration::from_secs(2)).await;
    };
    tokio::select! {
        served = router.serve_with_incoming_shutdown(listener, shutdown) => {
            if let Err(e) = served {
                tracing::error!(error = %e, "stopped listening");
            }
        }
        () = grace => {}
    }
}
