//! The configuration file of `restore --config`: whether its node can start a restored cluster, and which lines must change first.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use mainstay_backup::repository::COPY_VARIABLES;
use mainstay_backup::supervisor::known_repository::RepositoryLocation;
use mainstay_engine::Env;
use mainstay_node::archive::StoredSettings;
use mainstay_node::codes::Exit;
use mainstay_node::config::{COPY, COPY_KEEP, Config, KEEP, REPOSITORY};
use mainstay_node::directory::has_node;
use mainstay_replication::rule::Part;

use super::source::{NEW_URL, Source};
use crate::connect::TlsArgs;
use crate::failure::Hint;
use crate::server::NodeArgs;

/// What a repository is to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RepositoryUse {
    First,
    Copy,
    Unknown,
}

/// The settings with which a node would start in this environment.
pub(super) struct NodeFile {
    pub(super) path: PathBuf,
    config: Config,
}

/// Returns a line of a configuration file.
fn line(key: &str, value: &str) -> String {
    format!("{key} = {}", toml::Value::from(value))
}

fn path_line(key: &str, path: &Path) -> String {
    let absolute = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    line(key, &absolute.to_string_lossy())
}

/// Returns the lines under the name of their section, or nothing if there are none.
fn section(name: &str, lines: impl IntoIterator<Item = String>) -> Vec<String> {
    let mut lines = Vec::from_iter(lines);
    if !lines.is_empty() {
        lines.insert(0, format!("[{name}]"));
    }
    lines
}

fn is_same_file(a: &Path, b: &Path) -> bool {
    a == b || a.canonicalize().is_ok_and(|a| b.canonicalize().is_ok_and(|b| a == b))
}

impl NodeFile {
    pub(super) fn read(path: PathBuf) -> anyhow::Result<Self> {
        let layers = NodeArgs::of_file(path.clone()).layers(&TlsArgs::default())?;
        Ok(Self { config: Config::without_data(&layers)?, path })
    }

    pub(super) fn repository(&self) -> Option<&str> {
        self.config.repository.as_deref()
    }

    pub(super) fn copy(&self) -> Option<&str> {
        self.config.copy.as_deref()
    }

    pub(super) fn checks_users(&self) -> bool {
        self.config.checks_users()
    }

    /// Whether the node would start a cluster from restored data.
    pub(super) fn can_start_cluster(&self) -> bool {
        self.config.part == Part::Voter && !self.config.standby && self.config.join.is_empty()
    }

    pub(super) fn use_of(&self, url: &str) -> RepositoryUse {
        let is_at = |own: &str| RepositoryLocation::of(own) == RepositoryLocation::of(url);
        if self.repository().is_some_and(is_at) {
            RepositoryUse::First
        } else if self.copy().is_some_and(is_at) {
            RepositoryUse::Copy
        } else {
            RepositoryUse::Unknown
        }
    }

    pub(super) fn key_file_for(&self, url: &str) -> Option<&PathBuf> {
        let of_copy = self.config.copy_key_file.as_ref().filter(|_| self.use_of(url) == RepositoryUse::Copy);
        of_copy.or(self.config.key_file.as_ref())
    }

    /// Returns the data directory. Fails before any download if the node could not start a cluster from it.
    pub(super) fn directory(&self, is_dry_run: bool) -> anyhow::Result<PathBuf> {
        let Config { data, part, join, standby, .. } = &self.config;
        let file = self.path.display();
        let refuse = |what: String, next: &str| Err(Hint { what, next: next.to_owned(), exit: Exit::Usage }.into());
        let elsewhere = "restore on the machine of a voter whose file has node.peers";
        if data.as_os_str().is_empty() {
            return refuse(format!("{file} has no node.data"), "name the directory with --data");
        }
        if is_dry_run {
            return Ok(data.clone());
        }
        if *part != Part::Voter || *standby {
            let role = if *standby { "standby" } else { part.as_str() };
            return refuse(format!("{file} configures a {role}, which cannot start a restored cluster"), elsewhere);
        }
        if !join.is_empty() {
            let what = format!("{file} has node.join, so its node would wait for a cluster instead of starting one");
            return refuse(what, &format!("{elsewhere}, or remove node.join"));
        }
        if has_node(&Env::real(), data).unwrap_or(false) {
            let what = format!("{} still has the data of a node", data.display());
            let next = "stop that node, and move its data away; see `mainstay runbook all-nodes-lost`".to_owned();
            return Err(Hint { what, next, exit: Exit::Failed }.into());
        }
        if let Some(owner) = other_owner(data) {
            let what =
                format!("{} belongs to user {owner}, who could not open what root restores there", data.display());
            return refuse(
                what,
                "run this command as that user, as in `mainstay runbook all-nodes-lost`, or pass --data",
            );
        }
        Ok(data.clone())
    }

    /// Returns the lines that must change, so that the nodes continue the backups where the data came from. With `is_past`, it came
    /// from old versions of the objects.
    pub(super) fn changes(&self, source: &Source, data: &Path, is_past: bool) -> Vec<String> {
        let new_url = format!(
            "{}    # a new, empty repository, because the old one has changed since",
            line("repository", NEW_URL)
        );
        let mut lines = match (self.use_of(&source.url), is_past) {
            (RepositoryUse::First, true) => section("archive", [new_url]),
            (RepositoryUse::Copy, true) => section("copy", [new_url]),
            // The operator has given the nodes a new repository already.
            (RepositoryUse::Unknown, true) => Vec::new(),
            (RepositoryUse::First, false) => section("archive", self.key_change(source)),
            (used, false) => self.move_to(source, used),
        };
        if !is_same_file(data, &self.config.data) {
            lines.extend(section("node", [format!("{}    # only on this node", path_line("data", data))]));
        }
        lines
    }

    fn key_change(&self, source: &Source) -> Option<String> {
        let key_file = source.key_file.as_deref()?;
        let is_known = self.config.key_file.as_deref().is_some_and(|own| is_same_file(own, key_file));
        (!is_known).then(|| path_line("key_file", key_file))
    }

    /// Returns the lines that make the source the first repository.
    fn move_to(&self, source: &Source, used: RepositoryUse) -> Vec<String> {
        let mut lines =
            section("archive", [line("repository", &source.url)].into_iter().chain(self.key_change(source)));
        // A retention policy stays with the repository that it has pruned. Another one could delete backups that were kept there.
        let texts = self.config.shared_texts();
        let policy = |path| texts.get(path).map_or("all", String::as_str);
        let keep = if used == RepositoryUse::Copy { policy(COPY_KEEP) } else { "all" };
        lines.extend(section("backup", (keep != policy(KEEP)).then(|| line("keep", keep))));
        if used == RepositoryUse::Copy {
            lines.push("# remove the section [copy], or give it a new repository".to_owned());
            if std::env::vars_os().any(|(name, _)| name.to_string_lossy().starts_with(COPY_VARIABLES)) {
                lines.push(format!("# in the environment, use the variables {COPY_VARIABLES}… without that prefix"));
            }
        }
        lines
    }

    /// Names the settings that the old cluster had from other nodes. A restored cluster inherits none.
    pub(super) fn lacking(&self, old: &StoredSettings) -> Option<String> {
        let own = self.config.shared_texts();
        let is_lacking = |path: &str| !own.contains_key(path) && !old.unapplied.contains(path) && path != REPOSITORY;
        // After a restore from the copy, the operator has removed it on purpose.
        let is_moved = old.values.get(COPY).is_some_and(|copy| self.use_of(copy) == RepositoryUse::First);
        let lacking =
            old.values.iter().filter(|(path, _)| is_lacking(path) && !(is_moved && path.starts_with("copy.")));
        let settings: Vec<_> = lacking.map(|(path, text)| format!("{path} = {text:?}")).collect();
        (!settings.is_empty())
            .then(|| format!("{} lacks settings of the old cluster: {}", self.path.display(), settings.join(", ")))
    }
}

/// Returns the owner of the place of a data directory, if that is another user and this process runs as root.
fn other_owner(data: &Path) -> Option<u32> {
    let owner = data.ancestors().find_map(|dir| dir.metadata().ok())?.uid();
    (rustix::process::geteuid().is_root() && owner != 0).then_some(owner)
}
