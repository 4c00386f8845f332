//! The standard gRPC health service, `grpc.health.v1.Health`. It gives the same answer as `/readyz`.

use std::time::Duration;

use tokio_util::sync::CancellationToken;
use tonic_health::ServingStatus;
use tonic_health::pb::health_server::HealthServer;
use tonic_health::server::{HealthReporter, HealthService};

use crate::admin::Node;

/// Time between two checks.
const INTERVAL: Duration = Duration::from_secs(1);
/// The names that clients may ask for. The empty name is the whole node.
const SERVICES: [&str; 2] = ["", "mainstay.v1.Kv"];

/// Returns the service, and a future that keeps its answer up to date until `end` is canceled.
pub fn service(node: Node, end: CancellationToken) -> (HealthServer<HealthService>, impl Future<Output = ()> + Send) {
    let reporter = HealthReporter::new();
    let service = HealthServer::new(HealthService::from_health_reporter(reporter.clone()));
    let report = async move {
        loop {
            let is_ready = !end.is_cancelled() && node.is_ready().await;
            let status = if is_ready { ServingStatus::Serving } else { ServingStatus::NotServing };
            for name in SERVICES {
                reporter.set_service_status(name, status).await;
            }
            if end.is_cancelled() {
                return;
            }
            let _ = tokio::time::timeout_at(mainstay_tasks::periodic::next(INTERVAL), end.cancelled()).await;
        }
    };
    (service, report)
}
