//! `mainstay backup verify`: reads the objects in a repository and names every one that is damaged or missing.

use clap::Args;
use mainstay_backup::upkeep::verify::{AcceptedGap, FindingKind, accept_losses, missing_end};
use mainstay_backup::{Finding, Repository, VerifyResult, verify, verify_latest};
use mainstay_engine::{Lsn, TimelineId};
use mainstay_node::codes::Exit;
use mainstay_node::config::parse_timeline;
use mainstay_status::format::plural::{counted, counted_as};
use mainstay_status::format::size;
use parking_lot::Mutex;
use serde::Serialize;

use super::{ClusterRepositoryArgs, FailedRequest, PastArgs, RateArgs};
use crate::observe::status::{ask, primary};
use crate::progress::Progress;
use crate::{DEFAULT_ENDPOINT, GlobalArgs, output};

/// Check that the objects in a repository are there and undamaged
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay backup verify
  mainstay backup verify --repository s3://bucket/prod
  mainstay backup verify --repository s3://bucket/prod --sample 10%
  mainstay backup verify --repository s3://bucket/prod --latest
  mainstay backup verify --repository s3://bucket/prod --accept-loss

Without --repository, this verifies the repository of the running cluster. Only then, or with --endpoints, it also
notices that log objects of the last half hour are missing. With --sample, it still checks that every object exists,
but reads only a random part of the data, a different one each time.

Gaps are reported, but are not an error: records that were never archived, or whose loss the cluster has repaired
with a base backup. Any other loss is a problem until you accept it with --accept-loss.

Exit code 4 if an object is damaged or missing.")]
pub struct VerifyArgs {
    #[command(flatten)]
    pub(super) repository: ClusterRepositoryArgs,
    #[command(flatten)]
    past: PastArgs,
    /// Percentage of the data to read, such as 10%
    #[arg(long, value_name = "PERCENT", default_value = "100%", value_parser = parse_share)]
    sample: f64,
    /// Check only what a restore to the latest state needs
    #[arg(long)]
    latest: bool,
    /// With --latest: the timeline; default: the newest one
    #[arg(long, value_name = "ID", requires = "latest", value_parser = parse_timeline)]
    timeline: Option<TimelineId>,
    /// Give up the base backups and the parts of the log that are lost or damaged, so that they are no longer problems
    #[arg(long, conflicts_with_all = ["latest", "repository_at"])]
    accept_loss: bool,
    #[command(flatten)]
    rate: RateArgs,
}

/// Parses a percentage. Returns a number from 0 to 1.
fn parse_share(text: &str) -> Result<f64, String> {
    let number = text.strip_suffix('%').unwrap_or(text).parse::<f64>().ok();
    let percent = number.filter(|n| (0.0..=100.0).contains(n));
    percent.map(|n| n / 100.0).ok_or_else(|| "expected a percentage, such as 10%".to_owned())
}

#[derive(Serialize)]
struct VerifyReport<'a> {
    repository: &'a str,
    #[serde(flatten)]
    verified: &'a VerifyResult,
    seconds: f64,
    #[serde(skip)]
    is_past: bool,
    #[serde(skip)]
    is_latest: bool,
    /// Whether the repository has a report of all damage, so that a new base backup replaces the objects.
    #[serde(skip)]
    is_reported: bool,
    /// The problems that this run has accepted.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    newly_accepted: Vec<Finding>,
}

pub(crate) async fn run(global: &GlobalArgs, args: VerifyArgs) -> anyhow::Result<Exit> {
    let repository = args.rate.limit(args.past.apply(args.repository.open_to_look(global).await?)?);
    let archived = archived_by_cluster(global, &args.repository, &repository).await;
    let progress = Mutex::new(Progress::bytes("verify", 0));
    let update = |done, total| progress.lock().update(done, total, String::new);
    let verified = match args.latest {
        true => verify_latest(&repository, args.timeline, args.sample, update).await,
        false => verify(&repository, args.sample, update).await,
    };
    let progress = progress.into_inner();
    progress.clear();
    let seconds = progress.seconds();
    let mut verified = FailedRequest::latest(&repository, global.output).advise(verified).await?;
    let mut newly_accepted = Vec::new();
    if args.accept_loss && !verified.findings.is_empty() {
        let others = accept_losses(&repository, &verified.findings).await?;
        newly_accepted = std::mem::replace(&mut verified.findings, others);
        newly_accepted.retain(|finding| !verified.findings.contains(finding));
    }
    if let Some(ArchivedByCluster { timeline, lsn }) = archived {
        verified.findings.extend(missing_end(&repository, timeline, lsn).await?);
    }
    verified.unchecked.iter().for_each(|text| output::eprint(format!("warning: {text}")));
    let outcome = VerifyReport {
        repository: repository.url(),
        verified: &verified,
        seconds,
        is_past: repository.as_of().is_some(),
        is_latest: args.latest,
        is_reported: repository.access().await.is_ok_and(|access| !access.has_unreported_damage()),
        newly_accepted,
    };
    output::print(global.output, &outcome, || text(&outcome))?;
    Ok(if verified.findings.is_empty() { Exit::Ok } else { Exit::NegativeVerdict })
}

/// The last record that a running cluster counts as archived.
struct ArchivedByCluster {
    timeline: TimelineId,
    lsn: Lsn,
}

/// Returns up to where a running cluster has archived into this repository, if the user has named such a cluster.
async fn archived_by_cluster(
    global: &GlobalArgs,
    args: &ClusterRepositoryArgs,
    repository: &Repository,
) -> Option<ArchivedByCluster> {
    if repository.as_of().is_some() || args.repository.is_some() && global.endpoints == [DEFAULT_ENDPOINT] {
        return None;
    }
    let answers = ask(global).await.ok()?;
    let (_, status) = primary(&answers)?;
    let archive = status.archive.as_ref()?;
    let is_same =
        archive.address == repository.address() || archive.address.is_empty() && archive.repository == repository.url();
    let timeline = parse_timeline(&status.timeline).ok()?;
    is_same.then_some(ArchivedByCluster { timeline, lsn: Lsn(archive.archived_lsn) })
}

fn text(o: &VerifyReport<'_>) -> String {
    let VerifyResult { bases, objects, objects_read, bytes_read, findings, accepted_gaps, .. } = o.verified;
    let mut out = format!(
        "{}: {}{}, {}; read {objects_read} of them, {}, in {:.1} s\n",
        o.repository,
        if o.is_latest { "the latest state needs " } else { "" },
        counted(bases, "base backup"),
        counted_as(objects, "log object or table", "log objects and tables"),
        size::bytes(*bytes_read),
        o.seconds
    );
    for gap in accepted_gaps {
        let AcceptedGap { timeline, first_lsn, last_lsn } = gap;
        out.push_str(&format!(
            "accepted gap: LSN {first_lsn}-{last_lsn} of timeline {timeline} are not in the archive, so you cannot restore to \
             a moment within them\n"
        ));
    }
    for name in &o.verified.accepted_losses {
        out.push_str(&format!("accepted loss: {name}\n"));
    }
    for f in &o.newly_accepted {
        out.push_str(&format!("accepted now: {} {}\n", f.object, f.problem));
    }
    for f in findings {
        out.push_str(&format!("{} {}\n", f.object, f.problem));
    }
    out.push_str(&match findings.len() {
        0 if !o.newly_accepted.is_empty() => format!("problems accepted: {}; there are no others", o.newly_accepted.len()),
        0 if objects_read == objects => "no damage".to_owned(),
        0 => "nothing is missing, and there is no damage in the sample".to_owned(),
        n if o.is_past => format!("problems found: {n}; if the accident has caused them, choose an earlier time with --repository-at"),
        n if findings.iter().all(|f| f.object.starts_with("keys/")) => format!("problems found: {n}; see `mainstay runbook backups-deleted`"),
        n if findings.iter().all(|f| f.kind == FindingKind::UnknownName) => {
            format!("problems found: {n}; use the newest release, or move these objects away if Mainstay has not written them")
        }
        // A base backup does not upload a table or a manifest that can be read, unless the repository has a report of its damage.
        n => {
            let is_content = |f: &Finding| f.object.starts_with("sst/") || f.object.starts_with("manifest/");
            let is_reused = |f: &Finding| !o.is_reported && is_content(f) && f.kind == FindingKind::Damaged;
            let delete = if findings.iter().any(is_reused) { "delete damaged objects in sst/ and manifest/, and " } else { "" };
            let versions = if o.repository.starts_with("s3:") { "; if the nodes are lost, see `mainstay runbook backups-deleted`" } else { "" };
            let accept = if o.is_latest || !findings.iter().any(Finding::can_be_accepted) { "" } else { ". Bring back what is lost, or give it up with --accept-loss" };
            format!(
                "problems found: {n}; {delete}take a new base backup with `mainstay backup create`, so that restores do not need \
                 the objects above{versions}{accept}"
            )
        }
    });
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_share_is_a_percentage() {
        assert_eq!(parse_share("10%"), Ok(0.1));
        assert_eq!(parse_share("100"), Ok(1.0));
        for wrong in ["101%", "-1", "x", "", "NaN"] {
            assert!(parse_share(wrong).is_err(), "{wrong}");
        }
    }
}
