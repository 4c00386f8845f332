//! Searches the archive backwards for the last change of a key, to restore the moment before it.

use futures::TryStreamExt;
use mainstay_engine::batch::ops;
use mainstay_engine::record::{Kind, Record};
use mainstay_engine::{Lsn, TimelineId};

use super::change::{Change, Search, What};
use super::planner::{History, Landing, Path, Planner};
use super::target::answered;
use crate::catalog::Piece;
use crate::catalog::inference::choices;
use crate::catalog::log_transfer::fetch_ahead;
use crate::error::{Error, Result};
use crate::repository::wal_object::WalObject;
use crate::restore::remote::look_into;
use crate::window::utc;

impl Planner {
    /// Finds the record before the last change of a key. With `has_choice`, also looks at what other histories did later.
    pub(super) async fn find_before(&mut self, history: &History, key: &str, has_choice: bool) -> Result<Landing> {
        let mut warnings = Vec::new();
        let change = self.last_change(history, key, Lsn::ZERO, &mut warnings).await?;
        let others = if has_choice { self.later_changes(history, key, change).await? } else { Vec::new() };
        let Some(Change { lsn, ts, what }) = change else {
            return Err(if others.is_empty() {
                Error::UnknownTarget(format!(
                    "key {key} has not changed in the archive, and no range delete has removed a key under it"
                ))
            } else {
                Error::Ambiguous(format!("{key} has changed only in older histories. Choose {}", choices(&others)))
            });
        };
        if !others.is_empty() {
            warnings.push(format!(
                "{key} has changed again in a history that a restore has left. This restores --timeline {}; for the other \
                 change, use {}",
                history.timeline,
                choices(&others)
            ));
        }
        let what = match what {
            What::Put => "change of",
            What::Delete => "delete of",
            What::RangeDelete => "delete of keys under",
        };
        let target = format!("before the {what} {key} at LSN {lsn} ({})", utc(ts));
        Ok(Landing { target, warnings, ..self.find_lsn(history, lsn.prev()).await? })
    }

    /// Returns the timelines that have `change`, and that changed the key again after they parted from `history`.
    async fn later_changes(&mut self, history: &History, key: &str, change: Option<Change>) -> Result<Vec<TimelineId>> {
        let mut found = Vec::new();
        for timeline in self.catalog.known_timelines() {
            let Ok(other) = self.history(timeline) else { continue };
            let shared = history.ranges.iter().zip(&other.ranges).take_while(|(a, b)| a.timeline == b.timeline);
            let Some(parted) = shared.map(|(a, b)| a.to.min(b.to)).last().filter(|lsn| *lsn < Lsn::MAX) else {
                continue;
            };
            // Its ancestors have their own turn.
            let after = other.ranges.last().map_or(parted, |own| parted.max(own.from));
            if change.is_none_or(|change| change.lsn <= parted)
                && let Ok(Some(_)) = answered(self.last_change(&other, key, after, &mut Vec::new()).await)?
            {
                found.push(timeline);
            }
        }
        Ok(found)
    }

    /// Returns the last change after the record `after`. The search ends at the oldest base backup, or at a gap.
    async fn last_change(
        &mut self,
        history: &History,
        key: &str,
        after: Lsn,
        warnings: &mut Vec<String>,
    ) -> Result<Option<Change>> {
        let mut search = Search::new(key.as_bytes());
        let (mut upto, mut unread) = (Lsn::MAX, Some(Error::NoBase { timeline: history.timeline }));
        while search.changed().is_none() && upto > Lsn::ZERO && (upto > after || search.needs_state()) {
            let Some(base) = self.newest_base(history, |_, base| base.at.lsn < upto).await? else { break };
            let Path { mut pieces, missing } = self.path(history, base.at.lsn, upto).await?;
            let after_gap = pieces.split_off(pieces.partition_point(|p| missing.iter().any(|gap| p.to < gap.first)));
            let mut objects = fetch_ahead(self.access.clone(), after_gap.into_iter().rev().collect());
            while search.changed().is_none()
                && let Some((piece, object)) = objects.try_next().await?
            {
                see_writes(&mut search, &piece, &object)?;
            }
            if !missing.is_empty() {
                let error = self.lack(missing);
                // A prune leaves no log before its gap.
                if search.removed().is_some() && (!pieces.is_empty() || matches!(error, Error::Lost { .. })) {
                    warnings.push(format!("{key} is taken as a prefix, but it may have been a key earlier: {error}"));
                }
                unread = Some(error);
                break;
            }
            // Of two base backups with the same data, one may be usable.
            let usable = history.bases.iter().rfind(|b| b.at.lsn == base.at.lsn && self.fault_of(b).is_none());
            match usable {
                _ if !search.needs_state() => {}
                Some(base) => {
                    let see = move |data: &_| search.see_base(Some(data)).map(|()| search);
                    search = look_into(&self.repository, base, see).await?;
                }
                None if base.is_empty() => search.see_base(None)?,
                None => {}
            }
            (upto, unread) = (base.at.lsn, self.lost_with(&base).filter(|_| search.needs_state()));
        }
        if search.has_failed() {
            return Err(Error::SeveralTargets(format!("{key} is no key, and too many deletes concern that prefix")));
        }
        match (search.changed().or(search.removed()), unread) {
            (None, Some(error)) => Err(error),
            (change, _) => Ok(change.filter(|change| change.lsn > after)),
        }
    }
}

/// Shows a search the writes in a piece, newest first.
fn see_writes(search: &mut Search, piece: &Piece, object: &WalObject) -> Result<()> {
    let mut records = Vec::new();
    let mut rest = object.raw.as_slice();
    while !rest.is_empty() {
        let record = Record::decode(rest)?;
        rest = rest.get(record.bytes.len()..).unwrap_or_default();
        records.push(record);
    }
    let is_write = |r: &&Record<'_>| r.header.kind == Kind::Batch && (piece.from..=piece.to).contains(&r.header.lsn);
    for record in records.iter().rev().filter(is_write) {
        let ops = ops(record.body).collect::<std::result::Result<Vec<_>, _>>();
        search.see_write(record.header.lsn, record.header.ts, &ops.map_err(|e| Error::damaged(piece.name, e))?)?;
    }
    Ok(())
}
