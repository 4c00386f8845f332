//! Searches the archive backwards for the last change of a key, to restore the moment before it.

use futures::TryStreamExt;
use mainstay_engine::batch::{Keyspace, Op, ops};
use mainstay_engine::record::{Header, Kind};
use mainstay_engine::{CommitTs, Lsn, TimelineId};

use super::{Planner, cover};
use crate::activity::choose_timeline;
use crate::catalog::{Catalog, Piece};
use crate::error::{Error, Result};
use crate::history::{bases, history};
use crate::log_transfer::fetch_ahead;
use crate::repository::Repository;
use crate::wal_object::WalObject;

/// The last change of a key in a history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LastChange {
    /// The record that changed the key.
    pub lsn: Lsn,
    /// Its commit timestamp.
    pub ts: CommitTs,
    /// Whether the key was deleted. Otherwise, it got a new value.
    pub is_delete: bool,
}

/// Searches the archive backwards for the last change of a client's key. Returns `None` if the key has not changed
/// since the oldest base backup, before which nothing can be restored.
///
/// # Errors
/// As [`plan`](super::plan).
pub async fn last_change(
    repository: &Repository,
    key: &[u8],
    timeline: Option<TimelineId>,
) -> Result<Option<LastChange>> {
    let catalog = Catalog::load(repository).await?;
    let mut planner = Planner { catalog, access: repository.access().await? };
    let timeline = choose_timeline(&planner.access, &planner.catalog, timeline).await?;
    let history = history(&planner.catalog, timeline)?;
    let mut upto = Lsn::MAX;
    for base in bases(&planner.catalog, &history).iter().rev() {
        planner.list_log(&history, base.at.lsn, upto).await?;
        let pieces = cover(&planner.catalog, &history, base.at.lsn, upto).without_gaps()?;
        let mut objects = fetch_ahead(planner.access.clone(), pieces.into_iter().rev().collect());
        while let Some((piece, object)) = objects.try_next().await? {
            if let Some(change) = last_change_in(&piece, &object, key)? {
                return Ok(Some(change));
            }
        }
        upto = base.at.lsn;
    }
    Ok(None)
}

fn last_change_in(piece: &Piece, object: &WalObject, key: &[u8]) -> Result<Option<LastChange>> {
    let mut last = None;
    object.each::<Error>(|record| {
        let Header { kind, lsn, ts, .. } = record.header;
        if kind != Kind::Batch || !(piece.from..=piece.to).contains(&lsn) {
            return Ok(());
        }
        for op in ops(record.body) {
            let change = match op.map_err(|e| Error::damaged(piece.name, e))? {
                Op::Put { keyspace: Keyspace::USER, key: k, .. } if k == key => Some(false),
                Op::Delete { keyspace: Keyspace::USER, key: k } if k == key => Some(true),
                Op::DeleteRange { keyspace: Keyspace::USER, start, end }
                    if start <= key && (end.is_empty() || key < end) =>
                {
                    Some(true)
                }
                _ => None,
            };
            last = change.map(|is_delete| LastChange { lsn, ts, is_delete }).or(last);
        }
        Ok(())
    })?;
    Ok(last)
}
