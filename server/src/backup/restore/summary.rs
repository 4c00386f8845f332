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
use super::node_file::NodeFile;
use super::source::{NEW_URL, Source};

/// A backup does not know the files or the addresses of a node, so the start command cannot have them.
const CONFIGURED_ADVICE: &str = "that command has no TLS and no addresses; if the nodes have configuration files, start them as \
                                 usual instead: see `mainstay runbook all-nodes-lost`";
const USERS_ADVICE: &str = "a node refuses all callers if its data has users and it does not check them; add --tls-cert, or add \
                            --set access.users=false to let everybody in";
const SAVED_FILES_ADVICE: &str =
    "also change your saved copies of these files, and MAINSTAY_REPOSITORY in admin.sh or wherever your shell sets it";
const TAKES_OVER: &str = "this node replaces the old cluster at once, unless that writes to the repository again";
const WAITS_FOR_SILENCE: &str = "this node replaces the old cluster, but archives only after that has been silent for a minute; \
                                 `restore --take-over` or `server --take-over` skips the wait";
const TAKE_OVER_ADVICE: &str = "this node replaces the old cluster; if that is gone, add --take-over to its first start, so that it archives at once";
const TRIAL_ADVICE: &str =
    "for a trial, or if the old cluster is still running, do not start this node; restore with --new-cluster instead";

#[derive(Serialize)]
pub(super) struct Summary {
    data: String,
    start_command: String,
    /// How the start command differs from the settings of the old cluster.
    start_note: Option<String>,
    /// With `--config`: the lines that must change before the nodes start.
    config_changes: Vec<String>,
    takes_over: bool,
    /// The mode of the old cluster, as arguments for `cluster mode`.
    mode: Option<String>,
    /// The zones in which the primary of the old cluster was meant to run.
    preferred_zones: Vec<String>,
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

/// A restore that has built its directory.
pub(super) struct FinishedRestore<'a> {
    pub(super) args: &'a RestoreArgs,
    pub(super) source: &'a Source,
    pub(super) repository: &'a Repository,
    pub(super) data: &'a Path,
    /// How long planning has taken.
    pub(super) locate: Duration,
    pub(super) result: &'a RestoreResult,
    /// The newest settings of the old cluster.
    pub(super) settings: Option<StoredSettings>,
    /// Why these settings may be outdated.
    pub(super) doubt: Option<&'static str>,
}

fn word(path: &Path) -> String {
    text::shell_word(&path.to_string_lossy())
}

impl FinishedRestore<'_> {
    /// The configuration file with which the restored node starts. A clone must not use the addresses in it.
    fn node(&self) -> Option<&NodeFile> {
        self.source.node.as_ref().filter(|node| node.can_start_cluster() && !self.args.new_cluster)
    }

    /// Returns the command that starts the restored node with the backups of the old cluster. It inherits none of these settings.
    ///
    /// The command lacks `--take-over`. Only the operator knows that the old cluster is gone.
    fn start_command(&self) -> String {
        let Self { args, source, repository, .. } = self;
        if let Some(node) = self.node() {
            return format!("mainstay server --config {}", word(&node.path));
        }
        let mut command = format!("mainstay server --data {}", word(self.data));
        if !args.new_cluster {
            let url =
                if repository.as_of().is_some() { NEW_URL.to_owned() } else { text::shell_word(repository.address()) };
            command += &format!(" --repository {url}");
        }
        if let Some(file) = source.key_file.as_deref().filter(|_| !args.new_cluster || args.instant) {
            command += &format!(" --key-file {}", word(file));
        }
        let settings = self.settings.as_ref().filter(|_| !args.new_cluster);
        command + &settings.map(|s| s.flags(repository.address())).unwrap_or_default()
    }

    /// Says how the node would differ from the old cluster.
    fn start_note(&self) -> Option<String> {
        if let Some(node) = self.node() {
            return node.lacking(self.settings.as_ref()?);
        }
        let new_url = self.repository.as_of().map(|_| {
            format!("replace {NEW_URL} with the URL of a new, empty repository, and put that into any configuration files; the old one \
                     has changed since")
        });
        let omissions = self.settings.as_ref().and_then(|s| s.omissions(self.repository.address()));
        let notes = [new_url, omissions, self.doubt.map(str::to_owned)];
        notes.into_iter().flatten().reduce(|a, b| format!("{a}; {b}")).filter(|_| !self.args.new_cluster)
    }

    pub(super) fn summary(&self) -> Summary {
        let Self { args, locate, result: r, .. } = *self;
        let settings = self.settings.as_ref();
        let objective = |path| Some(settings?.duration(path)?.as_secs_f64());
        let is_past = self.repository.as_of().is_some();
        Summary {
            start_command: self.start_command(),
            start_note: self.start_note(),
            config_changes: self.node().map(|node| node.changes(self.source, self.data, is_past)).unwrap_or_default(),
            takes_over: args.take_over,
            mode: settings.and_then(StoredSettings::mode).map(str::to_owned),
            preferred_zones: settings.map(|s| s.preferred_zones.clone()).unwrap_or_default(),
            rpo_objective_s: objective("recovery.rpo"),
            rto_objective_s: objective("recovery.rto"),
            data: self.data.display().to_string(),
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

    /// Returns the lines that say how to start the node.
    fn start_lines(&self, l: &Summary) -> Vec<String> {
        let timeline = format!("new timeline {} begins at LSN {}", l.timeline, l.first_lsn);
        if self.node().is_some() {
            let mut lines = vec![timeline];
            if l.config_changes.is_empty() {
                lines.push("start all nodes as usual; the others need an empty data directory".to_owned());
            } else {
                lines.push(
                    "before you start the nodes, change these lines in the configuration of every node:".to_owned(),
                );
                lines.extend(l.config_changes.iter().map(|change| format!("  {change}")));
                lines.push(SAVED_FILES_ADVICE.to_owned());
            }
            return lines.into_iter().chain(l.start_note.clone()).collect();
        }
        let mut lines = vec![format!("{timeline}; run it with `{}`", l.start_command)];
        if !self.args.instant && self.settings.as_ref().is_some_and(StoredSettings::is_embedded) {
            lines.push("or open it with Db::open; once a node has run there, only nodes can use it".to_owned());
        }
        if !self.args.new_cluster {
            lines.extend(l.start_note.clone());
            lines.push(CONFIGURED_ADVICE.to_owned());
        }
        lines
    }

    pub(super) fn text(&self, l: &Summary, contents: &Contents) -> String {
        let Phases { locate, fetch, replay, open } = l.phases;
        let mut lines = vec![format!(
            "restored {} to LSN {} ({}), {} replayed, {} fetched, in {:.2} s \
             (locate {locate:.2}, fetch {fetch:.2}, replay {replay:.2}, open {open:.2})",
            l.data,
            l.lsn,
            l.commit_time,
            counted(l.records, "record"),
            size::bytes(l.bytes),
            l.seconds
        )];
        lines.extend(self.start_lines(l));
        if self.args.new_cluster {
            lines.push(
                "it is a trial: it takes no backups and runs no hook until it gets a --repository of its own".into(),
            );
        } else {
            lines.extend(mode_lines(l));
            let advice: &[&str] = match (l.takes_over, self.node()) {
                (true, _) => &[TAKES_OVER],
                (false, Some(_)) => &[WAITS_FOR_SILENCE, TRIAL_ADVICE],
                (false, None) => &[TAKE_OVER_ADVICE, TRIAL_ADVICE],
            };
            lines.extend(advice.iter().map(|line| (*line).to_owned()));
            if contents.has_links {
                lines.push(
                    "newer values return from its linked clusters; `mainstay undo` repairs all of them".to_owned(),
                );
            }
        }
        if l.remote_bytes > 0 {
            let bytes = size::bytes(l.remote_bytes);
            lines.push(format!("{bytes} are still in the repository; the node fetches them while it runs"));
        }
        if contents.has_users {
            lines.push("its users are suspended until you run `mainstay user confirm`".to_owned());
            if !self.node().is_some_and(NodeFile::checks_users) {
                lines.push(USERS_ADVICE.to_owned());
            }
        }
        lines.join("\n")
    }
}

/// Says which mode and which preferred zones return.
fn mode_lines(l: &Summary) -> Vec<String> {
    let mode = match &l.mode {
        Some(mode) => {
            format!("the cluster returns to mode {mode} as soon as its nodes allow, unless they are given another one")
        }
        None => "the backup does not say which mode the old cluster had".to_owned(),
    };
    let zones = (!l.preferred_zones.is_empty())
        .then(|| format!("it prefers these zones again once they have a voter: {}", l.preferred_zones.join(", ")));
    [mode].into_iter().chain(zones).collect()
}
