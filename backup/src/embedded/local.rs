//! What a database has that its repository may lack.

use mainstay_engine::Position;
use mainstay_engine::batch::{Keyspace, Op, ops};
use mainstay_engine::record::{Kind, Record};
use mainstay_engine::store::Store;

use crate::error::Result;

/// Bytes of the log to read at once.
const SEARCH_BYTES: usize = 1 << 20;

/// Whether the program has written a record. The database itself deletes expired keys, together with their entries in the index.
pub(super) fn is_client_write(record: &Record<'_>) -> bool {
    let all = || ops(if record.header.kind == Kind::Batch { record.body } else { &[] }).flatten();
    let is_expiry =
        |op| matches!(op, Op::Delete { keyspace: Keyspace::SYSTEM, key: [mainstay_engine::expiry::INDEX, ..] });
    let changes_key = |(Op::Put { keyspace, .. } | Op::Delete { keyspace, .. } | Op::DeleteRange { keyspace, .. })| {
        keyspace == Keyspace::USER
    };
    all().any(changes_key) && !all().any(is_expiry)
}

/// Returns a record after which the program has written nothing: its last write, or else the start of the log. That has LSN 0 if the
/// program has never written.
pub(super) fn last_write(store: &Store) -> Result<Position> {
    let _slot = store.log().slot("open", mainstay_engine::Lsn::ZERO);
    let mut last = store.log().start();
    let end = store.appended().get();
    let mut reader = store.log().reader(last.lsn.next())?;
    while let Some(chunk) = reader.next(end, SEARCH_BYTES)? {
        for record in chunk.records() {
            last = Some(record?).filter(is_client_write).map_or(last, |write| write.position());
        }
    }
    Ok(last)
}
