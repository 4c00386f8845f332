//! Connects the protocols of a node with its ports.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use axum::Router;
use axum::middleware::from_fn_with_state;
use futures::FutureExt;
use futures::future::BoxFuture;
use mainstay_backup::Pace;
use mainstay_engine::Env;
use mainstay_proto::v1::admin_server::AdminServer;
use mainstay_proto::v1::kv_server::KvServer;
use mainstay_proto::v1::links_server::LinksServer;
use mainstay_proto::v1::peer_server::PeerServer;
use mainstay_proto::v1::users_server::UsersServer;
use mainstay_replication::driver::Driver;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::transport::Server;

use super::http;
use super::ports::{Listeners, PORTS};
use crate::access::{Accounts, Gate};
use crate::admin::Node;
use crate::config::Config;
use crate::console::Trend;
use crate::net::{AddressBook, Listener, MESSAGE_BYTES_MAX, connections_max, trace};
use crate::peers::PeerApi;
use crate::protocols::cluster_header::{self, ClusterHeader};
use crate::protocols::etcd::{self, Etcd};
use crate::protocols::forward::{self, Forwarder};
use crate::protocols::links::LinksApi;
use crate::protocols::metered::Metered;
use crate::protocols::native::admin::AdminApi;
use crate::protocols::native::kv::KvApi;
use crate::protocols::native::users::UsersApi;
use crate::protocols::native::{self, Limits, health};
use crate::protocols::{self, guard};

type Serving = anyhow::Result<BoxFuture<'static, ()>>;

/// What the ports of a node share.
pub(super) struct Servers {
    pub(super) node: Node,
    pub(super) gate: Gate,
    /// Canceled when the node stops.
    pub(super) end: CancellationToken,
    driver: Arc<Driver>,
    accounts: Accounts,
    /// Maximum number of connections of all ports for clients together.
    client_connections: usize,
    limits: Limits,
    web: Router,
    trend: Arc<Trend>,
    etcd: Etcd,
    etcd_services: Router,
    copy_rate: u64,
    history_window: Duration,
}

impl Servers {
    pub(super) fn new(config: &Config, node: Node, driver: Arc<Driver>, end: CancellationToken) -> Self {
        let service = &node.service;
        let accounts = Accounts::new(service.clone());
        let gate = Gate::new(accounts.clone(), config.tls.is_some(), &config.data, Env::real());
        let reserved = PORTS.iter().filter_map(|entry| entry.connections_max).sum();
        let client_connections = connections_max(reserved, config.memory_limit);
        let limits = Limits::new(service.arrivals(), client_connections, service.answers(), service.streams());
        let forwarder = Arc::new(Forwarder::new(node.clone()));
        let trend = Trend::new(node.clone());
        let web = http::router(&forwarder, gate.clone(), Arc::clone(&trend));
        // A primary without an etcd port of its own still executes the calls that other nodes forward.
        let etcd = Etcd::new(node.clone(), gate.clone(), forwarder, config.memory_limit, end.clone());
        Self {
            etcd_services: etcd::router(&etcd, &limits),
            copy_rate: config.copy_rate,
            history_window: Duration::from_secs(config.history_window_s),
            node,
            gate,
            end,
            driver,
            accounts,
            client_connections,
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
        let for_clients = listeners.open.iter().filter(|(entry, ..)| entry.connections_max.is_none()).count();
        let mut tasks = Vec::new();
        for (entry, _, socket) in listeners.open {
            let _entered = entry.port.is_for_nodes.then(|| peers.enter());
            let max = entry.connections_max.unwrap_or_else(|| self.client_connections.div_ceil(for_clients));
            let listener = Listener::new(entry.port, socket, self.node.tls.clone(), max).context("cannot listen")?;
            tasks.push(tokio::spawn((entry.serve)(self, listener)?));
        }
        Ok(tasks)
    }

    pub(super) fn clients(&self, listener: Listener) -> Serving {
        let Self { node, limits, end, .. } = self;
        let kv = KvApi { service: node.service.clone(), links: Arc::clone(&node.links), end: end.clone() };
        let kv =
            KvServer::new(kv).max_decoding_message_size(MESSAGE_BYTES_MAX).max_encoding_message_size(MESSAGE_BYTES_MAX);
        let links = LinksApi { node: node.clone(), accounts: self.accounts.clone(), end: end.clone() };
        let links = LinksServer::new(links).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let (health, reporting) = health::service(node.clone(), end.clone());
        let routes = Routes::new(Metered(limits.data(kv), native::status))
            .add_service(limits.administration(AdminServer::new(AdminApi(node.clone()))))
            .add_service(limits.administration(UsersServer::new(UsersApi(self.accounts.clone()))))
            .add_service(limits.administration(links))
            .add_service(limits.administration(health))
            .add_service(limits.administration(native::reflection()?));
        let routers =
            vec![(&protocols::http::PROTOCOL, self.web.clone()), (&etcd::PROTOCOL, self.etcd_services.clone())];
        // Only permitted callers may use these services, and only if they mean this cluster.
        let routes = routes
            .into_axum_router()
            .merge(forward::router(node.clone(), routers))
            .merge(self.trend.router())
            .layer(from_fn_with_state(self.gate.clone(), guard::check))
            .layer(from_fn_with_state(ClusterHeader::new(node.service.clone()), cluster_header::check));
        let serving = serve(for_clients().add_routes(routes.into()), listener, end.clone());
        Ok(futures::future::join(serving, reporting).map(drop).boxed())
    }

    pub(super) fn peers(&self, listener: Listener) -> Serving {
        let peer = PeerServer::new(PeerApi(Arc::clone(&self.driver), Pace::new(self.copy_rate)))
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        let addresses = serde_json::to_string(self.node.addresses.own())?;
        let routes = Routes::new(peer).into_axum_router().route(AddressBook::PATH, axum::routing::get(addresses));
        Ok(serve(base().add_routes(routes.into()), listener, self.end.clone()).boxed())
    }

    pub(super) fn http(&self, listener: Listener) -> Serving {
        let serving = http::serve(self.web.clone(), listener, self.end.clone());
        let recording = Arc::clone(&self.trend).record(self.end.clone());
        Ok(futures::future::join(serving, recording).map(drop).boxed())
    }

    pub(super) fn etcd(&self, listener: Listener) -> Serving {
        let router = etcd::with_http(&self.etcd, self.etcd_services.clone())?;
        // Some gRPC libraries answer pings only every five seconds while their program makes no call.
        let mut server = for_clients()
            .http2_keepalive_interval(Some(Duration::from_secs(10)))
            .http2_keepalive_timeout(Some(Duration::from_secs(20)))
            .accept_http1(true);
        let serving = serve(server.add_routes(router.into()), listener, self.end.clone());
        let retaining = self.node.service.clone().retain_log(self.history_window, self.end.clone());
        Ok(futures::future::join(serving, retaining).map(drop).boxed())
    }
}

fn for_clients() -> Server {
    // A node has many clients, and each could fill its windows with requests that have to wait.
    base()
        .initial_stream_window_size(1 << 20)
        .initial_connection_window_size(4 << 20)
        .max_concurrent_streams(1024)
        // A program that pauses for a few seconds, or is short of processor time, keeps its connection.
        .http2_keepalive_timeout(Some(Duration::from_secs(10)))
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

/// Serves requests until `end` is canceled. Open connections then have two seconds to finish.
async fn serve(router: tonic::transport::server::Router, listener: Listener, end: CancellationToken) {
    let shutdown = end.clone().cancelled_owned();
    let grace = async {
        end.cancelled().await;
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
