//! Decides against a second writer of a repository \[I14\], for nodes and for embedded databases.

use mainstay_engine::TimelineId;
use mainstay_engine::store::Identity;

use super::{Decision, Facts, LastWrite, Seen, Succession, judge};
use crate::catalog::latest::current_timeline;
use crate::error::{Error, Result};
use crate::repository::Repository;
use crate::repository::remembered::Remembered;

/// How the log of a writer relates to the repository.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Relation {
    /// It continues the cluster.
    Newest,
    /// There is no repository. The archiver creates it, or reports why not.
    Missing,
    /// The repository cannot be read, for this reason, and shows no newer timeline.
    Unreadable(String),
    /// The repository belongs to another cluster, as the text says. This one is an exercise or a clone.
    Foreign(String),
    /// This timeline is not applied yet.
    NotReady,
    /// The archive of this timeline has records that the log lacks, as the text says.
    Behind(String),
    /// This newer timeline began after this one had been written for the last time.
    Replaced(TimelineId),
    /// Both this timeline and another one are written.
    Disputed(String),
    /// This timeline is not in the repository yet. These are the last writes of other ones to the repository and to its copy.
    Unlisted(Option<LastWrite>, Option<LastWrite>),
}

impl Relation {
    /// Finds the relation by the timelines in a repository. That leaves two things to the caller: the last writes for
    /// `Unlisted`, and whether the log is `Behind`.
    ///
    /// # Errors
    /// An error of the store.
    pub async fn find(repository: &Repository, own: Identity, documents: &Remembered) -> Result<Self> {
        let opened = async {
            repository.verify_owner(Some(own.cluster)).await?;
            repository.access().await
        };
        let unreadable = match opened.await {
            Ok(_) => None,
            Err(Error::NoRepository(_)) => return Ok(Self::Missing),
            Err(e @ Error::ForeignCluster { .. }) => return Ok(Self::Foreign(e.to_string())),
            Err(e @ Error::Store { .. }) => return Err(e),
            Err(e) => Some(Self::Unreadable(e.to_string())),
        };
        let timelines = repository.timelines_by_age().await?;
        let Some(&last) = timelines.last().filter(|_| timelines.contains(&own.timeline)) else {
            return Ok(unreadable.unwrap_or(Self::Unlisted(None, None)));
        };
        // The cluster that took over may have changed the key. The names of the objects can still be read.
        let by_names = |same: Self| if last == own.timeline { same } else { Self::Replaced(last) };
        Ok(match unreadable {
            Some(unreadable) => by_names(unreadable),
            None if timelines.len() == 1 => Self::Newest,
            None => match current_timeline(repository, documents).await {
                Ok(newest) | Err(Error::NoBase { timeline: newest }) if newest == own.timeline => Self::Newest,
                Ok(newer) | Err(Error::NoBase { timeline: newer }) => Self::Replaced(newer),
                Err(Error::Ambiguous(which)) => Self::Disputed(which),
                Err(e @ Error::Store { .. }) => return Err(e),
                Err(_) => by_names(Self::Newest),
            },
        })
    }

    /// Whether the writer may add to the repository. `was_newest`: its timeline was the newest one while this process was
    /// running, so it cannot have been dead when another one began.
    #[must_use]
    pub fn allows_archiving(&self, was_newest: bool, decision: Decision) -> bool {
        match self {
            Self::Missing | Self::Disputed(_) => true,
            Self::Unreadable(_) | Self::Foreign(_) | Self::NotReady | Self::Behind(_) => false,
            Self::Replaced(_) => was_newest,
            Self::Newest | Self::Unlisted(..) => judge(self.facts(decision)) == Succession::Successor,
        }
    }

    /// Returns what it means for restored data.
    #[must_use]
    pub fn facts(&self, decision: Decision) -> Facts {
        let (repository, copy) = match *self {
            Self::Unlisted(first, copy) => (Seen::Answered(first), copy),
            Self::Foreign(_) => (Seen::Foreign, None),
            Self::Unreadable(_) | Self::NotReady => (Seen::Unanswered, None),
            Self::Newest | Self::Missing | Self::Behind(_) | Self::Replaced(_) | Self::Disputed(_) => {
                (Seen::Answered(None), None)
            }
        };
        Facts { repository, copy, decision }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_writer_that_was_dead_gives_way_to_a_newer_timeline() {
        let replaced = Relation::Replaced(TimelineId(7));
        assert!(!replaced.allows_archiving(false, Decision::TakeOver));
        assert!(replaced.allows_archiving(true, Decision::None));
    }
}
