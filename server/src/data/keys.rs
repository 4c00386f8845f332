//! The arguments that select keys. Every command accepts `--prefix P` and `P --prefix`. A plain argument is a prefix
//! only for commands that list keys, so that `delete user` never deletes `user/1`.

use clap::Args;
use mainstay_engine::KeyRange;

use crate::failure::usage;
use crate::notation::Notation;

/// The prefix of a command that lists keys.
#[derive(Debug, Args)]
pub(super) struct PrefixArgs {
    /// Only keys that start with this
    #[arg(value_name = "PREFIX")]
    argument: Option<String>,
    /// The same as the argument PREFIX
    #[arg(long)]
    prefix: Option<Option<String>>,
}

impl PrefixArgs {
    /// Returns the prefix, which is empty for all keys.
    pub(super) fn text(&self) -> anyhow::Result<&str> {
        match &self.prefix {
            Some(flag) => one_prefix(self.argument.as_deref(), flag.as_deref()),
            None => Ok(self.argument.as_deref().unwrap_or_default()),
        }
    }
}

/// One key, or all keys with a prefix.
#[derive(Debug, Args)]
pub(super) struct KeysArgs {
    /// The key
    key: Option<String>,
    /// All keys that start with this; without a value, all keys that start with KEY
    #[arg(long)]
    prefix: Option<Option<String>>,
}

/// The selected keys, as the user typed them.
#[derive(Clone, Copy, Debug)]
pub(super) enum KeySelection<'a> {
    One(&'a str),
    Prefix(&'a str),
}

impl KeysArgs {
    pub(super) const fn is_given(&self) -> bool {
        self.key.is_some() || self.prefix.is_some()
    }

    /// Returns the keys for a command that changes them. An unset variable in a script is an empty prefix, so only `--all` selects
    /// all keys.
    pub(super) fn keys_to_change(&self, all: bool) -> anyhow::Result<KeySelection<'_>> {
        if all {
            return Ok(KeySelection::Prefix(""));
        }
        match self.keys()? {
            KeySelection::Prefix("") => Err(usage(
                "the prefix is empty; if it comes from a variable, check that it is set. For all keys, pass --all instead",
            )),
            keys => Ok(keys),
        }
    }

    pub(super) fn keys(&self) -> anyhow::Result<KeySelection<'_>> {
        match (self.key.as_deref(), &self.prefix) {
            (key, Some(flag)) => one_prefix(key, flag.as_deref()).map(KeySelection::Prefix),
            (Some(key), None) => Ok(KeySelection::One(key)),
            (None, None) => Err(usage("a KEY or --prefix PREFIX is required")),
        }
    }
}

impl KeySelection<'_> {
    pub(super) fn range(self, notation: Notation) -> anyhow::Result<KeyRange> {
        Ok(match self {
            KeySelection::One(key) => KeyRange::only(&notation.any_key(key)?),
            KeySelection::Prefix(prefix) => KeyRange::prefix(&notation.decode(prefix)?),
        })
    }

    /// Returns advice if a single key looks like a prefix, or a prefix like a pattern.
    pub(super) fn advice(self) -> Option<String> {
        let key = match self {
            KeySelection::One(key) => key,
            KeySelection::Prefix(prefix) => {
                return Some(format!(
                    "* is no wildcard; for all keys that start like this, use --prefix {:?}",
                    prefix.strip_suffix('*')?
                ));
            }
        };
        let prefix = key.trim_end_matches('*');
        let text = || format!("{key:?} is a single key; for all keys that start like this, use --prefix {prefix:?}");
        key.ends_with(['/', ':', '*']).then(text)
    }
}

fn one_prefix<'a>(argument: Option<&'a str>, flag: Option<&'a str>) -> anyhow::Result<&'a str> {
    match (argument, flag) {
        (Some(prefix), None) | (None, Some(prefix)) => Ok(prefix),
        (Some(argument), Some(flag)) => {
            Err(usage(format!("the argument {argument:?} cannot be used with --prefix {flag:?}")))
        }
        // An unset variable in a script must not select all keys.
        (None, None) => Err(usage("--prefix needs a value; if it comes from a variable, check that it is set")),
    }
}
