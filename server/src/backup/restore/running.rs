//! Lets `restore --before` wait for a cluster that is still running. If the archive lacks the newest writes, the search would find an
//! older change than the one that the user means.

use std::time::Duration;

use anyhow::Context;
use mainstay_backup::restore::plan::ArchiveReader;
use mainstay_backup::{Error, Repository};
use mainstay_engine::{Lsn, TimelineId};
use mainstay_node::codes::Exit;
use mainstay_node::config::parse_timeline;
use mainstay_proto::v1::StatusResponse;
use tokio::time::Instant;

use crate::backup::relation::{self, ASK_TIMEOUT};
use crate::backup::wait::{PAUSE, RECORD_WAIT};
use crate::failure::Hint;
use crate::output::{self, OutputFormat};
use crate::{GlobalArgs, connect};

/// Time after which the command says that it waits.
const QUIET_WAIT: Duration = Duration::from_secs(2);

/// Waits until the archive has all that the cluster has acknowledged. Returns false if no node of that history answers.
pub(super) async fn wait_for_archive(
    global: &GlobalArgs,
    repository: &Repository,
    wanted: Option<TimelineId>,
) -> anyhow::Result<bool> {
    let client = connect::client(&GlobalArgs { timeout: global.timeout.min(ASK_TIMEOUT), ..global.clone() })
        .context("--before asks the running cluster for its newest write, unless you pass --no-wait")?;
    let answers = client.status_all().await;
    let Some(Node { endpoint, timeline, lsn }) = newest_node(&answers, repository).await? else { return Ok(false) };
    if wanted.is_some_and(|wanted| wanted != timeline) {
        return Ok(false);
    }
    // This starts an upload at once, if the user may ask for one.
    let _ = client.wait_archived().await;
    let began = Instant::now();
    let mut says_so = global.output == OutputFormat::Table;
    loop {
        let end = archive_end(repository, timeline).await?;
        if end >= lsn {
            return Ok(true);
        }
        if began.elapsed() >= RECORD_WAIT {
            let what = format!(
                "the node at {endpoint} has written up to LSN {lsn}, but the archive ends at LSN {end}, so --before could find an \
                 older change than you mean"
            );
            let next = "`mainstay status` shows why the cluster does not archive; `mainstay undo` reverts a recent mistake without \
                        the archive, and --no-wait searches the archive as it is";
            return Err(Hint { what, next: next.to_owned(), exit: Exit::Failed }.into());
        }
        if began.elapsed() >= QUIET_WAIT && std::mem::take(&mut says_so) {
            output::eprint(format!("waiting until the cluster has archived LSN {lsn}"));
        }
        tokio::time::sleep(PAUSE).await;
    }
}

struct Node<'a> {
    endpoint: &'a str,
    timeline: TimelineId,
    /// The last write that the node may have acknowledged.
    lsn: Lsn,
}

/// Returns the node that is furthest ahead, among those whose writes belong in the repository. Fails if the nodes reject this shell.
async fn newest_node<'a>(
    answers: &'a [(String, mainstay_client::Result<StatusResponse>)],
    repository: &Repository,
) -> anyhow::Result<Option<Node<'a>>> {
    if answers.iter().all(|(_, answer)| answer.is_err()) {
        let mut errors = answers.iter().filter_map(|(_, answer)| answer.as_ref().err());
        let Some(rejection) = errors.find(|e| matches!(e.code(), "UNAUTHENTICATED" | "PERMISSION_DENIED" | "TLS"))
        else {
            return Ok(None);
        };
        let what = format!("a node is running, but does not say whether its writes are archived: {rejection}");
        let next =
            "pass a certificate with --tls-cert, or a token in MAINSTAY_TOKEN; --no-wait searches the archive as it is";
        return Err(Hint { what, next: next.to_owned(), exit: Exit::Failed }.into());
    }
    let timelines = repository.timelines_by_age().await?;
    let cluster = repository.verify_owner(None).await.ok().map(|document| document.cluster.to_string());
    // A restored cluster may not have archived its new timeline yet.
    let is_successor = |status: &StatusResponse| {
        cluster.as_ref() == Some(&status.cluster_id) && relation::configured(status, repository).is_some()
    };
    let nodes = answers.iter().filter_map(|(endpoint, answer)| {
        let status = answer.as_ref().ok()?;
        let timeline = parse_timeline(&status.timeline).ok()?;
        let lsn = Lsn(status.commit_lsn.max(status.acknowledged_lsn));
        (timelines.contains(&timeline) || is_successor(status)).then_some(Node { endpoint, timeline, lsn })
    });
    Ok(nodes.max_by_key(|node| node.lsn))
}

/// Returns the last archived LSN of a timeline, or 0 if the repository has nothing of it.
async fn archive_end(repository: &Repository, timeline: TimelineId) -> Result<Lsn, Error> {
    match async { ArchiveReader::open(repository, timeline).await?.end().await }.await {
        Ok(end) => Ok(end.lsn),
        Err(Error::UnknownTimeline { .. } | Error::NoBase { .. }) => Ok(Lsn::ZERO),
        Err(e) => Err(e),
    }
}
