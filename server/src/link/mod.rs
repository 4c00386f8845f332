//! `mainstay link`: links between clusters that all accept writes.

mod conflicts;
mod join;
mod list;

use std::time::Duration;

use clap::{Args, Subcommand};
use mainstay_client::Client;
use mainstay_node::codes::Exit;
use mainstay_proto::typed::LinkState;
use mainstay_proto::v1::{LinkComparison, ListLinksResponse};
use mainstay_status::format::plural::counted;
use mainstay_status::format::size;
use mainstay_status::links::name;
use serde::Serialize;
use tokio::time::Instant;

use super::failure::Hint;
use super::progress::Progress;
use super::{GlobalArgs, connect, output};

/// Time between two polls of a comparison's progress.
const POLL_EVERY: Duration = Duration::from_millis(100);

/// Link clusters that all accept writes
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  mainstay link invite --name eu > us.invite  # on the cluster with the data
  mainstay link join us.invite --name us      # on the new cluster
  mainstay link list
  mainstay link conflicts")]
pub enum LinkCommand {
    /// Print an invitation that one other cluster can use within an hour
    Invite(join::InviteArgs),
    /// Link this cluster with the one that printed an invitation
    Join(join::JoinArgs),
    /// List the links and their lag
    #[command(after_help = "\
Examples:
  mainstay link list
  mainstay link list -o json

Exit code 3 if a link needs attention.")]
    List,
    /// Remove a link from this cluster
    Remove(RemoveArgs),
    /// List the values that lost a conflict, or restore one
    Conflicts(conflicts::ConflictsArgs),
    /// Compare all keys with a linked cluster, and pull what differs
    Compare(CompareArgs),
}

/// Remove a link from this cluster
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay link remove us

Both clusters keep their data. Run the command on the other cluster, too, if it still exists.")]
pub struct RemoveArgs {
    /// Name of the other cluster
    name: String,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

/// Compare all keys with a linked cluster, and pull what differs
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay link compare us

Only this cluster changes. Both clusters keep serving clients.")]
pub struct CompareArgs {
    /// Name of the other cluster
    name: String,
}

#[derive(Serialize)]
struct CompareOutput<'a> {
    link: &'a str,
    keys: u64,
    differences: u64,
    bytes: u64,
}

impl<'a> CompareOutput<'a> {
    const fn new(link: &'a str, c: LinkComparison) -> Self {
        Self { link, keys: c.keys, differences: c.differences, bytes: c.bytes }
    }
}

pub(super) async fn run(global: &GlobalArgs, command: LinkCommand) -> anyhow::Result<Exit> {
    let client = connect::client(global)?;
    match command {
        LinkCommand::Invite(args) => join::invite(global, &client, args).await,
        LinkCommand::Join(args) => join::join(global, &client, args).await,
        LinkCommand::List => list::run(global, &client).await,
        LinkCommand::Remove(args) => remove(global, &client, args).await,
        LinkCommand::Conflicts(args) => conflicts::run(global, &client, args).await,
        LinkCommand::Compare(args) => compare(global, &client, &args.name).await,
    }
}

async fn remove(global: &GlobalArgs, client: &Client, args: RemoveArgs) -> anyhow::Result<Exit> {
    let RemoveArgs { name, yes } = args;
    let question =
        format!("Remove the link to {name}? To link the clusters again, one of them has to give up its data.");
    if !output::confirm(&question, yes)? {
        output::eprint("nothing was changed");
        return Ok(Exit::Failed);
    }
    client.remove_link(&name).await?;
    let text = format!("removed the link to {name}; if that cluster still exists, remove the link there, too");
    output::print(global.output, &serde_json::json!({ "removed": name }), || text)?;
    Ok(Exit::Ok)
}

async fn compare(global: &GlobalArgs, client: &Client, link: &str) -> anyhow::Result<Exit> {
    client.compare_link(link).await?;
    let c = until_compared(global, client, link).await?;
    output::print(global.output, &CompareOutput::new(link, c), || {
        format!(
            "compared {} with {link}: {} differed, {} received",
            counted(c.keys, "key"),
            c.differences,
            size::bytes(c.bytes)
        )
    })?;
    Ok(Exit::Ok)
}

/// Shows the progress of a link's comparison until it has ended. Gives up if the link is down for the time of `--timeout`.
async fn until_compared(global: &GlobalArgs, client: &Client, link: &str) -> anyhow::Result<LinkComparison> {
    let mut progress = Progress::records("compare", 0);
    let mut last_up = Instant::now();
    let result = loop {
        let ListLinksResponse { links, joining, .. } = client.links().await?;
        let Some(status) = links.into_iter().find(|status| name(status.cluster.as_ref()) == link) else {
            break Err(anyhow::anyhow!("the link to {link} was removed"));
        };
        // After a failover, the new primary may not know the comparison.
        if status.state() == LinkState::Following && !joining && status.comparison.is_none_or(|c| c.finished) {
            break Ok(status.comparison.unwrap_or_default());
        }
        if status.state() != LinkState::Down {
            last_up = Instant::now();
        } else if last_up.elapsed() > global.timeout {
            let what = format!("the link to {link} is down: {}", status.last_error);
            let next = "the cluster keeps trying; `mainstay link list` shows the state of the link".to_owned();
            break Err(Hint { what, next, exit: Exit::Unavailable }.into());
        }
        let c = status.comparison.unwrap_or_default();
        progress.update(c.keys, 0, || format!("{} received", size::bytes(c.bytes)));
        tokio::time::sleep(POLL_EVERY).await;
    };
    progress.clear();
    result
}
