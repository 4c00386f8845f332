//! Packs committed records of a log into a log object.

use bytes::Bytes;
use mainstay_engine::log::Reader;
use mainstay_engine::record::{Kind, Record, TimelineStart};
use mainstay_engine::{Lsn, Position};

use super::RecordSource;
use crate::error::{Error, Result};
use crate::repository::wal_object::{WalHeader, WalObjectBuilder, WriterId};

/// An object to upload. It is kept until the upload succeeds.
pub(crate) struct PendingObject {
    pub(crate) header: WalHeader,
    pub(crate) bytes: Bytes,
    pub(crate) prev: Position,
    /// Whether more records were committed than it could take.
    pub(crate) is_full: bool,
    /// The first write of a client in the object.
    pub(crate) first_write: Option<Position>,
}

/// Creates an object of about `object_bytes` with the records after `prev`, up to `committed`. Returns `None` if there are none.
pub(crate) fn read_object(
    source: &dyn RecordSource,
    writer: &WriterId,
    prev: Position,
    committed: Lsn,
    object_bytes: usize,
    is_client_write: Option<fn(&Record<'_>) -> bool>,
) -> Result<Option<PendingObject>> {
    let mut object = WalObjectBuilder::new(prev, object_bytes);
    let mut first_write = None;
    while object.room() > 0 && object.end().lsn < committed {
        let chunk = match source.read(object.end().lsn.next(), committed, object.room().min(Reader::CHUNK_BYTES)) {
            Ok(Some(chunk)) => chunk,
            Ok(None) => break,
            // Save what could be read. The next object meets the error again.
            Err(_) if !object.is_empty() => break,
            Err(mainstay_engine::Error::LogGone { oldest, .. }) => {
                return Err(Error::LogGap { timeline: writer.timeline, archived: prev.lsn, oldest });
            }
            Err(e) if e.damaged_file().is_some() && source.is_beyond_repair() => {
                return Err(Error::LogGap { timeline: writer.timeline, archived: prev.lsn, oldest: committed.next() });
            }
            Err(e) => return Err(e.into()),
        };
        add_records(&mut object, &chunk.bytes, writer, committed)?;
        if first_write.is_none()
            && let Some(is_client_write) = is_client_write
        {
            let mut added = chunk.records().flatten().take_while(|record| record.header.lsn <= object.end().lsn);
            first_write = added.find(is_client_write).map(|record| record.position());
        }
        // Another large record would be read for nothing.
        if object.end().lsn < chunk.last || chunk.bytes.len() > object.room().max(Reader::CHUNK_BYTES) {
            break;
        }
    }
    if object.is_empty() {
        return Ok(None);
    }
    let (header, bytes) = object.finish(writer).map_err(|e| Error::Task(e.to_string()))?;
    Ok(Some(PendingObject { header, bytes, prev, is_full: header.name.last < committed, first_write }))
}

/// Adds records to `object` until it is full or the next record belongs in another object.
///
/// Each record must be committed, belong to the writer's timeline, have no newer epoch, and continue the record before.
fn add_records(object: &mut WalObjectBuilder, bytes: &[u8], writer: &WriterId, committed: Lsn) -> Result<()> {
    let mut rest = bytes;
    while !rest.is_empty() {
        let record = Record::decode(rest)?;
        let lsn = record.header.lsn;
        if lsn > committed {
            return Err(Error::AboveCommit { lsn, committed });
        }
        writer.check_epoch(record.header.epoch)?;
        let after = object.end().lsn;
        let diverged = |what: String| Error::Diverged { timeline: writer.timeline, after, what };
        if record.header.kind == Kind::TimelineStart {
            let start = TimelineStart::decode(record.body).map_err(mainstay_engine::Error::from)?;
            if (start.cluster, start.timeline) != (writer.cluster, writer.timeline) {
                return Err(diverged(format!(
                    "timeline {} of cluster {} starts at LSN {lsn}",
                    start.timeline, start.cluster
                )));
            }
        } else if object.is_empty() && lsn > after.next() {
            return Err(Error::LogGap { timeline: writer.timeline, archived: after, oldest: lsn });
        }
        match object.push(&record) {
            Ok(true) => {}
            Ok(false) => return Ok(()),
            Err(e) => return Err(diverged(e.to_string())),
        }
        rest = rest.get(record.bytes.len()..).unwrap_or_default();
    }
    Ok(())
}
