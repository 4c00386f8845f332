//! Keeps commands from alternating between two clusters. Each command has a new client, which would use whichever node
//! answers first.

use super::backup::BackupCommand;
use super::cluster::ClusterCommand;
use super::{Command, Format, Global, connect, output};

/// Whether a command reads or changes the cluster. The others need no node, or help an operator to sort out two clusters.
fn needs_one_cluster(command: &Command) -> bool {
    if let Command::Drill(drill) = command {
        return drill.is_chaos();
    }
    matches!(
        command,
        Command::Put(_)
            | Command::Get(_)
            | Command::Incr(_)
            | Command::Delete(_)
            | Command::Scan(_)
            | Command::Watch(_)
            | Command::History(_)
            | Command::Undo(_)
            | Command::Import(_)
            | Command::Export(_)
            | Command::Bench(_)
            | Command::User(_)
            | Command::Link(_)
            | Command::Backup(BackupCommand::Create(_))
            | Command::Cluster(ClusterCommand::Mode(_) | ClusterCommand::Remove(_) | ClusterCommand::Switchover(_))
    )
}

/// Leaves out the endpoints with an old timeline.
///
/// # Errors
/// The endpoints belong to different clusters.
pub(super) async fn choose(mut global: Global, command: &Command) -> anyhow::Result<Global> {
    if global.endpoints.len() < 2 || !needs_one_cluster(command) {
        return Ok(global);
    }
    let old = connect::client(&global)?.compare_endpoints().await?;
    if !old.is_empty() && !matches!(global.output, Format::Json) {
        output::eprint(format!("warning: ignoring {}: the cluster was restored or promoted elsewhere", old.join(", ")));
    }
    global.endpoints.retain(|endpoint| !old.iter().any(|addr| addr == endpoint.trim()));
    Ok(global)
}
