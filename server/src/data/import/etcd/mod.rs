//! `mainstay import --from etcd://…`: copies a running etcd, and follows its changes until the user switches.
//!
//! The import only reads from etcd, and keeps no state of its own. If it may have missed a change, it compares all keys
//! again.

mod leases;
mod mirror;
mod prepare;
mod source;
mod target;

use std::path::PathBuf;

use anyhow::Context;
use clap::Args;
use mainstay_backup::RateLimiter;
use mainstay_client::{Client, Scan};
use mainstay_engine::limits::TIMELINE_LSN_JUMP;
use mainstay_node::codes::Exit;
use mainstay_status::format::plural::counted;
use serde::Serialize;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::data::put::AckLevel;
use crate::failure::Hint;
use crate::{GlobalArgs, connect, output};
use leases::CopiedLeases;
use mirror::Mirror;
use source::{EtcdSource, SourceArgs};
use target::ImportTarget;

/// Minimum lead of the cluster's LSNs over the revisions of etcd, which keep growing during the import. A prepared cluster starts
/// with twice as much.
const REVISION_LEAD_MIN: u64 = TIMELINE_LSN_JUMP / 2;

/// The options of an import from etcd.
#[derive(Debug, Args)]
#[command(next_help_heading = "From etcd")]
pub(super) struct EtcdArgs {
    #[command(flatten)]
    source: SourceArgs,
    /// Only create the data directory of a new cluster whose revisions are above those of etcd
    #[arg(long, value_name = "DIR", conflicts_with_all = ["file", "once", "replace", "reset_revisions"])]
    prepare: Option<PathBuf>,
    /// Exit after the copy instead of following the changes
    #[arg(long, conflicts_with = "file")]
    once: bool,
    /// Accept a cluster that has keys, and delete those that etcd does not have
    #[arg(long, conflicts_with = "file")]
    replace: bool,
    /// Accept a cluster that was not prepared; safe only if no client keeps a revision of etcd
    #[arg(long, conflicts_with = "file")]
    reset_revisions: bool,
}

#[derive(Serialize)]
struct Summary {
    /// The last revision of etcd that was copied.
    revision: i64,
    /// Number of later revisions that etcd had in the end.
    later_revisions: i64,
    /// Whether the revisions of all imported keys are above those of etcd.
    revisions_continue: bool,
    put: u64,
    deleted: u64,
    leases: usize,
    last_lsn: u64,
    degraded: bool,
}

pub(super) async fn run(
    global: &GlobalArgs,
    args: EtcdArgs,
    ack: AckLevel,
    rate_limiter: RateLimiter,
) -> anyhow::Result<Exit> {
    let mut source = EtcdSource::new(&args.source, global.timeout)?;
    let revision = source.connect().await?.unsigned_abs();
    if let Some(dir) = &args.prepare {
        return prepare::run(global, dir, revision);
    }
    let client = connect::client(global)?;
    check_distinct(&client, &source).await?;
    if !args.replace {
        check_empty(&client).await?;
    }
    let first_lsn = client.lsn_at(0).await?;
    if !args.reset_revisions {
        check_prepared(first_lsn, revision)?;
    }
    let finish = CancellationToken::new();
    if args.once {
        finish.cancel();
    }
    let leases = CopiedLeases::new(client.clone());
    let mut mirror = Mirror::new(source, ImportTarget::new(client, ack, rate_limiter, &leases), &finish);
    let newest = tokio::select! {
        newest = mirror.run(global.timeout) => newest?,
        never = leases.keep_alive() => match never {},
        aborted = wait_for_abort(&finish) => {
            aborted.context("cannot wait for Ctrl-C")?;
            output::eprint("interrupted: the copy is incomplete; continue it with --replace");
            return Ok(Exit::Interrupted);
        }
    };
    let summary = Summary {
        revision: mirror.revision,
        later_revisions: newest - mirror.revision,
        revisions_continue: first_lsn > newest.unsigned_abs(),
        put: mirror.target.put,
        deleted: mirror.target.deleted,
        leases: leases.count(),
        last_lsn: mirror.target.last.lsn.max(first_lsn),
        degraded: mirror.target.last.degraded,
    };
    output::print(global.output, &summary, || text(&summary))?;
    if !args.reset_revisions && !summary.revisions_continue {
        return Err(not_prepared().into());
    }
    Ok(if summary.later_revisions > 0 || summary.degraded { Exit::Warnings } else { Exit::Ok })
}

/// Rejects the etcd port of the target as the source. The import would copy its own writes without end.
async fn check_distinct(client: &Client, source: &EtcdSource) -> anyhow::Result<()> {
    let nodes = client.status_all().await;
    if !nodes.iter().any(|(_, status)| status.as_ref().is_ok_and(|status| source.is_port_of(&status.cluster_id))) {
        return Ok(());
    }
    let what = "--from and --endpoints name the same cluster".to_owned();
    let next = "pass the address of the old etcd with --from".to_owned();
    Err(Hint { what, next, exit: Exit::Failed }.into())
}

/// Rejects a cluster with keys. After the switch, another import would undo the writes of the programs.
async fn check_empty(client: &Client) -> anyhow::Result<()> {
    if client.scan(Scan::all().keys_only().limit(1)).await?.next().await?.is_none() {
        return Ok(());
    }
    let next =
        "if no program uses them, add --replace; it overwrites them, and deletes all keys that etcd does not have";
    Err(Hint { what: "the cluster has keys already".to_owned(), next: next.to_owned(), exit: Exit::Failed }.into())
}

/// Rejects a cluster whose revisions do not continue those of etcd.
fn check_prepared(first_lsn: u64, revision: u64) -> Result<(), Hint> {
    if first_lsn.saturating_sub(revision) >= REVISION_LEAD_MIN { Ok(()) } else { Err(not_prepared()) }
}

fn not_prepared() -> Hint {
    let what =
        "this cluster was not prepared for this etcd, so a watch that resumes at a revision of etcd would miss changes";
    let next = "start a new cluster from `mainstay import --from … --prepare DIR`; if no client keeps a revision, or you \
                restart all that do, add --reset-revisions instead";
    Hint { what: what.to_owned(), next: next.to_owned(), exit: Exit::Failed }
}

/// Asks the import to finish at the first signal. Returns at a signal that arrives while it is finishing.
async fn wait_for_abort(finish: &CancellationToken) -> std::io::Result<()> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    loop {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
        if finish.is_cancelled() {
            return Ok(());
        }
        finish.cancel();
        output::eprint("copying the rest; press Ctrl-C again to abort");
    }
}

fn text(summary: &Summary) -> String {
    let Summary { revision, later_revisions, put, deleted, leases, last_lsn, .. } = summary;
    let mut lines = vec![format!(
        "imported etcd up to revision {revision}: {}, {}, {}; last LSN {last_lsn}",
        counted(put, "put"),
        counted(deleted, "delete"),
        counted(leases, "lease")
    )];
    if *later_revisions > 0 {
        lines.push(format!(
            "warning: etcd has {}; stop the programs that write to it, and import again with --replace",
            counted(later_revisions, "later revision")
        ));
    }
    lines.extend(summary.degraded.then(|| "warning: the cluster is degraded".to_owned()));
    lines.join("\n")
}
