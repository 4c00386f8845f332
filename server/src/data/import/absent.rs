//! `mainstay import --if-absent`: writes only the keys that do not exist. Each put has a condition, so a key that another
//! client creates during the import is not replaced.

use std::collections::HashSet;

use mainstay_client::{Condition, Error, ReadOptions, Write, Written};

use super::quota::RetryQueue;
use super::record::{Operation, OperationKind};
use crate::data::bulk::{BulkWriter, BulkWritten};

#[derive(Default)]
pub(super) struct AbsentWritten {
    pub(super) written: Written,
    /// Number of puts in the write.
    pub(super) puts: usize,
    /// How many of those puts were skipped, because their lease has ended.
    pub(super) lease_ended: usize,
}

/// Writes the puts whose keys do not exist, and leaves out all deletes.
pub(super) async fn write(
    bulk: &BulkWriter,
    queue: &RetryQueue,
    mut puts: Vec<Operation>,
) -> Result<AbsentWritten, Error> {
    puts.retain(|operation| matches!(operation.kind, OperationKind::Put { .. }));
    let mut is_read = false;
    while !puts.is_empty() {
        let mut write = Write::new();
        for Operation { key, kind } in &puts {
            if let OperationKind::Put { value, ttl, metadata } = kind {
                write = write.rewrite(&key[..], &value[..], *ttl, metadata).condition(Condition::absent(&key[..]));
            }
        }
        let error = match queue.write(bulk, write).await {
            Ok(BulkWritten { written, skipped }) => {
                return Ok(AbsentWritten { written, puts: puts.len(), lease_ended: skipped.len() });
            }
            Err(error) => error,
        };
        let Some(current) = error.current().filter(|current| current.condition < puts.len()) else { return Err(error) };
        puts.remove(current.condition);
        // An error names only one key, so look for the others. If their values are too large for one read, the conditions
        // find them one by one.
        if !std::mem::replace(&mut is_read, true)
            && let Ok(found) = bulk.client.get_many(puts.iter().map(|put| &put.key[..]), ReadOptions::default()).await
        {
            let found: HashSet<_> = found.into_iter().map(|entry| entry.key).collect();
            puts.retain(|put| !found.contains(&put.key));
        }
    }
    Ok(AbsentWritten::default())
}
