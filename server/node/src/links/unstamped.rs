//! Gives stamps to the values that a version without links has written after the first link.
//!
//! That happens if a standby which was not upgraded is promoted. Without a stamp, such a value would pass for one from before
//! the first link, and lose against the value that it has replaced. It becomes a write of this cluster before anything is sent.

use std::sync::Arc;

use bytes::Bytes;
use mainstay_engine::batch::{Batch, Keyspace, Op};
use mainstay_engine::store::{Store, WriteId};
use mainstay_engine::{Epoch, Error, KeyRange, Lsn};
use mainstay_proto::v1::LinkState;
use mainstay_tasks::blocking;

use super::LinkManager;
use super::record::store_item;
use super::stored::{self, STATE};
use crate::service::Failure;
use crate::service::stamps::encoding::{Item, ItemReader, PRE_LINK_TIME};
use crate::service::stamps::item::Stamp;

/// One step reads at most this many keys. It ends earlier when its record has this many keys or bytes.
const STEP_KEYS: usize = 8192;
const RECORD_KEYS: usize = 256;
const RECORD_BYTES: usize = 1 << 20;

/// Whether values may have been written since the timeline of a state ended. Usually the log shows that none was, which saves
/// reading all keys.
pub(super) fn may_exist(store: &Store, state: &LinkState) -> bool {
    let Some(start) = store.tree().timeline().filter(|start| start.parent.0 == state.timeline) else { return true };
    let has_put = || {
        let mut reader = store.log().reader(store.tree().first_lsn_after(start.fork))?;
        while let Some(chunk) = reader.next(store.log().last().lsn, RECORD_BYTES)? {
            for record in chunk.records() {
                if stored::operations(&record?).any(|op| matches!(op, Ok(Op::Put { keyspace: Keyspace::USER, .. }))) {
                    return Ok(true);
                }
            }
        }
        Ok::<_, Error>(false)
    };
    has_put().unwrap_or(true)
}

/// What all steps share.
struct Job {
    state: LinkState,
    items: ItemReader,
}

/// The result of one step.
struct Step {
    /// The key at which the next step starts.
    next: Option<Bytes>,
    /// LSN of the written record, or 0.
    written: Lsn,
}

impl LinkManager {
    /// Stamps the values without a stamp that were written after `unstamped_after`, if that is set.
    pub(super) async fn stamp_unstamped(&self, store: &Arc<Store>, epoch: Epoch) -> Result<(), Failure> {
        let view = store.view();
        let read = move || -> Result<_, Failure> {
            let state = stored::get::<LinkState>(&view, &STATE)?.filter(|state| state.unstamped_after != 0);
            let Some(state) = state else { return Ok(None) };
            let items = ItemReader::new(&view, state.old_origin)?;
            Ok(Some(Arc::new(Job { state, items })))
        };
        let Some(job) = blocking(read).await? else { return Ok(()) };
        let mut from = Some(Bytes::new());
        while let Some(start) = from {
            let shared = Arc::clone(store);
            let job = Arc::clone(&job);
            let step = blocking(move || stamp_some(&shared, epoch, &job, &start)).await?;
            store.applied().reached(step.written).await.map_err(|_| Failure::epoch_ended())?;
            from = step.next;
        }
        self.store_state(|_, _, known| Ok(LinkState { unstamped_after: 0, ..known.state.unwrap_or_default() })).await
    }
}

/// Stamps the values of one step.
fn stamp_some(store: &Store, epoch: Epoch, Job { state, items }: &Job, start: &[u8]) -> Result<Step, Error> {
    let mut found = Vec::new();
    let mut bytes = 0;
    let mut next = None;
    for (count, entry) in items.scan(&store.view(), KeyRange::starting_at(start)).enumerate() {
        let (key, local) = entry?;
        if count == STEP_KEYS || found.len() == RECORD_KEYS || bytes >= RECORD_BYTES {
            next = Some(key);
            break;
        }
        let is_unstamped = local.item.stamp == Stamp { time: PRE_LINK_TIME, origin: state.old_origin }
            && local.lsn.0 > state.unstamped_after;
        if let Some(value) = local.item.value.as_ref().filter(|_| is_unstamped) {
            bytes += key.len() + value.data.len();
            found.push((key, local));
        }
    }
    let done = store.transact(WriteId::default(), epoch, |newest| {
        let mut batch = Batch::new();
        let now = newest.time();
        let stamp = Stamp { time: now.0.saturating_add(state.ahead_us), origin: state.origin };
        for (key, local) in &found {
            // It may have expired meanwhile.
            if newest.get_with(Keyspace::USER, key, |lsn, _| lsn)? == Some(local.lsn) {
                store_item(&mut batch, key, Some(local), Some(&Item { stamp, ..local.item.clone() }), now)?;
            }
        }
        Ok(((!batch.is_empty()).then_some(batch), ()))
    })?;
    Ok(Step { next, written: done.position.map_or(Lsn::ZERO, |position| position.lsn) })
}
