//! Exit code 0 means that a command has done what it says: another command then shows its effect.

use std::time::Duration;

use serde_json::Value;

use super::broken;
use crate::cluster::Cluster;
use crate::node::NodeRole;
use crate::shell::{CommandOutput, Status};
use crate::until;

const EFFECT_TIMEOUT: Duration = Duration::from_secs(10);
/// A key that has an earlier value before the history is dropped.
const OVERWRITTEN: &str = "probe-history";

/// The state of a cluster before a command.
pub(crate) struct ClusterFacts {
    pub(crate) status: Status,
    has_bases: bool,
    is_overwritten: bool,
    /// The entry of the user or the conflict that the command names.
    named: Value,
}

impl ClusterFacts {
    /// Records the state before the command `words`, and creates what that command has to remove.
    pub(crate) async fn command(cluster: &mut Cluster, words: &[&str]) -> anyhow::Result<Self> {
        let is_overwritten = words.starts_with(&["cluster", "drop-history"]) && cluster.has_only_dead_nodes() && {
            let client = cluster.client(NodeRole::Member)?;
            client.put(OVERWRITTEN, "earlier").await.is_ok() && client.put(OVERWRITTEN, "later").await.is_ok()
        };
        let has_bases =
            words.starts_with(&["backup", "copy"]) && !list(&backups(cluster, None).await?["bases"]).is_empty();
        let named = match *words {
            ["user", "token", name, ..] => entry(cluster, "user list", "name", name).await?,
            ["link", "conflicts", "take", id, ..] => cluster.conflicts().await?.into_iter().find(|c| c["id"] == id),
            _ => None,
        };
        Ok(Self { status: cluster.status().await?, has_bases, is_overwritten, named: named.unwrap_or_default() })
    }
}

/// Checks a command that has exited with 0, while nothing else has changed the cluster.
pub(crate) async fn check(
    cluster: &mut Cluster,
    words: &[&str],
    before: &ClusterFacts,
    output: &CommandOutput,
) -> anyhow::Result<()> {
    let is_shown =
        until(EFFECT_TIMEOUT, async || Ok(is_shown(cluster, words, before, &output.json()).await? != Some(false)));
    let what = format!("`{}` has exited with 0, but has no effect: {}", words.join(" "), output.out);
    if is_shown.await? { Ok(()) } else { Err(broken("command", what)) }
}

/// Returns `None` if the cluster does not say, or the command has no effect that another one shows.
async fn is_shown(
    cluster: &mut Cluster,
    words: &[&str],
    before: &ClusterFacts,
    out: &Value,
) -> anyhow::Result<Option<bool>> {
    Ok(match *words {
        ["cluster", "switchover", ..] => {
            let to = option(words, "--to");
            let both = before.status.primary().zip(cluster.status().await?.primary());
            // Another election may have followed.
            let is_chosen = |id: u32| to.is_none_or(|to| to == id.to_string());
            both.map(|((_, old), (id, new))| new > old + 1 || new > old && is_chosen(id))
        }
        ["cluster", "mode", mode, ..] => led(cluster).await?.map(|status| {
            let bound = &status.json["bounded_loss"];
            let seconds = option(words, "--max-lag").and_then(|lag| lag.strip_suffix('s')?.parse::<u64>().ok());
            status.sentences().contains(&format!("mode {mode}"))
                && seconds.is_none_or(|seconds| bound["max_lag_ms"] == seconds * 1000)
                && option(words, "--loss").is_none_or(|loss| bound.is_null() || bound["loss"] == loss)
        }),
        ["cluster", "prefer-zones", zones, ..] => {
            let wanted: Vec<_> = zones.split(',').collect();
            led(cluster).await?.map(|status| status.json["preferred_zones"] == Value::from(wanted))
        }
        ["cluster", "add-voter", id, ..] => {
            entry(cluster, "cluster members", "node", id).await?.map(|member| member["part"] == "voter")
        }
        ["cluster", "remove" | "replace", id, ..] => {
            entry(cluster, "cluster members", "node", id).await?.map(|member| member.is_null())
        }
        ["cluster", "drop-history", ..] => {
            let history = cluster.shell().run(&format!("history {OVERWRITTEN} -o json --timeout 2s")).await?;
            let is_judged = before.is_overwritten && history.code == 0;
            is_judged.then(|| history.out.contains("later") && !history.out.contains("earlier"))
        }
        ["user", verb, name, ..] => entry(cluster, "user list", "name", name).await?.and_then(|user| match verb {
            "create" => Some(!user.is_null() && option(words, "--role").is_none_or(|role| user["role"] == role)),
            "delete" => Some(user.is_null()),
            "token" => Some(list(&user["tokens"]).len() > list(&before.named["tokens"]).len()),
            "revoke" => Some(list(&user["tokens"]).is_empty()),
            "quota" => option(words, "--requests").map(|n| is(&user["quota"]["requests_per_second"], n)),
            _ => None,
        }),
        ["link", "conflicts", "take", ..] => match before.named["key"].as_str().zip(before.named["lost"].as_str()) {
            // The list has only the start of a long value.
            Some((key, lost)) => (cluster.client(NodeRole::Member)?.get(key).await.ok())
                .map(|entry| entry.is_some_and(|entry| entry.value.starts_with(lost.as_bytes()))),
            None => None,
        },
        ["link", "remove", name, ..] => entry(cluster, "link list", "name", name).await?.map(|link| link.is_null()),
        ["backup", "off", ..] => led(cluster).await?.map(|status| status.json["archive_lag_records"].is_null()),
        ["backup", ref rest @ ..] => is_in_repository(cluster, rest, before, out).await?,
        _ => None,
    })
}

async fn is_in_repository(
    cluster: &Cluster,
    words: &[&str],
    before: &ClusterFacts,
    out: &Value,
) -> anyhow::Result<Option<bool>> {
    let listed = backups(cluster, None).await?;
    let Some(bases) = listed["bases"].as_array() else { return Ok(None) };
    let is_json = words.contains(&"json");
    Ok(match *words {
        // A prune may have replaced it with a later one.
        ["create", ..] if is_json => {
            Some(out["lsn"].is_u64() && bases.iter().any(|base| base["lsn"].as_u64() >= out["lsn"].as_u64()))
        }
        ["restore-point", name, ..] => Some(!listed["restore_points"][name].is_null()),
        ["unpin", name, ..] => Some(listed["restore_points"][name].is_null()),
        ["prune", ..] if is_json && out["has_more"] != true => {
            let is_kept = |base: &&Value| !list(&base["kept_for"]).is_empty();
            let is_gone = |old: &Value| bases.iter().all(|base| base["id"] != old["id"]);
            Some(out["bases"].is_array() && list(&out["bases"]).iter().filter(|base| !is_kept(base)).all(is_gone))
        }
        ["copy", "--to", url, ..] if before.has_bases => {
            Some(!list(&backups(cluster, Some(url)).await?["bases"]).is_empty())
        }
        _ => None,
    })
}

/// The status, if there is a primary.
async fn led(cluster: &mut Cluster) -> anyhow::Result<Option<Status>> {
    Ok(Some(cluster.status().await?).filter(|status| status.primary().is_some()))
}

/// Lists the repository at `url`, or else that of the cluster.
async fn backups(cluster: &Cluster, url: Option<&str>) -> anyhow::Result<Value> {
    let Some(url) = url.map(str::to_owned).or_else(|| cluster.repository.as_ref().map(|store| store.url())) else {
        return Ok(Value::Null);
    };
    Ok(cluster.shell().run(&format!("backup list --repository {url} -o json")).await?.json())
}

/// Runs a command that lists members, users or links. Returns the entry with this `name` in its `field`, or null.
async fn entry(cluster: &Cluster, command: &str, field: &str, name: &str) -> anyhow::Result<Option<Value>> {
    let listed = cluster.shell().run(&format!("{command} -o json --timeout 2s")).await?.json();
    let entries = ["members", "users", "links"].into_iter().find_map(|kind| listed[kind].as_array());
    Ok(entries.map(|all| all.iter().find(|entry| is(&entry[field], name)).cloned().unwrap_or_default()))
}

/// The word after `name`.
fn option<'a>(words: &[&'a str], name: &str) -> Option<&'a str> {
    words.iter().skip_while(|word| **word != name).nth(1).copied()
}

fn is(value: &Value, word: &str) -> bool {
    value.to_string().trim_matches('"') == word
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}
