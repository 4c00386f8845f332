//! A minute after the last event, a cluster is healthy or names a next step. The judge takes that step, and it must help.

use std::time::Duration;

use anyhow::ensure;
use tokio::time::{Instant, sleep};

use super::broken;
use crate::cluster::{Cluster, last_error};
use crate::node::{CLIENT_PORT, Side};
use crate::play::World;

/// Time in which a cluster must become healthy, after the last event and after each step.
const PATIENCE: Duration = Duration::from_secs(65);
/// Advice that stands for this long is taken, without waiting for the rest of that time.
const ADVICE_STANDS: Duration = Duration::from_secs(15);
const STEPS_MAX: usize = 10;
/// A base backup waits this long for a prune that has died with its node.
const DEAD_PRUNE: Duration = Duration::from_secs(190);
const POLL_PAUSE: Duration = Duration::from_millis(700);

/// What an operator can be told to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    StartEmpty(u32),
    Rejoin(u32),
    ReplaceData(u32),
    Remove(u32),
    Run(&'static str),
    Restart,
    Wait(Duration),
    AddVoter,
    Thaw,
    Relink,
    Unlink,
    NewBuckets,
    Promote,
    Confirm,
    Restore,
}

/// Words in `status`, with the step that they ask for. Those that give up writes come late.
const ADVICE: &[(&str, Step)] = &[
    ("mainstay user confirm", Step::Run("user confirm --yes")),
    ("correct-time", Step::Run("cluster correct-time --yes")),
    ("thaw it", Step::Thaw),
    ("mainstay repair", Step::Run("repair")),
    ("--accept-gap", Step::Run("backup create --accept-gap")),
    ("mainstay backup create", Step::Run("backup create")),
    ("runbook repository-damaged", Step::Run("backup create")),
    ("give all nodes the newest key", Step::Restart),
    ("with the new key file", Step::Restart),
    ("with the right key", Step::Restart),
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

/// Brings all clusters back to health.
pub(super) async fn recover(world: &mut World) -> anyhow::Result<()> {
    let (mut taken, mut since) = (Vec::<(usize, Step)>::new(), Instant::now());
    // For each cluster, the errors of the commands that were advised. They may name the next step.
    let mut errors = vec![String::new(); world.clusters.len()];
    loop {
        let (mut complaints, mut steps) = (String::new(), Vec::new());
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
            break;
        }
        // Only a cluster that has lost something may need that, and the problem of a link may be that of the other cluster.
        steps.retain(|(_, step)| *step != Step::Relink || world.clusters.iter().any(|cluster| cluster.is_harmed));
        // The operator knows whether a link was removed on one side.
        steps.retain(|(_, step)| *step != Step::Unlink || world.was_unlinked);
        steps.sort_by_key(|(_, step)| (*step == Step::Relink, *step == Step::Unlink));
        match steps.first().filter(|_| since.elapsed() > ADVICE_STANDS && taken.len() < STEPS_MAX) {
            Some(&(at, step)) => {
                world.note(format!("{complaints}  so: {step:?} in {}", world.clusters[at].name()));
                if step == Step::Restore {
                    errors[at].clear();
                }
                errors[at] += &take(world, at, step).await?;
                taken.push((at, step));
                since = Instant::now();
            }
            None => {
                ensure!(since.elapsed() < PATIENCE, broken("stuck", format!("{complaints}after the steps {taken:?}")))
            }
        }
        sleep(POLL_PAUSE).await;
    }
    for cluster in &mut world.clusters {
        let works = cluster.works(Side::Member, ADVICE_STANDS).await?;
        ensure!(works, broken("status", format!("`status` is fine, but {} takes no write", cluster.name())));
    }
    Ok(())
}

/// Returns what is wrong with a cluster, and the steps that it advises. Starts nodes that have exited, as a supervisor does.
async fn examine(cluster: &mut Cluster, errors: &str) -> anyhow::Result<(String, Vec<Step>)> {
    forget_removed(cluster).await?;
    let status = cluster.status().await?;
    let mut said = status.complaints();
    said += if said.is_empty() { "" } else { errors };
    let can_lose = |step: &Step| cluster.is_harmed || !matches!(step, Step::Promote | Step::Confirm | Step::Restore);
    let mut steps: Vec<_> =
        ADVICE.iter().filter(|(words, _)| said.contains(words)).map(|(_, step)| *step).filter(can_lose).collect();
    // An emptied node may have joined again between its removal and its end.
    let rejoined = cluster.on(Side::Gone).filter(|node| node.is_spoiled && said.contains(&node.address(CLIENT_PORT)));
    steps.extend(rejoined.map(|node| Step::Remove(node.id)));
    for id in cluster.in_use() {
        let node = cluster.node(id)?;
        let own = match (node.is_running(), node.side) {
            (false, _) => last_error(node),
            (true, Side::Standby) => cluster.shell_of(Side::Standby).status().await?.complaints(),
            (true, _) => String::new(),
        };
        let trouble = said.lines().filter(|line| line.starts_with(&format!("node {id}:"))).collect::<String>() + &own;
        let advice = [
            ("--replace-data", Step::ReplaceData(id)),
            ("empty data directory", Step::StartEmpty(id)),
            ("empty directory", Step::StartEmpty(id)),
            ("runbook standby-behind", Step::StartEmpty(id)),
            ("--rejoin", Step::Rejoin(id)),
        ];
        steps.splice(..0, advice.into_iter().filter(|(words, _)| trouble.contains(words)).map(|(_, step)| step));
        said += &own;
        cluster.start_node(id, "", None)?;
    }
    // Only a primary can fill an emptied node.
    steps.sort_by_key(|step| status.primary().is_none() && matches!(step, Step::StartEmpty(_) | Step::ReplaceData(_)));
    Ok((said.lines().map(|line| format!("{}: {line}\n", cluster.name())).collect(), steps))
}

/// Shuts down the nodes that a command with an unclear outcome has removed.
async fn forget_removed(cluster: &mut Cluster) -> anyhow::Result<()> {
    let doubtful: Vec<_> = cluster.on(Side::Member).filter(|node| node.may_be_removed).map(|node| node.id).collect();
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

/// Returns the error of a command that has failed.
async fn take(world: &mut World, at: usize, step: Step) -> anyhow::Result<String> {
    let cluster = &mut world.clusters[at];
    match step {
        Step::StartEmpty(id) => cluster.node(id)?.wipe().await,
        Step::Rejoin(id) | Step::ReplaceData(id) => {
            let timeline = cluster.timelines.last().cloned().unwrap_or_default();
            cluster.node(id)?.kill().await;
            let flags =
                if step == Step::Rejoin(id) { "--rejoin".to_owned() } else { format!("--replace-data {timeline}") };
            cluster.start_node(id, &flags, None)?;
        }
        Step::Run(words) => {
            world.ledger.entries().time_may_jump |= words.contains("correct-time");
            let ran = cluster.shell().run(words).await?;
            return Ok(if ran.code == 0 { String::new() } else { ran.err });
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
                .on(Side::Member)
                .find(|node| matches!(&*node.part, "learner" | "spare"))
                .map_or(0, |node| node.id);
            cluster.shell().run(&format!("cluster add-voter {id}")).await?;
        }
        Step::Thaw => {
            for store in cluster.repository.iter().chain(&cluster.copy) {
                store.bucket.edit(|objects| objects.values_mut().for_each(|object| object.is_frozen = false));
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
        Step::Restore => drop(world.take_over(at, false).await?),
    }
    Ok(String::new())
}
