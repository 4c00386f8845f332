//! A restore to an earlier moment gives exactly the keys that the cluster had then, or says why not.

use std::time::Duration;

use anyhow::{bail, ensure};
use mainstay_client::{Ack, Write};
use tokio::time::Instant;

use super::trials::{export_flags, exported};
use super::{broken, data};
use crate::cluster::{Cluster, Store};
use crate::ledger::{Change, Outcome};
use crate::load::{self, Data};
use crate::node::NodeRole;
use crate::shell::CommandOutput;
use crate::until;

const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// A moment that the repository has promised to keep.
#[derive(Clone, Debug)]
pub(crate) struct RestorableMoment {
    /// The flag of `restore` that names it.
    target: String,
    /// `None` for a restore point, whose name is enough.
    timeline: Option<String>,
    /// It has the writes that were committed before this.
    pub(crate) after: Instant,
    /// The keys, as the cluster has read them at the LSN of that moment.
    data: Data,
}

impl RestorableMoment {
    /// Compares the keys of a restore with those of this moment.
    fn check(&self, restored: &Data) -> anyhow::Result<()> {
        data::difference(restored, &self.data).map_or(Ok(()), |what| {
            Err(broken(
                "restore",
                format!("a restore with {} and the cluster at that moment differ in {what}", self.target),
            ))
        })
    }
}

impl Cluster {
    /// Notes the present moment as a `time`, an `lsn` or a restore `point`. Returns false if the repository does not get it.
    pub(crate) async fn mark(&mut self, kind: &str) -> anyhow::Result<bool> {
        let client = self.client(NodeRole::Member)?;
        let key = self.load.new_key("mark");
        let after = Instant::now();
        // With this key, a restore that ends one record early has other keys.
        let number = self.ledger.send(self.index, vec![key.clone()], Change::Put("1".to_owned()));
        let Ok(written) = client.write(Write::new().put(&*key, "1").ack(Ack::Archived)).await else { return Ok(false) };
        self.ledger.answer(number, Outcome::acked(&written.level, written.epoch));
        let (target, lsn) = match kind {
            "lsn" => (format!("--to-lsn {}", written.lsn), written.lsn),
            "time" => {
                let time = jiff::Timestamp::from_microsecond(written.commit_ts_us.try_into()?)?;
                (format!("--to-time {time}"), written.lsn)
            }
            "point" => {
                let name = key.replace('/', "-");
                let output = self.shell().run(&format!("backup restore-point {name} -o json --timeout 4s")).await?;
                let Some(lsn) = output.json()["lsn"].as_u64().filter(|_| output.code == 0) else { return Ok(false) };
                (format!("--to-restore-point {name}"), lsn)
            }
            _ => bail!("a mark is a time, an lsn or a point, not {kind:?}"),
        };
        let Ok((data, _)) = load::scan_at(&client, lsn).await else { return Ok(false) };
        let status = self.status().await?;
        let Some(timeline) = status.primary().and(status.json["timeline"].as_str()) else { return Ok(false) };
        self.marks.push(RestorableMoment {
            target,
            timeline: (kind != "point").then(|| timeline.to_owned()),
            after,
            data,
        });
        Ok(true)
    }

    /// Restores a mark. Returns `None` if that fails, and the story has given it a reason to.
    pub(crate) async fn restore_mark(
        &self,
        store: &Store,
        mark: &RestorableMoment,
        flags: &str,
    ) -> anyhow::Result<Option<CommandOutput>> {
        let is_whole = store.harmed_at.is_none() && store.has_all_since.is_some_and(|since| since <= mark.after);
        let words = format!("restore {} --repository {} --no-wait {flags}", mark.target, store.url());
        let on_timeline = mark.timeline.as_ref().map(|timeline| format!("{words} --timeline {timeline}"));
        // Otherwise the repository cannot know which timeline the cluster had at that time.
        let can_choose = is_whole && !self.ledger.entries().had_wrong_clock;
        let mut output = self.shell().run(on_timeline.as_ref().filter(|_| !can_choose).unwrap_or(&words)).await?;
        if let Some(words) =
            on_timeline.filter(|_| can_choose && !output.has_succeeded() && output.err.contains("--timeline"))
        {
            output = self.shell().run(&words).await?;
        }
        let is_kept = is_whole && !store.fails && (mark.timeline.is_none() || !self.may_be_pruned);
        let what = format!("a restore with {} fails: {}", mark.target, output.err);
        ensure!(output.has_succeeded() || !is_kept, broken("restore", what));
        Ok(Some(output).filter(CommandOutput::has_succeeded))
    }

    /// Checks that the nodes with the role `side`, restored to `mark` and not written to since, serve its keys.
    pub(crate) async fn check_restored(&self, side: NodeRole, mark: &RestorableMoment) -> anyhow::Result<()> {
        let mut read = Err(String::new());
        until(READ_TIMEOUT, async || {
            read = load::scan(&self.client(side)?).await.map_err(|e| e.to_string());
            Ok(read.is_ok())
        })
        .await?;
        let (data, _) = read.map_err(|e| broken("restore", format!("the restored node serves no reads: {e}")))?;
        mark.check(&data)
    }
}

/// Restores each mark from each repository. Returns whether any could be restored.
pub(crate) async fn try_marks(cluster: &Cluster) -> anyhow::Result<bool> {
    let mut is_tried = false;
    for store in cluster.repository.iter().chain(&cluster.copy).filter(|store| !store.fails) {
        for mark in &cluster.marks {
            if let Some(output) = cluster.restore_mark(store, mark, &export_flags(cluster)).await? {
                mark.check(&exported(&output.out))?;
                is_tried = true;
            }
        }
    }
    Ok(is_tried)
}

/// Restores the last mark as a new cluster, starts that with the printed command, and reads it.
pub(crate) async fn try_new_cluster(cluster: &mut Cluster) -> anyhow::Result<bool> {
    let is_reachable = cluster.repository.as_ref().is_some_and(|store| !store.fails);
    let Some(mark) = cluster.marks.last().cloned().filter(|_| is_reachable) else { return Ok(false) };
    let Ok(restored) = cluster.add_restored(false, Some(&mark), "--new-cluster").await? else { return Ok(false) };
    let node = cluster.node(restored.id)?;
    node.side = NodeRole::Trial;
    node.start("", None)?;
    cluster.check_restored(NodeRole::Trial, &mark).await?;
    let node = cluster.node(restored.id)?;
    node.kill().await;
    node.side = NodeRole::Gone;
    Ok(true)
}
