//! Plans a restore: chooses the base backup and the log objects for a target.
//!
//! A plan never has a gap in its log, for any kind of target. `restore` executes a plan unchanged, so everything is
//! decided here.

mod coverage;
mod estimate;
mod last_change;

use std::collections::BTreeMap;
use std::fmt;

use mainstay_engine::{ClusterId, CommitTs, Epoch, Lsn, Position, TimelineId};
use serde::{Deserialize, Serialize};

use crate::activity::choose_timeline;
use crate::catalog::{Catalog, Piece};
use crate::error::{Error, Result};
use crate::history::{TimelineRange, bases, history};
use crate::log_transfer::{fetch_header, fetch_object};
use crate::repository::Repository;
use crate::repository::access::Access;
use crate::repository::documents::{BaseDoc, TableRef};
use crate::repository::names::{Listing, ObjectName};
use crate::repository::spelling::{number, text, text_option};
use crate::window::{Missing, Window, utc};

pub use coverage::{Coverage, Gap, coverage, coverage_of, oldest_moment};
pub use estimate::Estimate;
pub use last_change::{LastChange, last_change};

/// The state to restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// The end of the archive.
    Latest,
    /// The last record committed at or before this time.
    Time(CommitTs),
    /// The record with this LSN.
    Lsn(Lsn),
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Target::Latest => f.write_str("latest"),
            Target::Time(ts) => f.write_str(&utc(*ts)),
            Target::Lsn(lsn) => write!(f, "LSN {lsn}"),
        }
    }
}

/// How the last restored record relates to the target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Answer {
    /// It has the requested LSN or commit timestamp.
    Exact,
    /// No record has the requested commit timestamp, so this is the last one before it.
    Idle {
        /// Commit timestamp of the next record.
        #[serde(with = "number")]
        next_ts: CommitTs,
    },
    /// It is the end of the archive, as requested.
    EndOfArchive,
}

/// Everything that a restore needs to know.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RestorePlan {
    /// URL of the repository, without credentials.
    pub url: String,
    /// The backed-up cluster.
    #[serde(with = "text")]
    pub cluster: ClusterId,
    /// The requested target, written for users.
    pub target: String,
    /// The timeline whose history is restored.
    #[serde(with = "text")]
    pub timeline: TimelineId,
    /// The timeline of the last restored record, which is the parent of the new timeline.
    #[serde(with = "text")]
    pub landing_timeline: TimelineId,
    /// LSN of the last restored record.
    #[serde(with = "number")]
    pub landing_lsn: Lsn,
    /// Commit timestamp of the last restored record.
    #[serde(with = "number")]
    pub landing_ts: CommitTs,
    /// How the last restored record relates to the target.
    pub answer: Answer,
    /// The base backup to start from.
    pub base: BaseDoc,
    /// The log objects to replay, in order, without gap or overlap.
    pub pieces: Vec<Piece>,
    /// Number of records to replay.
    pub records: u64,
    /// Epoch of the new timeline's first record. It is higher than any epoch in the repository.
    #[serde(with = "number")]
    pub next_epoch: Epoch,
    /// The new timeline begins far above this LSN, so that it shares no LSN with another one in the repository.
    #[serde(with = "number", default)]
    pub used_lsn: Lsn,
    /// The newest timeline, if it is not the restored one. The user may have meant that one.
    #[serde(with = "text_option")]
    pub newer_timeline: Option<TimelineId>,
    /// What was ignored in the repository and why. Written for users.
    pub problems: Vec<String>,
}

impl RestorePlan {
    /// Returns the number of bytes to download.
    #[must_use]
    pub fn fetch_bytes(&self) -> u64 {
        let base = self.bytes_of(|_| true).saturating_add(self.base.manifest.bytes);
        self.pieces.iter().map(|p| p.bytes).fold(base, u64::saturating_add)
    }

    /// Returns the size of the tables that `is_chosen` chooses.
    pub(crate) fn bytes_of(&self, is_chosen: impl Fn(&TableRef) -> bool) -> u64 {
        self.base.tables.iter().filter(|t| is_chosen(t)).map(|t| t.bytes).fold(0, u64::saturating_add)
    }
}

impl fmt::Display for RestorePlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "restore of cluster {} from {}", self.cluster, self.url)?;
        writeln!(f, "  target    {} on timeline {}", self.target, self.timeline)?;
        writeln!(f, "  base      {} at LSN {} ({})", self.base.id, self.base.at.lsn, utc(self.base.at.ts))?;
        writeln!(
            f,
            "  fetch     {} tables, {} log objects, {} bytes",
            self.base.tables.len(),
            self.pieces.len(),
            self.fetch_bytes()
        )?;
        writeln!(f, "  replay    {} records", self.records)?;
        write!(
            f,
            "  lands at  LSN {} ({}) on timeline {}",
            self.landing_lsn,
            utc(self.landing_ts),
            self.landing_timeline
        )?;
        match self.answer {
            Answer::Exact => f.write_str(", exactly")?,
            Answer::Idle { next_ts } => write!(f, "; the next record is from {}", utc(next_ts))?,
            Answer::EndOfArchive => f.write_str(", the end of the archive")?,
        }
        if let Some(newer) = self.newer_timeline {
            write!(f, "\n  note      timeline {newer} is newer")?;
        }
        self.problems.iter().try_for_each(|p| write!(f, "\n  note      {p}"))
    }
}

/// Plans a restore to `target` on `timeline`, by default the newest one.
///
/// # Errors
/// `Gap` with every missing range, `NoBase`, `BeforeWindow`, `AfterArchive`, `InJump`, `Ambiguous`, `UnknownTimeline`,
/// `NotArchived`, `Diverged` if the archive has other records before a fork, or one of [`Catalog::load`].
pub async fn plan(repository: &Repository, target: Target, timeline: Option<TimelineId>) -> Result<RestorePlan> {
    let catalog = Catalog::load(repository).await?;
    let access = repository.access().await?;
    let mut planner = Planner { catalog, access };
    let timeline = choose_timeline(&planner.access, &planner.catalog, timeline).await?;
    let planned = planner.plan(target, timeline).await;
    repository.check_format(&planner.access).await?;
    if let Err(Error::Gap { missing }) = &planned
        && let [missing] = missing[..]
        && missing.timeline == timeline
        && planner.can_still_arrive(missing).await?
    {
        return Err(Error::NotArchived { target: target.to_string(), next: missing.first });
    }
    planned
}

/// The log objects of a history in order, and the gaps between them.
#[derive(Clone, Debug, Default)]
struct Path {
    pieces: Vec<Piece>,
    missing: Vec<Missing>,
}

impl Path {
    /// Returns the pieces, or `Gap` if any record is missing.
    fn without_gaps(self) -> Result<Vec<Piece>> {
        if self.missing.is_empty() { Ok(self.pieces) } else { Err(Error::Gap { missing: self.missing }) }
    }
}

fn cover(catalog: &Catalog, history: &[TimelineRange], after: Lsn, upto: Lsn) -> Path {
    let mut path = Path::default();
    for range in history {
        let from = range.from.max(after.next());
        let to = range.to.min(upto);
        if from <= to {
            let (pieces, missing) = catalog.archive(range.timeline).cover(range.timeline, from, to);
            path.pieces.extend(pieces);
            path.missing.extend(missing);
        }
    }
    path
}

/// The last record to restore.
struct Landing {
    lsn: Lsn,
    ts: CommitTs,
    answer: Answer,
}

struct Planner {
    catalog: Catalog,
    access: Access,
}

impl Planner {
    /// Lists the log objects of a history with records in `after.next()..=upto`.
    async fn list_log(&mut self, history: &[TimelineRange], after: Lsn, upto: Lsn) -> Result<()> {
        for range in history {
            let from = range.from.max(after.next());
            let to = range.to.min(upto);
            if from <= to {
                self.catalog.list_log(&self.access, range.timeline, from, to).await?;
            }
        }
        Ok(())
    }

    /// Whether missing records lie after the end of the archive, and were not accepted as a gap.
    async fn can_still_arrive(&mut self, missing: Missing) -> Result<bool> {
        let is_accepted = |name: &ObjectName| matches!(*name, ObjectName::Gap(timeline, _, last) if timeline == missing.timeline && last >= missing.first);
        let (gaps, _) = self.access.list(Listing::Gaps).await?;
        if gaps.iter().any(|gap| is_accepted(&gap.name)) {
            return Ok(false);
        }
        self.catalog.list_log(&self.access, missing.timeline, missing.first, Lsn::MAX).await?;
        Ok(self.catalog.archive(missing.timeline).last().is_none_or(|piece| piece.to < missing.first))
    }

    async fn plan(&mut self, target: Target, timeline: TimelineId) -> Result<RestorePlan> {
        let history = history(&self.catalog, timeline)?;
        let bases = bases(&self.catalog, &history);
        let (Some(oldest), Some(newest)) = (bases.first(), bases.last()) else {
            return Err(Error::NoBase { timeline });
        };
        self.list_log(&history, newest.at.lsn, Lsn::MAX).await?;
        let window = self.window(&history, oldest, newest).await?;
        let before = || Error::BeforeWindow { target: target.to_string(), window };
        let after = || Error::AfterArchive { target: target.to_string(), window };
        let (base, landing) = match target {
            Target::Latest => {
                cover(&self.catalog, &history, newest.at.lsn, Lsn::MAX).without_gaps()?;
                let landing = Landing { lsn: window.to.0, ts: window.to.1, answer: Answer::EndOfArchive };
                (newest, landing)
            }
            Target::Lsn(lsn) if lsn > window.to.0 => {
                return Err(skipped_lsn(&history, lsn).unwrap_or_else(after));
            }
            Target::Lsn(lsn) => {
                let base = bases.iter().rfind(|b| b.at.lsn <= lsn).ok_or_else(before)?;
                if let Some(error) = skipped_lsn(&history, lsn) {
                    return Err(error);
                }
                self.list_log(&history, base.at.lsn, lsn).await?;
                let pieces = cover(&self.catalog, &history, base.at.lsn, lsn).without_gaps()?;
                let ts = match pieces.last() {
                    Some(piece) => self.end(piece).await?.ts,
                    None => base.at.ts,
                };
                (base, Landing { lsn, ts, answer: Answer::Exact })
            }
            Target::Time(ts) if ts > window.to.1 => return Err(after()),
            Target::Time(ts) => {
                let base = bases.iter().rfind(|b| b.at.ts <= ts).ok_or_else(before)?;
                let next = bases.iter().find(|b| b.at.ts > ts);
                self.list_log(&history, base.at.lsn, next.map_or(Lsn::MAX, |b| b.at.lsn)).await?;
                (base, self.find_time(&history, base, next, ts).await?)
            }
        };
        self.finish(target, timeline, &history, base, &landing).await
    }

    async fn finish(
        &self,
        target: Target,
        timeline: TimelineId,
        history: &[TimelineRange],
        base: &BaseDoc,
        landing: &Landing,
    ) -> Result<RestorePlan> {
        let pieces = cover(&self.catalog, history, base.at.lsn, landing.lsn).without_gaps()?;
        self.check_forks(history, base, &pieces).await?;
        let landing_timeline = pieces.last().map_or(base.timeline, |p| p.name.timeline);
        let newest = self.catalog.timelines.values().max_by_key(|d| d.created_us).map(|d| d.timeline);
        let mut problems = self.catalog.problems.clone();
        let unknown = self.catalog.archives.values().map(|a| &a.unknown).filter(|unknown| !unknown.is_empty());
        problems.extend(unknown.map(|unknown| format!("{unknown}; writes after this point may be missing")));
        Ok(RestorePlan {
            url: self.catalog.url.clone(),
            cluster: self.catalog.repo.cluster,
            target: target.to_string(),
            timeline,
            landing_timeline,
            landing_lsn: landing.lsn,
            landing_ts: landing.ts,
            answer: landing.answer,
            base: base.clone(),
            records: pieces.iter().map(|p| p.to.0 - p.from.0 + 1).sum(),
            pieces,
            next_epoch: self.catalog.highest_epoch().next(),
            used_lsn: self.catalog.highest_lsn(),
            newer_timeline: newest.filter(|n| *n != timeline),
            problems,
        })
    }

    async fn window(&self, history: &[TimelineRange], oldest: &BaseDoc, newest: &BaseDoc) -> Result<Window> {
        let last = cover(&self.catalog, history, newest.at.lsn, Lsn::MAX).pieces.pop();
        let to = match last {
            Some(piece) => (piece.to, self.end(&piece).await?.ts),
            None => (newest.at.lsn, newest.at.ts),
        };
        Ok(Window { from: (oldest.at.lsn, oldest.at.ts), to })
    }

    /// Returns the commit timestamps of a piece by LSN.
    async fn times(&self, piece: &Piece) -> Result<BTreeMap<Lsn, CommitTs>> {
        let object = fetch_object(&self.access, &piece.name).await?;
        let mut times = BTreeMap::new();
        object.each::<Error>(|r| {
            if (piece.from..=piece.to).contains(&r.header.lsn) {
                times.insert(r.header.lsn, r.header.ts);
            }
            Ok(())
        })?;
        Ok(times)
    }

    /// Returns the position of the last record in a piece.
    async fn end(&self, piece: &Piece) -> Result<Position> {
        if piece.to == piece.name.last {
            return Ok(fetch_header(&self.access, self.catalog.repo.cluster, &piece.name).await?.end());
        }
        let object = fetch_object(&self.access, &piece.name).await?;
        let mut end = None;
        object.each::<Error>(|r| {
            if r.header.lsn == piece.to {
                end = Some(r.position());
            }
            Ok(())
        })?;
        end.ok_or_else(|| Error::damaged(piece.name, format!("record {} is missing", piece.to)))
    }

    /// Checks that each timeline continues the records that the archive has at its fork. After a forced failover, the
    /// archive may have others: those of a primary whose data was given up.
    async fn check_forks(&self, history: &[TimelineRange], base: &BaseDoc, pieces: &[Piece]) -> Result<()> {
        for pair in history.windows(2) {
            let [older, younger] = pair else { continue };
            let doc = self.catalog.timelines.get(&younger.timeline).filter(|doc| doc.fork_lsn == older.to);
            let Some(expected) = doc.and_then(|doc| doc.fork_chain) else { continue };
            let found = match pieces.iter().find(|p| p.name.timeline == older.timeline && p.to == older.to) {
                Some(piece) => self.end(piece).await?.chain,
                None if base.at.lsn == older.to => base.at.chain,
                // The plan starts after the fork, or ends before it.
                None => continue,
            };
            if found != expected {
                let what = format!("timeline {} began there after other records", younger.timeline);
                return Err(Error::Diverged { timeline: older.timeline, after: older.to, what });
            }
        }
        Ok(())
    }

    /// Finds the last record committed at or before `ts`, a time between `base` and the end of the archive. `next` is
    /// the first base backup after that time.
    async fn find_time(
        &self,
        history: &[TimelineRange],
        base: &BaseDoc,
        next: Option<&BaseDoc>,
        ts: CommitTs,
    ) -> Result<Landing> {
        let path = cover(&self.catalog, history, base.at.lsn, next.map_or(Lsn::MAX, |b| b.at.lsn));
        // Timestamps increase along a history, so a binary search finds the first piece that ends at or after `ts`.
        let mut low = 0;
        let mut high = path.pieces.len();
        while low < high {
            let middle = low + (high - low) / 2;
            let Some(piece) = path.pieces.get(middle) else { break };
            if self.end(piece).await?.ts < ts { low = middle + 1 } else { high = middle }
        }
        let before = match low.checked_sub(1).and_then(|i| path.pieces.get(i)) {
            Some(piece) => (piece.to, self.end(piece).await?.ts),
            None => (base.at.lsn, base.at.ts),
        };
        let Some(piece) = path.pieces.get(low) else {
            return self.after_all_pieces(history, before, next, ts);
        };
        let times = self.times(piece).await?;
        let at = times.iter().rfind(|(_, t)| **t <= ts).map_or(before, |(l, t)| (*l, *t));
        // There must be no gap before the next record: the missing records may include a later one at or before `ts`.
        let next = times.iter().find(|(_, t)| **t > ts).map(|(l, t)| (*l, *t));
        if let Some((next_lsn, _)) = next {
            let missing: Vec<_> = path.missing.iter().filter(|m| m.last < next_lsn).copied().collect();
            if !missing.is_empty() {
                return Err(Error::Gap { missing });
            }
        }
        let answer = match next {
            Some((_, next_ts)) if at.1 < ts => Answer::Idle { next_ts },
            _ => Answer::Exact,
        };
        Ok(Landing { lsn: at.0, ts: at.1, answer })
    }

    /// Finds the record for a time after the last piece, which ends with the record `last`. If there is a later base
    /// backup, the log continued after that piece, so no record in between may be missing.
    fn after_all_pieces(
        &self,
        history: &[TimelineRange],
        last: (Lsn, CommitTs),
        next: Option<&BaseDoc>,
        ts: CommitTs,
    ) -> Result<Landing> {
        let answer = match next {
            Some(next) if last.1 < ts => {
                cover(&self.catalog, history, last.0, next.at.lsn.prev()).without_gaps()?;
                Answer::Idle { next_ts: next.at.ts }
            }
            _ => Answer::Exact,
        };
        Ok(Landing { lsn: last.0, ts: last.1, answer })
    }
}

/// Returns `InJump` if `lsn` lies between two timelines of the history, where no record exists.
fn skipped_lsn(history: &[TimelineRange], lsn: Lsn) -> Option<Error> {
    history.windows(2).find_map(|pair| match pair {
        [older, younger] if lsn > older.to && lsn < younger.from => {
            Some(Error::InJump { lsn, timeline: younger.timeline, fork: older.to, start: younger.from })
        }
        _ => None,
    })
}
