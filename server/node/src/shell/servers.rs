//! Connects the protocols of a node with its ports.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use axum::Router;
use axum::middleware::from_fn_with_state;
use futures::FutureExt;
use futures::future::BoxFuture;
use mainstay_backup::RateLimiter;
use mainstay_proto::v1::admin_server::AdminServer;
use mainstay_proto::v1::kv_server::KvServer;
use mainstay_proto::v1::links_server::LinksServer;
use mainstay_proto::v1::peer_server::PeerServer;
use mainstay_proto::v1::users_server::UsersServer;
use mainstay_replication::driver::Driver;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic_health::pb::health_server::HealthServer;
use tonic_health::server::HealthService;

use super::http;
use super::ports::{Listeners, OpenPort};
use crate::access::{AccessGate, AccountManager};
use crate::admin::Node;
use crate::config::Config;
use crate::console::TrendHistory;
use crate::limits::Limit;
use crate::net::{
    AddressBook, ConnectionLimiter, Http2Options, Listener, MESSAGE_BYTES_MAX, calls_max, connections_max, serve,
};
use crate::peers::PeerApi;
use crate::protocols::cluster_header::{self, ClusterHeader};
use crate::protocols::etcd::{self, EtcdApi};
use crate::protocols::forward::{self, Forwarder};
use crate::protocols::links::LinksApi;
use crate::protocols::metered::MeteredService;
use crate::protocols::native::admin::AdminApi;
use crate::protocols::native::kv::KvApi;
use crate::protocols::native::users::UsersApi;
use crate::protocols::native::{self, ClientLimits, health};
use crate::protocols::{self, counted, guard};

type ServeResult = anyhow::Result<BoxFuture<'static, ()>>;

/// Maximum number of connections of other nodes. Each opens a few.
const PEER_CONNECTIONS: usize = 64;

const FOR_PEERS: Http2Options = Http2Options {
    streams: 4096,
    stream_window: 4 << 20,
    connection_window: 16 << 20,
    ping_after: Duration::from_secs(2),
    ping_timeout: Duration::from_secs(4),
};

pub(super) const FOR_CLIENTS: Http2Options = Http2Options {
    // In addition to the calls for keys. So a client gets an error at their limit, and can still ask for the status.
    streams: 1024,
    // A node has many clients, and each could fill its windows with requests that have to wait. Twelve large ones may wait for
    // memory on one connection.
    stream_window: 1 << 20,
    connection_window: 16 << 20,
    // A program that pauses for a few seconds, or is short of processor time, keeps its connection.
    ping_after: Duration::from_secs(2),
    ping_timeout: Duration::from_secs(10),
};

pub(super) struct ServerContext {
    pub(super) node: Node,
    pub(super) gate: AccessGate,
    /// Canceled when the node stops.
    pub(super) end: CancellationToken,
    driver: Arc<Driver>,
    accounts: AccountManager,
    forwarder: Arc<Forwarder>,
    /// The connections of all ports for clients.
    limiter: Arc<ConnectionLimiter>,
    grpc: Http2Options,
    limits: ClientLimits,
    health: HealthServer<HealthService>,
    web: Router,
    trend: Arc<TrendHistory>,
    etcd: EtcdApi,
    etcd_services: Router,
    transfer_limit: u64,
    history_window: Duration,
}

impl ServerContext {
    pub(super) fn new(config: &Config, node: Node, driver: Arc<Driver>, end: CancellationToken) -> Self {
        let service = &node.service;
        let accounts = AccountManager::new(service.clone());
        let gate = AccessGate::new(accounts.clone(), config, node.admin_token.as_ref(), node.host.env.clone());
        let calls = calls_max(config.memory_limit);
        let limits = ClientLimits::new(service.arrivals(), calls, service.answers(), service.streams());
        let forwarder = Arc::new(Forwarder::new(node.clone()));
        let trend = TrendHistory::new(node.clone());
        let web = http::router(&forwarder, gate.clone(), Arc::clone(&trend), end.clone());
        // A primary without an etcd port of its own still executes the calls that other nodes forward.
        let etcd = EtcdApi::new(node.clone(), gate.clone(), Arc::clone(&forwarder), config.memory_limit, end.clone());
        let (health, reporting) = health::service(node.clone(), end.clone());
        tokio::spawn(reporting);
        Self {
            etcd_services: etcd::router(&etcd, &limits, health.clone()),
            health,
            transfer_limit: config.transfer_limit,
            history_window: Duration::from_secs(config.history_window_s),
            node,
            gate,
            end,
            driver,
            accounts,
            forwarder,
            limiter: ConnectionLimiter::new(connections_max(PEER_CONNECTIONS, config.memory_limit), Limit::Connections),
            grpc: Http2Options { streams: FOR_CLIENTS.streams + calls.of_connection as u32, ..FOR_CLIENTS },
            limits,
            web,
            trend,
            etcd,
        }
    }

    /// Serves all ports until the node stops. `peers` is the runtime for other nodes.
    pub(super) fn serve(
        &self,
        listeners: Listeners,
        peers: &tokio::runtime::Handle,
    ) -> anyhow::Result<Vec<JoinHandle<()>>> {
        let gate = self.gate.clone();
        let following = self.end.clone().run_until_cancelled_owned(async move { gate.follow_users().await });
        let mut tasks = vec![tokio::spawn(following.map(drop))];
        for OpenPort { entry, socket, .. } in listeners.open {
            let _entered = entry.port.is_for_nodes.then(|| peers.enter());
            let limiter = match entry.port.is_for_nodes {
                true => ConnectionLimiter::new(PEER_CONNECTIONS, Limit::PeerConnections),
                false => Arc::clone(&self.limiter),
            };
            let listener =
                Listener::new(entry.port, socket, self.node.tls.clone(), limiter).context("cannot listen")?;
            tasks.push(tokio::spawn((entry.serve)(self, listener)?));
        }
        Ok(tasks)
    }

    pub(super) fn clients(&self, listener: Listener) -> ServeResult {
        let Self { node, limits, end, .. } = self;
        let kv = KvApi { service: node.service.clone(), links: Arc::clone(&node.links), end: end.clone() };
        let kv =
            KvServer::new(kv).max_decoding_message_size(MESSAGE_BYTES_MAX).max_encoding_message_size(MESSAGE_BYTES_MAX);
        let links = LinksApi { node: node.clone(), accounts: self.accounts.clone(), end: end.clone() };
        let links = LinksServer::new(links).max_decoding_message_size(MESSAGE_BYTES_MAX);
        // Only permitted callers may use these services, and only if they mean this cluster.
        let header = ClusterHeader::new(node.service.clone());
        let guarded = |routes: Router| {
            let routes = routes.layer(from_fn_with_state(self.gate.clone(), guard::check));
            routes.layer(from_fn_with_state(header.clone(), cluster_header::check))
        };
        let services = Routes::new(MeteredService(limits.data(kv), native::status))
            .add_service(limits.administration(AdminServer::new(AdminApi(node.clone()))))
            .add_service(limits.administration(UsersServer::new(UsersApi(self.accounts.clone(), self.gate.clone()))))
            .add_service(limits.administration(links))
            .add_service(limits.administration(self.health.clone()))
            .add_service(limits.administration(native::reflection()?))
            .into_axum_router()
            .layer(from_fn_with_state(Arc::clone(&self.forwarder), native::forward::to_primary));
        let routers = vec![
            (&native::forward::PROTOCOL, guarded(services.clone())),
            (&protocols::http::PROTOCOL, self.web.clone()),
            (&etcd::PROTOCOL, self.etcd_services.clone()),
        ];
        let routes = guarded(services.merge(forward::router(node.clone(), routers)).merge(self.trend.router()));
        let routes = routes.layer(from_fn_with_state(node.service.clone(), counted::layer));
        Ok(serve(routes, listener, self.grpc, end.clone()).boxed())
    }

    pub(super) fn peers(&self, listener: Listener) -> ServeResult {
        let rate_limiter = RateLimiter::new(self.transfer_limit);
        let api =
            PeerApi { driver: Arc::clone(&self.driver), node: self.node.clone(), rate_limiter, end: self.end.clone() };
        let peer = PeerServer::new(api)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        let addresses = serde_json::to_string(self.node.addresses.own())?;
        let routes = Routes::new(peer).into_axum_router().route(AddressBook::PATH, axum::routing::get(addresses));
        let routes =
            routes.layer(from_fn_with_state((self.gate.clone(), self.node.service.clone()), guard::check_peer));
        Ok(serve(routes, listener, FOR_PEERS, self.node.archive.stop.announced.clone()).boxed())
    }

    pub(super) fn http(&self, listener: Listener) -> ServeResult {
        let serving = http::serve(self.web.clone(), listener, self.end.clone());
        let recording = Arc::clone(&self.trend).record(self.end.clone());
        Ok(futures::future::join(serving, recording).map(drop).boxed())
    }

    pub(super) fn etcd(&self, listener: Listener) -> ServeResult {
        let router = etcd::with_http(&self.etcd, self.etcd_services.clone())?
            .route("/metrics", axum::routing::get_service(self.web.clone()));
        // Some gRPC libraries answer pings only every five seconds while their program makes no call.
        let http2 =
            Http2Options { ping_after: Duration::from_secs(10), ping_timeout: Duration::from_secs(20), ..self.grpc };
        let serving = serve(router, listener, http2, self.end.clone());
        let retaining = self.node.service.clone().retain_log(self.history_window, self.end.clone());
        Ok(futures::future::join(serving, retaining).map(drop).boxed())
    }
}
