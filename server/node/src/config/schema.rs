//! Describes a configuration key and its flag, and finds keys by name. The keys themselves are in `settings.rs`.

use super::KEYS;

/// One configuration key.
#[derive(Clone, Copy, Debug)]
pub struct ConfigKey {
    /// Full name: `section.name`.
    pub path: &'static str,
    /// The default value; `None` if it is derived from other values or must be given.
    pub default: Option<&'static str>,
    /// Help text, with the unit.
    pub help: &'static str,
    /// The flag of `mainstay server` that sets this key, if it has one. `--set` sets any key.
    pub flag: Option<Flag>,
}

/// A flag of `mainstay server`.
#[derive(Clone, Copy, Debug)]
pub struct Flag {
    /// The name, without dashes.
    pub name: &'static str,
    /// What the help calls the value. `None`: the flag has no value and sets the key to true.
    pub value: Option<&'static str>,
}

impl ConfigKey {
    pub(super) const fn new(path: &'static str, help: &'static str) -> Self {
        Self { path, default: None, help, flag: None }
    }

    pub(super) const fn default(self, text: &'static str) -> Self {
        Self { default: Some(text), ..self }
    }

    /// Adds a flag with a value.
    pub(super) const fn flag(self, name: &'static str, value: &'static str) -> Self {
        Self { flag: Some(Flag { name, value: Some(value) }), ..self }
    }

    /// Adds a flag without a value.
    pub(super) const fn switch(self, name: &'static str) -> Self {
        Self { flag: Some(Flag { name, value: None }), ..self }
    }

    /// Returns the section of the key, which is the first part of its path.
    #[must_use]
    pub fn section(&self) -> &'static str {
        self.path.split_once('.').map_or("", |(s, _)| s)
    }

    /// The name within the section.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.path.split_once('.').map_or(self.path, |(_, n)| n)
    }

    /// Returns the environment variable that sets this key.
    #[must_use]
    pub fn variable(&self) -> String {
        format!("{VARIABLE_PREFIX}{}__{}", self.section().to_uppercase(), self.name().to_uppercase())
    }
}

/// Prefix of the environment variables that set configuration keys.
pub(super) const VARIABLE_PREFIX: &str = "MAINSTAY__";

pub(super) fn find(path: &str) -> Option<&'static ConfigKey> {
    KEYS.iter().find(|k| k.path == path)
}

/// Returns the most similar path, if any is similar enough.
pub(super) fn nearest(path: &str) -> Option<String> {
    let (section, name) = path.rsplit_once('.').unwrap_or(("", path));
    let score = |k: &ConfigKey| {
        let whole = strsim::jaro_winkler(k.path, path);
        // The right name in the wrong section is a common mistake.
        match k.name() == name {
            true if strsim::jaro_winkler(k.section(), section) > 0.85 => 1.0,
            true => whole.max(0.95),
            false => whole.max(0.9 * strsim::jaro_winkler(k.name(), name)),
        }
    };
    // Of equal scores, the first key wins: `archive.repository` is more likely than `copy.repository`.
    let scored = KEYS.iter().rev().map(|k| (score(k), k.path));
    let best = scored.max_by(|a, b| a.0.total_cmp(&b.0))?;
    (best.0 >= 0.75).then(|| best.1.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_misspelled_key_finds_the_right_one() {
        for (wrong, right) in [
            ("storage.memtabel_bytes", "storage.memtable_bytes"),
            ("node.memtable_bytes", "storage.memtable_bytes"),
            ("replication.mod", "replication.mode"),
            ("listen.clients", "listen.client"),
            ("archive.repo", "archive.repository"),
            ("backup.repository", "archive.repository"),
            ("backup.key_file", "archive.key_file"),
            ("backup.rpo", "recovery.rpo"),
            ("cpy.repository", "copy.repository"),
        ] {
            assert_eq!(nearest(wrong).as_deref(), Some(right), "{wrong}");
        }
        assert_eq!(nearest("xyzzy"), None);
    }

    #[test]
    fn paths_are_unique_and_in_known_sections() {
        let mut paths: Vec<_> = KEYS.iter().map(|k| k.path).collect();
        paths.sort_unstable();
        paths.dedup();
        assert_eq!(paths.len(), KEYS.len());
        for k in KEYS {
            assert!(
                [
                    "node",
                    "storage",
                    "replication",
                    "archive",
                    "backup",
                    "copy",
                    "recovery",
                    "events",
                    "link",
                    "listen",
                    "access",
                    "tls"
                ]
                .contains(&k.section()),
                "{}",
                k.path
            );
        }
    }
}
