//! Searches the archive backwards for the last change of a key, or the last delete under a prefix, to restore the moment before it.

use futures::TryStreamExt;
use mainstay_engine::batch::{Op, ops};
use mainstay_engine::record::Record;
use mainstay_engine::{CommitTs, Lsn, TimelineId};

use super::change::{ChangeKind, ChangeSearch, KeyChange};
use super::planner::{Planner, ResolvedTarget, TimelineHistory};
use super::removals::{LaterDeletes, Removal, RemovalSearch};
use super::target::split_target_error;
use crate::author::Author;
use crate::catalog::inference::choices;
use crate::catalog::log_transfer::{FetchedSlice, fetch_ahead};
use crate::catalog::{LogCoverage, LogSlice};
use crate::error::{Error, Result};
use crate::plural::counted;
use crate::repository::documents::BaseSummary;
use crate::repository::wal_object::WalObject;
use crate::restore::remote::read_base;
use crate::restore::series::DeleteSummary;
use crate::window::{DatedLsn, utc};

/// How much older log a search that has its answer may still read, and the least that one object counts for.
const FURTHER_BYTES: u64 = 1 << 20;
const OBJECT_BYTES_MIN: u64 = 8 << 10;

struct FoundWrite {
    lsn: Lsn,
    ts: CommitTs,
    /// The kind of write in the description of the target, such as "delete of".
    what: &'static str,
    warnings: Vec<String>,
    /// The targets to choose from, if clients have deleted keys after this write. The user may mean those deletes.
    choices: Option<String>,
}

impl FoundWrite {
    const fn new(lsn: Lsn, ts: CommitTs, what: &'static str) -> Self {
        Self { lsn, ts, what, warnings: Vec::new(), choices: None }
    }

    const fn of_key(KeyChange { lsn, ts, kind }: KeyChange) -> Self {
        Self::new(lsn, ts, if matches!(kind, ChangeKind::Put) { "change of" } else { "delete of" })
    }

    /// Picks the delete under a prefix.
    fn of_prefix(search: &ChangeSearch) -> Option<Self> {
        let removals = search.removals()?;
        let chosen = removals.of_client().or_else(|| removals.of_link())?;
        let mut found = Self::new(chosen.deletes.lsn, chosen.deletes.ts, "delete of keys under");
        let name = |removal: &Removal| format!("LSN {} ({})", removal.deletes.lsn, utc(removal.deletes.ts));
        if let Some(linked) = removals.of_link().filter(|linked| linked.deletes.lsn >= found.lsn) {
            found.warnings.push(format!(
                "a link has removed several keys there at {}, and its record does not show whether one write did that; \
                 --to-lsn {} restores the moment before it, and the repository of the linked cluster knows more",
                name(linked),
                linked.deletes.lsn.prev()
            ));
        }
        let first = removals.series(&chosen.deletes).first;
        if first.lsn < found.lsn {
            found.warnings.push(format!(
                "this write ends a series of deletes that began at LSN {} ({}), so keys are missing; use --to-lsn {} \
                 instead of --before, for the moment before all of them",
                first.lsn,
                utc(first.ts),
                first.lsn.prev()
            ));
        }
        found.choices = removals.deletes_after(chosen).map(|later| targets(&first, found.lsn, later));
        Some(found)
    }
}

impl Planner {
    /// Finds the record before the last change of a key. With `has_choice`, also looks at what other histories did later.
    pub(super) async fn find_before(
        &mut self,
        history: &TimelineHistory,
        key: &str,
        has_choice: bool,
    ) -> Result<ResolvedTarget> {
        let found = self.last_change(history, key, Lsn::ZERO).await?;
        let chosen = found.as_ref().map(|found| found.lsn);
        let others = if has_choice { self.later_changes(history, key, chosen).await? } else { Vec::new() };
        let Some(FoundWrite { lsn, ts, what, mut warnings, choices: targets }) = found else {
            return Err(if others.is_empty() {
                Error::UnknownTarget(format!(
                    "key {key} has not changed in the archive, and no write has deleted a range or several keys under it"
                ))
            } else {
                Error::Ambiguous(format!("{key} has changed only in older histories. Choose {}", choices(&others)))
            });
        };
        if let Some(targets) = targets {
            return Err(Error::SeveralTargets(format!(
                "LSN {lsn} is the last write that has deleted several keys under {key}, but {targets}"
            )));
        }
        if !others.is_empty() {
            warnings.push(format!(
                "{key} has changed again in a history that a restore has left. This restores --timeline {}; for the other \
                 change, use {}",
                history.timeline,
                choices(&others)
            ));
        }
        let target = format!("before the {what} {key} at LSN {lsn} ({})", utc(ts));
        Ok(ResolvedTarget { target, warnings, ..self.find_lsn(history, lsn.prev()).await? })
    }

    /// Returns the timelines that have the `chosen` write, and that changed the key again after they parted from `history`.
    async fn later_changes(
        &mut self,
        history: &TimelineHistory,
        key: &str,
        chosen: Option<Lsn>,
    ) -> Result<Vec<TimelineId>> {
        let mut found = Vec::new();
        for timeline in self.catalog.known_timelines() {
            let Ok(other) = self.history(timeline) else { continue };
            let shared = history.ranges.iter().zip(&other.ranges).take_while(|(a, b)| a.timeline == b.timeline);
            let Some(parted) = shared.map(|(a, b)| a.to.min(b.to)).last().filter(|lsn| *lsn < Lsn::MAX) else {
                continue;
            };
            // Its ancestors are searched separately.
            let after = other.ranges.last().map_or(parted, |own| parted.max(own.from));
            if chosen.is_none_or(|lsn| lsn <= parted)
                && let Ok(Some(_)) = split_target_error(self.last_change(&other, key, after).await)?
            {
                found.push(timeline);
            }
        }
        Ok(found)
    }

    /// Returns the last change after the record `after`. The search ends at the oldest base backup, or at a gap. If the text is
    /// also the wanted prefix, nobody needs to know whether it was a key long ago, so the search ends at its answer.
    async fn last_change(&mut self, history: &TimelineHistory, key: &str, after: Lsn) -> Result<Option<FoundWrite>> {
        let is_prefix = self.prefix.as_deref() == Some(key);
        // Some programs mark a directory with a key of the same name.
        let mut search = ChangeSearch::new(key.as_bytes(), is_prefix && key.ends_with(['/', ':']));
        let mut upto = Lsn::MAX;
        let mut unread = Some(Error::NoBase { timeline: history.timeline });
        let mut doubt = None;
        while !search.has_ended() && upto > Lsn::ZERO && (upto > after || search.needs_state()) {
            self.forget_log();
            let Some(base) = self.newest_base(history, |base| base.at.lsn < upto).await? else { break };
            let LogCoverage { mut slices, missing } = self.log_coverage(history, base.at.lsn, upto).await?;
            let after_gap = slices.split_off(slices.partition_point(|p| missing.iter().any(|gap| p.to < gap.first)));
            let mut objects = fetch_ahead(self.access.clone(), after_gap.into_iter().rev().collect());
            while !search.has_ended()
                && let Some(FetchedSlice { slice, object }) = objects.try_next().await?
            {
                each_write(&slice, &object, |lsn, ts, author, ops| search.see_write(lsn, ts, author, ops))?;
            }
            if !missing.is_empty() {
                let error = self.missing_records_error(missing);
                // A prune leaves no log before its gap.
                if !slices.is_empty() || matches!(error, Error::Lost { .. }) {
                    doubt = Some(format!("{key} is taken as a prefix, but it may have been a key earlier: {error}"));
                }
                unread = Some(error);
                break;
            }
            if search.needs_state() {
                search = self.see_base(history, &base, search, ChangeSearch::see_base).await?;
            }
            upto = base.at.lsn;
            unread = self.lost_base_error(&base).filter(|_| search.needs_state());
            if is_prefix && !search.needs_state() && search.removals().is_some_and(|r| r.of_client().is_some()) {
                self.look_further(history, &mut search.prefix, &base).await?;
                break;
            }
        }
        let removals = search.removals();
        if removals.is_some_and(|removals| removals.has_failed() && removals.of_client().is_none()) {
            return Err(Error::SeveralTargets(format!("{key} is no key, and too many deletes concern that prefix")));
        }
        let mut removed = FoundWrite::of_prefix(&search);
        removed.iter_mut().for_each(|found| found.warnings.extend(doubt.take()));
        match (removed.or(search.changed().map(FoundWrite::of_key)), unread) {
            (None, Some(error)) => Err(error),
            (found, _) => Ok(found.filter(|found| found.lsn > after)),
        }
    }

    /// Shows a search the data at the LSN of a base backup, if that can be read.
    async fn see_base<S: Send + 'static>(
        &mut self,
        history: &TimelineHistory,
        base: &BaseSummary,
        mut search: S,
        see: fn(&mut S, Option<&mainstay_engine::tree::View>) -> mainstay_engine::Result<()>,
    ) -> Result<S> {
        // Of two base backups with the same data, one may be usable.
        match self.usable_base(history, |other| other.at.lsn == base.at.lsn).await? {
            Some(base) => {
                read_base(&self.repository, &base, move |data| see(&mut search, Some(data)).map(|()| search)).await
            }
            None if base.id.is_nil() => Ok(see(&mut search, None).map(|()| search)?),
            None => Ok(search),
        }
    }

    /// Reads a little of the log before a base backup, to learn whether the answer ends a series of deletes, and where that began.
    async fn look_further(
        &mut self,
        history: &TimelineHistory,
        removals: &mut RemovalSearch,
        from: &BaseSummary,
    ) -> Result<()> {
        let Some(chosen) = removals.of_client().map(|removal| removal.deletes.clone()) else { return Ok(()) };
        let is_open =
            |removals: &RemovalSearch, at| removals.series(&chosen).open_since().is_some_and(|since| since <= at);
        let mut upto = from.at.lsn;
        let mut at = from.at.ts;
        let mut budget = FURTHER_BYTES;
        while upto > Lsn::ZERO && is_open(removals, at) {
            let Some(base) = self.newest_base(history, |base| base.at.lsn < upto).await? else { break };
            let LogCoverage { mut slices, missing } = self.log_coverage(history, base.at.lsn, upto).await?;
            slices.retain(|slice| missing.iter().all(|gap| slice.to >= gap.first));
            while !slices.is_empty() && is_open(removals, at) {
                let fits = |slice: &&LogSlice| {
                    budget = budget.saturating_sub(slice.bytes.max(OBJECT_BYTES_MIN));
                    budget > 0
                };
                // A series that is known to be one is followed to its beginning.
                let must_continue = removals.series(&chosen).first.lsn < chosen.lsn;
                let count = slices.iter().rev().take_while(fits).count().max(usize::from(must_continue));
                if count == 0 {
                    return Ok(());
                }
                let next = slices.split_off(slices.len() - count).into_iter().rev().collect();
                let mut objects = fetch_ahead(self.access.clone(), next);
                while let Some(FetchedSlice { slice, object }) = objects.try_next().await? {
                    each_write(&slice, &object, |lsn, ts, author, ops| removals.see_write(lsn, ts, author, ops))?;
                    at = object.header.min_ts;
                }
            }
            if !missing.is_empty() || !slices.is_empty() {
                break;
            }
            if removals.needs_state() {
                *removals = self.see_base(history, &base, std::mem::take(removals), RemovalSearch::see_base).await?;
            }
            upto = base.at.lsn;
        }
        Ok(())
    }
}

/// Names the targets for a delete of several keys, and for the deletes after it. `first` begins the series that ends at `chosen`.
fn targets(first: &DeleteSummary, chosen: Lsn, later: LaterDeletes) -> String {
    let target = |DatedLsn { lsn, ts }, what: &str| {
        format!("--to-lsn {} for the moment before {what} ({})", lsn.prev(), utc(ts))
    };
    let bulk = if first.lsn < chosen { "the series of deletes that it ends" } else { "that write" };
    let mut targets = vec![target(DatedLsn { lsn: first.lsn, ts: first.ts }, bulk)];
    match later.writes {
        1 => targets.push(target(later.last, "the later one")),
        _ => targets.extend([target(later.first, "the first of the later ones"), target(later.last, "the last one")]),
    }
    format!(
        "clients have deleted keys there in {} since. Instead of --before, choose {}",
        counted(later.writes, "write"),
        targets.join(", or ")
    )
}

/// Calls `see` for the writes in a slice, newest first.
fn each_write(
    slice: &LogSlice,
    object: &WalObject,
    mut see: impl FnMut(Lsn, CommitTs, Author, &[Op<'_>]) -> mainstay_engine::Result<()>,
) -> Result<()> {
    let mut records = Vec::new();
    let mut rest = object.raw.as_slice();
    while !rest.is_empty() {
        let record = Record::decode(rest)?;
        rest = rest.get(record.bytes.len()..).unwrap_or_default();
        records.push(record);
    }
    for record in records.iter().rev().filter(|record| (slice.from..=slice.to).contains(&record.header.lsn)) {
        let Some(author) = Author::of(record) else { continue };
        let ops = ops(record.body).collect::<std::result::Result<Vec<_>, _>>();
        see(record.header.lsn, record.header.ts, author, &ops.map_err(|e| Error::damaged(slice.name, e))?)?;
    }
    Ok(())
}
