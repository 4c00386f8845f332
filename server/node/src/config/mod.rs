//! The configuration of a node. Flags override the environment, which overrides the file, which
//! overrides the defaults. Each value knows where it came from. Unknown keys are always an error.
//! Nothing here opens the data directory, a socket or the repository.

use std::collections::HashMap;
use std::time::Duration;

use mainstay_engine::limits::Options;

mod announced;
mod hook;
mod loss_bound;
mod origin;
mod rules;
mod schema;
mod settings;
mod shared;
mod sources;
mod syntax;

pub use announced::AnnouncedAddresses;
pub use hook::{EventFilter, Hook};
pub use loss_bound::{check_bound, check_max_lag, parse_loss, parse_max_lag};
pub use origin::ValueOrigin;
pub use rules::loopback_only;
pub use schema::{ConfigKey, Flag};
pub use settings::{BackupConfig, Config, KEYS};
pub use shared::{COPY, COPY_KEEP, KEEP, REPOSITORY, TextValues, default_text};
pub use sources::{ConfigLayers, KEY_FILE_VARIABLE, SourcedValue};
pub use syntax::parse_timeline;

impl Config {
    /// Checks the layers and returns the configuration.
    ///
    /// # Errors
    /// `Invalid` names the key and its origin. `Missing`: there is no data directory.
    pub fn new(layers: &ConfigLayers) -> Result<Self, ConfigError> {
        if !layers.is_set("node.data") {
            let what = "no data directory: give --data DIR, or set node.data in the configuration file";
            return Err(ConfigError::Missing(what.to_owned()));
        }
        Self::without_data(layers)
    }

    /// Checks the layers. The data directory may be missing; it is then empty.
    ///
    /// # Errors
    /// `Invalid` names the key and its origin.
    pub fn without_data(layers: &ConfigLayers) -> Result<Self, ConfigError> {
        rules::check_dependencies(layers)?;
        let config = Self::parse(layers)?;
        rules::check_values(&config, layers)?;
        Ok(config)
    }

    /// Returns the options for the engine.
    #[must_use]
    pub fn engine_options(&self) -> Options {
        // The sizes are already checked; on a 32-bit machine they are capped.
        let size = |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX);
        Options {
            segment_bytes: self.segment_bytes,
            retained_log_bytes: self.retained_log_bytes,
            has_log_limit: self.explicit.contains("storage.retained_log_bytes"),
            memtable_bytes: size(self.memtable_bytes),
            level_base_bytes: Options::level_base_of(self.memtable_bytes),
            compaction_bytes_per_second: self.compaction_rate,
            scrub_bytes_per_second: self.scrub_rate,
            scrub_interval: Duration::from_secs(self.scrub_interval_s),
            history_window_us: self.history_window_s * 1_000_000,
            disk_reserve_bytes: self.disk_reserve,
            ..Options::with_memory_limit(self.memory_limit)
        }
    }

    /// Returns a warning for each value that is valid, but probably not what the operator means.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        self.backups.schedule.warning().map(|warning| format!("backup.schedule: {warning}")).into_iter().collect()
    }

    /// Returns all values that are set, by key and without secrets.
    #[must_use]
    pub fn values(&self) -> HashMap<String, String> {
        KEYS.iter().filter_map(|k| Some((k.path.to_owned(), self.text(k.path)?))).collect()
    }
}

/// An invalid configuration. The process exits with code 2.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The key does not exist.
    #[error("unknown key `{key}` ({origin}){}", nearest_text(nearest.as_deref()))]
    UnknownKey {
        /// The key as written.
        key: String,
        /// Where the key was set.
        origin: ValueOrigin,
        /// The most similar key, if any.
        nearest: Option<String>,
    },
    /// The value is not valid for its key.
    #[error("`{key}` = {text:?} ({origin}): {what}")]
    Invalid {
        /// The key whose value is invalid.
        key: String,
        /// The value as written.
        text: String,
        /// Where the key was set.
        origin: ValueOrigin,
        /// Why the value is invalid.
        what: String,
    },
    /// A required value is missing.
    #[error("{0}")]
    Missing(String),
    /// The file is not TOML.
    #[error("{path} is not valid TOML: {what}")]
    Syntax {
        /// The path of the file.
        path: String,
        /// Error of the parser, with the line.
        what: String,
    },
    /// The file cannot be read.
    #[error("cannot read the configuration file {path}")]
    Read {
        /// The path of the file.
        path: String,
        /// The I/O error.
        source: std::io::Error,
    },
}

fn nearest_text(nearest: Option<&str>) -> String {
    nearest.map_or_else(|| "; `mainstay config print` lists all keys".to_owned(), |n| format!("; did you mean `{n}`?"))
}

#[cfg(test)]
mod tests {
    use mainstay_replication::rule::Part;

    use super::*;
    use crate::net::TlsFiles;

    fn config(toml: &str) -> Result<Config, String> {
        let mut l = ConfigLayers::defaults();
        l.add_toml(toml, "f.toml").map_err(|e| e.to_string())?;
        Config::without_data(&l).map_err(|e| e.to_string())
    }

    #[test]
    fn a_single_node_only_needs_a_data_directory() {
        let mut l = ConfigLayers::defaults();
        assert!(Config::new(&l).unwrap_err().to_string().contains("--data"));
        l.set("node.data", "./data".to_owned(), ValueOrigin::Flag("--data".to_owned())).unwrap();
        let c = Config::new(&l).unwrap();
        assert_eq!((c.node_id, c.mode, c.min_in_sync, c.part), (1, None, 1, Part::Voter));
        assert!(c.peers.is_empty());
        assert_eq!(c.segment_bytes, 24 << 20);
    }

    #[test]
    fn invalid_values_are_rejected_with_key_and_reason() {
        for (toml, key, reason) in [
            ("[node]\nid = 0", "node.id", "at least 1"),
            ("[node]\nid = 4\npeers = '1=a:1,2=b:1'", "node.peers", "this one (node 4) is missing"),
            ("[node]\npeers = '1=a:1,1=b:1'", "node.peers", "listed twice"),
            ("[node]\npeers = '1=a:1,2=a:1'", "node.peers", "address of two nodes"),
            ("[node]\npeers = '1=a'", "node.peers", "ID=HOST:PORT"),
            ("[node]\npeers = '1=a:0'", "node.peers", "ID=HOST:PORT"),
            ("[node]\npart = 'boss'", "node.part", "witness"),
            ("[node]\nzone = 'a,b'", "node.zone", "eu-west-1b"),
            ("[node]\njoin = 'a'", "node.join", "HOST:PORT"),
            ("[node]\njoin = 'a:1'\npeers = '1=a:1'", "node.join", "only one of them"),
            ("[replication]\nmode = 'raft'", "replication.mode", "semi-sync:K"),
            ("[listen]\nclient = '0.0.0.0:7400'", "listen.client", "--insecure"),
            ("[listen]\nclient = 'localhost'", "listen.client", "IP:PORT"),
            ("[listen]\nclient = '127.0.0.1:7401'", "listen.peer", "different addresses"),
            ("[tls]\nkey = 'n.key'", "tls.key", "set tls.cert"),
            ("[storage]\nsegment_bytes = '1MiB'", "storage.segment_bytes", "must be"),
            ("[storage]\nsegment_bytes = 1073741825", "storage.segment_bytes", "to 1073741824 (1.00 GiB) bytes"),
            ("[storage]\nsegment_bytes = '2GiB'", "storage.segment_bytes", "to 1073741824 (1.00 GiB) bytes"),
            ("[storage]\nmemory_limit = 'lots'", "storage.memory_limit", "64MiB"),
            ("[storage]\nmemory_limit = -1", "storage.memory_limit", "64MiB"),
            ("[archive]\nrepository = '/tmp/x'", "archive.repository", "file:///"),
            ("[archive]\nrepository = 'ftp://x/y'", "archive.repository", "unknown scheme"),
            ("[archive]\nrepository = 's3://b/p?endpoint=127.0.0.1:9000'", "archive.repository", "https://host:9000"),
            ("[archive]\nrepository = 's3://user:pw@b/p?token=x'", "\"s3://b/p\"", "must not contain credentials"),
            ("[backup]\nschedule = 'daily'", "backup.schedule", "every 6h"),
            ("[node]\nreplace_data = 'true'", "node.replace_data", "16 hexadecimal digits"),
            ("[backup]\nkeep = '30 days ago'", "backup.keep", "30 daily"),
            ("[archive]\nrepository = 'file:///r'\nkey_file = ''", "archive.key_file", "unencrypted"),
            ("[backup]\nkeep = '6m'", "backup.keep", "6 months"),
            ("[copy]\nkeep = '7 daily, 6m'", "copy.keep", "6 months"),
            ("[backup]\nschedule = 'every 1,500m'", "backup.schedule", "two readings"),
            ("[archive]\ninterval_ms = '1,500s'", "archive.interval_ms", "two readings"),
            ("[link]\nrpo = '1,500s'", "link.rpo", "two readings"),
            ("[copy]\nrepository = 'file:///c'", "copy.repository", "set archive.repository"),
            ("[archive]\nrepository = 'file:///r'\n[recovery]\nrto = '1 month'", "recovery.rto", "15m"),
            ("[recovery]\nenforce_rpo = true", "recovery.enforce_rpo", "set recovery.rpo"),
            ("[recovery]\nrpo = '10s'", "recovery.rpo", "set archive.repository"),
            ("[archive]\nrepository = 'file:///r'\n[recovery]\nrto = 'soon'", "recovery.rto", "15m"),
            ("[archive]\nrepository = 'file:///r'\n[recovery]\nrpo = '3s'", "recovery.rpo", "four times"),
        ] {
            let e = config(toml).unwrap_err();
            assert!(e.contains(key) && e.contains(reason), "{toml:?}: {e}");
        }
        assert!(config("[listen]\nclient = '0.0.0.0:7400'\ninsecure = true").is_ok());
        assert!(config("[copy]\nkeep = '30d'").is_ok(), "a node that inherits the repositories needs its own policies");
        assert!(config("[listen]\nclient = '0.0.0.0:7400'\n[tls]\ncert = 'n.crt'").is_ok());
        assert_eq!(config("[storage]\nsegment_bytes = '1GiB'").unwrap().segment_bytes, 1 << 30);
    }

    #[test]
    fn every_duration_size_and_path_has_the_same_forms() {
        let base = "archive.repository = 'file:///r'\ntls.cert = 'n.crt'";
        let text = |key: &ConfigKey, value: &str| {
            let mut layers = ConfigLayers::defaults();
            layers.add_toml(base, "f.toml").unwrap();
            layers.set(key.path, value.to_owned(), ValueOrigin::Default).unwrap();
            Config::parse(&layers).unwrap().text(key.path).unwrap()
        };
        let home = std::env::home_dir().unwrap().join("x").display().to_string();
        for (endings, value, expected) in [
            (&["_s"][..], "1h", "3600"),
            (&["_ms"], "1.5s", "1500"),
            (&[".rpo", ".rto"], "1.5h", "1h 30m"),
            (&["_bytes", "_rate", "_limit", "_reserve"], "32.5Mi", "34078720"),
            (&["_file", ".data", ".cert", ".key", ".ca"], "~/x", &home),
        ] {
            let keys: Vec<_> = KEYS.iter().filter(|key| endings.iter().any(|end| key.path.ends_with(end))).collect();
            assert!(keys.len() >= endings.len(), "{endings:?}");
            for key in keys {
                assert_eq!(text(key, value), expected, "{}", key.path);
            }
        }
    }

    #[test]
    fn every_port_beyond_loopback_needs_tls() {
        let ports: Vec<_> = KEYS.iter().filter(|k| k.flag.is_some_and(|f| f.value == Some("IP:PORT"))).collect();
        assert!(ports.len() >= 4, "{ports:?}");
        for key in ports {
            let public = format!("{} = '[::]:9000'", key.path);
            let e = config(&public).unwrap_err();
            assert!(e.contains(key.path) && e.contains("needs TLS"), "{e}");
            assert!(config(&format!("{public}\nlisten.insecure = true")).is_ok(), "{public}");
            assert!(config(&format!("{public}\ntls.cert = 'n.crt'")).is_ok(), "{public}");
        }
        assert!(config("listen.advertise = '10.0.0.1:9000'").is_ok());
    }

    #[test]
    fn every_key_has_a_text() {
        let archive = "[archive]\nkey_file = 'k'\nrepository = 's3://bucket/p?region=x'";
        let c = config(&format!("{archive}\n[backup]\nkeep = '7d'\n[recovery]\nrpo = '10s'\nrto = '90m'")).unwrap();
        for key in KEYS.iter().filter(|k| k.default.is_some()) {
            assert!(c.text(key.path).is_some(), "{}", key.path);
        }
        for (path, text) in [("archive.key_file", "k"), ("backup.keep", "7d"), ("recovery.rpo", "10s")] {
            assert_eq!(c.text(path).unwrap(), text);
        }
        assert_eq!(c.text("storage.memtable_bytes"), Some(c.memtable_bytes.to_string()));
        assert_eq!(c.text("storage.disk_reserve"), Some(c.disk_reserve.to_string()));
        assert_eq!(["node.data", "node.peers", "node.zone", "tls.key"].map(|path| c.text(path)), [const { None }; 4]);
        let c = Config { tls: Some(TlsFiles::new("n.crt".into(), None, None)), ..c };
        assert_eq!(["tls.cert", "tls.key", "tls.ca"].map(|path| c.text(path).unwrap()), ["n.crt", "n.key", "ca.crt"]);
        assert_eq!(c.text("archive.repository").unwrap(), "s3://bucket/p");
        assert_eq!(c.text("recovery.rto").unwrap(), "1h 30m");
    }
}
