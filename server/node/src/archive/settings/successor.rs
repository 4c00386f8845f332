//! Turns the stored settings into the flags with which a restored node continues the backups of the old cluster.
//!
//! A restored node inherits nothing. So the flags must start a node as they are, and a note must name whatever they leave out.

use std::time::Duration;

use mainstay_status::format::text::shell_word;

use super::{StoredSettings, policy_problem};
use crate::config::{COPY, COPY_KEEP, KEEP, REPOSITORY, default_text};

/// Which repository of the old cluster a URL names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    First,
    Copy,
    /// Neither, or it is not known which one.
    Other,
}

impl StoredSettings {
    fn source(&self, url: &str) -> Source {
        match (self.is_at(REPOSITORY, url), self.is_at(COPY, url)) {
            (true, false) => Source::First,
            (false, true) => Source::Copy,
            _ => Source::Other,
        }
    }

    /// The flags that give these settings to a node with the repository `url`, except for that repository and the keys.
    ///
    /// A retention policy stays with the repository that it has pruned. So a repository that the cluster did not use gets none.
    #[must_use]
    pub fn flags(&self, url: &str) -> String {
        let source = self.source(url);
        let copy = self.values.get(COPY).filter(|_| source == Source::First);
        let copy = copy.map(|copy| format!(" --copy-to {}", shell_word(copy)));
        let flag = |(path, text): (&String, &String)| {
            let path = match (path.as_str(), source) {
                _ if self.unapplied.contains(path) => return None,
                (KEEP | COPY_KEEP, _) if policy_problem(text).is_some() => return None,
                (KEEP | COPY_KEEP, Source::First) => path,
                (COPY_KEEP, Source::Copy) => KEEP,
                (KEEP | COPY_KEEP | REPOSITORY | COPY, _) => return None,
                _ => path,
            };
            Some(format!(" --set '{path}={text}'"))
        };
        let values = self.readable_values();
        copy.into_iter().chain(values.iter().filter_map(flag)).chain(self.interval_flag()).collect()
    }

    /// Returns a flag that shortens the archive interval if the RPO needs it. A node rejects an RPO below four
    /// intervals, and the cluster does not store its interval.
    fn interval_flag(&self) -> Option<String> {
        let longest = self.duration("recovery.rpo")? / 4;
        let default = Duration::from_millis(default_text("archive.interval_ms").parse().ok()?);
        (longest < default).then(|| format!(" --archive-interval-ms {}", longest.as_millis()))
    }

    /// Says where [`Self::flags`] differ from what the old cluster had.
    #[must_use]
    pub fn omissions(&self, url: &str) -> Option<String> {
        let refused = [KEEP, COPY_KEEP].into_iter().filter_map(|path| {
            let problem = policy_problem(self.values.get(path)?)?;
            Some(format!("the command leaves {path} out, because {problem}"))
        });
        let notes: Vec<_> = self.omitted_repositories(url).into_iter().chain(refused).collect();
        (!notes.is_empty()).then(|| notes.join("; "))
    }

    fn omitted_repositories(&self, url: &str) -> Option<String> {
        let first = self.values.get(REPOSITORY)?;
        let copy = self.values.get(COPY);
        match self.source(url) {
            Source::First => (copy.is_some() && self.copy_key_id != self.key_id)
                .then(|| format!("the copy needs key {}; add --set copy.key_file=FILE", self.copy_key_id)),
            Source::Copy => Some(format!(
                "this repository was the copy of {first}, so the command names no copy, and carries any copy.keep as \
                 backup.keep; add --copy-to for a new second repository"
            )),
            Source::Other => Some(format!(
                "the old cluster used {first}{}, so the command names no copy and no retention policy",
                copy.map(|copy| format!(" and the copy {copy}")).unwrap_or_default()
            )),
        }
    }

    /// The arguments of `cluster mode` that give the mode of the old cluster. Releases before 0.5.0 did not store it.
    #[must_use]
    pub fn mode(&self) -> Option<&str> {
        Some(self.mode.as_str()).filter(|mode| !mode.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use mainstay_backup::catalog::settings::SettingsRecord;

    use super::super::tests::stored;
    use super::*;

    const FIRST: &str = "s3://b/p?endpoint=http://first&region=eu";
    const SECOND: &str = "s3://b/p?endpoint=http://second";

    #[test]
    fn a_retention_policy_stays_with_its_repository() {
        let rto = " --set 'recovery.rto=15m'";
        let mut both =
            stored(&[(REPOSITORY, FIRST), (COPY, SECOND), (KEEP, "1d"), (COPY_KEEP, "9d"), ("recovery.rto", "15m")]);
        let all = format!(" --copy-to '{SECOND}' --set 'backup.keep=1d' --set 'copy.keep=9d'");
        for (url, flags) in [
            (FIRST, all.as_str()),
            ("s3://b/p/?endpoint=http://first/", &all),
            (SECOND, " --set 'backup.keep=9d'"),
            ("s3://b/p", ""),
            ("file:///offline", ""),
        ] {
            assert_eq!(both.flags(url), format!("{flags}{rto}"), "{url}");
            assert_eq!(both.omissions(url).is_some_and(|note| note.contains("names no copy")), flags != all, "{url}");
        }
        both.0.unapplied.insert(COPY_KEEP.to_owned());
        assert_eq!(both.flags(SECOND), rto);
        assert_eq!(stored(&[(REPOSITORY, FIRST), (COPY, SECOND), (KEEP, "1d")]).flags(SECOND), "");
        // The environment can give two equal URLs different endpoints.
        assert_eq!(stored(&[(REPOSITORY, FIRST), (COPY, FIRST), (KEEP, "1d"), (COPY_KEEP, "9d")]).flags(FIRST), "");
    }

    #[test]
    fn a_separate_key_of_the_copy_is_named() {
        let with = |key: &str| {
            StoredSettings(SettingsRecord {
                copy_key_id: key.to_owned(),
                ..stored(&[(REPOSITORY, FIRST), (COPY, SECOND)]).0
            })
        };
        assert_eq!(with("").omissions(FIRST), None);
        assert!(with("ab12").omissions(FIRST).unwrap().contains("ab12"));
    }
}
