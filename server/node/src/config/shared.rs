//! The settings for backups that a cluster stores, so that a node without its own continues them.

use std::collections::BTreeMap;

use mainstay_backup::catalog::settings::SCHEDULE;
pub use mainstay_backup::catalog::settings::{KEEP, REPOSITORY};

use super::{BackupConfig, Config, ConfigError, ConfigLayers, KEYS, ValueOrigin};

/// The key of the copy's URL.
pub const COPY: &str = "copy.repository";
/// The key of the copy's retention policy.
pub const COPY_KEEP: &str = "copy.keep";
/// The keys that are stored. None of them contains a secret.
const SHARED: [&str; 8] =
    [REPOSITORY, SCHEDULE, KEEP, "recovery.rpo", "recovery.enforce_rpo", "recovery.rto", COPY, COPY_KEEP];

/// Values as text, by key. An empty text turns a setting off.
pub type TextValues = BTreeMap<String, String>;

/// Returns the default of a key, which is empty if it has none.
#[must_use]
pub fn default_text(path: &str) -> &'static str {
    KEYS.iter().find(|key| key.path == path).and_then(|key| key.default).unwrap_or_default()
}

impl Config {
    /// Returns the shared settings that the operator has set for this node. The URLs lack their options.
    #[must_use]
    pub fn shared_texts(&self) -> TextValues {
        let own = SHARED.into_iter().filter(|path| self.explicit.contains(path));
        own.map(|path| (path.to_owned(), self.text(path).unwrap_or_default())).collect()
    }
}

impl BackupConfig {
    /// Returns these settings with other values for the shared keys. Missing ones get their default.
    ///
    /// # Errors
    /// A value is invalid, for example because a newer release has stored it.
    pub fn with(&self, texts: &TextValues) -> Result<Self, ConfigError> {
        let mut layers = ConfigLayers::defaults();
        for (path, text) in texts.iter().filter(|(path, _)| SHARED.contains(&path.as_str())) {
            layers.set(path, text.clone(), ValueOrigin::Default)?;
        }
        Ok(Self { upload_rate: self.upload_rate, ..Config::parse(&layers)?.backups })
    }
}
