//! Lets a node that cannot open its files fetch the data from its cluster.
//!
//! The node changes nothing before a primary of its own cluster has proved that it leads without this node. Such a primary has
//! every committed write. Until then, the damaged files may contain the only copy of one.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::time::Duration;

use anyhow::{Context, bail};
use mainstay_engine::fs::{read_file, write_atomic};
use mainstay_engine::store::Identity;
use mainstay_engine::{Env, Error};
use mainstay_replication::core::{Promise, Timeouts};
use mainstay_replication::driver::{give_up_disk, readable_promise};
use mainstay_replication::rule::Part;

use crate::config::Config;
use crate::directory;
use crate::host::{Host, PeerClient, PeerIdentity};

/// The file in which an emptied node remembers its cluster: a line with its part, and a line for each address.
const REJOIN: &str = "REJOIN";
const REJOIN_BYTES_MAX: u64 = 64 << 10;
/// Maximum time to wait for a primary. The node then exits, so that its supervisor reports it and `repair` can use the files.
const PATIENCE: Duration = Duration::from_secs(30);

/// If `error` means that the data is damaged, returns the work that sets it aside once the cluster has everything. The node must
/// restart after that.
///
/// # Errors
/// `error`, with advice if it is damage.
pub(crate) fn after(
    error: anyhow::Error,
    config: &Config,
    host: &Host,
) -> anyhow::Result<impl Future<Output = anyhow::Result<()>>> {
    let env = &host.env;
    let dir = &config.data;
    let identity = Identity::read(env, dir);
    // The magic number or the end of `IDENTITY` is missing.
    let is_unreadable = matches!(identity, Err(Error::Directory { .. } | Error::Malformed(_)));
    let promise = readable_promise(env, dir).filter(|p| p.configuration.is_some());
    if config.standby || !(is_damage(&error) || is_unreadable && promise.is_some()) {
        return Err(error);
    }
    if others(config, promise.as_ref()).is_empty() {
        bail!(
            "{error:#}. This node knows no other one to fetch from; `mainstay restore` brings its data back from a backup"
        );
    }
    // The store may still be open if the damage was found after the start.
    let (Ok(node_lock), Ok(store_lock)) = (directory::lock(env, dir), env.fs.lock(&dir.join("LOCK"))) else {
        return Err(error);
    };
    tracing::warn!("{error:#}. Waiting for a primary to fetch the data from");
    Ok(async move {
        let _locks = (node_lock, store_lock);
        set_aside(&error, config, host, promise, identity.ok().flatten()).await
    })
}

async fn set_aside(
    error: &anyhow::Error,
    config: &Config,
    host: &Host,
    promise: Option<Promise>,
    identity: Option<Identity>,
) -> anyhow::Result<()> {
    let env = &host.env;
    let dir = &config.data;
    let others = others(config, promise.as_ref());
    let is_own = |s: &PeerIdentity| match &promise {
        Some(promise) => s.disks.contains(&promise.disk),
        None => identity == Some(Identity { cluster: s.cluster, timeline: s.timeline }),
    };
    let Ok(primary) = tokio::time::timeout(PATIENCE, primary(&*host.peers, &others, is_own)).await else {
        bail!(
            "{error:#}. The cluster has no primary without this node; start the other nodes, and then this one again. If \
             their data is lost, use `mainstay restore`. If they do have a primary, and this node was removed or declared \
             destroyed, start it with an empty directory and --join"
        );
    };
    let part = promise.as_ref().and_then(Promise::part).unwrap_or(config.part);
    let lines: Vec<_> = std::iter::once(part.as_str()).chain(others).collect();
    // This comes first, because the empty node must never create a cluster.
    let remembered = write_atomic(&*env.fs, dir, REJOIN, lines.join("\n").as_bytes()).map_err(Error::from);
    remembered.and_then(|()| give_up_disk(env, dir)).with_context(|| format!("{error:#}"))?;
    host.events.open(env, dir, config.node_id);
    let text = format!(
        "the damaged data moved to a directory replaced-* in {}, and this node fetches that of node {} ({error:#})",
        dir.display(),
        primary.node
    );
    super::report_set_aside(host, text).await;
    Ok(())
}

/// Whether a file is damaged or missing. An unknown format is not damage, and neither is a denied access.
fn is_damage(error: &anyhow::Error) -> bool {
    error.chain().any(|cause| match cause.downcast_ref() {
        Some(Error::Corruption { .. }) => true,
        // `CURRENT` is missing.
        Some(Error::Directory { path, .. }) => path.ends_with("manifest"),
        _ => false,
    })
}

fn others<'a>(config: &'a Config, promise: Option<&'a Promise>) -> BTreeSet<&'a str> {
    let members = promise.into_iter().flat_map(|p| &p.configuration).flat_map(|c| c.all_members());
    let numbered = members.map(|m| (&m.node.0, &m.addr)).chain(&config.peers);
    let others = numbered.filter(|(id, _)| **id != config.node_id).map(|(_, addr)| addr);
    others.chain(&config.join).map(String::as_str).collect()
}

/// Waits until one of these nodes leads the cluster of this node.
async fn primary(
    peers: &dyn PeerClient,
    addrs: &BTreeSet<&str>,
    is_own: impl Fn(&PeerIdentity) -> bool,
) -> PeerIdentity {
    loop {
        // Also before the first question: the primary must no longer count what this node said before it stopped.
        tokio::time::sleep(Timeouts::SITE.timeout).await;
        let answers =
            futures::future::join_all(addrs.iter().map(|addr| peers.identify(addr, Timeouts::SITE.timeout))).await;
        if let Some(primary) = answers.into_iter().flatten().find(|s| s.leads && is_own(s)) {
            return primary;
        }
    }
}

/// Lets a node that has set its data aside join its cluster again, also if it was started without `--join` and `--part`.
pub(crate) fn rejoin(config: &mut Config, env: &Env) -> anyhow::Result<()> {
    let path = config.data.join(REJOIN);
    // Later checks explain what is wrong with a directory that cannot be read.
    if !env.fs.exists(&path).unwrap_or(false) {
        return Ok(());
    }
    let text = read_file(&*env.fs, &path, REJOIN_BYTES_MAX).map_err(|e| Error::io("read", &path, e))?;
    let text = String::from_utf8_lossy(&text);
    let mut lines = text.lines();
    let part = lines.next();
    let parts = [Part::Voter, Part::Witness, Part::Learner, Part::Spare];
    config.part = parts.into_iter().find(|known| Some(known.as_str()) == part).unwrap_or(config.part);
    config.join.extend(lines.map(str::to_owned));
    Ok(())
}

/// Whether this node has set its damaged data aside, and has not got its cluster's yet.
pub(super) fn is_repair(config: &Config, env: &Env) -> bool {
    env.fs.exists(&config.data.join(REJOIN)).unwrap_or(false)
}

/// Forgets what [`rejoin`] needs, because the node is a member again.
pub(super) fn rejoined(config: &Config, env: &Env) {
    match env.fs.remove_file(&config.data.join(REJOIN)) {
        Err(error) if error.kind() != ErrorKind::NotFound => tracing::warn!(%error, "cannot remove the file {REJOIN}"),
        _ => {}
    }
}
