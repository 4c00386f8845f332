//! Remembers which background duties keep failing, so that none of them fails only in the log \[I13\].
//!
//! The archive, audits, test restores and the copy itself have a status of their own, and are not listed here.

use std::collections::BTreeMap;

use crate::error::Error;

/// Work that an owner repeats in the background.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Duty {
    /// Takes a base backup.
    Base,
    /// Applies the retention policy.
    Prune,
    /// Applies the retention policy of the copy.
    PruneCopy,
    /// Merges small log objects.
    Merge,
    /// Merges small log objects in the copy.
    MergeCopy,
    /// Uploads the owner's record.
    OwnerRecord,
    /// Keeps the inventory current.
    Inventory,
    /// Uploads the history of the objectives.
    History,
}

impl Duty {
    /// Says when a warning can end, unless that is within a minute.
    const fn next_attempt(self) -> &'static str {
        match self {
            Self::Prune | Self::PruneCopy => "; the next attempt follows within ten minutes",
            Self::Merge | Self::MergeCopy => "; the next attempt follows within an hour",
            Self::Inventory => "; the next attempt follows within half an hour",
            Self::Base | Self::OwnerRecord | Self::History => "",
        }
    }

    const fn action(self) -> &'static str {
        match self {
            Self::Base => "create a base backup",
            Self::Prune => "delete old backups",
            Self::PruneCopy => "delete old backups in the copy",
            Self::Merge => "merge small log objects",
            Self::MergeCopy => "merge small log objects in the copy",
            Self::OwnerRecord => "update the record of the repository's owner",
            Self::Inventory => "update the inventory of the repository",
            Self::History => "upload the history of the objectives",
        }
    }
}

#[derive(Debug)]
struct Failure {
    /// Set if the duty keeps failing.
    text: Option<String>,
    /// Whether deletes were forbidden.
    is_denied: bool,
}

/// The duties whose last attempt has failed.
#[derive(Debug, Default)]
pub(super) struct DutyFailures(BTreeMap<Duty, Failure>);

impl DutyFailures {
    /// Notes the result of an attempt. A transient error counts only from the second failure in a row.
    pub(super) fn note(&mut self, duty: Duty, error: Option<&Error>) {
        match error {
            None => drop(self.0.remove(&duty)),
            // A prune looks for others only after it has found that it may delete.
            Some(Error::InUse { .. }) if self.0.get(&duty).is_some_and(|last| last.is_denied) => {
                drop(self.0.remove(&duty))
            }
            // The duty has only waited for another one, or is no longer this owner's.
            Some(Error::InUse { .. } | Error::Fenced(_)) => {}
            Some(error) => {
                let can_pass = error.is_transient() || matches!(error, Error::PinLost(_));
                let counts = !can_pass || self.0.contains_key(&duty);
                let text = counts.then(|| format!("cannot {}: {error}{}", duty.action(), duty.next_attempt()));
                self.0.insert(duty, Failure { text, is_denied: matches!(error, Error::CannotDelete(_)) });
            }
        }
    }

    pub(super) fn texts(&self) -> Vec<String> {
        self.0.values().filter_map(|failure| failure.text.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_counts_if_it_is_permanent_or_repeats_and_ends_with_a_success() {
        let passing = Error::PinLost("r".into());
        let permanent = Error::CannotDelete("r".into());
        let waiting = Error::InUse { url: "r".into(), purpose: "a restore".into() };
        let mut failures = DutyFailures::default();
        for (step, (error, count)) in [
            (Some(&waiting), 0),
            (Some(&passing), 0),
            (None, 0),
            (Some(&passing), 0),
            (Some(&passing), 1),
            (Some(&waiting), 1),
            (None, 0),
            (Some(&permanent), 1),
            (Some(&waiting), 0),
        ]
        .into_iter()
        .enumerate()
        {
            failures.note(Duty::Prune, error);
            failures.note(Duty::Merge, None);
            assert_eq!(failures.texts().len(), count, "step {step}");
        }
    }
}
