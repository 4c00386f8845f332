//! Transfers log objects: uploads them, and downloads and verifies them.

use std::ops::Range;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use mainstay_engine::{ClusterId, Position};
use mainstay_tasks::{blocking, spawn_blocking};

use crate::catalog::LogSlice;
use crate::error::{Error, Result, StoreKind};
use crate::names::{ObjectName, WalName};
use crate::repository::access::{Access, CreateResult};
use crate::repository::in_flight::{RANGE_BYTES, TransferLimiter, ranges};
use crate::repository::wal_object::{HEADER_BYTES, OBJECT_BYTES_MAX, WalHeader, WalObject};

/// Number of objects that are decompressed ahead of their reader. Each has at most 32 MiB, usually 4 MiB.
const DECODED_AHEAD: usize = 2;

/// A slice, and the verified log object that contains it.
#[derive(Debug)]
pub(crate) struct FetchedSlice {
    pub(crate) slice: LogSlice,
    pub(crate) object: WalObject,
}

/// The answer to one of the requests for a log object.
struct DownloadedPart {
    slice: LogSlice,
    is_last: bool,
    bytes: Result<Bytes>,
}

/// Uploads a log object. It replaces a damaged one with the same name.
///
/// # Errors
/// An error of the store; `Conflict` if an object of this name exists with other records; `CannotReplace`.
pub(crate) async fn upload(access: &Access, name: &WalName, bytes: Bytes) -> Result<()> {
    let name = ObjectName::Wal(*name);
    let theirs = match access.create_large(&name, bytes.clone()).await {
        Ok(CreateResult::Done) => return Ok(()),
        Ok(CreateResult::Exists(found)) => WalObject::decode(&found).ok(),
        Err(Error::Damaged { .. }) => None,
        Err(e) => return Err(e),
    };
    // Another node may have archived the same records before. Its object differs only in node and compression.
    let ours = WalObject::decode(&bytes).map_err(|e| Error::damaged(name, e))?;
    if let Some(theirs) = theirs.filter(|theirs| theirs.header.name == ours.header.name) {
        return if ours.same_content(&theirs) { Ok(()) } else { Err(access.conflict(&name)) };
    }
    access.put_content(&name, bytes).await.map_err(|e| match e {
        Error::Store { url, kind: StoreKind::Denied | StoreKind::AlreadyExists, .. } => {
            Error::CannotReplace { object: name.to_string(), url, what: "is damaged", next: "delete it" }
        }
        e => e,
    })
}

/// Downloads and verifies the header of a log object.
pub(crate) async fn fetch_header(access: &Access, cluster: ClusterId, name: &WalName) -> Result<WalHeader> {
    access.reporting(read_header(access, cluster, name).await).await
}

async fn read_header(access: &Access, cluster: ClusterId, name: &WalName) -> Result<WalHeader> {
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
    let read = async { decode(*name, download(access, *name, None).await?).await };
    access.reporting(read.await).await
}

pub(crate) async fn fetch_positions(access: &Access, slice: &LogSlice) -> Result<Vec<Position>> {
    let mut positions = Vec::new();
    fetch_object(access, &slice.name).await?.each::<Error>(|record| {
        positions.extend((slice.from..=slice.to).contains(&record.header.lsn).then(|| record.position()));
        Ok(())
    })?;
    Ok(positions)
}

pub(crate) async fn fetch_end(access: &Access, cluster: ClusterId, slice: &LogSlice) -> Result<Position> {
    if slice.to == slice.name.last {
        return Ok(fetch_header(access, cluster, &slice.name).await?.end());
    }
    let end = fetch_positions(access, slice).await?.pop().filter(|end| end.lsn == slice.to);
    end.ok_or_else(|| Error::damaged(slice.name, format!("record {} is missing", slice.to)))
}

/// Downloads many log objects at once and verifies them. Returns one result for each slice, in order: an error does
/// not end the stream. Dropping the stream cancels the downloads.
///
/// Objects stay compressed until shortly before their turn, because their size says nothing about their records' size.
pub(crate) fn fetch_ahead(access: Access, slices: Vec<LogSlice>) -> BoxStream<'static, Result<FetchedSlice>> {
    let limits = TransferLimiter::new(&access);
    let is_local = access.is_local();
    let reporter = access.clone();
    let requests = slices.into_iter().flat_map(move |slice| requests_for(&slice, is_local).map(move |r| (slice, r)));
    let downloads = requests.map(move |(slice, range)| {
        let access = access.clone();
        let Range { start, end } = range.clone().unwrap_or(0..slice.bytes);
        let part = async move {
            let bytes = download(&access, slice.name, range).await;
            Ok(DownloadedPart { slice, is_last: end == slice.bytes, bytes })
        };
        (end - start, part)
    });
    let mut received = Vec::new();
    let join = move |part: Result<DownloadedPart>| {
        std::future::ready(match part {
            Ok(DownloadedPart { slice, is_last, bytes }) => {
                received.push(bytes);
                is_last.then(|| received.drain(..).collect::<Result<Vec<_>>>().map(|parts| (slice, parts)))
            }
            Err(e) => Some(Err(e)),
        })
    };
    let verify = |downloaded: Result<(LogSlice, Vec<Bytes>)>| async move {
        let (slice, parts) = downloaded?;
        let bytes = match <[Bytes; 1]>::try_from(parts) {
            Ok([whole]) => whole,
            Err(parts) => spawn_blocking(move || parts.concat().into()).await?,
        };
        Ok(FetchedSlice { slice, object: decode(slice.name, bytes).await? })
    };
    let report = move |verified| {
        let access = reporter.clone();
        async move { access.reporting(verified).await }
    };
    limits.in_order(downloads).filter_map(join).map(verify).buffered(DECODED_AHEAD).then(report).boxed()
}

/// Returns the ranges in which to download an object, or `None` for all of it. A large one comes over several connections.
fn requests_for(slice: &LogSlice, is_local: bool) -> impl Iterator<Item = Option<Range<u64>>> + use<> {
    let is_split = !is_local && (2 * RANGE_BYTES..=OBJECT_BYTES_MAX as u64).contains(&slice.bytes);
    ranges(if is_split { slice.bytes } else { 0 }).map(Some).chain((!is_split).then_some(None))
}

async fn download(access: &Access, name: WalName, range: Option<Range<u64>>) -> Result<Bytes> {
    match range {
        Some(range) => access.get_range(&ObjectName::Wal(name), range).await,
        None => access.get(&ObjectName::Wal(name), OBJECT_BYTES_MAX as u64).await,
    }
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
