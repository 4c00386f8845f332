//! The settings for backups that the cluster stores in its data, so that backups do not depend on which node is the primary.
//!
//! A node's own setting takes precedence, and the primary stores the result. A node that differs only says so. Stored settings belong
//! to the cluster that stored them: a restored node, a copy and a promoted standby have the record, too, but must not use it.
//!
//! A setting that deletes is never inherited. The retention policies are stored only so that nodes and restores can name them.

mod successor;

use std::collections::BTreeSet;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use mainstay_backup::catalog::settings::{KEY, Settings};
use mainstay_backup::evidence::recovery::Recovery;
use mainstay_backup::supervisor::known_repository::Place;
use mainstay_backup::{Key, Repository};
use mainstay_engine::Epoch;
use mainstay_engine::batch::Keyspace;
use mainstay_engine::restore::Builder;
use mainstay_engine::store::Store;
use mainstay_engine::value::Value;
use mainstay_replication::driver::{Driver, RoleName};
use serde::{Deserialize, Serialize};

use super::Archive;
use super::succession::origin_of;
use crate::config::{Backups, COPY, COPY_KEEP, Config, KEEP, REPOSITORY, Texts, default_text};
use crate::events::{Kind, emit};
use crate::service::system_keys::{read_json, write_json};
use crate::service::{Class, Code, Failure, RoleChecks, Service};

/// Time between two looks at the stored settings.
const INTERVAL: Duration = Duration::from_secs(1);
/// Maximum wait for the commit of new settings.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);
/// The key of each retention policy, and that of the repository which it prunes.
const POLICIES: [(&str, &str); 2] = [(KEEP, REPOSITORY), (COPY_KEEP, COPY)];

/// The record in the system keyspace, as a node understands it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Stored(Settings);

impl Deref for Stored {
    type Target = Settings;

    fn deref(&self) -> &Settings {
        &self.0
    }
}

impl From<Settings> for Stored {
    fn from(settings: Settings) -> Self {
        Self(settings)
    }
}

impl Stored {
    /// Reads the settings in restored data.
    #[must_use]
    pub fn restored(data: &Builder) -> Option<Self> {
        serde_json::from_slice(Value::decode(&data.get(Keyspace::SYSTEM, KEY).ok()??).ok()?.data).ok()
    }

    /// Reads the settings in the data of a node, whichever cluster has stored them.
    pub(super) async fn of(store: &Arc<Store>) -> Option<Self> {
        read_json(store, KEY).await.ok()?
    }

    /// Adds the objectives to the record of a recovery. Those of the old cluster count, because they applied when it failed.
    #[must_use]
    pub fn with_objectives(settings: Option<&Self>, recovery: Recovery) -> Recovery {
        let ms = |path| u64::try_from(settings?.duration(path)?.as_millis()).ok();
        Recovery { rpo_objective_ms: ms("recovery.rpo"), rto_objective_ms: ms("recovery.rto"), ..recovery }
    }

    /// Whether the setting `path` names the same repository as `url`.
    fn is_at(&self, path: &str, url: &str) -> bool {
        Place::of(self.text(path)) == Place::of(url)
    }

    pub(super) fn has_repository(&self) -> bool {
        self.values.contains_key(REPOSITORY)
    }

    /// Whether an embedded database has stored them. It has no members.
    #[must_use]
    pub fn is_embedded(&self) -> bool {
        self.has_repository() && self.disks.is_empty()
    }

    /// Returns a setting that is a duration, unless it is turned off.
    #[must_use]
    pub fn duration(&self, path: &str) -> Option<Duration> {
        mainstay_backup::duration::parse(self.text(path))
    }

    fn text(&self, path: &str) -> &str {
        self.values.get(path).map_or(default_text(path), String::as_str)
    }
}

/// What the operator has set for this node.
#[derive(Debug)]
pub(super) struct Own {
    pub(super) repository: Option<Repository>,
    key: Option<Key>,
    copy_key: Option<Key>,
    values: Texts,
    backups: Backups,
    /// The operator says that the data directory was moved here.
    is_moved: bool,
}

/// The settings that this node uses.
#[derive(Clone, Debug)]
pub(super) struct Active {
    pub(super) repository: Option<Repository>,
    pub(super) copy: Option<Repository>,
    pub(super) backups: Backups,
    /// What this node stores as the primary, including the retention policies that it does not apply.
    values: Texts,
}

impl Own {
    pub(super) fn new(config: &Config) -> anyhow::Result<Self> {
        let key = config.key_file.as_deref().map(Key::read).transpose()?;
        let copy_key = config.copy_key_file.as_deref().map(Key::read).transpose()?.or_else(|| key.clone());
        let values = config.shared_texts();
        let backups = config.backups.clone();
        let mut own = Self { repository: None, key, copy_key, values, backups, is_moved: config.moved };
        let copy = config.copy.as_deref().map(|url| own.open_copy(url)).transpose()?;
        copy.iter().flat_map(Repository::warnings).for_each(|warning| tracing::warn!("copy: {warning}"));
        own.values.extend(copy.map(|copy| (COPY.to_owned(), copy.address().to_owned())));
        own.repository = config.repository.as_deref().map(|url| own.open(url)).transpose()?;
        own.values.extend(own.repository.as_ref().map(|r| (REPOSITORY.to_owned(), r.address().to_owned())));
        own.repository.iter().flat_map(Repository::warnings).for_each(|warning| tracing::warn!("{warning}"));
        Ok(own)
    }

    fn open(&self, url: &str) -> mainstay_backup::Result<Repository> {
        Ok(Repository::open_with(url, self.key.clone())?.with_upload_rate(self.backups.upload_rate))
    }

    fn open_copy(&self, url: &str) -> mainstay_backup::Result<Repository> {
        Repository::open_copy(url, self.copy_key.clone())
    }

    /// The settings of this node if the cluster has stored none.
    pub(super) fn alone(&self) -> Active {
        // `new` has checked the URL.
        let copy = self.values.get(COPY).and_then(|url| self.open_copy(url).ok());
        Active { repository: self.repository.clone(), copy, backups: self.backups.clone(), values: self.merge(None) }
    }

    fn merge(&self, stored: Option<&Stored>) -> Texts {
        let mut values = stored.map(|s| s.values.clone()).unwrap_or_default();
        values.extend(self.values.clone());
        values.retain(|path, text| text != default_text(path));
        values
    }

    /// Whether `path` is a retention policy that this node has not set.
    fn lacks_policy(&self, path: &str) -> bool {
        POLICIES.iter().any(|(policy, _)| *policy == path) && !self.values.contains_key(path)
    }

    /// Returns the `values` that this node applies.
    fn applied(&self, values: &Texts) -> Texts {
        let mut applied = values.clone();
        applied.retain(|path, _| !self.lacks_policy(path));
        applied
    }

    fn activate(&self, values: Texts) -> anyhow::Result<Active> {
        let inherited = values.get(REPOSITORY).filter(|_| self.repository.is_none());
        let inherited = inherited.map(|url| self.open(url)).transpose()?;
        // The path of a directory may mean something else on this machine.
        inherited.iter().for_each(Repository::expect_existing);
        let copy = values.get(COPY).map(|url| self.open_copy(url)).transpose()?;
        copy.iter().filter(|_| !self.values.contains_key(COPY)).for_each(Repository::expect_existing);
        Ok(Active {
            repository: inherited.or(self.repository.clone()),
            copy,
            backups: self.backups.with(&self.applied(&values))?,
            values,
        })
    }

    /// Warns of each repository that a moved directory inherits with the `new` values. It may be a copy of a running node.
    fn warn_if_moved(&self, old: &Texts, new: &Texts) {
        for path in [REPOSITORY, COPY].into_iter().filter(|path| self.is_moved && !self.values.contains_key(*path)) {
            let Some(url) = new.get(path).filter(|url| old.get(path) != Some(url)) else { continue };
            let text = format!(
                "this node was started with --moved, and inherits {path} = {url} from its data; as the primary, it writes there. \
                 If the original node still exists, stop this one, and make a copy with `mainstay restore --new-cluster`"
            );
            emit(Kind::BackupSettingsChanged, text);
        }
    }

    /// Says what would change if this node became the primary.
    fn difference(&self, stored: &Stored) -> Option<String> {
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

fn shown(text: &str) -> String {
    if text.is_empty() { "none".to_owned() } else { format!("{text:?}") }
}

/// A change that this node has tried to store. Only the data tells whether it took effect, because a write that has failed may still
/// be committed, for example by the next primary.
struct Change {
    old: Stored,
    new: Stored,
}

impl Change {
    /// Emits the event if the data has the new values. Returns the change if its outcome is still unknown.
    async fn report_if_stored(self, store: &Arc<Store>) -> Option<Self> {
        let Self { old, new } = &self;
        let Some(stored) = Stored::of(store).await.filter(|stored| stored.values != old.values) else {
            return Some(self);
        };
        let paths: BTreeSet<_> = old.values.keys().chain(new.values.keys()).collect();
        let changed = paths.into_iter().filter(|path| old.text(path) != new.text(path));
        let changes: Vec<_> =
            changed.map(|path| format!("{path} from {} to {}", shown(old.text(path)), shown(new.text(path)))).collect();
        if stored.values == new.values && !changes.is_empty() {
            emit(Kind::BackupSettingsChanged, format!("the settings of this node have changed {}", changes.join(", ")));
        }
        None
    }
}

/// Writes the record, and waits until it is committed.
async fn write(driver: &Driver, store: &Arc<Store>, epoch: Epoch, stored: &Stored) -> Result<(), Failure> {
    let lsn = write_json(store, epoch, KEY, stored).await?;
    tokio::select! {
        biased;
        () = driver.until_role_ends(epoch) => {}
        Ok(Ok(_)) = tokio::time::timeout(COMMIT_TIMEOUT, store.applied().reached(lsn)) => return Ok(()),
    }
    Err(Failure::new(Code::Indeterminate, Class::Indeterminate, "the settings may not be stored; try again"))
}

impl Archive {
    /// The shared settings that this node uses, where they differ from the defaults. The URLs are left out.
    #[must_use]
    pub fn shared_texts(&self) -> Texts {
        let mut values = self.inner.own.applied(&self.inner.active.borrow().values);
        values.remove(REPOSITORY);
        values.remove(COPY);
        values
    }

    /// Returns a note for each stored retention policy that this node does not apply.
    #[must_use]
    pub fn notes(&self) -> Vec<String> {
        let values = &self.inner.active.borrow().values;
        let lacking =
            POLICIES.iter().filter(|(path, url)| self.inner.own.lacks_policy(path) && values.contains_key(*url));
        let note = |(path, _): &(&str, &str)| {
            Some(format!(
                "the stored {path} = {:?} deletes nothing, because the primary does not set it; set it on every node, or set it to \
                 \"all\" to keep everything",
                values.get(*path)?
            ))
        };
        lacking.filter_map(note).collect()
    }

    /// Says which settings of the old cluster this promoted standby lacks. It inherits none.
    pub(crate) fn lacking_settings(&self) -> Vec<String> {
        let own = &self.inner.own.values;
        let Some((mut old, url)) = self.standby().and_then(super::Standby::old_settings).zip(own.get(REPOSITORY))
        else {
            return vec![
                "the backup settings of the old cluster are not known, and this node has only its own".to_owned(),
            ];
        };
        old.0.values.retain(|path, text| path == REPOSITORY || own.get(path) != Some(text));
        let flags = Some(old.flags(url)).filter(|flags| !flags.is_empty());
        let flags = flags.map(|flags| format!("warning: it lacks settings of the old cluster; restart it with{flags}"));
        let mode = old.mode().filter(|mode| *mode != "quorum");
        let mode = mode
            .map(|mode| format!("when the other nodes have joined, set the old mode: `mainstay cluster mode {mode}`"));
        [flags, old.omissions(url).filter(|_| old.values.len() > 1), mode].into_iter().flatten().collect()
    }

    /// Why backups would change or stop if this node became the primary.
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        let difference = self.inner.difference.lock().clone();
        difference.or_else(|| self.inner.unreachable.lock().clone())
    }

    /// Follows the stored settings, and stores those of this node while it is the primary.
    pub(super) async fn follow_settings(&self, driver: &Driver, store: &Arc<Store>, service: &Service) {
        let (mut role, mut ownership) = (driver.role(), self.inner.ownership.subscribe());
        let mut has_told = false;
        let mut pending = None;
        loop {
            let view = role.borrow_and_update().clone();
            let is_primary = view.role == RoleName::Primary;
            if is_primary {
                // The primary before may have stored other settings.
                tokio::select! {
                    _ = store.applied().reached(view.epoch_start) => {}
                    () = driver.until_role_ends(view.epoch) => continue,
                }
            }
            ownership.mark_unchanged();
            let storing = self.inner.storing.lock().await;
            if let Some((stored, is_own)) = self.load_settings(driver, store, service).await.filter(|_| is_primary) {
                let url = stored.as_ref().and_then(|s| s.values.get(REPOSITORY)).filter(|_| !is_own);
                if let Some((url, stored)) =
                    url.zip(stored.as_ref()).filter(|_| self.repository().is_none() && !has_told)
                {
                    let text = format!(
                        "this cluster takes no backups; the one whose data it continues had --repository '{url}'{}",
                        stored.flags(url)
                    );
                    emit(Kind::BackupSettingsChanged, text);
                    has_told = true;
                }
                // With settings of its own, a restored node would count as the successor after its next start.
                if is_own || self.is_settled(driver) {
                    pending = self.store_settings(driver, store, view.epoch, stored, is_own).await.or(pending);
                }
            }
            if let Some(change) = pending {
                pending = change.report_if_stored(store).await;
            }
            drop(storing);
            self.inform(driver, service);
            tokio::select! {
                _ = tokio::time::timeout_at(crate::periodic::next(INTERVAL), role.changed()) => {}
                _ = ownership.changed() => {}
            }
        }
    }

    /// Reads the stored settings and uses them. Returns them, and whether they belong to this cluster, unless they cannot be used.
    pub(super) async fn load_settings(
        &self,
        driver: &Driver,
        store: &Arc<Store>,
        service: &Service,
    ) -> Option<(Option<Stored>, bool)> {
        let own = &self.inner.own;
        let record = read_json::<Stored>(store, KEY).await.ok();
        let is_own =
            |s: &&Stored| s.timeline == store.identity().timeline.0 || s.disks.contains(&driver.promise().disk.0);
        let found = record.as_ref().map(Option::as_ref);
        self.set_origin(origin_of(store, found, found.flatten().as_ref().is_some_and(is_own)).await);
        // After a failed read, the node keeps the settings that it has.
        let record = record?;
        let stored = record.as_ref().filter(is_own);
        *self.inner.difference.lock() = stored.and_then(|stored| own.difference(stored));
        let is_encrypted =
            |r: &&Repository| stored.is_some_and(|s| !s.key_id.is_empty() && s.is_at(REPOSITORY, r.address()));
        if let Some(repository) = own.repository.as_ref().filter(is_encrypted).filter(|_| own.key.is_none()) {
            // This node would create it without encryption.
            repository.expect_existing();
        }
        let values = own.merge(stored);
        let old = Arc::clone(&self.inner.active.borrow());
        if values != old.values {
            match own.activate(values) {
                Ok(active) => {
                    own.warn_if_moved(&old.values, &active.values);
                    self.inner.active.send_replace(Arc::new(active))
                }
                Err(error) => {
                    *self.inner.difference.lock() =
                        Some(format!("it cannot use the settings of the cluster: {error:#}"));
                    return None;
                }
            };
            self.inform(driver, service);
        }
        if own.copy_key.is_none() && stored.is_some_and(|s| !s.copy_key_id.is_empty()) {
            self.copy().iter().for_each(Repository::expect_existing);
        }
        let is_own = stored.is_some();
        Some((record, is_own))
    }

    /// Stores the settings of this node. Returns what that changes, even if it is not committed yet.
    async fn store_settings(
        &self,
        driver: &Driver,
        store: &Arc<Store>,
        epoch: Epoch,
        old: Option<Stored>,
        is_own: bool,
    ) -> Option<Change> {
        let values = self.inner.active.borrow().values.clone();
        let kept = old.as_ref().filter(|_| is_own);
        let url = values.get(REPOSITORY)?;
        // A primary that lacks the key must not make the others forget it.
        let known = kept.filter(|old| old.is_at(REPOSITORY, url)).map(|old| old.key_id.clone());
        let key_id = self.inner.own.key.as_ref().map(Key::id).or(known).unwrap_or_default();
        let cluster = driver.cluster();
        let disks = cluster.configuration.iter().flat_map(|c| &c.rule.members).map(|m| m.disk.0).collect();
        let known = kept.filter(|old| values.get(COPY).is_some_and(|url| old.is_at(COPY, url)));
        let known = known.map(|old| old.copy_key_id.clone());
        let copy_key_id = self.inner.own.copy_key.as_ref().map(Key::id).or(known);
        let copy_key_id = copy_key_id.filter(|_| values.contains_key(COPY)).unwrap_or_default();
        let unapplied = values.keys().filter(|path| self.inner.own.lacks_policy(path)).cloned().collect();
        let mode = cluster.configuration.as_ref().map(|c| successor::mode_arguments(&c.rule)).unwrap_or_default();
        let timeline = store.identity().timeline.0;
        let new = Stored(Settings { timeline, disks, key_id, copy_key_id, values, unapplied, mode });
        if Some(&new) != kept {
            // After a failure, the next look at the stored settings shows whether they must be written again.
            let _ = write(driver, store, epoch, &new).await;
        }
        old.filter(|old| old.values != new.values).map(|old| Change { old, new })
    }

    /// Makes the cluster forget its settings, so that nodes without their own take no backups.
    ///
    /// # Errors
    /// This node is not the primary, has a repository of its own, or cannot store the change.
    pub async fn turn_off(&self, driver: &Driver, service: &Service) -> Result<(), Failure> {
        let (store, epoch, _) = driver.require_primary()?;
        if self.inner.own.repository.is_some() {
            let text = format!(
                "node {} would go on with its own repository; first restart all nodes without archive.repository (--repository)",
                driver.me()
            );
            return Err(Failure::new(Code::Refused, Class::NotExecuted, text));
        }
        let _one = self.inner.storing.lock().await;
        write(driver, store, epoch, &Stored(Settings { timeline: store.identity().timeline.0, ..Settings::default() }))
            .await?;
        self.load_settings(driver, store, service).await;
        emit(Kind::BackupSettingsChanged, "an operator has turned backups off");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn stored(values: &[(&str, &str)]) -> Stored {
        let values = values.iter().map(|(path, text)| ((*path).to_owned(), (*text).to_owned())).collect();
        Stored(Settings { values, ..Settings::default() })
    }

    #[test]
    fn a_node_inherits_everything_but_the_retention_policies() {
        let mut layers = crate::config::Layers::defaults();
        layers.add_toml("copy.keep = '30d'", "f").unwrap();
        let own = Own::new(&Config::without_data(&layers).unwrap()).unwrap();
        let stored = stored(&[(KEEP, "1d"), (COPY_KEEP, "9d"), ("recovery.rto", "15m")]);
        let Backups { keep, copy_keep, rto, .. } = own.activate(own.merge(Some(&stored))).unwrap().backups;
        assert_eq!((keep, copy_keep, rto), (None, "30d".parse().ok(), Some(Duration::from_secs(900))));
    }
}
