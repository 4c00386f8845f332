//! What `restore` prints at its end: what it has restored, and how to start the node.

use std::path::Path;
use std::time::Duration;

use mainstay_backup::{Repository, RestoreResult};
use mainstay_engine::batch::Keyspace;
use mainstay_engine::restore::Builder;
use mainstay_node::archive::StoredSettings;
use mainstay_node::service::system_keys::SystemKey;
use mainstay_status::format::plural::counted;
use mainstay_status::format::{size, text, time};
use serde::Serialize;

use super::RestoreArgs;

/// A backup does not know the files or the addresses of a node, so the start command cannot have them.
const CONFIGURED_ADVICE: &str = "that command has no TLS and no addresses; if the nodes have configuration files, start them as \
                                 usual instead: see `mainstay runbook all-nodes-lost`";
/// Stands for the repository in the start command after `--repository-at`. It is no URL, so the node refuses it.
const NEW_URL: &str = "NEW_URL";
const USERS_ADVICE: &str = "a node refuses all callers if its data has users and it does not check them; add --tls-cert, or add \
                            --set access.users=false to let everybody in";
/// What the operator must know before starting a node that replaces its cluster.
const SUCCESSOR_ADVICE: [&str; 2] = [
    "this node replaces the old cluster; if that is gone, add --take-over to its first start, so that it archives at once",
    "for a trial, or if the old cluster is still running, do not start this node; restore with --new-cluster instead",
];

#[derive(Serialize)]
pub(super) struct Summary {
    data: String,
    start_command: String,
    /// How the start command differs from the settings of the old cluster.
    start_note: Option<String>,
    /// The mode of the old cluster, as arguments for `cluster mode`.
    mode: Option<String>,
    /// The zones in which the primary of the old cluster was meant to run.
    preferred_zones: Vec<String>,
    /// A `Db` has written the data, and can open it.
    #[serde(skip)]
    is_embedded: bool,
    lsn: u64,
    commit_ts_us: u64,
    commit_time: String,
    epoch: u64,
    cluster: String,
    timeline: String,
    first_lsn: u64,
    records: u64,
    bytes: u64,
    /// Size of the tables that are still in the repository.
    remote_bytes: u64,
    seconds: f64,
    phases: Phases,
    /// The objectives that the backed-up cluster has stored.
    rpo_objective_s: Option<f64>,
    rto_objective_s: Option<f64>,
}

/// What the restored data says about its cluster.
#[derive(Default)]
pub(super) struct Contents {
    pub(super) settings: Option<StoredSettings>,
    has_links: bool,
    has_users: bool,
}

impl Contents {
    pub(super) fn of(data: &Builder) -> Self {
        // Needless advice does less harm than missing advice.
        let has = |kind: SystemKey| data.has_prefix(Keyspace::SYSTEM, &[kind as u8]).unwrap_or(true);
        Self {
            settings: StoredSettings::restored(data),
            has_links: has(SystemKey::Link),
            has_users: has(SystemKey::User),
        }
    }
}

/// Duration of each phase in seconds.
#[derive(Serialize)]
struct Phases {
    locate: f64,
    fetch: f64,
    replay: f64,
    open: f64,
}

/// Returns the command that starts the restored node with the backups of the old cluster. It inherits none of these settings.
///
/// The command lacks `--take-over`. Only the operator knows that the old cluster is gone.
fn start_command(
    args: &RestoreArgs,
    data: &Path,
    repository: &Repository,
    settings: Option<&StoredSettings>,
) -> String {
    let word = |path: &Path| text::shell_word(&path.to_string_lossy());
    let mut command = format!("mainstay server --data {}", word(data));
    if !args.new_cluster {
        let url =
            if repository.as_of().is_some() { NEW_URL.to_owned() } else { text::shell_word(repository.address()) };
        command += &format!(" --repository {url}");
    }
    if let Some(file) = args.repository.key.file().filter(|_| !args.new_cluster || args.instant) {
        command += &format!(" --key-file {}", word(file));
    }
    command + &settings.filter(|_| !args.new_cluster).map(|s| s.flags(repository.address())).unwrap_or_default()
}

pub(super) fn summarize(
    args: &RestoreArgs,
    data: &Path,
    repository: &Repository,
    locate: Duration,
    r: &RestoreResult,
    settings: Option<&StoredSettings>,
    doubt: Option<&str>,
) -> Summary {
    let new_url = repository.as_of().map(|_| {
        format!("replace {NEW_URL} with the URL of a new, empty repository, and put that into any configuration files; the old one \
                 has changed since")
    });
    let notes = [new_url, settings.and_then(|s| s.omissions(repository.address())), doubt.map(str::to_owned)];
    let objective = |path| Some(settings?.duration(path)?.as_secs_f64());
    Summary {
        start_command: start_command(args, data, repository, settings),
        start_note: notes.into_iter().flatten().reduce(|a, b| format!("{a}; {b}")).filter(|_| !args.new_cluster),
        mode: settings.and_then(StoredSettings::mode).map(str::to_owned),
        preferred_zones: settings.map(|s| s.preferred_zones.clone()).unwrap_or_default(),
        is_embedded: !args.instant && settings.is_some_and(StoredSettings::is_embedded),
        rpo_objective_s: objective("recovery.rpo"),
        rto_objective_s: objective("recovery.rto"),
        data: data.display().to_string(),
        lsn: r.lsn.0,
        commit_ts_us: r.ts.0,
        commit_time: time::utc(r.ts.0),
        epoch: r.epoch.0,
        cluster: r.cluster.to_string(),
        timeline: r.timeline.to_string(),
        first_lsn: r.first_lsn.0,
        records: r.records,
        bytes: r.bytes,
        remote_bytes: r.remote_bytes,
        seconds: (locate + r.fetch + r.replay + r.finish).as_secs_f64(),
        phases: Phases {
            locate: locate.as_secs_f64(),
            fetch: r.fetch.as_secs_f64(),
            replay: r.replay.as_secs_f64(),
            open: r.finish.as_secs_f64(),
        },
    }
}

/// Returns advice on the mode. A restore cannot know the mode of the new cluster, which depends on the settings and the
/// members that it gets later.
fn mode_advice(old: Option<&str>) -> String {
    match old {
        Some(mode) => format!(
            "if the mode differs from the old one after the other nodes have joined, run `mainstay cluster mode {mode}`"
        ),
        None => "the backup does not say which mode the old cluster had".to_owned(),
    }
}

pub(super) fn text(l: &Summary, contents: &Contents, is_trial: bool) -> String {
    let Phases { locate, fetch, replay, open } = l.phases;
    let mut lines = vec![
        format!(
            "restored {} to LSN {} ({}), {} replayed, {} fetched, in {:.2} s \
             (locate {locate:.2}, fetch {fetch:.2}, replay {replay:.2}, open {open:.2})",
            l.data,
            l.lsn,
            l.commit_time,
            counted(l.records, "record"),
            size::bytes(l.bytes),
            l.seconds
        ),
        format!("new timeline {} begins at LSN {}; run it with `{}`", l.timeline, l.first_lsn, l.start_command),
    ];
    if l.is_embedded {
        lines.push("or open it with Db::open; once a node has run there, only nodes can use it".to_owned());
    }
    if is_trial {
        lines
            .push("it is a trial: it takes no backups and runs no hook until it gets a --repository of its own".into());
    } else {
        lines.extend(l.start_note.clone());
        lines.push(CONFIGURED_ADVICE.to_owned());
        lines.push(mode_advice(l.mode.as_deref()));
        if !l.preferred_zones.is_empty() {
            let zones = text::shell_word(&l.preferred_zones.join(","));
            lines.push(format!(
                "the old cluster preferred zones; if they still apply, run `mainstay cluster prefer-zones {zones}`"
            ));
        }
        lines.extend(SUCCESSOR_ADVICE.map(str::to_owned));
        if contents.has_links {
            lines.push("newer values return from its linked clusters; `mainstay undo` repairs all of them".to_owned());
        }
    }
    if l.remote_bytes > 0 {
        let bytes = size::bytes(l.remote_bytes);
        lines.push(format!("{bytes} are still in the repository; the node fetches them while it runs"));
    }
    if contents.has_users {
        lines.push("its users are suspended until you run `mainstay user confirm`".to_owned());
        lines.push(USERS_ADVICE.to_owned());
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advice_does_not_claim_to_know_the_new_mode() {
        // Not even quorum is safe to assume, because two nodes and a witness start in mode sync.
        for mode in ["sync", "quorum"] {
            let advice = mode_advice(Some(mode));
            let command = format!("`mainstay cluster mode {mode}`");
            assert!(advice.starts_with("if the mode differs") && advice.ends_with(&command), "{advice}");
        }
    }
}
