//! Plays a story on real processes.

mod accidents;
mod failures;
mod operator;
mod successors;

use std::fmt::Write;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use mainstay_drill::network::{Network, SiteCut};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::cluster::Cluster;
use crate::ledger::{Change, Ledger};
use crate::node::NodeRole;
use crate::story::{Line, Story};
use crate::{Binaries, judge, load};
pub(crate) use successors::Takeover;

const SETTLE_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum time that a step waits for a primary that it names.
const PRIMARY_TIMEOUT: Duration = Duration::from_secs(6);

/// Everything that a story has created.
pub(crate) struct World {
    pub(crate) clusters: Vec<Cluster>,
    /// The pairs of linked clusters.
    pub(crate) links: Vec<(usize, usize)>,
    pub(crate) was_unlinked: bool,
    /// The keys whose losing value may have been written back.
    pub(crate) taken: Vec<String>,
    pub(crate) ledger: Arc<Ledger>,
    /// Commands that run while the story goes on.
    pub(crate) background: JoinSet<anyhow::Result<()>>,
    /// The story says that its commands succeed.
    expects_success: bool,
    /// The network between clusters. The site of a cluster is its index.
    between: Network,
    cuts: Vec<SiteCut>,
    binaries: Arc<Binaries>,
    dir: PathBuf,
    began: Instant,
    /// What has happened, for people.
    trace: String,
}

pub(crate) struct StoryResult {
    /// For each line, whether it has had an effect. A step has none if its target does not exist, or if no data would be left.
    pub(crate) happened: Vec<bool>,
    /// A [`judge::Violation`], or why the story could not be played.
    pub(crate) result: anyhow::Result<()>,
    /// Each step with its time, and the logs of the nodes.
    pub(crate) trace: String,
}

pub(crate) async fn play(story: &Story, binaries: &Arc<Binaries>) -> anyhow::Result<StoryResult> {
    let dir = tempfile::Builder::new().prefix("mainstay-soak-").tempdir()?;
    let mut world = World {
        clusters: Vec::new(),
        links: Vec::new(),
        was_unlinked: false,
        taken: Vec::new(),
        ledger: Arc::default(),
        background: JoinSet::new(),
        expects_success: false,
        between: Network::new(Duration::ZERO),
        cuts: Vec::new(),
        binaries: Arc::clone(binaries),
        dir: dir.path().to_owned(),
        began: Instant::now(),
        trace: String::new(),
    };
    let mut happened = Vec::new();
    let playing = async {
        for line in &story.0 {
            world.note(line);
            happened.push(world.step(line).await?);
            if happened.last() == Some(&false) {
                world.note("  no effect");
            }
        }
        world.note("the end");
        judge::at_the_end(&mut world).await
    };
    let result = playing.await;
    // A crash explains whatever has followed from it.
    let result = judge::check_logs(&world).and(result);
    let mut trace = std::mem::take(&mut world.trace);
    for cluster in &mut world.clusters {
        let name = cluster.name().to_owned();
        for node in &mut cluster.nodes {
            node.kill().await;
            write!(trace, "\n== {name}.{}\n{}", node.id, node.log())?;
        }
    }
    Ok(StoryResult { happened, result, trace })
}

impl World {
    pub(crate) fn note(&mut self, what: impl std::fmt::Display) {
        let seconds = self.began.elapsed().as_secs_f64();
        let time = jiff::Timestamp::now();
        let _ = writeln!(self.trace, "{time:.1} {seconds:5.1}  {what}");
    }

    fn index(&self, name: &str) -> anyhow::Result<usize> {
        self.clusters
            .iter()
            .position(|cluster| cluster.name() == name)
            .with_context(|| format!("there is no cluster {name:?}"))
    }

    /// Returns whether the step has had an effect.
    async fn step(&mut self, line: &Line) -> anyhow::Result<bool> {
        match (line.verb(), line.word(1)) {
            ("cluster", name) => {
                let index = self.clusters.len();
                let dir = self.dir.join(name);
                self.clusters.push(Cluster::new(line, index, dir, &self.binaries, &self.ledger));
                self.clusters[index].start().await?;
            }
            ("wait", _) => sleep(line.duration(1)?).await,
            ("expect", "nothing-lost") => self.ledger.entries().is_strict = true,
            ("expect", "success") => self.expects_success = true,
            _ => return self.step_in(self.index(line.cluster())?, line).await,
        }
        Ok(true)
    }

    async fn step_in(&mut self, at: usize, line: &Line) -> anyhow::Result<bool> {
        let cluster = &mut self.clusters[at];
        match line.verb() {
            "write" => cluster.load.burst(line.word(2).parse()?).await,
            "load" | "rest" => drop(cluster.load.set_steady(line.verb() == "load").await),
            "settle" => drop(cluster.settle(SETTLE_TIMEOUT).await?),
            "heal" => self.heal(at).await?,
            "cut" | "slow" if line.part() == "links" => return self.hamper_links(at, line),
            "kill" | "stop" | "pause" | "cut" | "slow" | "narrow" | "fill" | "start" | "restart" | "snapshot"
            | "upgrade" | "hide" => {
                return cluster.fail(line).await;
            }
            "wipe" | "damage" | "set-back" => return self.spoil(at, line).await,
            "bucket" => return cluster.misbehave(line).await,
            "bulk" => return cluster.write_bulk().await,
            "scrub" => return cluster.scrub().await,
            "mark" => return cluster.mark(line.word(2)).await,
            "clone" => return cluster.start_clone().await,
            "take-over" => {
                let [is_beside, is_back, is_from_copy] = ["beside", "back", "from-copy"].map(|word| line.has(word));
                return self.take_over(at, Takeover { is_beside, is_back, is_from_copy }).await;
            }
            "return" => return cluster.start_rivals(),
            "link" => return self.link(at, self.index(line.word(2))?, line.has("direct")).await,
            "unlink" => return self.unlink(at).await,
            "run" => return self.run(at, line).await,
            "promote" => return self.promote(at).await,
            "join" | "replace" => return cluster.change_members(line).await,
            "change-key" => return cluster.change_key().await,
            "import" => self.import(at)?,
            "undo" => return cluster.undo().await,
            "try" => {
                return match line.word(2) {
                    "failover" => judge::try_failover(cluster).await,
                    "survival" => judge::try_survival(cluster, line.part()).await,
                    "restore" => judge::try_restore(cluster).await,
                    "marks" => judge::try_marks(cluster).await,
                    "new-cluster" => judge::try_new_cluster(cluster).await,
                    _ => bail!("unknown step: {line}"),
                };
            }
            _ => bail!("unknown step: {line}"),
        }
        Ok(true)
    }

    /// Writes down which writes the other clusters have, before this one may lose them.
    async fn observe_others(&self, at: usize) -> anyhow::Result<()> {
        for other in self.clusters.iter().filter(|other| other.index != at) {
            let began = Instant::now();
            let Ok((data, _)) = load::scan(&other.client(NodeRole::Member)?).await else { continue };
            for attempt in &mut self.ledger.entries().attempts {
                if matches!(&attempt.change, Change::Put(value) if data.get(&attempt.keys[0]) == Some(value)) {
                    attempt.seen.push((other.index, began));
                }
            }
        }
        Ok(())
    }
}

impl Cluster {
    /// The ID and the epoch of the primary, if there is one soon.
    pub(crate) async fn primary(&mut self) -> anyhow::Result<Option<(u32, u64)>> {
        let mut primary = None;
        crate::until(PRIMARY_TIMEOUT, async || {
            primary = self.status().await?.primary();
            Ok(primary.is_some())
        })
        .await?;
        Ok(primary)
    }

    /// Returns the nodes that the part of a target names. Running ones come first.
    pub(crate) async fn select(&mut self, part: &str) -> anyhow::Result<Vec<u32>> {
        let needs_primary = matches!(part, "primary" | "replica" | "replicas" | "majority");
        let primary = if needs_primary { self.primary().await?.map(|(id, _)| id) } else { None };
        let mut ids = |side, which: &dyn Fn(&crate::node::SoakNode) -> bool| {
            let mut found: Vec<_> =
                self.on(side).filter(|node| which(node)).map(|node| (!node.is_running(), node.id)).collect();
            found.sort_unstable();
            found.into_iter().map(|(_, id)| id).collect::<Vec<_>>()
        };
        let replicas = ids(NodeRole::Member, &|node| node.part == "voter" && Some(node.id) != primary);
        let half = replicas.len().div_ceil(2);
        Ok(match part {
            "primary" => primary.into_iter().collect(),
            "replica" => replicas.into_iter().take(1).collect(),
            "replicas" => replicas,
            "majority" => primary.into_iter().chain(replicas.into_iter().take(half)).collect(),
            "extra" => ids(NodeRole::Member, &|node| node.part != "voter").into_iter().take(1).collect(),
            "all" => ids(NodeRole::Member, &|_| true),
            "standby" => ids(NodeRole::Standby, &|_| true),
            number => {
                let id: u32 = number.parse().with_context(|| format!("unknown target {number:?}"))?;
                ids(NodeRole::Member, &|node| node.id == id)
            }
        })
    }
}
