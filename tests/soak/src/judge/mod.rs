//! The judge knows the promises of the manual, and nothing of the implementation. `tests/soak/README.md` lists them.

mod conflicts;
mod data;
pub(crate) mod effects;
mod history;
mod past;
mod recovery;
mod survival;
mod trials;

use std::time::Duration;

use tokio::time::Instant;

use crate::load::{self, Data};
use crate::node::NodeRole;
use crate::play::World;
use crate::until;
pub(crate) use past::{RestorableMoment, try_marks, try_new_cluster};
pub(crate) use survival::try_survival;
pub(crate) use trials::{try_archive, try_failover, try_restore};

/// Maximum time until linked clusters and watches have caught up with a healthy cluster.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, thiserror::Error)]
#[error("{kind}: {what}")]
pub(crate) struct Violation {
    pub(crate) kind: &'static str,
    pub(crate) what: String,
}

pub(crate) fn broken(kind: &'static str, what: String) -> anyhow::Error {
    Violation { kind, what }.into()
}

/// Ends all failures, and checks every promise.
pub(crate) async fn at_the_end(world: &mut World) -> anyhow::Result<()> {
    for at in 0..world.clusters.len() {
        world.heal(at).await?;
    }
    world.finish_background().await?;
    for cluster in &mut world.clusters {
        cluster.load.set_steady(false).await;
        trials::try_rivals(cluster).await?;
    }
    recovery::recover(world).await?;
    let asked = Instant::now();
    let all = read_all(world).await?;
    for (at, data) in all.iter().enumerate() {
        let group: Vec<_> = world.partners(at).into_iter().chain([at]).collect();
        data::check(&world.ledger.entries(), at, &group, data, asked)?;
    }
    conflicts::check(world, &all).await?;
    for (cluster, data) in world.clusters.iter_mut().zip(&all) {
        check_watcher(cluster, data).await?;
        trials::try_timelines(cluster, data).await?;
        try_archive(cluster).await?;
        try_restore(cluster).await?;
        try_marks(cluster).await?;
        // A cluster that has lost writes may have lost its user.
        if !cluster.is_harmed {
            trials::try_ports(cluster).await?;
        }
    }
    for at in 0..world.clusters.len() {
        let group: Vec<_> = world.partners(at).into_iter().chain([at]).collect();
        let cluster = &mut world.clusters[at];
        if cluster.on(NodeRole::Member).count() > 2 && try_survival(cluster, "").await? {
            let asked = Instant::now();
            if let Ok((data, _)) = load::scan(&cluster.client(NodeRole::Member)?).await {
                data::check(&world.ledger.entries(), at, &group, &data, asked)?;
            }
        }
    }
    Ok(())
}

pub(crate) fn check_logs(world: &World) -> anyhow::Result<()> {
    for (cluster, node) in
        world.clusters.iter().flat_map(|cluster| cluster.nodes.iter().map(move |node| (cluster, node)))
    {
        let log = node.log();
        if let Some(panic) = log.find("panicked").and_then(|at| log.get(at..)) {
            let lines: Vec<_> = panic.lines().take(2).collect();
            return Err(broken("crash", format!("{}.{} {}", cluster.name(), node.id, lines.join(" "))));
        }
    }
    Ok(())
}

/// Reads each cluster, when the linked ones have the same keys.
async fn read_all(world: &World) -> anyhow::Result<Vec<Data>> {
    let mut all = Vec::new();
    let mut problem = None;
    until(CATCH_UP_TIMEOUT, async || {
        all.clear();
        for cluster in &world.clusters {
            match load::scan(&cluster.client(NodeRole::Member)?).await {
                Ok((data, _)) => all.push(data),
                Err(e) => problem = Some(broken("status", format!("`status` is fine, but a scan fails: {e}"))),
            }
        }
        if all.len() == world.clusters.len() {
            let difference = world.links.iter().find_map(|(a, b)| data::difference(&all[*a], &all[*b]));
            problem = difference.map(|what| broken("links", format!("linked clusters differ in {what}")));
        }
        Ok(problem.is_none())
    })
    .await?;
    problem.map_or(Ok(all), Err)
}

/// A watch that has not ended has rebuilt the keys.
async fn check_watcher(cluster: &crate::cluster::Cluster, data: &Data) -> anyhow::Result<()> {
    let mut difference = None;
    let mut data = data.clone();
    until(CATCH_UP_TIMEOUT, async || {
        let view = cluster.load.watcher.view();
        let view = view.filter(|(_, began)| !cluster.ledger.entries().is_excused(cluster.index, *began));
        difference = view.and_then(|(view, _)| data::difference(&view, &data));
        // A write with an unknown outcome may have arrived since.
        if difference.is_some()
            && let Ok((now, _)) = load::scan(&cluster.client(NodeRole::Member)?).await
        {
            data = now;
        }
        Ok(difference.is_none())
    })
    .await?;
    difference.map_or(Ok(()), |what| {
        Err(broken("watch", format!("a watch of {} and a scan differ in {what}", cluster.name())))
    })
}
