//! Information for the support of a node.

use mainstay_proto::v1::{
    Consistency, DiagnoseRequest, DiagnoseResponse, RecordDrillRequest, TrafficRequest, TrafficResponse, UsageRequest,
    UsageResponse,
};

use crate::attempt::Attempt;
use crate::client::Client;
use crate::error::Result;
use crate::nodes::CallKind;

impl Client {
    /// Returns the configuration, the events and the metrics of a node, without keys, values or secrets. Leaves out events
    /// before `events_since_us`, in microseconds since the Unix epoch.
    ///
    /// # Errors
    /// The node does not answer.
    pub async fn diagnose(&self, endpoint: &str, events_since_us: u64) -> Result<DiagnoseResponse> {
        let answer = self
            .at(endpoint, false, self.end(), |a| async move {
                a.admin().diagnose(a.request(DiagnoseRequest { events_since_us })).await
            })
            .await?;
        Ok(answer.into_inner())
    }

    /// Returns the busiest keys and the recent slow requests of a node. Prefixes end with `separator`.
    ///
    /// # Errors
    /// The node does not answer, or the caller may not read all keys.
    pub async fn traffic(&self, endpoint: &str, separator: impl Into<Vec<u8>>) -> Result<TrafficResponse> {
        let request = TrafficRequest { separator: separator.into().into() };
        let call = |a: Attempt| async move { a.admin().traffic(a.request(request)).await };
        Ok(self.at(endpoint, false, self.end(), call).await?.into_inner())
    }

    /// Returns the prefixes and keys that take the most space on the node at `endpoint`, or else on the primary. This sets the
    /// consistency of the request.
    ///
    /// # Errors
    /// The node does not answer, or the caller may not scan the prefix.
    pub async fn usage(&self, endpoint: Option<&str>, mut request: UsageRequest) -> Result<UsageResponse> {
        request.set_consistency(endpoint.map_or(Consistency::Primary, |_| Consistency::Stale));
        let request = &request;
        let call = |a: Attempt| async move { a.kv().usage(a.request(request.clone())).await };
        let answer = match endpoint {
            Some(endpoint) => self.at(endpoint, false, self.end(), call).await,
            None => self.at_primary(CallKind::Read, call).await,
        };
        Ok(answer?.into_inner())
    }

    /// Tells a node the result of a drill of its cluster's backups, for `mainstay events` and `mainstay report`.
    ///
    /// # Errors
    /// The node does not answer.
    pub async fn record_drill(&self, endpoint: &str, result: &RecordDrillRequest) -> Result<()> {
        let call = |a: Attempt| async move { a.admin().record_drill(a.request(result.clone())).await };
        self.at(endpoint, true, self.end(), call).await.map(drop)
    }
}
