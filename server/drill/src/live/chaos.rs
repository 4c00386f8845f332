//! Random faults on the user's own cluster, under load.
//!
//! A fault begins only when all members are up, the primary says that the cluster survives it, and all writes before the
//! last fault have been found again. A fault that has begun is always ended, also after an error or a signal.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, bail};
use futures::future::join_all;
use mainstay_client::{Client, StatusResponse};
use mainstay_engine::rng::{Rng, SeededRng};
use mainstay_proto::v1::Member;
use mainstay_status as status;
use mainstay_status::format::plural::counted;
use mainstay_status::format::time;
use serde::Serialize;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::command::{self, CommandTemplate};
use super::health::{self, HealthyCluster, POLL_INTERVAL};
use super::judge;
use super::rounds::{LoadResult, RoundRunner};
use super::tally::Measurements;
use crate::Judgment;
use crate::{ProgressCallback, Verdict};

/// A node that takes this long to answer has been hit by the fault.
const SILENCE: Duration = Duration::from_secs(1);
/// The report lists this many of the last faults.
const LISTED_MAX: usize = 1000;

/// Which faults are injected, and for how long.
pub struct ChaosOptions {
    /// Time in which new faults begin. If it is `None`, each kind of fault is injected `repeat` times.
    pub time: Option<Duration>,
    pub repeat: u32,
    pub faults: Vec<CommandTemplate>,
    pub heal: Option<CommandTemplate>,
    /// Number of node failures that the cluster must survive.
    pub max_down: u32,
    /// Time before each fault, and between a fault and the command that heals it.
    pub pause: Duration,
    /// Maximum time for a command, and for all nodes to be back after it.
    pub recovery_timeout: Duration,
    pub rto_seconds: f64,
    pub seed: u64,
}

impl ChaosOptions {
    /// Checks that the faults fit the cluster.
    pub fn check(&self, primary: &StatusResponse) -> anyhow::Result<()> {
        let voters = count(primary, &["voter", "witness"]);
        let max_down = self.max_down;
        if 2 * usize::try_from(max_down)? >= voters {
            bail!("a cluster of {} does not survive the failure of {max_down} of them", counted(voters, "voter"));
        }
        if self.faults.is_empty() && !can_switch_over(primary) {
            bail!("a switchover needs two voters with data, and there are no --faults");
        }
        for template in self.faults.iter().chain(&self.heal) {
            for member in &primary.members {
                template.fill(member, &primary.members)?;
            }
        }
        Ok(())
    }
}

/// A fault that was injected.
#[derive(Debug, Serialize)]
struct FaultReport {
    at: String,
    /// "switchover", or the user's command.
    fault: String,
    nodes: Vec<u64>,
    hit_primary: bool,
    /// Whether a node was down or in trouble, or there was an election.
    had_effect: bool,
    /// Longest time without an acknowledged write.
    longest_gap_s: f64,
    /// Time until all nodes had all data again.
    reprotected_s: Option<f64>,
    lost: u64,
}

/// The sums for one kind of fault.
#[derive(Debug, Default, Serialize)]
pub struct FaultSummary {
    pub fault: String,
    pub times: u64,
    pub on_primary: u64,
    pub had_effect: u64,
    pub longest_gap_s: f64,
    pub longest_reprotected_s: f64,
    pub lost: u64,
}

#[derive(Serialize)]
pub struct ChaosReport {
    pub verdict: Verdict,
    pub reasons: Vec<String>,
    scenario: &'static str,
    pub(crate) cluster: String,
    pub(crate) mode: String,
    seed: u64,
    pub summary: Vec<FaultSummary>,
    faults: VecDeque<FaultReport>,
    #[serde(flatten)]
    pub measured: Measurements,
}

fn count(primary: &StatusResponse, parts: &[&str]) -> usize {
    primary.members.iter().filter(|m| parts.contains(&m.part.as_str())).count()
}

pub fn can_switch_over(primary: &StatusResponse) -> bool {
    count(primary, &["voter"]) > 1
}

/// Waits until the cluster is healthy and survives the failure of `max_down` nodes. Returns the status of the primary.
pub async fn wait_until_ready(client: &Client, max_down: u32, timeout: Duration) -> anyhow::Result<StatusResponse> {
    let mut answers = client.status_all().await;
    if answers.iter().all(|(_, answer)| answer.is_err())
        && let Some((_, Err(e))) = answers.pop()
    {
        return Err(e).context("cannot get the status of the cluster");
    }
    let not_ready = |why| anyhow::anyhow!("the cluster is not ready for faults: {why}");
    Ok(health::wait(client, max_down, timeout).await.map_err(not_ready)?.primary)
}

/// Why no further fault may follow.
enum HaltReason {
    /// The cluster has failed the drill.
    Failed(String),
    /// The drill cannot do its work.
    Unchecked(String),
}

/// A kind of fault, and what it has done so far.
struct FaultKind<'a> {
    /// `None` for the switchover.
    command: Option<&'a CommandTemplate>,
    summary: FaultSummary,
}

pub struct ChaosRun<'a> {
    options: &'a ChaosOptions,
    client: &'a Client,
    progress: ProgressCallback<'a>,
    stop: &'a CancellationToken,
    /// Directory for the output of commands.
    dir: PathBuf,
    random: SeededRng,
    kinds: Vec<FaultKind<'a>>,
    faults: VecDeque<FaultReport>,
    halts: Vec<HaltReason>,
}

impl<'a> ChaosRun<'a> {
    pub fn new(
        options: &'a ChaosOptions,
        client: &'a Client,
        progress: ProgressCallback<'a>,
        stop: &'a CancellationToken,
        dir: PathBuf,
        primary: &StatusResponse,
    ) -> Self {
        let switchover = can_switch_over(primary).then_some(None);
        let kind = |command: Option<&'a CommandTemplate>| {
            let fault = command.map_or_else(|| "switchover".to_owned(), CommandTemplate::to_string);
            FaultKind { command, summary: FaultSummary { fault, ..FaultSummary::default() } }
        };
        let kinds = switchover.into_iter().chain(options.faults.iter().map(Some)).map(kind).collect();
        let random = SeededRng::new(options.seed);
        Self { options, client, progress, stop, dir, random, kinds, faults: VecDeque::new(), halts: Vec::new() }
    }

    /// Removes a random element.
    fn draw<T>(&self, from: &mut Vec<T>) -> Option<T> {
        let at = usize::try_from(self.random.below(from.len() as u64)).ok()?;
        (at < from.len()).then(|| from.swap_remove(at))
    }

    async fn pause(&self) {
        let _ = tokio::time::timeout(self.options.pause, self.stop.cancelled()).await;
    }

    /// Injects each kind of fault once in random order, and then again.
    pub async fn inject_all(&mut self, rounds: &mut RoundRunner<'_>) {
        let begun = Instant::now();
        for pass in 0.. {
            if self.options.time.is_none() && pass == self.options.repeat {
                return;
            }
            let mut left: Vec<usize> = (0..self.kinds.len()).collect();
            while let Some(kind) = self.draw(&mut left) {
                let Some(mut fault) = rounds.during(self.inject_next(kind, begun)).await else { return };
                rounds.check().await;
                fault.longest_gap_s = rounds.take_longest_gap_s();
                fault.lost = rounds.lost().saturating_sub(self.kinds.iter().map(|kind| kind.summary.lost).sum());
                self.record(kind, fault);
                if !self.halts.is_empty() {
                    return;
                }
            }
        }
    }

    /// Injects a fault when the cluster is ready for it, and waits for the recovery. Returns `None` if the run has ended.
    async fn inject_next(&mut self, kind: usize, begun: Instant) -> Option<FaultReport> {
        let ChaosOptions { max_down, recovery_timeout, .. } = *self.options;
        self.pause().await;
        let ready = self.stop.run_until_cancelled(health::wait(self.client, max_down, recovery_timeout)).await?;
        let before = ready
            .map_err(|why| self.halts.push(HaltReason::Failed(format!("the cluster did not stay healthy: {why}"))))
            .ok()?;
        if self.stop.is_cancelled() || self.options.time.is_some_and(|time| begun.elapsed() >= time) {
            return None;
        }
        let kind = self.kinds.get(kind)?;
        let command = kind.command;
        let name = kind.summary.fault.clone();
        let times = kind.summary.times;
        let primary = before.primary.node_id;
        let members = &before.primary.members;
        let victims = if command.is_some() { self.victims(&before, times.is_multiple_of(2)) } else { Vec::new() };
        let nodes = if command.is_some() { victims.iter().map(|m| m.node_id).collect() } else { vec![primary] };
        let at = time::utc_seconds(time::now_us());
        (self.progress)(format!("{at}  {name} on node {nodes:?}; the primary is node {primary}"));

        let injected = Instant::now();
        let mut had_effect = false;
        let acting = async {
            match command {
                Some(command) => self.break_and_heal(command, &victims, members).await,
                None => self.switch_over().await,
            }
        };
        let acted = tokio::select! {
            acted = acting => acted,
            never = self.watch(&mut had_effect) => match never {},
        };
        self.halts.extend(acted.err().map(|e| HaltReason::Unchecked(format!("stopped early: {e:#}"))));
        let mut reprotected_s = None;
        had_effect |= self.shows_effect().await;
        match health::wait(self.client, max_down, recovery_timeout).await {
            Ok(after) => {
                had_effect |= !after.is_same(&before);
                reprotected_s = Some(injected.elapsed().as_secs_f64());
            }
            Err(why) => {
                self.halts.push(HaltReason::Failed(format!("the cluster did not recover from `{name}`: {why}")))
            }
        }
        let hit_primary = nodes.contains(&primary);
        Some(FaultReport {
            at,
            fault: name,
            nodes,
            hit_primary,
            had_effect,
            longest_gap_s: 0.0,
            reprotected_s,
            lost: 0,
        })
    }

    /// Chooses up to `--max-down` members.
    fn victims(&self, cluster: &HealthyCluster, with_primary: bool) -> Vec<Member> {
        let (mut victims, mut others): (Vec<_>, Vec<_>) =
            cluster.primary.members.iter().cloned().partition(|m| m.node_id == cluster.primary.node_id);
        let count = 1 + self.random.below(self.options.max_down.into());
        if !with_primary {
            victims.clear();
        }
        while (victims.len() as u64) < count
            && let Some(other) = self.draw(&mut others)
        {
            victims.push(other);
        }
        victims
    }

    async fn switch_over(&self) -> anyhow::Result<()> {
        match self.client.switch_over(0).await {
            Err(e) if matches!(e.code(), "PERMISSION_DENIED" | "UNAUTHENTICATED") => bail!("cannot switch over: {e}"),
            // The fault then counts as one without effect, unless the primary has changed nevertheless.
            Err(e) => (self.progress)(format!("the switchover failed: {e}")),
            Ok(_) => {}
        }
        Ok(())
    }

    async fn break_and_heal(
        &self,
        command: &CommandTemplate,
        victims: &[Member],
        all: &[Member],
    ) -> anyhow::Result<()> {
        let fill =
            |template: &CommandTemplate| victims.iter().map(|m| template.fill(m, all)).collect::<Result<Vec<_>, _>>();
        // Break nothing unless the commands that heal it are valid, too.
        let breaking = fill(command)?;
        let healing = self.options.heal.as_ref().map(fill).transpose()?.unwrap_or_default();
        let broken = self.run_commands(&breaking).await;
        if broken.is_ok() {
            // This also gives a command that returns early, such as `reboot`, the time to take effect.
            self.pause().await;
        }
        let healed = self.run_commands(&healing).await;
        match (broken, healed) {
            (Err(first), Err(second)) => bail!("{first:#}; {second:#}"),
            (broken, healed) => broken.and(healed),
        }
    }

    /// Runs commands at the same time, and waits for all of them.
    async fn run_commands(&self, commands: &[String]) -> anyhow::Result<()> {
        let running = commands.iter().enumerate().map(|(n, text)| async move {
            command::run_in_shell(text, &self.dir.join(format!("command-{n}.log")), self.options.recovery_timeout).await
        });
        join_all(running).await.into_iter().collect()
    }

    /// Whether a node is down or in trouble now.
    async fn shows_effect(&self) -> bool {
        let answers = tokio::time::timeout(SILENCE, status::ask(self.client)).await;
        !answers.is_ok_and(|answers| health::examine(&answers, 0, 0).is_ok())
    }

    /// Sets the flag when the fault shows an effect.
    async fn watch(&self, had_effect: &mut bool) -> std::convert::Infallible {
        while !self.shows_effect().await {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        *had_effect = true;
        std::future::pending().await
    }

    fn record(&mut self, kind: usize, fault: FaultReport) {
        let FaultReport { had_effect, longest_gap_s, reprotected_s, lost, .. } = fault;
        let effect = if had_effect { "" } else { "no effect was seen; " };
        let back = reprotected_s.map_or_else(|| "not recovered".to_owned(), |s| format!("re-protected after {s:.2} s"));
        (self.progress)(format!("  {effect}writes paused for {longest_gap_s:.2} s, {back}, {lost} lost"));
        if let Some(FaultKind { summary: sum, .. }) = self.kinds.get_mut(kind) {
            sum.times += 1;
            sum.on_primary += u64::from(fault.hit_primary);
            sum.had_effect += u64::from(had_effect);
            sum.longest_gap_s = sum.longest_gap_s.max(longest_gap_s);
            sum.longest_reprotected_s = sum.longest_reprotected_s.max(reprotected_s.unwrap_or(0.0));
            sum.lost += lost;
        }
        if self.faults.len() == LISTED_MAX {
            self.faults.pop_front();
        }
        self.faults.push_back(fault);
    }

    pub fn report(self, ended: LoadResult, primary: &StatusResponse) -> ChaosReport {
        let LoadResult { measured, mut failed, mut unchecked } = ended;
        for halt in self.halts {
            match halt {
                HaltReason::Failed(why) => failed.push(why),
                HaltReason::Unchecked(why) => unchecked.push(why),
            }
        }
        let gap_s = measured.longest_gap_s;
        let objective_s = self.options.rto_seconds;
        if gap_s > objective_s {
            failed.push(format!("no write was acknowledged for {gap_s:.2} s, objective {objective_s} s"));
        }
        let summary: Vec<FaultSummary> = self.kinds.into_iter().map(|kind| kind.summary).collect();
        for kind in summary.iter().filter(|k| k.had_effect == 0) {
            let why = if kind.times == 0 { "was never injected" } else { "never had a visible effect" };
            unchecked.push(format!("`{}` {why}", kind.fault));
        }
        let Judgment { verdict, reasons } = judge(failed, unchecked);
        ChaosReport {
            verdict,
            reasons,
            scenario: "chaos",
            cluster: primary.cluster_id.clone(),
            mode: primary.mode.clone(),
            seed: self.options.seed,
            summary,
            faults: self.faults,
            measured,
        }
    }
}
