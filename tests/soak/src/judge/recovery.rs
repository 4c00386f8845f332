//! A minute after the last event, a cluster is healthy or names a next step. The judge takes that step, and it must help.

use std::borrow::Cow;
use std::time::Duration;

use anyhow::ensure;
use tokio::time::{Instant, sleep};

use super::{broken, trials};
use crate::cluster::{Cluster, last_error};
use crate::node::{CLIENT_PORT, NodeRole};
use crate::play::{Takeover, World};
use crate::printed;

/// Time in which a cluster must become healthy, after the last event and after each step.
const PATIENCE: Duration = Duration::from_secs(65);
/// Advice that stands for this long is taken, without waiting for the rest of that time.
const ADVICE_STANDS: Duration = Duration::from_secs(15);
const STEPS_MAX: usize = 10;
/// A base backup waits this long for a prune that has died with its node.
const DEAD_PRUNE: Duration = Duration::from_secs(190);
const POLL_PAUSE: Duration = Duration::from_millis(700);

/// What an operator can be told to do.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Step {
    StartEmpty(u32),
    Rejoin(u32),
    /// With the timeline that the node has named.
    ReplaceData(u32, String),
    Remove(u32),
    /// Stands for running each printed command that begins with the words of the advice.
    AsPrinted,
    /// Stands for running the commands in each line that has the words of the advice.
    AsInLine,
    Run(Cow<'static, str>),
    Restart,
    Wait(Duration),
    AddVoter,
    Thaw,
    AllowDeletes,
    Relink,
    Unlink,
    NewBuckets,
    Promote,
    Confirm,
    Restore,
}

/// Words in `status`, with the step that they ask for. Those that give up writes come late.
const ADVICE: &[(&str, Step)] = &[
    ("user confirm", Step::AsPrinted),
    ("cluster correct-time", Step::AsPrinted),
    ("thaw it", Step::Thaw),
    ("may not delete objects", Step::AllowDeletes),
    ("repair", Step::AsPrinted),
    ("scrub", Step::AsPrinted),
    ("backup create", Step::AsPrinted),
    ("cluster switchover", Step::AsPrinted),
    ("cluster replace", Step::AsPrinted),
    ("runbook repository-damaged", Step::Run(Cow::Borrowed("backup create"))),
    ("runbook data-damaged", Step::Run(Cow::Borrowed("repair"))),
    ("give all nodes the newest key", Step::Restart),
    ("with the new key file", Step::Restart),
    ("with the right key", Step::Restart),
    ("To keep the lower one", Step::AsInLine),
    ("restart the node without that", Step::Restart),
    ("cluster add-voter", Step::AddVoter),
    ("a minute later", Step::Wait(PATIENCE)),
    ("another URL", Step::NewBuckets),
    ("a new URL", Step::NewBuckets),
    ("Stop the wrong one", Step::Confirm),
    ("promote --accept-loss", Step::Promote),
    ("runbook no-primary", Step::Promote),
    ("restore --to-latest", Step::Restore),
    ("mainstay restore", Step::Restore),
    ("restore this node", Step::Restore),
    ("or remove the link", Step::Unlink),
    ("runbook link-down", Step::Unlink),
    ("runbook link-down", Step::Relink),
    ("mainstay link invite", Step::Relink),
    ("on its way", Step::Wait(DEAD_PRUNE)),
    ("runbook copy-behind", Step::Wait(DEAD_PRUNE)),
];

/// Brings all clusters back to health. They first have to cope with the damage that they have met by themselves.
pub(super) async fn recover(world: &mut World) -> anyhow::Result<()> {
    follow_advice(world).await?;
    let mut was_hidden = false;
    for cluster in &mut world.clusters {
        was_hidden |= cluster.reveal_damage().await?;
    }
    if was_hidden {
        world.note("the nodes have read their hidden damage");
        follow_advice(world).await?;
    }
    for cluster in &mut world.clusters {
        let works = cluster.works(NodeRole::Member, ADVICE_STANDS).await?;
        ensure!(works, broken("status", format!("`status` is fine, but {} takes no write", cluster.name())));
        trials::try_scrub(cluster).await?;
    }
    Ok(())
}

/// Returns the steps that a text asks for.
fn advised(text: &str) -> Vec<Step> {
    let steps = |(words, step): &(&str, Step)| match step {
        Step::AsPrinted => printed::commands(text)
            .filter(|command| command.starts_with(words) && !printed::has_placeholder(command))
            .map(|command| Step::Run(command.to_owned().into()))
            .collect(),
        Step::AsInLine => {
            let commands = text.lines().filter(|line| line.contains(words)).flat_map(printed::commands);
            commands.map(|command| Step::Run(command.to_owned().into())).collect()
        }
        _ => Vec::from_iter(text.contains(words).then(|| step.clone())),
    };
    ADVICE.iter().flat_map(steps).collect()
}

/// Takes the steps that `status` names until it is fine.
async fn follow_advice(world: &mut World) -> anyhow::Result<()> {
    let mut taken = Vec::<(usize, Step)>::new();
    let mut since = Instant::now();
    // For each cluster, the errors of the commands that were advised. They may name the next step.
    let mut errors = vec![String::new(); world.clusters.len()];
    loop {
        let mut complaints = String::new();
        let mut steps = Vec::new();
        // A restored cluster may need the same steps again, and so may one whose steps have met frozen objects.
        let last_reset = taken.iter().rposition(|(_, step)| matches!(step, Step::Restore | Step::Thaw));
        let recent = &taken[last_reset.unwrap_or(0)..];
        for cluster in &mut world.clusters {
            let (said, advised) = examine(cluster, &errors[cluster.index]).await?;
            complaints += &said;
            steps.extend(advised.into_iter().map(|step| (cluster.index, step)).filter(|step| !recent.contains(step)));
        }
        // A time that is being corrected takes hours, and `status` says how many.
        let is_corrected = complaints.contains("it runs slow, and is right in");
        if complaints.lines().all(|line| is_corrected && line.contains("the time of th")) {
            return Ok(());
        }
        // Only a cluster that has lost something may need that, and the problem of a link may be that of the other cluster.
        steps.retain(|(_, step)| *step != Step::Relink || world.clusters.iter().any(|cluster| cluster.is_harmed));
        // The operator knows whether a link was removed on one side.
        steps.retain(|(_, step)| *step != Step::Unlink || world.was_unlinked);
        steps.sort_by_key(|(_, step)| (*step == Step::Relink, *step == Step::Unlink));
        match steps.into_iter().next().filter(|_| since.elapsed() > ADVICE_STANDS && taken.len() < STEPS_MAX) {
            Some((at, step)) => {
                world.note(format!("{complaints}  so: {step:?} in {}", world.clusters[at].name()));
                if step == Step::Restore {
                    errors[at].clear();
                }
                errors[at] += &take(world, at, step.clone()).await?;
                taken.push((at, step));
                since = Instant::now();
            }
            None => {
                ensure!(since.elapsed() < PATIENCE, broken("stuck", format!("{complaints}after the steps {taken:?}")))
            }
        }
        sleep(POLL_PAUSE).await;
    }
}

/// Returns what is wrong with a cluster, and the steps that it advises. Starts nodes that have exited, as a supervisor does.
async fn examine(cluster: &mut Cluster, errors: &str) -> anyhow::Result<(String, Vec<Step>)> {
    forget_removed(cluster).await?;
    let status = cluster.status().await?;
    let mut said = status.complaints();
    said += if said.is_empty() { "" } else { errors };
    let mut steps = Vec::new();
    let mut for_nodes = Vec::new();
    let mut for_all = said.clone();
    // An emptied node may have joined again between its removal and its end.
    let rejoined =
        cluster.on(NodeRole::Gone).filter(|node| node.is_spoiled && said.contains(&node.address(CLIENT_PORT)));
    steps.extend(rejoined.map(|node| Step::Remove(node.id)));
    for id in cluster.in_use() {
        let node = cluster.node(id)?;
        let side = node.side;
        let own = match (node.is_running(), side) {
            (false, _) => last_error(node),
            (true, NodeRole::Standby) => cluster.shell_of(NodeRole::Standby).status().await?.complaints(),
            (true, _) => String::new(),
        };
        // A node that cannot start may be the only one that can say what to do.
        for_all += if side == NodeRole::Member && status.primary().is_none() { &own } else { "" };
        let trouble = said.lines().filter(|line| line.starts_with(&format!("node {id}:"))).collect::<String>() + &own;
        let after_flag = trouble.split_once("--replace-data ").map_or("", |(_, rest)| rest);
        let advice = [
            ("--replace-data", Step::ReplaceData(id, after_flag.chars().take_while(char::is_ascii_hexdigit).collect())),
            ("empty data directory", Step::StartEmpty(id)),
            ("empty directory", Step::StartEmpty(id)),
            ("runbook standby-behind", Step::StartEmpty(id)),
            ("--rejoin", Step::Rejoin(id)),
        ];
        for_nodes.splice(..0, advice.into_iter().filter(|(words, _)| trouble.contains(words)).map(|(_, step)| step));
        said += &own;
        cluster.start_node(id, "", None)?;
    }
    cluster.check_advice(&said).await?;
    let can_lose = |step: &Step| cluster.is_harmed || !matches!(step, Step::Promote | Step::Confirm | Step::Restore);
    steps.splice(..0, for_nodes.into_iter().chain(advised(&for_all).into_iter().filter(can_lose)));
    steps.retain(|step| *step != Step::Restore || cluster.repository.is_some());
    // Only a primary can fill an emptied node.
    steps.sort_by_key(|step| status.primary().is_none() && matches!(step, Step::StartEmpty(_) | Step::ReplaceData(..)));
    Ok((said.lines().map(|line| format!("{}: {line}\n", cluster.name())).collect(), steps))
}

/// Shuts down the nodes that a command with an unclear outcome has removed.
async fn forget_removed(cluster: &mut Cluster) -> anyhow::Result<()> {
    let doubtful: Vec<_> =
        cluster.on(NodeRole::Member).filter(|node| node.may_be_removed).map(|node| node.id).collect();
    if !doubtful.is_empty() && cluster.status().await?.primary().is_some() {
        let listed = cluster.shell().run("cluster members -o json --timeout 2s").await?.json();
        for id in doubtful {
            let is_removed =
                listed["members"].as_array().is_some_and(|all| all.iter().all(|member| member["node"] != id));
            cluster.note_removal(id, is_removed).await?;
        }
    }
    Ok(())
}

async fn restart(cluster: &mut Cluster) -> anyhow::Result<()> {
    for id in cluster.in_use() {
        cluster.node(id)?.stop().await?;
        cluster.start_node(id, "", None)?;
        cluster.primary().await?;
    }
    Ok(())
}

async fn start_with(cluster: &mut Cluster, id: u32, flags: &str) -> anyhow::Result<()> {
    cluster.node(id)?.kill().await;
    cluster.start_node(id, flags, None).map(drop)
}

/// Takes an advised step. Returns the error output if its command fails.
async fn take(world: &mut World, at: usize, step: Step) -> anyhow::Result<String> {
    let cluster = &mut world.clusters[at];
    match step {
        Step::StartEmpty(id) => cluster.node(id)?.wipe().await,
        Step::Rejoin(id) => start_with(cluster, id, "--rejoin").await?,
        Step::ReplaceData(id, timeline) => start_with(cluster, id, &format!("--replace-data {timeline}")).await?,
        Step::AsPrinted | Step::AsInLine => {}
        Step::Run(words) => {
            world.ledger.entries().time_may_jump |= words.contains("correct-time");
            let output = cluster.shell().run_printed(&words).await?;
            if let Some((old, new)) = words.strip_prefix("cluster replace ").and_then(|ids| ids.split_once(" --with "))
            {
                cluster.note_replacement(old.parse()?, new.parse()?, output.code == 0).await?;
            }
            return Ok(if output.code == 0 { String::new() } else { output.err });
        }
        Step::Remove(id) => drop(cluster.shell().run(&format!("cluster remove {id}")).await?),
        Step::Restart => restart(cluster).await?,
        Step::NewBuckets => {
            cluster.replace_harmed_buckets().await?;
            restart(cluster).await?;
        }
        Step::Unlink => {
            let partners = world.partners(at);
            for other in world.clusters.iter().filter(|other| other.index != at && !partners.contains(&other.index)) {
                world.clusters[at].shell().run(&format!("link remove {} --yes", other.name())).await?;
            }
        }
        Step::Relink => {
            for other in world.partners(at) {
                let (inviting, joining) = if world.clusters[at].is_harmed { (other, at) } else { (at, other) };
                let linked = world.link(inviting, joining, true).await;
                world.note(format!("  {:?}", linked.map_err(|e| e.to_string())));
            }
        }
        Step::Wait(limit) => drop(cluster.settle(limit).await?),
        Step::AddVoter => {
            let id = cluster
                .on(NodeRole::Member)
                .find(|node| matches!(&*node.part, "learner" | "spare"))
                .map_or(0, |node| node.id);
            cluster.shell().run(&format!("cluster add-voter {id}")).await?;
        }
        Step::Thaw => {
            for store in cluster.repository.iter().chain(&cluster.copy) {
                store.bucket.edit(|objects| objects.values_mut().for_each(|object| object.is_frozen = false));
            }
        }
        Step::AllowDeletes => {
            for store in cluster.repository.iter_mut().chain(&mut cluster.copy) {
                store.behavior.no_delete = false;
                store.bucket.set(store.behavior);
            }
        }
        Step::Promote => drop(world.promote(at).await?),
        Step::Confirm => {
            let Some((primary, _)) = cluster.primary().await? else {
                return world.promote(at).await.map(|_| String::new());
            };
            let words =
                format!("cluster promote --accept-loss --yes --node {}", cluster.node(primary)?.address(CLIENT_PORT));
            cluster.shell().run(&words).await?;
            cluster.primary().await?;
            cluster.confirm_users().await?;
        }
        Step::Restore => drop(world.take_over(at, Takeover::default()).await?),
    }
    Ok(String::new())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_is_taken_with_its_printed_flags() {
        let text = "repair the disk, see `mainstay status`, and run `mainstay repair --node a:1` or `mainstay repair --data DIR`";
        assert_eq!(advised(text), [Step::Run("repair --node a:1".into())]);
        let text = "After `mainstay cluster replace 8 --with 1`, the cluster would survive; see `mainstay runbook zone-critical`";
        assert_eq!(advised(text), [Step::Run("cluster replace 8 --with 1".into())]);
    }
}
