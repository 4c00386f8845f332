//! The task that follows the stored settings, and stores those of this node while it is the primary.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use mainstay_backup::catalog::settings::{KEY, SettingsRecord};
use mainstay_backup::{Key, Repository};
use mainstay_engine::Epoch;
use mainstay_engine::store::Store;
use mainstay_replication::driver::{Driver, RoleName};

use super::{BackupSettings, StoredSettings, shown};
use crate::archive::IntendedMode;
use crate::archive::ownership::{Ownership, origin_of};
use crate::config::{COPY, REPOSITORY};
use crate::events::{EventLog, Kind};
use crate::service::system_keys::{commit_json, read_json};
use crate::service::{Code, Failure, Leadership, RetryClass, RoleChecks, Service};

/// Time between two polls of the stored settings.
const INTERVAL: Duration = Duration::from_secs(1);

/// A change that this node has tried to store. Only the data tells whether it took effect, because a write that has failed may still
/// be committed, for example by the next primary.
struct Change {
    old: StoredSettings,
    new: StoredSettings,
}

impl Change {
    /// Emits the event if the data has the new values. Returns the change if its outcome is still unknown.
    async fn report_if_stored(self, store: &Arc<Store>, events: &EventLog) -> Option<Self> {
        let Self { old, new } = &self;
        let Some(stored) = StoredSettings::of(store).await.filter(|stored| stored.values != old.values) else {
            return Some(self);
        };
        let paths: BTreeSet<_> = old.values.keys().chain(new.values.keys()).collect();
        let changed = paths.into_iter().filter(|path| old.text(path) != new.text(path));
        let changes: Vec<_> =
            changed.map(|path| format!("{path} from {} to {}", shown(old.text(path)), shown(new.text(path)))).collect();
        if stored.values == new.values && !changes.is_empty() {
            events.emit(
                Kind::BackupSettingsChanged,
                format!("the settings of this node have changed {}", changes.join(", ")),
            );
        }
        None
    }
}

/// The settings in the data of this node.
pub(in crate::archive) struct LoadedSettings {
    stored: Option<StoredSettings>,
    /// Whether they belong to this cluster, and not to the one whose data it continues.
    is_own: bool,
}

/// Applies the cluster's stored settings to this node, and stores this node's settings while it is the primary.
pub(in crate::archive) struct SettingsTask<'a> {
    pub settings: &'a BackupSettings,
    /// Learns from the stored settings whether the data was restored.
    pub ownership: &'a Ownership,
    pub driver: &'a Driver,
    pub service: &'a Service,
    pub events: &'a EventLog,
}

impl SettingsTask<'_> {
    /// Polls and stores the settings until the future is dropped.
    pub(in crate::archive) async fn run(&self, store: &Arc<Store>) {
        let Self { driver, service, .. } = *self;
        let mut role = driver.role();
        let mut ownership = self.ownership.subscribe();
        let mut has_told = false;
        let mut pending = None;
        loop {
            let view = role.borrow_and_update().clone();
            let is_primary = view.role == RoleName::Primary;
            if is_primary {
                // The previous primary may have stored other settings.
                tokio::select! {
                    _ = store.applied().reached(view.epoch_start) => {}
                    () = driver.until_role_ends(view.epoch) => continue,
                }
            }
            ownership.mark_unchanged();
            let storing = self.settings.storing.lock().await;
            if let Some(LoadedSettings { stored, is_own }) = self.load(store).await.filter(|_| is_primary) {
                let url = stored.as_ref().and_then(|s| s.values.get(REPOSITORY)).filter(|_| !is_own);
                if let Some((url, stored)) =
                    url.zip(stored.as_ref()).filter(|_| self.settings.repository().is_none() && !has_told)
                {
                    let text = format!(
                        "this cluster takes no backups; the one whose data it continues had --repository '{url}'{}",
                        stored.flags(url)
                    );
                    self.events.emit(Kind::BackupSettingsChanged, text);
                    has_told = true;
                }
                // With settings of its own, a restored node would count as the successor after its next start.
                if is_own || self.ownership.is_settled(driver) {
                    pending = self.store(store, view.epoch, stored, is_own).await.or(pending);
                }
            }
            if let Some(change) = pending {
                pending = change.report_if_stored(store, self.events).await;
            }
            drop(storing);
            self.ownership.inform(driver, service);
            tokio::select! {
                _ = tokio::time::timeout_at(mainstay_tasks::periodic::next(INTERVAL), role.changed()) => {}
                _ = ownership.changed() => {}
            }
        }
    }

    /// Reads the stored settings and uses them. Returns `None` if they cannot be used.
    pub(in crate::archive) async fn load(&self, store: &Arc<Store>) -> Option<LoadedSettings> {
        let Self { driver, service, .. } = *self;
        let own = &self.settings.own;
        let record = read_json::<StoredSettings>(store, KEY).await.ok();
        let is_own = |s: &&StoredSettings| {
            s.timeline == store.identity().timeline.0 || s.disks.contains(&driver.promise().disk.0)
        };
        let found = record.as_ref().map(Option::as_ref);
        self.ownership.set_origin(origin_of(store, found, found.flatten().as_ref().is_some_and(is_own)).await);
        // After a failed read, the node keeps the settings that it has.
        let record = record?;
        let stored = record.as_ref().filter(is_own);
        *self.settings.difference.lock() = stored.and_then(|stored| own.difference(stored));
        let is_encrypted =
            |r: &&Repository| stored.is_some_and(|s| !s.key_id.is_empty() && s.is_at(REPOSITORY, r.address()));
        if let Some(repository) = own.repository.as_ref().filter(is_encrypted).filter(|_| own.key.is_none()) {
            // This node would create it without encryption.
            repository.expect_existing();
        }
        let values = own.merge(stored);
        let old = Arc::clone(&self.settings.active.borrow());
        if values != old.values {
            match own.activate(values) {
                Ok(active) => {
                    own.warn_if_moved(&old.values, &active.values, self.events);
                    self.settings.active.send_replace(Arc::new(active))
                }
                Err(error) => {
                    *self.settings.difference.lock() =
                        Some(format!("it cannot use the settings of the cluster: {error:#}"));
                    return None;
                }
            };
            self.ownership.inform(driver, service);
        }
        if own.copy_key.is_none() && stored.is_some_and(|s| !s.copy_key_id.is_empty()) {
            self.settings.copy().iter().for_each(Repository::expect_existing);
        }
        let is_own = stored.is_some();
        Some(LoadedSettings { stored: record, is_own })
    }

    /// Stores the settings of this node. Returns what that changes, even if it is not committed yet.
    async fn store(
        &self,
        store: &Arc<Store>,
        epoch: Epoch,
        old: Option<StoredSettings>,
        is_own: bool,
    ) -> Option<Change> {
        let values = self.settings.active.borrow().values.clone();
        let kept = old.as_ref().filter(|_| is_own);
        let url = values.get(REPOSITORY)?;
        // A primary that lacks the key must not make the others forget it.
        let known = kept.filter(|old| old.is_at(REPOSITORY, url)).map(|old| old.key_id.clone());
        let key_id = self.settings.own.key.as_ref().map(Key::id).or(known).unwrap_or_default();
        let cluster = self.driver.cluster();
        let disks = cluster.configuration.iter().flat_map(|c| &c.rule.members).map(|m| m.disk.0).collect();
        let known = kept.filter(|old| values.get(COPY).is_some_and(|url| old.is_at(COPY, url)));
        let known = known.map(|old| old.copy_key_id.clone());
        let copy_key_id = self.settings.own.copy_key.as_ref().map(Key::id).or(known);
        let copy_key_id = copy_key_id.filter(|_| values.contains_key(COPY)).unwrap_or_default();
        let unapplied = values.keys().filter(|path| self.settings.own.lacks_policy(path)).cloned().collect();
        // A cluster that is lost before its nodes are back must not pass on the mode that it has meanwhile.
        let rule = &cluster.configuration.as_ref()?.rule;
        let intended = IntendedMode::read(store, rule).await.ok()?.after(rule);
        let mode = intended.mode.to_string();
        let preferred_zones = intended.preferred_zones(rule);
        let timeline = store.identity().timeline.0;
        let moved_us = kept.and_then(|old| old.moved_to(url, store));
        let new = StoredSettings(SettingsRecord {
            timeline,
            disks,
            key_id,
            copy_key_id,
            values,
            unapplied,
            mode,
            preferred_zones,
            moved_us,
        });
        if Some(&new) != kept {
            // After a failure, the next poll of the stored settings shows whether they must be written again.
            let _ = commit_json(self.driver, store, epoch, KEY, &new).await;
        }
        old.filter(|old| old.values != new.values).map(|old| Change { old, new })
    }

    /// Turns backups off by storing empty settings.
    pub(in crate::archive) async fn turn_off(&self) -> Result<(), Failure> {
        let driver = self.driver;
        let Leadership { store, epoch, .. } = driver.require_primary()?;
        if self.settings.own.repository.is_some() {
            let text = format!(
                "node {} would go on with its own repository; first restart all nodes without archive.repository (--repository)",
                driver.me()
            );
            return Err(Failure::new(Code::Refused, RetryClass::NotExecuted, text));
        }
        let _one = self.settings.storing.lock().await;
        commit_json(
            driver,
            store,
            epoch,
            KEY,
            &StoredSettings(SettingsRecord { timeline: store.identity().timeline.0, ..SettingsRecord::default() }),
        )
        .await?;
        self.load(store).await;
        self.events.emit(Kind::BackupSettingsChanged, "an operator has turned backups off");
        Ok(())
    }
}
