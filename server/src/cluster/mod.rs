//! `mainstay cluster`: members, commit mode, and the choice of the primary. The nodes decide
//! whether a change is safe. Recovery from a failure does not need these commands.

mod correct_time;
mod drop_history;
mod follow_successor;
mod lost_writes;
mod prefer_zones;
mod votes;

use clap::{Args, Subcommand};
use mainstay_backup::evidence::recovery::FailureTime;
use mainstay_client::LossPolicy;
use mainstay_node::codes::Exit;
use mainstay_node::config::{check_bound, parse_loss, parse_max_lag};
use mainstay_proto::typed::{Mode, Role};
use mainstay_proto::v1::StatusResponse;
use mainstay_replication::policy::MaxLag;
use mainstay_status::facts::PrimaryFacts;
use mainstay_status::format::{size, time};
use mainstay_status::if_lost;
use mainstay_status::max_lag::{max_lag_message, max_lag_of};
use serde::Serialize;

use super::failure::usage;
use super::observe::status::ask;
use super::{GlobalArgs, connect, output};
use lost_writes::LostWritesArgs;
use votes::{AddVoterArgs, ReplaceArgs, SpareAfterArgs};

/// Show and change the members, the commit mode and the primary
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  mainstay cluster members
  mainstay cluster mode sync --min-in-sync 2
  mainstay cluster switchover --to 3
  mainstay cluster remove 4
  mainstay cluster replace 2 --with 4
  mainstay cluster lost-writes

A cluster replaces a failed primary by itself, and takes nodes back when they return. To add a node, start
it with `mainstay server --join HOST:PORT`.")]
pub enum ClusterCommand {
    /// List the nodes of the cluster
    #[command(after_help = "\
Examples:
  mainstay cluster members
  mainstay cluster members --endpoints b:7400  # one node of the cluster is enough")]
    Members,
    /// Change the replication mode: synchronous, quorum, semi-synchronous or asynchronous
    Mode(ModeArgs),
    /// Remove a node; you can switch it off once the command has finished
    Remove(RemoveArgs),
    /// Make a learner or a spare a voter
    AddVoter(AddVoterArgs),
    /// Replace a voter with another node, and remove it
    Replace(ReplaceArgs),
    /// Set how long a voter must be down before a spare replaces it
    SpareAfter(SpareAfterArgs),
    /// Move the primary role to another node without losing a write
    Switchover(SwitchoverArgs),
    /// Choose the zones in which the primary runs
    PreferZones(prefer_zones::PreferZonesArgs),
    /// Make a node primary although acknowledged writes may be missing
    Promote(PromoteArgs),
    /// Make a standby follow its cluster after a restore or a promotion
    FollowSuccessor(follow_successor::FollowSuccessorArgs),
    /// Correct the time of the cluster if it differs from the clocks of its machines
    CorrectTime(correct_time::CorrectTimeArgs),
    /// Free the disk space of deleted and overwritten values now; `undo` then needs the repository
    DropHistory(drop_history::DropHistoryArgs),
    /// List or export writes that a failover lost
    LostWrites(LostWritesArgs),
}

impl ClusterCommand {
    /// Whether the command prints keys for an import.
    pub(crate) const fn is_export(&self) -> bool {
        matches!(self, Self::LostWrites(args) if args.export)
    }

    /// Whether the command changes whichever cluster answers first.
    pub(crate) const fn needs_one_cluster(&self) -> bool {
        match self {
            Self::Mode(_)
            | Self::Remove(_)
            | Self::AddVoter(_)
            | Self::Replace(_)
            | Self::SpareAfter(_)
            | Self::Switchover(_)
            | Self::PreferZones(_)
            | Self::CorrectTime(_)
            | Self::DropHistory(_) => true,
            // With a node, it also chooses between two clusters.
            Self::Promote(args) => args.node.is_none(),
            Self::Members | Self::FollowSuccessor(_) | Self::LostWrites(_) => false,
        }
    }
}

/// Change the replication mode: synchronous, quorum, semi-synchronous or asynchronous
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay cluster mode quorum                          # on a majority of the nodes
  mainstay cluster mode sync --min-in-sync 2            # on every node that keeps up, and on at least 2
  mainstay cluster mode semi-sync:1                     # on the primary and any one replica
  mainstay cluster mode async                           # on the primary; a failover can lose writes
  mainstay cluster mode async --loss auto --max-lag 5s  # fails over by itself, and loses at most 5 s")]
pub struct ModeArgs {
    /// sync, quorum, semi-sync:K or async
    mode: String,
    /// Mode sync: minimum number of copies of an acknowledged write [default: unchanged, initially 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    min_in_sync: Option<u32>,
    /// Mode async: limit for the acknowledged writes that a failover can lose, such as 5s or 16MiB
    #[arg(long, value_name = "BOUND", value_parser = parse_max_lag, conflicts_with = "min_in_sync")]
    max_lag: Option<MaxLag>,
    /// Mode async: with auto, the cluster fails over without an operator and loses up to --max-lag [default: unchanged, initially never]
    #[arg(long, value_name = "POLICY", value_parser = parse_loss)]
    loss: Option<bool>,
}

/// Remove a node
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay cluster remove 4

To remove the primary, first run `mainstay cluster switchover`.")]
pub struct RemoveArgs {
    /// ID of the node
    node: u64,
}

/// Move the primary role to another node without losing a write
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay cluster switchover  # to the most suitable node
  mainstay cluster switchover --to 3")]
pub struct SwitchoverArgs {
    /// ID of the next primary [default: the most suitable node]
    #[arg(long, value_name = "N")]
    to: Option<u64>,
}

/// Make a node primary although acknowledged writes may be missing
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay cluster promote --accept-loss                   # a missing node may hold committed writes
  mainstay cluster promote --accept-loss --destroyed 1,3   # these nodes never come back
  mainstay cluster promote --exercise --node standby:7400  # practice with a standby; the cluster is not affected

The cluster elects a primary by itself if it can do so without losing writes. Use this command only if too
many nodes are gone. If you can, start them again instead: then nothing is lost. If a node returns later, it
saves the writes that the cluster lost: see `mainstay cluster lost-writes`.")]
pub struct PromoteArgs {
    /// Client address of the node to promote [default: the node with the newest log]
    #[arg(long, value_name = "HOST:PORT")]
    node: Option<String>,
    /// Accept that acknowledged writes are lost; a new timeline starts
    #[arg(long, required_unless_present = "exercise")]
    accept_loss: bool,
    /// Make a standby the primary of a separate cluster, which never writes to the repository
    #[arg(long, requires = "node", conflicts_with_all = ["accept_loss", "destroyed"])]
    exercise: bool,
    /// Nodes that are lost forever, with their disks; they are removed from the cluster
    #[arg(long, value_name = "ID,…", value_delimiter = ',')]
    destroyed: Vec<u64>,
    /// When the old primary or cluster failed; without it, the recorded RPO and RTO are upper bounds
    #[arg(long, value_name = "TIME", value_parser = time::parse_failure_time, allow_hyphen_values = true)]
    #[arg(conflicts_with = "exercise")]
    failed_at: Option<FailureTime>,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

#[derive(Serialize)]
struct Member {
    node: u64,
    part: String,
    primary: bool,
    addr: String,
    peer_addr: String,
    zone: Option<String>,
    round_trip_ms: Option<f64>,
    /// Whether the member has caught up. `None` without a primary.
    caught_up: Option<bool>,
}

#[derive(Serialize)]
struct Members {
    members: Vec<Member>,
}

#[derive(Default, Serialize)]
struct ChangeOutput<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    mode: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    min_in_sync: Option<u32>,
    /// Warnings about failures that now cost more than before.
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    warnings: &'a [String],
    #[serde(skip_serializing_if = "Option::is_none")]
    removed: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    primary: Option<u64>,
}

#[derive(Serialize)]
struct PromoteOutput {
    addr: String,
    epoch: u64,
    lossy: bool,
    notes: Vec<String>,
}

pub(crate) async fn run(global: &GlobalArgs, command: ClusterCommand) -> anyhow::Result<Exit> {
    match command {
        ClusterCommand::Members => members(global).await,
        ClusterCommand::Mode(args) => mode(global, args).await,
        ClusterCommand::Remove(args) => {
            connect::client(global)?.remove_member(args.node).await?;
            print(global, ChangeOutput { removed: Some(args.node), ..ChangeOutput::default() }, || {
                format!("node {} has left the cluster and can be switched off", args.node)
            })
        }
        ClusterCommand::AddVoter(args) => votes::add_voter(global, args).await,
        ClusterCommand::Replace(args) => votes::replace(global, args).await,
        ClusterCommand::SpareAfter(args) => votes::spare_after(global, args).await,
        ClusterCommand::Switchover(args) => {
            let primary = connect::patient_client(global)?.switch_over(args.to.unwrap_or(0)).await?;
            print(global, ChangeOutput { primary: Some(primary), ..ChangeOutput::default() }, || {
                format!("node {primary} is primary")
            })
        }
        ClusterCommand::PreferZones(args) => prefer_zones::run(global, args).await,
        ClusterCommand::Promote(args) => promote(global, args).await,
        ClusterCommand::FollowSuccessor(args) => follow_successor::run(global, args).await,
        ClusterCommand::CorrectTime(args) => correct_time::run(global, args).await,
        ClusterCommand::DropHistory(args) => drop_history::run(global, args).await,
        ClusterCommand::LostWrites(args) => lost_writes::run(global, args).await,
    }
}

impl ModeArgs {
    fn mode(&self) -> Mode {
        self.mode.as_str().into()
    }
}

async fn mode(global: &GlobalArgs, args: ModeArgs) -> anyhow::Result<Exit> {
    if args.min_in_sync.is_some() && args.mode() != Mode::Sync {
        return Err(usage("--min-in-sync applies only to mode sync; leave it out"));
    }
    let client = connect::client(global)?;
    let answers = mainstay_status::ask(&client).await;
    let known = answers.iter().filter_map(|(_, answer)| answer.as_ref().ok());
    // A flag that is left out keeps its value, unless the mode changes. Plain `async` removes the bound.
    let now = known.max_by_key(|s| (s.epoch, s.role() == Role::Primary)).filter(|s| s.mode == args.mode);
    let bound = now.and_then(|s| s.bounded_loss).filter(|_| args.max_lag.is_some() || args.loss.is_some());
    let accepts_loss = args.loss.unwrap_or(bound.is_some_and(|b| b.automatic));
    let max_lag = args.max_lag.or_else(|| max_lag_of(&bound?.max_lag?));
    check_bound(args.mode.parse().ok(), max_lag, accepts_loss).map_err(usage)?;
    let (loss, name) = if accepts_loss { (LossPolicy::Auto, "auto") } else { (LossPolicy::Never, "never") };
    match max_lag {
        Some(max_lag) => client.set_async_mode(max_lag_message(max_lag), loss).await?,
        None if args.mode() == Mode::Sync && args.min_in_sync.is_none() => {
            // Only the primary is sure to know the present minimum, which must not be lowered.
            let primary = connect::primary_status(global).await?;
            let is_sync = primary.mode() == Mode::Sync;
            // Confirming a minimum that a promotion or a restore has lowered would keep it forever.
            if !is_sync || primary.awaited_mode.is_empty() {
                client.set_mode(&args.mode, if is_sync { primary.min_in_sync } else { 1 }).await?;
            }
        }
        None => client.set_mode(&args.mode, args.min_in_sync.or(now.map(|s| s.min_in_sync)).unwrap_or(1)).await?,
    }
    let mut min_in_sync = args.min_in_sync;
    let mut warnings = Vec::new();
    // The change is done, so a primary that no longer answers is no error.
    if let Some((addr, before)) = mainstay_status::primary(&answers)
        && let Ok(after) = client.status(addr).await
    {
        min_in_sync = Some(after.min_in_sync).filter(|n| *n > 0).or(min_in_sync);
        warnings.extend(if_lost::worse(&PrimaryFacts::new(before), &PrimaryFacts::new(&after)));
    }
    let min_in_sync = min_in_sync.filter(|_| args.mode() == Mode::Sync);
    print(
        global,
        ChangeOutput { mode: Some(&args.mode), min_in_sync, warnings: &warnings, ..ChangeOutput::default() },
        || {
            let warnings: String = warnings.iter().map(|text| format!("\nwarning: {text}")).collect();
            let bound = match max_lag {
                Some(max_lag) => format!(" with --loss {name} --max-lag {max_lag}"),
                None if args.mode() == Mode::Async => " without a bound and without an automatic failover".to_owned(),
                None => min_in_sync.map(|n| format!(" --min-in-sync {n}")).unwrap_or_default(),
            };
            format!(
                "the cluster now runs in mode {}{bound}; if the nodes' own settings have another replication.mode \
             (--mode), --min-in-sync, --loss or --max-lag, remove that setting before they restart{warnings}",
                args.mode
            )
        },
    )
}

fn print(global: &GlobalArgs, value: impl Serialize, text: impl FnOnce() -> String) -> anyhow::Result<Exit> {
    output::print(global.output, &value, text)?;
    Ok(Exit::Ok)
}

async fn members(global: &GlobalArgs) -> anyhow::Result<Exit> {
    let answers = ask(global).await?;
    let answers = answers.iter().filter_map(|(_, r)| r.as_ref().ok());
    let newest = answers.max_by_key(|s: &&StatusResponse| (s.epoch, s.role() == Role::Primary));
    let member = |m: &mainstay_proto::v1::Member| Member {
        node: m.node_id,
        part: m.part.clone(),
        primary: m.is_primary,
        addr: m.client_addr.clone(),
        peer_addr: m.peer_addr.clone(),
        zone: Some(m.zone.clone()).filter(|zone| !zone.is_empty()),
        round_trip_ms: m.round_trip_us.map(|us| us as f64 / 1000.0),
        caught_up: m.caught_up,
    };
    let members = Members { members: newest.into_iter().flat_map(|s| &s.members).map(member).collect() };
    output::print(global.output, &members, || {
        let row = |m: &Member| {
            let part = if m.primary { "primary".to_owned() } else { m.part.clone() };
            let caught_up = m.caught_up.map_or("-", |yes| if yes { "yes" } else { "no" });
            let zone = m.zone.as_deref().unwrap_or("-").to_owned();
            let round_trip = m.round_trip_ms.map_or_else(|| "-".to_owned(), |ms| format!("{ms:.1} ms"));
            vec![m.node.to_string(), part, m.addr.clone(), m.peer_addr.clone(), caught_up.to_owned(), zone, round_trip]
        };
        output::table(
            &["node", "part", "addr", "peer addr", "caught up", "zone", "round trip"],
            members.members.iter().map(row),
        )
    })?;
    Ok(Exit::Ok)
}

async fn exercise(global: &GlobalArgs, addr: String, yes: bool) -> anyhow::Result<Exit> {
    if !output::confirm("End following the cluster, and make this standby a separate one?", yes)? {
        output::eprint("nothing was changed");
        return Ok(Exit::Failed);
    }
    let epoch = connect::client(global)?.promote_as_exercise(&addr).await?.epoch;
    let promoted = PromoteOutput { addr, epoch, lossy: false, notes: Vec::new() };
    print(global, &promoted, || {
        format!("{} is primary of a separate cluster. Delete its data when you are done", promoted.addr)
    })
}

/// Says what a standby lacks, unless it is known to read its repository.
fn without_repository(s: &StatusResponse) -> Option<String> {
    let standby = s.standby.as_ref()?;
    let problem = match (&*standby.last_error, standby.lag_ms) {
        // A standby polls its repository every second.
        ("", Some(..3000)) => return None,
        ("", Some(ms)) => format!("has last reached the end of the archive {} ago", size::millis(ms)),
        ("", None) => "has not reached the end of the archive yet".to_owned(),
        (error, _) => format!("cannot follow the archive ({error})"),
    };
    let tables = s.remote_data.as_ref().map_or_else(String::new, |remote| {
        format!(", and cannot read {} of its tables without the repository", size::bytes(remote.bytes))
    });
    Some(format!("{problem}. It has the writes up to {}{tables}", time::utc(s.commit_ts_us)))
}

/// The addresses of the nodes that a promotion tries, in order.
fn nodes_to_promote(mut nodes: Vec<(String, StatusResponse)>, destroyed: &[u64]) -> anyhow::Result<Vec<String>> {
    for (addr, primary) in nodes.iter().filter(|(_, s)| s.role() == Role::Primary) {
        let advice = match primary.outage {
            None => "`mainstay cluster switchover` moves the role without losing a write",
            Some(_) if destroyed.is_empty() => "it cannot commit, and `mainstay status` says how to go on",
            Some(_) => continue,
        };
        return Err(usage(format!("{addr} is primary; {advice}")));
    }
    if nodes.iter().any(|(_, s)| s.role() == Role::Primary) {
        // If it refuses, a replica that is cut off from it must not be promoted instead.
        nodes.retain(|(_, s)| s.role() == Role::Primary);
    }
    nodes.sort_by_key(|(_, s)| std::cmp::Reverse((s.last_epoch, s.durable_lsn)));
    Ok(nodes.into_iter().map(|(addr, _)| addr).collect())
}

async fn promote(global: &GlobalArgs, args: PromoteArgs) -> anyhow::Result<Exit> {
    if let (true, Some(node)) = (args.exercise, &args.node) {
        return exercise(global, node.clone(), args.yes).await;
    }
    let nodes = match args.node {
        Some(node) => vec![node],
        None => {
            let answers = ask(global).await?.into_iter();
            nodes_to_promote(answers.filter_map(|(addr, r)| Some((addr, r.ok()?))).collect(), &args.destroyed)?
        }
    };
    let without = match &args.destroyed[..] {
        [] => String::new(),
        gone => format!(" and nodes {gone:?} never come back"),
    };
    let client = connect::client(global)?;
    if let Some(first) = nodes.first()
        && let Some(warning) = client.status(first).await.ok().as_ref().and_then(without_repository)
    {
        output::eprint(format!("warning: {first} {warning}"));
    }
    let question = format!("Accept that acknowledged writes are lost forever{without}?");
    if !output::confirm(&question, args.yes)? {
        output::eprint("nothing was changed");
        return Ok(Exit::Failed);
    }
    let mut first_error = None;
    for addr in nodes {
        let request = mainstay_proto::v1::PromoteRequest {
            accept_loss: args.accept_loss || args.failed_at.is_some(),
            destroyed: args.destroyed.clone(),
            exercise: false,
            failed_at_us: args.failed_at.map_or(0, |time| time.us),
            failed_at_precision_us: args.failed_at.map(|time| time.precision_us),
        };
        match client.promote_with(&addr, request).await {
            Ok(p) => {
                let promoted = PromoteOutput { addr, epoch: p.epoch, lossy: p.lossy, notes: p.notes };
                let loss = match p.lossy {
                    true => {
                        "; a new timeline started, and acknowledged writes may be missing\n\
                         if the cluster has users, they are suspended until you run `mainstay user confirm`"
                    }
                    false => "",
                };
                return print(global, &promoted, || {
                    let first = format!("{} is primary of epoch {}{loss}", promoted.addr, promoted.epoch);
                    [&[first], &promoted.notes[..]].concat().join("\n")
                });
            }
            Err(e) => first_error = first_error.or(Some(e)),
        }
    }
    Err(first_error.map_or_else(|| anyhow::anyhow!("none of the nodes that answered can be promoted"), Into::into))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_replica_is_promoted_while_a_primary_answers() {
        let tried = |role: &str, is_blocked: bool, destroyed: &[u64]| {
            let a =
                StatusResponse { role: role.into(), outage: is_blocked.then(Default::default), ..Default::default() };
            let b = StatusResponse { role: "replica".into(), durable_lsn: 7, ..Default::default() };
            nodes_to_promote(vec![("a".into(), a), ("b".into(), b)], destroyed).map_err(|e| e.to_string())
        };
        assert_eq!(tried("replica", false, &[]).unwrap(), ["b", "a"]);
        assert_eq!(tried("primary", true, &[3]).unwrap(), ["a"]);
        assert!(tried("primary", true, &[]).unwrap_err().contains("cannot commit"));
        assert!(tried("primary", false, &[3]).unwrap_err().contains("switchover"));
    }
}
