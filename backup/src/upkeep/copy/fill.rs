//! Finds the history that the source can restore and the copy cannot, and adds it: after `--latest`, a gap, a prune or a loss.
//!
//! A copy has no fences, so the times of its objects order its timelines. A late object in an older timeline would look like a second
//! cluster. So only the newest timeline of the copy can be filled, and a lack in an older one is an error.

use std::collections::BTreeSet;

use futures::{StreamExt, TryStreamExt, stream};
use mainstay_engine::{Lsn, Position, TimelineId};
use rangemap::RangeInclusiveSet;

use super::Copier;
use super::bases::is_copied;
use crate::catalog::base::read_whole;
use crate::catalog::damage::DamageReports;
use crate::catalog::inventory::{self, LogRange};
use crate::catalog::log_ranges::LogRanges;
use crate::catalog::log_transfer::fetch_end;
use crate::catalog::{Catalog, LogCoverage, NAMES_AHEAD, PARALLEL_READS, TimelineArchive, split_object_error};
use crate::error::{Error, Result};
use crate::names::{ListingScope, ObjectName};
use crate::repository::access::{Access, ObjectState};
use crate::repository::documents::{BaseSummary, PointDoc, TimelineDoc};
use crate::repository::listing::Listing;
use crate::restore::plan::{Target, plan};

/// What the copy lacks of one timeline.
struct Lack {
    bases: Vec<BaseSummary>,
    log: Vec<LogRange>,
}

impl Lack {
    /// Names the first thing that is lacking.
    fn example(&self) -> Option<String> {
        let base = self.bases.first().map(|base| format!("base backup {}", base.id));
        base.or_else(|| self.log.first().map(|range| format!("LSN {}-{}", range.first, range.last)))
    }
}

/// Returns the records in the log objects of a timeline, without the objects that are known to be damaged.
async fn records_in(
    access: &Access,
    archive: &TimelineArchive,
    timeline: TimelineId,
    reports: &DamageReports,
) -> Result<RangeInclusiveSet<u64>> {
    let mut log = LogRanges::default();
    let mut parts = access.list_in_parts(ListingScope::Log(timeline));
    while let Some(Listing { objects: listed, .. }) = parts.try_next().await? {
        if log.is_full() {
            return Err(Error::damaged(ListingScope::Log(timeline).path(), "it has too many gaps"));
        }
        let mut intact = Vec::with_capacity(listed.len());
        for object in listed {
            if !reports.is_damaged(access, object.name, object.bytes).await? {
                intact.push(object);
            }
        }
        log.add(archive, &intact);
    }
    Ok(log.records().clone())
}

/// Returns the position of a record, if a usable log object has it.
async fn position_in(
    access: &Access,
    doc: &TimelineDoc,
    archive: &TimelineArchive,
    lsn: Lsn,
) -> Result<Option<Position>> {
    let mut archive = archive.clone();
    archive.list(access, doc.timeline, lsn, lsn).await?;
    let Some(slice) = archive.cover(doc.timeline, lsn, lsn).slices.pop() else { return Ok(None) };
    Ok(split_object_error(fetch_end(access, doc.cluster, &slice).await)?.ok())
}

impl Copier {
    pub(super) async fn whole_source(&self) -> Result<Catalog> {
        Catalog::load_with(&self.from, &self.documents).await
    }

    /// Fills the chosen timeline. Fails if the copy lacks anything of an older one.
    pub(super) async fn complete(&self) -> Result<()> {
        let source = self.whole_source().await?;
        self.fill(&source, &self.timeline).await?;
        let copy = Catalog::load(&self.to).await?;
        let points = self.kept_points().await?.into_iter().collect::<Result<Vec<_>>>()?;
        let older = source.ordered_timelines().into_iter().take_while(|timeline| *timeline != self.timeline());
        for doc in older.filter_map(|timeline| source.timelines.get(&timeline)) {
            let lack = self.find_lack(&source, &copy, doc).await?;
            let Some(example) = lack.example() else {
                self.copy_points(&source, doc, &points).await?;
                continue;
            };
            let what = format!("{} lacks history of timeline {}, such as {example}", self.to.url(), doc.timeline);
            let why = "a copy that has a newer timeline cannot get more of an older one; copy to a new URL, or pass \
                       --only-newer to do without that history";
            return Err(Error::Uncopied { what, why: why.to_owned() });
        }
        Ok(())
    }

    /// Copies the restore points of an older timeline whose base backups the copy has. Their times order nothing.
    async fn copy_points(&self, source: &Catalog, doc: &TimelineDoc, points: &[PointDoc]) -> Result<()> {
        for base in self.kept_bases(source, doc.timeline)? {
            for point in points.iter().filter(|point| point.base == base.id && is_copied(point)) {
                self.copy_point(point).await?;
            }
        }
        Ok(())
    }

    /// Adds all that the copy lacks of its newest timeline.
    pub(super) async fn fill(&self, source: &Catalog, doc: &TimelineDoc) -> Result<()> {
        let lack = self.find_lack(source, &Catalog::load(&self.to).await?, doc).await?;
        let mut unusable = None;
        for base in &lack.bases {
            let copied = split_object_error(self.copy_base(doc, base).await)?;
            // A prune of the source may have deleted it meanwhile.
            if copied.is_err() && self.source.size(&ObjectName::Base(base.id)).await?.is_some() {
                unusable = copied.err();
            }
        }
        for range in lack.log {
            self.state_timeline(doc).await?;
            // A running prune of the copy has recorded the start of its log as deleted.
            let pin = self.to.pin("older history is being copied").await?;
            let filled = self.fill_log(doc, range).await;
            pin.release().await;
            unusable = split_object_error(filled)?.err().or(unusable);
        }
        unusable.map_or(Ok(()), |error| Err(self.lost_in_source(error)))
    }

    async fn fill_log(&self, doc: &TimelineDoc, range: LogRange) -> Result<()> {
        let LogRange { timeline, first, last } = range;
        let mut next = first;
        while next <= last {
            let mut archive = self.source_epochs(timeline, next).await?;
            let listed = archive.list_ahead(&self.source, timeline, next..=last, NAMES_AHEAD).await?;
            let LogCoverage { slices, missing } = archive.cover(timeline, next, listed);
            if let Some(gap) = missing.first() {
                return Err(Error::damaged(ListingScope::Log(timeline).path(), format!("it has just lost {gap}")));
            }
            self.copy_slices(doc, &archive, Position::default(), slices).await?;
            next = listed.next();
        }
        self.progress.update(timeline, |_, copied| {
            copied.gaps.retain(|gap| gap.timeline != timeline || gap.first_lsn < first || last < gap.last_lsn);
        });
        inventory::record_filled(&self.to, range).await
    }

    async fn find_lack(&self, source: &Catalog, copy: &Catalog, doc: &TimelineDoc) -> Result<Lack> {
        let timeline = doc.timeline;
        let mut bases = self.kept_bases(source, timeline)?;
        let reports = self.target.damage_reports().await?;
        let wanted = self.restorable_records(source, doc, &bases).await?;
        let held = records_in(&self.target, copy.archive(timeline), timeline, &reports).await?;
        if let Some(shared) = wanted.intersection(&held).last() {
            self.check_same_history(source, copy, doc, Lsn(*shared.end())).await?;
        }
        // What the source has got since this run has copied its log was not asked for.
        let end = self.progress.end(timeline).filter(|_| timeline == self.timeline()).map_or(Lsn::MAX, |end| end.lsn);
        bases.retain(|base| base.at.lsn <= end);
        let lacking = wanted.iter().flat_map(|range| held.gaps(range));
        let log =
            lacking.map(|range| LogRange { timeline, first: Lsn(*range.start()), last: end.min(Lsn(*range.end())) });
        let log = log.filter(|range| range.first <= range.last).collect();
        Ok(Lack { bases: self.lacking_bases(copy, bases, &reports).await?, log })
    }

    /// Returns the records of a timeline that the source can restore: those that follow a base backup or the start without a gap.
    async fn restorable_records(
        &self,
        source: &Catalog,
        doc: &TimelineDoc,
        bases: &[BaseSummary],
    ) -> Result<RangeInclusiveSet<u64>> {
        let timeline = doc.timeline;
        let archive = source.archive(timeline);
        let mut records = records_in(&self.source, archive, timeline, &DamageReports::default()).await?;
        self.at_start.inventory.accepted_log.of(timeline).into_iter().for_each(|lost| records.remove(lost));
        let mut starts: BTreeSet<_> = bases.iter().map(|base| base.at.lsn.next().0).collect();
        if records.contains(&doc.start_lsn.0) && self.can_restore_start(doc).await? {
            starts.insert(doc.start_lsn.0);
        }
        Ok(records.iter().filter_map(|range| Some(*starts.range(range.clone()).next()?..=*range.end())).collect())
    }

    async fn can_restore_start(&self, doc: &TimelineDoc) -> Result<bool> {
        match plan(&self.from, Target::Lsn(doc.start_lsn), Some(doc.timeline)).await {
            Err(e @ Error::Store { .. }) if !e.is_unusable() => Err(e),
            planned => Ok(planned.is_ok()),
        }
    }

    /// Fails if the two repositories have different records at `lsn` \[I14\].
    async fn check_same_history(&self, source: &Catalog, copy: &Catalog, doc: &TimelineDoc, lsn: Lsn) -> Result<()> {
        let timeline = doc.timeline;
        let (theirs, ours) = futures::try_join!(
            position_in(&self.source, doc, source.archive(timeline), lsn),
            position_in(&self.target, doc, copy.archive(timeline), lsn)
        )?;
        if theirs.zip(ours).is_none_or(|(theirs, ours)| theirs.chain == ours.chain) {
            return Ok(());
        }
        let what =
            format!("{} has other writes than {} at LSN {lsn} of timeline {timeline}", self.to.url(), self.from.url());
        Err(Error::Uncopied {
            what,
            why: "copy to a new URL, or pass --only-newer to keep those of the copy".to_owned(),
        })
    }

    /// Returns those of the base backups that the copy does not have with all their objects.
    async fn lacking_bases(
        &self,
        copy: &Catalog,
        bases: Vec<BaseSummary>,
        reports: &DamageReports,
    ) -> Result<Vec<BaseSummary>> {
        let (held, mut lacking): (Vec<_>, Vec<_>) = bases.into_iter().partition(|base| copy.bases.contains(base));
        let mut docs = read_whole(&self.target, held);
        // Most tables belong to many base backups.
        let mut usable = BTreeSet::new();
        while let Some(doc) = docs.try_next().await? {
            let tables = doc.tables.iter().map(|table| (ObjectName::Table(table.blake3), table.bytes));
            let objects = tables.chain([(ObjectName::Manifest(doc.manifest.blake3), doc.manifest.bytes)]);
            let new: Vec<_> = objects.filter(|(name, _)| !usable.contains(name)).collect();
            let check = |(name, bytes)| async move {
                let is_there = self.target.probe_state(&name).await? == ObjectState::Readable(bytes);
                Ok::<_, Error>((is_there && !reports.is_damaged(&self.target, name, bytes).await?).then_some(name))
            };
            let checked: Vec<_> = stream::iter(new).map(check).buffered(PARALLEL_READS).try_collect().await?;
            if checked.contains(&None) {
                lacking.push(BaseSummary::from(&doc));
            }
            usable.extend(checked.into_iter().flatten());
        }
        Ok(lacking)
    }
}
