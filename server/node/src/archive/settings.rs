//! The settings for backups that the cluster stores in its data, so that backups do not depend on which node is the primary.
//!
//! A node's own setting takes precedence, and the primary stores the result. A node that differs only says so. Stored settings belong
//! to the cluster that stored them: a restored node, a copy and a promoted standby have the record, too, but must not use it.
//!
//! A setting that deletes is never inherited. The retention policies are stored only so that nodes and restores can name them.

mod follow;
mod successor;

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use mainstay_backup::catalog::settings::{KEY, SCHEDULE, SettingsRecord};
use mainstay_backup::evidence::recovery::{Recovery, RecoveryMethod};
use mainstay_backup::supervisor::known_repository::RepositoryLocation;
use mainstay_backup::upkeep::retention::RetentionPolicy;
use mainstay_backup::{Key, Repository, duration};
use mainstay_engine::batch::Keyspace;
use mainstay_engine::restore::Builder;
use mainstay_engine::store::Store;
use mainstay_engine::value::Value;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::config::{BackupConfig, COPY, COPY_KEEP, Config, KEEP, REPOSITORY, TextValues, default_text};
use crate::events::{EventLog, Kind};
use crate::host::{Host, RepositoryOpener};
use crate::service::system_keys::read_json;
pub(super) use follow::SettingsTask;

/// The key of each retention policy, and that of the repository which it prunes.
const POLICIES: [(&str, &str); 2] = [(KEEP, REPOSITORY), (COPY_KEEP, COPY)];

/// The backup settings that the cluster stores in the system keyspace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct StoredSettings(SettingsRecord);

impl Deref for StoredSettings {
    type Target = SettingsRecord;

    fn deref(&self) -> &SettingsRecord {
        &self.0
    }
}

impl From<SettingsRecord> for StoredSettings {
    fn from(settings: SettingsRecord) -> Self {
        Self(settings)
    }
}

impl StoredSettings {
    /// Reads the settings in restored data.
    #[must_use]
    pub fn restored(data: &Builder) -> Option<Self> {
        serde_json::from_slice(Value::decode(&data.get(Keyspace::SYSTEM, KEY).ok()??).ok()?.data).ok()
    }

    /// Reads the settings in the data of a node, whichever cluster has stored them.
    pub(super) async fn of(store: &Arc<Store>) -> Option<Self> {
        read_json(store, KEY).await.ok()?
    }

    /// Adds the settings of the old cluster to the record of a recovery: its objectives, because they applied when it failed, and
    /// its mode and its preferred zones, to which a new cluster returns.
    #[must_use]
    pub fn add_to_recovery(settings: Option<&Self>, recovery: Recovery) -> Recovery {
        let ms = |path| u64::try_from(settings?.duration(path)?.as_millis()).ok();
        // A promoted member keeps the configuration of its cluster.
        let of_lost_cluster = settings.filter(|_| recovery.method != RecoveryMethod::Promotion);
        Recovery {
            rpo_objective_ms: ms("recovery.rpo"),
            rto_objective_ms: ms("recovery.rto"),
            old_mode: of_lost_cluster.and_then(Self::mode).map(str::to_owned),
            old_preferred_zones: of_lost_cluster.map(|old| old.preferred_zones.clone()).unwrap_or_default(),
            ..recovery
        }
    }

    /// Whether the setting `path` names the same repository as `url`.
    fn is_at(&self, path: &str, url: &str) -> bool {
        RepositoryLocation::of(self.text(path)) == RepositoryLocation::of(url)
    }

    /// Returns when the cluster has moved to the repository `url`, if it had another one before. That is now, unless it is stored.
    pub(super) fn moved_to(&self, url: &str, store: &Store) -> Option<u64> {
        if self.is_at(REPOSITORY, url) { self.moved_us } else { Some(store.time().0) }
    }

    pub(super) fn has_repository(&self) -> bool {
        self.values.contains_key(REPOSITORY)
    }

    /// Whether an embedded database, which has no members, has stored these settings.
    #[must_use]
    pub fn is_embedded(&self) -> bool {
        self.has_repository() && self.disks.is_empty()
    }

    /// Returns a setting that is a duration, unless it is turned off.
    #[must_use]
    pub fn duration(&self, path: &str) -> Option<Duration> {
        duration::parse(self.text(path))
    }

    /// Returns the values as a node accepts them. Older releases have stored a schedule like `every 1,500h`, and read its comma as a
    /// decimal point.
    fn readable_values(&self) -> TextValues {
        let mut values = self.values.clone();
        if let Some(schedule) = values.get_mut(SCHEDULE)
            && schedule.strip_prefix("every ").is_some_and(|time| duration::check_comma(time).is_err())
        {
            *schedule = schedule.replace(',', ".");
        }
        values
    }

    fn text(&self, path: &str) -> &str {
        self.values.get(path).map_or(default_text(path), String::as_str)
    }
}

/// The backup settings that the operator has set on this node.
#[derive(Debug)]
struct OwnSettings {
    buckets: Arc<dyn RepositoryOpener>,
    repository: Option<Repository>,
    key: Option<Key>,
    copy_key: Option<Key>,
    values: TextValues,
    backups: BackupConfig,
    /// The operator says that the data directory was moved here.
    is_moved: bool,
}

/// The backup settings in effect: the node's own settings merged with the stored ones.
#[derive(Clone, Debug)]
pub(super) struct ActiveSettings {
    pub(super) repository: Option<Repository>,
    pub(super) copy: Option<Repository>,
    pub(super) backups: BackupConfig,
    /// What this node stores as the primary, including the retention policies that it does not apply.
    values: TextValues,
}

impl OwnSettings {
    fn new(config: &Config, buckets: Arc<dyn RepositoryOpener>) -> anyhow::Result<Self> {
        let key = config.key_file.as_deref().map(Key::read).transpose()?;
        let copy_key = config.copy_key_file.as_deref().map(Key::read).transpose()?.or_else(|| key.clone());
        let values = config.shared_texts();
        let backups = config.backups.clone();
        let mut own = Self { buckets, repository: None, key, copy_key, values, backups, is_moved: config.moved };
        let copy = config.copy.as_deref().map(|url| own.open_copy(url)).transpose()?;
        copy.iter().flat_map(Repository::warnings).for_each(|warning| tracing::warn!("copy: {warning}"));
        own.values.extend(copy.map(|copy| (COPY.to_owned(), copy.address().to_owned())));
        own.repository = config.repository.as_deref().map(|url| own.open(url)).transpose()?;
        own.values.extend(own.repository.as_ref().map(|r| (REPOSITORY.to_owned(), r.address().to_owned())));
        own.repository.iter().flat_map(Repository::warnings).for_each(|warning| tracing::warn!("{warning}"));
        Ok(own)
    }

    fn open(&self, url: &str) -> mainstay_backup::Result<Repository> {
        Ok(self.buckets.open(url, self.key.clone())?.with_upload_rate(self.backups.upload_rate))
    }

    fn open_copy(&self, url: &str) -> mainstay_backup::Result<Repository> {
        self.buckets.open_copy(url, self.copy_key.clone())
    }

    /// Returns the settings that apply if the cluster has stored none.
    fn alone(&self) -> ActiveSettings {
        // `new` has checked the URL.
        let copy = self.values.get(COPY).and_then(|url| self.open_copy(url).ok());
        ActiveSettings {
            repository: self.repository.clone(),
            copy,
            backups: self.backups.clone(),
            values: self.merge(None),
        }
    }

    fn merge(&self, stored: Option<&StoredSettings>) -> TextValues {
        let mut values = stored.map(StoredSettings::readable_values).unwrap_or_default();
        values.extend(self.values.clone());
        values.retain(|path, text| text != default_text(path));
        values
    }

    /// Whether `path` is a retention policy that this node has not set.
    fn lacks_policy(&self, path: &str) -> bool {
        POLICIES.iter().any(|(policy, _)| *policy == path) && !self.values.contains_key(path)
    }

    /// Returns the `values` that this node applies.
    fn applied(&self, values: &TextValues) -> TextValues {
        let mut applied = values.clone();
        applied.retain(|path, _| !self.lacks_policy(path));
        applied
    }

    fn activate(&self, values: TextValues) -> anyhow::Result<ActiveSettings> {
        let inherited = values.get(REPOSITORY).filter(|_| self.repository.is_none());
        let inherited = inherited.map(|url| self.open(url)).transpose()?;
        // The path of a directory may mean something else on this machine.
        inherited.iter().for_each(Repository::expect_existing);
        let copy = values.get(COPY).map(|url| self.open_copy(url)).transpose()?;
        copy.iter().filter(|_| !self.values.contains_key(COPY)).for_each(Repository::expect_existing);
        Ok(ActiveSettings {
            repository: inherited.or(self.repository.clone()),
            copy,
            backups: self.backups.with(&self.applied(&values))?,
            values,
        })
    }

    /// Warns of each repository that a moved directory inherits with the `new` values. It may be a copy of a running node.
    fn warn_if_moved(&self, old: &TextValues, new: &TextValues, events: &EventLog) {
        for path in [REPOSITORY, COPY].into_iter().filter(|path| self.is_moved && !self.values.contains_key(*path)) {
            let Some(url) = new.get(path).filter(|url| old.get(path) != Some(url)) else { continue };
            let text = format!(
                "this node was started with --moved, and inherits {path} = {url} from its data; as the primary, it writes there. \
                 If the original node still exists, stop this one, and make a copy with `mainstay restore --new-cluster`"
            );
            events.emit(Kind::BackupSettingsChanged, text);
        }
    }

    /// Says what would change if this node became the primary.
    fn difference(&self, stored: &StoredSettings) -> Option<String> {
        if let Some((path, own)) = self.values.iter().find(|(path, own)| *own != stored.text(path)) {
            return Some(format!(
                "its setting {path} is {}, but that of the cluster is {}; give all nodes the same one, or remove it",
                shown(own),
                shown(stored.text(path))
            ));
        }
        let own = self.key.as_ref().map(Key::id).unwrap_or_default();
        let key = &stored.key_id;
        let copy_key = &stored.copy_key_id;
        if own == *key && !copy_key.is_empty() && self.copy_key.as_ref().map(Key::id).as_ref() != Some(copy_key) {
            return Some(format!("the copy needs key {copy_key}, which this node lacks; set copy.key_file"));
        }
        (!key.is_empty() && own != *key).then(|| match own.is_empty() {
            true => format!(
                "the cluster encrypts its backups with key {key}, which this node lacks; start it with --key-file"
            ),
            // After a change of the key, either one may be the old one.
            false => format!(
                "it has key {own}, but the primary has key {key}; give all nodes the newest key of the repository"
            ),
        })
    }
}

/// Says why a node refuses a retention policy that an older release has stored, such as `6m`.
fn policy_problem(text: &str) -> Option<String> {
    text.parse::<RetentionPolicy>().err()
}

fn shown(text: &str) -> String {
    if text.is_empty() { "none".to_owned() } else { format!("{text:?}") }
}

/// This node's own and active backup settings. Only the task in `follow.rs` changes the active ones.
#[derive(Debug)]
pub struct BackupSettings {
    own: OwnSettings,
    active: watch::Sender<Arc<ActiveSettings>>,
    /// Held while the primary changes the stored settings.
    storing: tokio::sync::Mutex<()>,
    difference: Mutex<Option<String>>,
}

/// The objectives, as messages and records have them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Objectives {
    /// `recovery.rpo`, or 0 if it is not set.
    pub rpo_ms: u64,
    /// `recovery.rto`, or 0 if it is not set.
    pub rto_ms: u64,
}

impl BackupSettings {
    pub(super) fn new(config: &Config, host: &Host) -> anyhow::Result<Self> {
        let own = OwnSettings::new(config, Arc::clone(&host.buckets))?;
        Ok(Self {
            active: watch::Sender::new(Arc::new(own.alone())),
            own,
            storing: Default::default(),
            difference: Default::default(),
        })
    }

    pub(super) fn active(&self) -> Arc<ActiveSettings> {
        Arc::clone(&self.active.borrow())
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<Arc<ActiveSettings>> {
        self.active.subscribe()
    }

    /// The repository of this node or its cluster, if there is one.
    #[must_use]
    pub fn repository(&self) -> Option<Repository> {
        self.active.borrow().repository.clone()
    }

    pub(crate) fn copy(&self) -> Option<Repository> {
        self.active.borrow().copy.clone()
    }

    /// Returns the objectives that apply now.
    #[must_use]
    pub fn objectives(&self) -> Objectives {
        let ms = |time: Option<Duration>| time.map_or(0, |t| u64::try_from(t.as_millis()).unwrap_or(u64::MAX));
        let BackupConfig { rpo, rto, .. } = self.active.borrow().backups;
        Objectives { rpo_ms: ms(rpo), rto_ms: ms(rto) }
    }

    /// The shared settings that this node uses, where they differ from the defaults. The URLs are left out.
    #[must_use]
    pub fn shared_texts(&self) -> TextValues {
        let mut values = self.own.applied(&self.active.borrow().values);
        values.remove(REPOSITORY);
        values.remove(COPY);
        values
    }

    /// Returns a note for each stored retention policy that this node does not apply.
    #[must_use]
    pub fn notes(&self) -> Vec<String> {
        let values = &self.active.borrow().values;
        let lacking = POLICIES.iter().filter(|(path, url)| self.own.lacks_policy(path) && values.contains_key(*url));
        let note = |(path, _): &(&str, &str)| {
            let text = values.get(*path)?;
            let why = policy_problem(text)
                .map_or("the primary does not set it; set it".to_owned(), |problem| format!("{problem}. Set that"));
            Some(format!(
                "the stored {path} = {text:?} deletes nothing, because {why} on every node, or set it to \"all\" to keep everything"
            ))
        };
        lacking.filter_map(note).collect()
    }

    /// Says which settings of the old cluster this promoted standby lacks. It inherits none.
    pub(crate) fn lacking(&self, old: Option<StoredSettings>) -> Vec<String> {
        let own = &self.own.values;
        let Some((mut old, url)) = old.zip(own.get(REPOSITORY)) else {
            return vec![
                "the backup settings of the old cluster are not known, and this node has only its own".to_owned(),
            ];
        };
        old.0.values.retain(|path, text| path == REPOSITORY || own.get(path) != Some(text));
        let flags = Some(old.flags(url)).filter(|flags| !flags.is_empty());
        let flags = flags.map(|flags| format!("warning: it lacks settings of the old cluster; restart it with{flags}"));
        let mode = old.mode().filter(|mode| *mode != "quorum");
        let mode = mode.map(|mode| format!("the cluster returns to mode {mode} as soon as its nodes allow"));
        [flags, old.omissions(url).filter(|_| old.values.len() > 1), mode].into_iter().flatten().collect()
    }

    /// How the settings of this node differ from the stored ones.
    pub(super) fn difference(&self) -> Option<String> {
        self.difference.lock().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn stored(values: &[(&str, &str)]) -> StoredSettings {
        let values = values.iter().map(|(path, text)| ((*path).to_owned(), (*text).to_owned())).collect();
        StoredSettings(SettingsRecord { values, ..SettingsRecord::default() })
    }

    #[test]
    fn a_node_inherits_everything_but_the_retention_policies() {
        let mut layers = crate::config::ConfigLayers::defaults();
        layers.add_toml("copy.keep = '30d'", "f").unwrap();
        let own =
            OwnSettings::new(&Config::without_data(&layers).unwrap(), Arc::new(crate::host::RealRepositoryOpener))
                .unwrap();
        let stored = stored(&[(KEEP, "1d"), (COPY_KEEP, "9d"), ("recovery.rto", "15m")]);
        let BackupConfig { keep, copy_keep, rto, .. } = own.activate(own.merge(Some(&stored))).unwrap().backups;
        assert_eq!((keep, copy_keep, rto), (None, "30d".parse().ok(), Some(Duration::from_secs(900))));
    }

    #[test]
    fn stored_values_with_two_readings_still_parse_and_prune_nothing() {
        let config = Config::without_data(&crate::config::ConfigLayers::defaults()).unwrap();
        let own = OwnSettings::new(&config, Arc::new(crate::host::RealRepositoryOpener)).unwrap();
        let stored = stored(&[(REPOSITORY, "s3://b/p"), (KEEP, "6m"), (SCHEDULE, "every 1,500h")]);
        let active = own.activate(own.merge(Some(&stored))).unwrap();
        assert_eq!((&active.backups.keep, active.backups.schedule.to_string().as_str()), (&None, "every 1.500h"));
        let settings = BackupSettings {
            own,
            active: watch::Sender::new(Arc::new(active)),
            storing: Default::default(),
            difference: Default::default(),
        };
        assert!(settings.notes()[0].contains("deletes nothing, because \"6m\" could mean minutes or months"));

        assert_eq!(stored.flags("s3://b/p"), " --set 'backup.schedule=every 1.500h'");
        assert!(stored.omissions("s3://b/p").unwrap().contains("6 months"));
    }
}
