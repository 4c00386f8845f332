//! Collects the evidence about a period: from a repository, from its archived log, and from the nodes.

use mainstay_backup::author::is_client_write;
use mainstay_backup::evidence::objectives::{ObjectiveHistory, StoredHistory};
use mainstay_backup::evidence::recovery::StoredRecoveries;
use mainstay_backup::supervisor::known_repository::RepositoryLocation;
use mainstay_backup::{Error, Repository};
use mainstay_proto::v1::DiagnoseResponse;

use super::{PeriodReport, PeriodRequest, entry};
use crate::events::Event;
use crate::recovery::{self, RecoverySummary};

impl PeriodReport {
    /// Collects the evidence, and judges it. Also returns why some objects cannot be read.
    ///
    /// Ask the `nodes` before this call, so that nothing is missed that one of them uploads meanwhile.
    ///
    /// # Errors
    /// An error of the store.
    pub async fn collect(
        request: PeriodRequest,
        repository: &Repository,
        nodes: &[DiagnoseResponse],
    ) -> Result<(Self, Vec<Error>), Error> {
        let PeriodRequest { from_us, to_us, created_us, .. } = request;
        let StoredRecoveries { records: mut recoveries, unusable: mut problems } = repository.recoveries().await?;
        // The old cluster may have gone on after the last count, or after its successor has stopped.
        for recovery in recoveries.iter_mut().filter(|r| RecoverySummary::new((*r).clone()).overlaps(from_us, to_us)) {
            match recovery.count_again(repository, is_client_write).await {
                Err(e) if e.is_transient() => return Err(e),
                counted => problems.extend(counted.err()),
            }
        }
        let StoredHistory { mut history, unusable, .. } = repository.history(from_us, &recoveries).await?;
        problems.extend(unusable);
        nodes.iter().for_each(|node| history.extend(records_of(node, repository).while_owner(&recoveries)));
        match repository.prove_from_log(&history, from_us.max(created_us), to_us).await {
            Ok(proved) => history.extend(proved),
            Err(e) if e.is_transient() => return Err(e),
            Err(e) => problems.push(e),
        }
        Ok((Self::new(request, history, recovery::collect(recoveries, nodes)), problems))
    }
}

/// Returns the newest records of a node. What it has proved is true only for the repository that it uploads to.
fn records_of(node: &DiagnoseResponse, repository: &Repository) -> ObjectiveHistory {
    let archive = node.status.as_ref().and_then(|status| status.archive.as_ref());
    let is_own =
        archive.is_some_and(|own| RepositoryLocation::of(&own.address) == RepositoryLocation::of(repository.address()));
    let mut history: ObjectiveHistory =
        serde_json::from_str(&node.objectives).ok().filter(|_| is_own).unwrap_or_default();
    history.entries.extend(node.events.iter().filter_map(|json| entry(&Event::parse(json.as_bytes())?)));
    history
}
