//! Uploads single tables to a repository.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use mainstay_engine::fs::{File, Fs, OpenMode, read_exact_at};
use mainstay_engine::table::TableFile;
use object_store::MultipartUpload;

use crate::blocking::blocking;
use crate::error::{Error, Result, redact};
use crate::repository::access::{Access, in_time};
use crate::repository::names::ObjectName;

/// Size of an upload's parts and of reads from disk. Some stores need parts of equal size.
pub(crate) const PART_BYTES: usize = 8 << 20;
/// Larger tables are uploaded in parts.
const SINGLE_PUT_BYTES: u64 = 2 * PART_BYTES as u64;

/// Number of tables to upload at the same time to a bucket. A local directory gets one at a time: it may be on the disk of a
/// node, whose writes wait for each sync of another file.
pub(crate) const fn parallel_tables(access: &Access) -> usize {
    if access.is_local() { 1 } else { 4 }
}

/// Uploads a table. Waits for `advance` after each part.
pub(crate) async fn upload_table<F: Future<Output = ()>>(
    access: &Access,
    fs: Arc<dyn Fs>,
    path: PathBuf,
    name: &ObjectName,
    table: &TableFile,
    advance: impl Fn(u64) -> F,
) -> Result<()> {
    let file = blocking({
        let path = path.clone();
        move || fs.open(&path, OpenMode::Read).map_err(Error::io("open", &path))
    })
    .await?;
    let mut parts = if table.bytes > SINGLE_PUT_BYTES { Some(access.put_content_parts(name).await?) } else { None };
    let result = send_parts(access, file, &path, name, table, parts.as_mut(), advance).await;
    if let (Err(_), Some(upload)) = (&result, &mut parts)
        && let Err(e) = in_time(0, upload.abort()).await
    {
        tracing::debug!(object = %name, error = %redact(&e.to_string()), "cannot remove the parts of a failed upload");
    }
    result
}

async fn send_parts<F: Future<Output = ()>>(
    access: &Access,
    file: Arc<dyn File>,
    path: &Path,
    name: &ObjectName,
    table: &TableFile,
    mut parts: Option<&mut Box<dyn MultipartUpload>>,
    advance: impl Fn(u64) -> F,
) -> Result<()> {
    let mut hash = blake3::Hasher::new();
    let mut whole = Vec::new();
    let mut offset = 0;
    while offset < table.bytes {
        let want = (table.bytes - offset).min(PART_BYTES as u64) as usize;
        let file = Arc::clone(&file);
        let owned_path = path.to_owned();
        let read = blocking(move || {
            let mut buf = vec![0; want];
            read_exact_at(&*file, &mut buf, offset).map_err(Error::io("read", &owned_path))?;
            hash.update(&buf);
            Ok((buf, hash))
        });
        let part;
        (part, hash) = read.await?;
        offset += want as u64;
        // Check the hash before sending the last part, so that a damaged file never becomes an object.
        if offset == table.bytes && hash.finalize() != table.blake3 {
            break;
        }
        match &mut parts {
            // Encryption can hold back a part and then send it with the next one.
            Some(upload) => in_time(2 * want as u64, upload.put_part(part.into()))
                .await
                .map_err(|e| access.error("write", name, &e))?,
            None => whole.extend_from_slice(&part),
        }
        advance(want as u64).await;
    }
    if hash.finalize() != table.blake3 {
        return Err(Error::damaged(path.display(), "its hash differs from the hash in the checkpoint"));
    }
    match parts {
        Some(upload) => {
            let done = in_time(table.bytes, upload.complete()).await;
            done.map(drop).map_err(|e| access.error("finish writing", name, &e))
        }
        None => access.put_content(name, whole.into()).await,
    }
}
