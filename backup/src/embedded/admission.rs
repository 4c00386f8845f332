//! Finds out whether a database may write to its repository, and says why not. [`Relation`] decides, as it does for a node.

use std::time::Duration;

use mainstay_engine::store::Store;
use mainstay_engine::{Lsn, Position};

use super::status::Part;
use super::writer::Writer;
use crate::catalog::TimelineArchive;
use crate::catalog::end::archive_end;
use crate::owner::succession::{Observer, Relation};
use crate::repository::documents::EpochDoc;
use crate::supervisor::known_repository::{Known, recall};
use crate::supervisor::of_store::timeline_start;
use crate::timers::scaled;
use crate::{Error, Remembered, Repository, Result};

/// Time between two looks for another timeline. It doubles, because a database that was given up by mistake shows its life
/// soon after the takeover.
const INTERVAL_MIN: Duration = Duration::from_secs(5);
const INTERVAL_MAX: Duration = Duration::from_secs(300);

/// What the database has learned since its backups started.
#[derive(Debug, Default)]
pub(super) struct Admission {
    /// It was allowed to archive.
    was_newest: bool,
    observer: Observer,
    documents: Remembered,
}

impl Admission {
    /// Returns why the database must not archive now, or `None` if it may.
    pub(super) async fn refusal(&mut self, writer: &Writer) -> Result<Option<String>> {
        let relation = self.relate(writer).await?;
        if !relation.allows_archiving(self.was_newest, writer.options.decision) {
            return Ok(Some(format!("nothing is backed up: {}", explain(&relation).unwrap_or_default())));
        }
        self.was_newest = true;
        report_rival(writer, &relation);
        Ok(None)
    }

    async fn relate(&mut self, writer: &Writer) -> Result<Relation> {
        let (store, repository) = (&writer.store, &writer.options.repository);
        let is_known = recall(store, Known::First(repository)).await;
        Ok(match Relation::find(repository, store.identity(), &self.documents).await? {
            // Its disk may only be unmounted, so that says nothing about other writers.
            Relation::Missing if is_known => Relation::Unreadable(format!(
                "the repository {} has disappeared. Bring it back, or use another URL if it is lost forever",
                repository.url()
            )),
            Relation::Unlisted(..) => match timeline_start(store).await {
                Some((start, began_us)) => {
                    Relation::Unlisted(self.observer.last_write(repository, &start, began_us).await?, None)
                }
                None => Relation::Newest,
            },
            listed @ (Relation::Newest | Relation::Replaced(_) | Relation::Disputed(_)) => {
                match has_archive(store, repository).await {
                    Ok(false) => Relation::Behind("the repository has writes that this directory lacks".to_owned()),
                    Err(e @ Error::Store { .. }) => return Err(e),
                    // The archiver reports what is damaged.
                    _ => listed,
                }
            }
            other => other,
        })
    }

    /// Reports another timeline that begins while this one is archived. Never returns.
    pub(super) async fn watch(&self, writer: &Writer) {
        let mut interval = INTERVAL_MIN;
        loop {
            tokio::time::sleep(scaled(interval)).await;
            interval = INTERVAL_MAX.min(interval * 2);
            if let Ok(found) =
                Relation::find(&writer.options.repository, writer.store.identity(), &self.documents).await
            {
                report_rival(writer, &found);
            }
        }
    }
}

/// Returns what identifies the run that has begun an epoch at `start`: the commit timestamp there. The store never forgets it.
pub(super) fn incarnation(store: &Store, start: Lsn) -> u64 {
    store.tree().epoch_start_after(start.prev()).map_or(0, |(_, ts)| ts.0)
}

/// Whether the archive is a part of the store's history \[I14\]. The archiver compares records, but the log may have released them.
async fn has_archive(store: &Store, repository: &Repository) -> Result<bool> {
    let (own, access) = (store.identity(), repository.access().await?);
    let mut archive = TimelineArchive::load(&access, own.cluster, own.timeline).await?;
    let end = archive_end(&access, &mut archive, own.timeline, Lsn::ZERO).await?;
    let epochs = store.tree().epoch_history();
    let from = |first| epochs.iter().filter(move |(epoch, _)| *epoch >= first).map(|(_, start)| *start);
    // A later run documents the epochs that were not archived before.
    let is_own = |doc: &EpochDoc| from(doc.epoch).any(|start| incarnation(store, start) == doc.incarnation);
    let ends_in_time = |end: Position| from(end.epoch.next()).next().is_none_or(|next| end.lsn < next);
    Ok(archive.epochs.values().next_back().is_none_or(is_own) && end.is_none_or(ends_in_time))
}

fn report_rival(writer: &Writer, relation: &Relation) {
    // Other answers say nothing about a timeline that was found before.
    if matches!(relation, Relation::Newest | Relation::Replaced(_) | Relation::Disputed(_)) {
        writer.shared.report(Part::Rival, explain(relation));
    }
}

/// Says what is wrong with a relation.
fn explain(relation: &Relation) -> Option<String> {
    Some(match relation {
        Relation::Newest | Relation::Missing | Relation::NotReady => return None,
        Relation::Unreadable(why) | Relation::Foreign(why) => why.clone(),
        Relation::Behind(what) => format!(
            "{what}, so it is a clone, or its disk was set back. Continue with `mainstay restore --to-latest`, or give it another URL"
        ),
        Relation::Replaced(newer) => format!(
            "restored data has taken over the repository with timeline {newer}. Stop one of the two, and give this one another \
             URL if it is the right one"
        ),
        Relation::Disputed(which) => format!("two writers continue the same data: {which}. Give the right one another URL"),
        Relation::Unlisted(write, _) if write.as_ref()?.is_after_restore => {
            "the database from which this one was restored has written since. If this one is a trial, give it no repository or \
             another one. If not, backups begin when the old one has been stopped for a minute"
                .to_owned()
        }
        Relation::Unlisted(..) => "the database from which this one was restored has not been silent for a minute yet. If it is \
                                   gone, `take_over` ends the wait"
            .to_owned(),
    })
}
