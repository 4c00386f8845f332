//! Transfers log objects: uploads them, and downloads and verifies them.

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use mainstay_engine::ClusterId;

use crate::blocking::blocking;
use crate::catalog::Piece;
use crate::error::{Error, Result};
use crate::in_flight::InFlight;
use crate::repository::access::{Access, Created};
use crate::repository::names::{ObjectName, WalName};
use crate::wal_object::{HEADER_BYTES, OBJECT_BYTES_MAX, WalHeader, WalObject};

/// Number of objects that are decompressed ahead of their reader. Each has at most 32 MiB, usually 4 MiB.
const DECODED_AHEAD: usize = 4;

/// Uploads a log object.
///
/// # Errors
/// An error of the store; `Conflict` if an object of this name exists with other records.
pub(crate) async fn upload(access: &Access, name: &WalName, bytes: Bytes) -> Result<()> {
    let name = ObjectName::Wal(*name);
    let Created::Exists(found) = access.create(&name, bytes.clone()).await? else { return Ok(()) };
    // Another node may have archived the same records before. Its object differs only in node and compression.
    let ours = WalObject::decode(&bytes).map_err(|e| Error::damaged(name, e))?;
    let theirs = WalObject::decode(&found).map_err(|e| Error::damaged(name, e))?;
    if ours.same_content(&theirs) { Ok(()) } else { Err(access.conflict(&name)) }
}

/// Downloads and verifies the header of a log object.
pub(crate) async fn fetch_header(access: &Access, cluster: ClusterId, name: &WalName) -> Result<WalHeader> {
    let object = ObjectName::Wal(*name);
    let head = access.get_range(&object, 0..HEADER_BYTES as u64).await?;
    let header = WalHeader::decode(&head).map_err(|e| Error::damaged(object, e))?;
    if !header.name.has_records_of(name) || header.cluster != cluster {
        return Err(Error::damaged(object, "its header does not match its name or cluster"));
    }
    Ok(header)
}

/// Downloads and verifies a whole log object.
pub(crate) async fn fetch_object(access: &Access, name: &WalName) -> Result<WalObject> {
    decode(*name, download(access, *name).await?).await
}

/// Downloads many log objects at once and verifies them. Returns one result for each piece, in order: an error does
/// not end the stream. Dropping the stream cancels the downloads.
///
/// Objects stay compressed until shortly before their turn, because their size says nothing about their records' size.
pub(crate) fn fetch_ahead(access: Access, pieces: Vec<Piece>) -> BoxStream<'static, Result<(Piece, WalObject)>> {
    let limits = InFlight::new(&access);
    let downloads = pieces.into_iter().map(move |piece| {
        let access = access.clone();
        (piece.bytes, async move { Ok((piece, download(&access, piece.name).await?)) })
    });
    let verify = |downloaded: Result<(Piece, Bytes)>| async move {
        let (piece, bytes) = downloaded?;
        Ok((piece, decode(piece.name, bytes).await?))
    };
    limits.in_order(downloads).map(verify).buffered(DECODED_AHEAD).boxed()
}

async fn download(access: &Access, name: WalName) -> Result<Bytes> {
    access.get(&ObjectName::Wal(name), OBJECT_BYTES_MAX as u64).await
}

async fn decode(name: WalName, bytes: Bytes) -> Result<WalObject> {
    let object = ObjectName::Wal(name);
    blocking(move || {
        let decoded = WalObject::decode(&bytes).map_err(|e| Error::damaged(object, e))?;
        if !decoded.header.name.has_records_of(&name) {
            return Err(Error::damaged(object, "its header does not match its name"));
        }
        Ok(decoded)
    })
    .await
}
