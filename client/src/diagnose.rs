//! Information for the support of a node.

use mainstay_proto::v1::{DiagnoseRequest, DiagnoseResponse, RecordDrillRequest};

use crate::attempt::Attempt;
use crate::client::Client;
use crate::error::Result;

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

    /// Tells a node the result of a drill of its cluster's backups, for `mainstay events` and `mainstay report`.
    ///
    /// # Errors
    /// The node does not answer, or runs a release up to 0.4.0.
    pub async fn record_drill(&self, endpoint: &str, result: &RecordDrillRequest) -> Result<()> {
        let call = |a: Attempt| async move { a.admin().record_drill(a.request(result.clone())).await };
        self.at(endpoint, true, self.end(), call).await.map(drop)
    }
}
