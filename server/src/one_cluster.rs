//! Keeps commands from alternating between two clusters. Each command has a new client, which would use whichever node
//! answers first.

use mainstay_node::codes::Exit;

use super::failure::Hint;
use super::{Command, GlobalArgs, OutputFormat, connect, output};

/// Whether a command reads or changes whichever cluster answers first. There is no default, so that a new command must decide.
fn needs_one_cluster(command: &Command) -> bool {
    match command {
        Command::Put(_)
        | Command::Get(_)
        | Command::Incr(_)
        | Command::Delete(_)
        | Command::Scan(_)
        | Command::Du(_)
        | Command::Watch(_)
        | Command::History(_)
        | Command::Undo(_)
        | Command::Import(_)
        | Command::Export(_)
        | Command::Lock(_)
        | Command::Bench(_)
        | Command::User(_)
        | Command::Link(_) => true,
        Command::Drill(drill) => drill.is_chaos(),
        Command::Backup(backup) => backup.needs_one_cluster(),
        Command::Cluster(cluster) => cluster.needs_one_cluster(),
        // These help an operator to sort out two clusters.
        Command::Status(_) | Command::Top(_) | Command::Events(_) | Command::Incident(_) | Command::Debug(_) => false,
        // It uses only the nodes that belong to its repository.
        Command::Report(_) => false,
        // These treat each node by itself.
        Command::Scrub(_) | Command::Repair(_) => false,
        // These need no running cluster.
        Command::Server(_)
        | Command::Runbook(_)
        | Command::Restore(_)
        | Command::Demo(_)
        | Command::Init(_)
        | Command::Cert(_)
        | Command::Config(_)
        | Command::Doctor(_)
        | Command::Generate(_)
        | Command::Inspect(_) => false,
    }
}

/// Leaves out the endpoints with an old timeline.
///
/// # Errors
/// The endpoints belong to different clusters, or the newest timeline may only be a test restore.
pub(super) async fn choose(mut global: GlobalArgs, command: &Command) -> anyhow::Result<GlobalArgs> {
    if global.endpoints.len() < 2 || !needs_one_cluster(command) {
        return Ok(global);
    }
    let old = connect::client(&global)?.compare_endpoints().await?;
    if old.is_empty() {
        return Ok(global);
    }
    global.endpoints.retain(|endpoint| !old.iter().any(|addr| addr == endpoint.trim()));
    let answers = connect::client(&global)?.status_all().await;
    if let Some((addr, _)) =
        answers.iter().find(|(_, status)| status.as_ref().is_ok_and(|status| status.may_be_test_restore))
    {
        let what = format!(
            "{addr} has restored data that may only be a test, and the cluster from before still runs at {}",
            old.join(", ")
        );
        let next = "name only the nodes that you mean with --endpoints; see `mainstay runbook two-clusters`".to_owned();
        return Err(Hint { what, next, exit: Exit::Failed }.into());
    }
    if !matches!(global.output, OutputFormat::Json) {
        output::eprint(format!("warning: ignoring {}: the cluster was restored or promoted elsewhere", old.join(", ")));
    }
    Ok(global)
}
