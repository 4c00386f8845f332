//! `mainstay cluster add-voter`, `replace` and `spare-after`. The primary refuses a vote to a node that is behind, so the
//! commands wait until the node has caught up.

use std::time::Duration;

use clap::Args;
use mainstay_node::codes::Exit;
use mainstay_proto::typed::Part;
use mainstay_proto::v1::Member;
use mainstay_replication::core::SPARE_AFTER_RANGE;
use mainstay_status::format::size;
use mainstay_status::format::time::parse_duration;
use serde_json::json;
use tokio::time::Instant;

use super::print;
use crate::failure::{Hint, usage};
use crate::{GlobalArgs, connect, output};

/// Time between two polls of the primary's status.
const POLL: Duration = Duration::from_millis(200);
/// Maximum wait for a node that was just started to become a member.
const JOIN_TIMEOUT: Duration = Duration::from_secs(3);

/// Make a learner or a spare a voter
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay cluster add-voter 4

An even number of voters tolerates no more failures than one voter fewer.")]
pub struct AddVoterArgs {
    /// ID of the node
    node: u64,
    /// Maximum time to wait until the node has caught up
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_duration)]
    wait: Duration,
}

/// Replace a voter with another node, and remove it
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay cluster replace 2 --with 4

First start the new node with `mainstay server --join HOST:PORT --part learner`. The old node stays a member
until the new one has caught up. If the old node is the primary, it hands over to the new one.")]
pub struct ReplaceArgs {
    /// ID of the voter to replace
    node: u64,
    /// ID of the node that replaces it
    #[arg(long, value_name = "N")]
    with: u64,
    /// Maximum time to wait until the new node has caught up
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_duration)]
    wait: Duration,
}

/// Set how long a voter must be down before a spare replaces it
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay cluster spare-after 5m

A new cluster waits for 60s. To add a spare, start it with `mainstay server --join HOST:PORT --part spare`.")]
pub struct SpareAfterArgs {
    /// 2s to 7d
    #[arg(value_name = "DURATION", value_parser = parse_spare_after)]
    time: Duration,
}

fn parse_spare_after(text: &str) -> Result<Duration, String> {
    let time = parse_duration(text)?;
    if SPARE_AFTER_RANGE.contains(&time) { Ok(time) } else { Err("must be 2s to 7d".to_owned()) }
}

pub(super) async fn add_voter(global: &GlobalArgs, AddVoterArgs { node, wait }: AddVoterArgs) -> anyhow::Result<Exit> {
    until_caught_up(global, node, wait).await?;
    connect::client(global)?.add_voter(node).await?;
    print(global, json!({ "voter": node }), || format!("node {node} is a voter"))
}

pub(super) async fn replace(global: &GlobalArgs, args: ReplaceArgs) -> anyhow::Result<Exit> {
    let ReplaceArgs { node: old, with: new, wait } = args;
    if old == new {
        return Err(usage("a node cannot replace itself; to replace its disk, start it with an empty data directory"));
    }
    // The primary checks this, too, but only after the long wait.
    let replaced = member(global, old).await?.member;
    if replaced.part() != Part::Voter {
        let what = format!("node {old} is no voter with data (its part is {})", replaced.part);
        return Err(hint(what, &format!("remove it with `mainstay cluster remove {old}`")));
    }
    if member(global, new).await?.member.part() == Part::Voter {
        let what = format!("node {new} votes already, so the cluster would have one voter less");
        let next =
            format!("start a new node with --part learner, or shrink the cluster with `mainstay cluster remove {old}`");
        return Err(hint(what, &next));
    }
    let client = connect::client(global)?;
    if until_caught_up(global, new, wait).await? == old {
        // The new node may be the only other one, and only a voter can take over.
        client.add_voter(new).await?;
        let next = format!("node {new} votes now; finish with `mainstay cluster remove {old}`");
        take_over(global, old, new).await.map_err(|e| e.context(next))?;
    } else {
        client.replace_member(old, new).await?;
    }
    print(global, json!({ "voter": new, "removed": old }), || {
        format!("node {new} is a voter; node {old} has left the cluster and can be switched off")
    })
}

/// Replaces the primary with a new voter. Retries until the timeout, because the command cannot be run again.
async fn take_over(global: &GlobalArgs, old: u64, new: u64) -> anyhow::Result<()> {
    const PAUSE: Duration = Duration::from_millis(500);
    let client = connect::client(global)?;
    let patient = connect::patient_client(global)?;
    let began = Instant::now();
    let attempt = async || {
        if member(global, new).await?.primary == old {
            patient.switch_over(new).await?;
        }
        client.replace_member(old, new).await?;
        anyhow::Ok(())
    };
    // An unknown outcome may be a failover that has lost writes, and a later success would hide that.
    let is_unknown = |e: &anyhow::Error| {
        e.downcast_ref::<mainstay_client::Error>()
            .is_some_and(|e| e.class() == mainstay_client::ErrorClass::Indeterminate)
    };
    loop {
        match attempt().await {
            Err(e) if !is_unknown(&e) && began.elapsed() < global.timeout => tokio::time::sleep(PAUSE).await,
            ended => return ended,
        }
    }
}

pub(super) async fn spare_after(global: &GlobalArgs, SpareAfterArgs { time }: SpareAfterArgs) -> anyhow::Result<Exit> {
    connect::client(global)?.set_spare_after(time).await?;
    let ms = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    print(global, json!({ "spare_after_ms": ms }), || {
        format!("a spare now takes the vote of a node that has been gone for {}", size::millis(ms))
    })
}

/// What the primary knows about a node.
struct KnownMember {
    member: Member,
    /// The ID of that primary.
    primary: u64,
}

/// Returns what the primary knows about a node.
async fn member(global: &GlobalArgs, node: u64) -> anyhow::Result<KnownMember> {
    let began = Instant::now();
    loop {
        let status = connect::primary_status(global).await?;
        match status.members.iter().find(|m| m.node_id == node) {
            Some(member) => return Ok(KnownMember { member: member.clone(), primary: status.node_id }),
            None if began.elapsed() >= JOIN_TIMEOUT => {
                let what = format!("there is no node {node} in this cluster");
                return Err(hint(what, "`mainstay cluster members` lists the nodes; start a new one with --join"));
            }
            None => tokio::time::sleep(POLL).await,
        }
    }
}

/// Waits until the primary says that a node has caught up. Returns the ID of the primary.
async fn until_caught_up(global: &GlobalArgs, node: u64, wait: Duration) -> anyhow::Result<u64> {
    let began = Instant::now();
    let mut has_told = false;
    loop {
        let KnownMember { member, primary } = member(global, node).await?;
        if member.caught_up == Some(true) {
            return Ok(primary);
        }
        if began.elapsed() >= wait {
            let what = format!("node {node} has not caught up in time");
            return Err(hint(what, "look at `mainstay status`, and run the command again"));
        }
        if !std::mem::replace(&mut has_told, true) {
            output::eprint(format!("waiting until node {node} has caught up"));
        }
        tokio::time::sleep(POLL).await;
    }
}

fn hint(what: String, next: &str) -> anyhow::Error {
    Hint { what, next: next.to_owned(), exit: Exit::Failed }.into()
}
