//! The configuration of a node. Flags override the environment, which overrides the file, which
//! overrides the defaults. Each value knows where it came from. Unknown keys are always an error.

use std::collections::HashMap;

mod check;
mod hook;
mod loss_bound;
mod origin;
mod schedule;
mod schema;
mod sources;

pub use check::{Backups, Config, loopback_only};
pub(crate) use check::{parse_bytes, parse_timeline};
pub use hook::{Chosen, Hook};
pub(crate) use loss_bound::{check_bound, check_max_lag, parse_loss, parse_max_lag};
pub use origin::Origin;
pub use schedule::Schedule;
pub use schema::{Flag, KEYS, Key, OBSOLETE, Obsolete};
pub use sources::{Layers, Value};

impl Config {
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
        origin: Origin,
        /// The most similar key, if any.
        nearest: Option<String>,
    },
    /// The value is not valid for its key.
    #[error("`{key}` = {text:?} ({origin}): {what}")]
    Invalid {
        /// The key.
        key: String,
        /// The value as written.
        text: String,
        /// Where the key was set.
        origin: Origin,
        /// Why the value is invalid.
        what: String,
    },
    /// A required value is missing.
    #[error("{0}")]
    Missing(String),
    /// The file is not TOML.
    #[error("{path} is not valid TOML: {what}")]
    Syntax {
        /// The file.
        path: String,
        /// Error of the parser, with the line.
        what: String,
    },
    /// The file cannot be read.
    #[error("cannot read the configuration file {path}")]
    Read {
        /// The file.
        path: String,
        /// The I/O error.
        source: std::io::Error,
    },
}

fn nearest_text(nearest: Option<&str>) -> String {
    nearest.map_or_else(|| "; `mainstay config print` lists all keys".to_owned(), |n| format!("; did you mean `{n}`?"))
}
