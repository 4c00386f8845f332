//! The etcd v3 API, as a second view of the same keys. A revision is an LSN.
//!
//! Clients of etcd compare the texts of errors, so every failure must go through [`error`].

mod auth;
mod cluster;
pub mod collect;
mod compact;
pub mod error;
mod forward;
mod frames;
pub(super) mod gateway;
mod guard;
mod health;
pub mod keys;
mod kv;
mod large;
mod lease;
mod lock;
mod maintenance;
mod range;
mod txn;
mod unsupported;
mod watch;

use std::ops::Deref;
use std::sync::Arc;

use axum::Router;
use axum::middleware::from_fn_with_state;
use mainstay_engine::Lsn;
use mainstay_proto::etcd::ResponseHeader;
use mainstay_proto::etcd::auth_server::AuthServer;
use mainstay_proto::etcd::cluster_server::ClusterServer;
use mainstay_proto::etcd::kv_server::KvServer;
use mainstay_proto::etcd::lease_server::LeaseServer;
use mainstay_proto::etcd::maintenance_server::MaintenanceServer;
use mainstay_proto::etcd::v3electionpb::election_server::ElectionServer;
use mainstay_proto::etcd::v3lockpb::lock_server::LockServer;
use mainstay_proto::etcd::watch_server::WatchServer;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::{Response, Status};
use tonic_health::pb::health_server::HealthServer;
use tonic_health::server::HealthService;

use super::forward::Forwarder;
use super::metered::MeteredService;
use super::native::ClientLimits;
use crate::access::AccessGate;
use crate::admin::Node;
use crate::limits::Limit;
use crate::metrics::RequestKind;
use crate::net::MESSAGE_BYTES_MAX;
use crate::service::traffic::{Execution, RequestCount};
use crate::service::{Code, Service};
use error::Error;
pub(crate) use forward::PROTOCOL;

/// The release of etcd that a node reports. Clients choose their features by it.
pub const VERSION: &str = "3.6.0";

/// Implements all services of etcd. Cheap to clone.
#[derive(Clone, Debug)]
pub struct EtcdApi(Arc<EtcdState>);

/// What the services of etcd share.
#[derive(Debug)]
pub struct EtcdState {
    node: Node,
    gate: AccessGate,
    /// Canceled when the node stops.
    pub end: CancellationToken,
    forwarder: Arc<Forwarder>,
    ranges: range::RangeLimits,
    started: Instant,
}

impl Deref for EtcdApi {
    type Target = EtcdState;

    fn deref(&self) -> &EtcdState {
        &self.0
    }
}

impl EtcdApi {
    /// Creates the services of a node.
    #[must_use]
    pub(crate) fn new(
        node: Node,
        gate: AccessGate,
        forwarder: Arc<Forwarder>,
        memory_limit: u64,
        end: CancellationToken,
    ) -> Self {
        Self(Arc::new(EtcdState {
            node,
            gate,
            end,
            forwarder,
            ranges: range::RangeLimits::new(memory_limit),
            started: Instant::now(),
        }))
    }

    fn service(&self) -> &Service {
        &self.node.service
    }

    /// Returns the header of a response at this revision.
    fn header(&self, lsn: Lsn) -> Option<ResponseHeader> {
        let service = self.service();
        Some(ResponseHeader {
            cluster_id: service.identity().map_or(0, |identity| (identity.cluster.0 >> 64) as u64),
            member_id: service.node_id().0,
            revision: keys::revision(lsn),
            raft_term: service.role().borrow().epoch.0,
        })
    }

    /// Returns the header of a response that contains no keys.
    fn header_now(&self) -> Option<ResponseHeader> {
        self.header(self.service().applied())
    }

    /// Counts and times a write.
    async fn counted<T>(&self, work: impl Future<Output = Result<T, Error>>) -> Result<Response<T>, Status> {
        let began = Instant::now();
        let result = work.await;
        let execution = Execution { kind: RequestKind::Write, took: began.elapsed(), failure: failure_of(&result) };
        RequestCount::current(self.service(), execution.kind).executed(execution);
        Ok(Response::new(result?))
    }
}

/// Returns the code of a request's failure, and counts a limit that it has reached.
fn failure_of<T>(result: &Result<T, Error>) -> Option<Code> {
    let error = result.as_ref().err()?;
    if *error == Error::ResponseTooLarge {
        Limit::ResponseSize.reached();
    }
    Some(error.code())
}

/// Returns everything that the port serves: the gRPC `services` of [`router`], the gateway to them, and the health checks.
pub(crate) fn with_http(etcd: &EtcdApi, services: Router) -> anyhow::Result<Router> {
    Ok(gateway::router(etcd, &services)?.merge(health::router(etcd.clone())).merge(services))
}

/// Returns the gRPC services, with the check of callers and the limits.
pub fn router(etcd: &EtcdApi, limits: &ClientLimits, health: HealthServer<HealthService>) -> Router {
    let limits = limits.reporting_with(error::status);
    let kv = KvServer::new(etcd.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
    Routes::new(MeteredService(limits.data(large::LargeResponseService(kv)), error::status))
        .add_service(MeteredService(limits.data(LeaseServer::new(etcd.clone())), error::status))
        .add_service(MeteredService(limits.data(WatchServer::new(etcd.clone())), error::status))
        .add_service(MeteredService(limits.data(LockServer::new(etcd.clone())), error::status))
        .add_service(MeteredService(limits.data(ElectionServer::new(etcd.clone())), error::status))
        .add_service(limits.administration(ClusterServer::new(etcd.clone())))
        .add_service(limits.administration(MaintenanceServer::new(etcd.clone())))
        .add_service(limits.administration(AuthServer::new(etcd.clone())))
        .add_service(limits.administration(health))
        .into_axum_router()
        .layer(from_fn_with_state(etcd.clone(), guard::check))
}
