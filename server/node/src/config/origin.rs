//! The source of a configuration value, such as a file or a flag.

use std::fmt;

/// Where a configuration value came from. Later variants override earlier ones.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ValueOrigin {
    /// A default, or derived from other values.
    Default,
    /// A configuration file.
    File(String),
    /// An environment variable.
    Environment(String),
    /// A flag on the command line.
    Flag(String),
}

impl fmt::Display for ValueOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ValueOrigin::Default => f.write_str("default"),
            ValueOrigin::File(path) => write!(f, "file {path}"),
            ValueOrigin::Environment(name) => write!(f, "environment {name}"),
            ValueOrigin::Flag(name) => write!(f, "flag {name}"),
        }
    }
}
