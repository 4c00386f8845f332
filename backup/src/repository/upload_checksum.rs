//! Sends a checksum with each upload to S3.
//!
//! Buckets with Object Lock require one, and the store then rejects bytes that changed on their way. But some compatible
//! stores reject the checksum, or only that of a part, as Cloudflare R2 is reported to. Those get none there.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;
use futures::stream::BoxStream;
use futures::{FutureExt, TryFutureExt};
use object_store::aws::AmazonS3;
use object_store::path::Path;
use object_store::{
    CopyOptions, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore, PutMultipartOptions,
    PutOptions, PutPayload, PutResult, Result, UploadPart,
};

use super::failure::{full_text, kind_of};
use crate::error::StoreKind;

#[derive(Debug)]
pub(super) struct ChecksummingStore {
    /// Sends checksums.
    with: AmazonS3,
    /// Sends none.
    without: AmazonS3,
    is_rejected: AtomicBool,
    is_rejected_in_parts: Arc<AtomicBool>,
}

impl ChecksummingStore {
    pub(super) fn new(with: AmazonS3, without: AmazonS3) -> Self {
        Self { with, without, is_rejected: AtomicBool::new(false), is_rejected_in_parts: Arc::default() }
    }

    fn sends_checksums(&self) -> bool {
        !self.is_rejected.load(Ordering::Relaxed)
    }

    /// Whether the store rejected an upload because of its checksum. Later uploads have none then.
    fn rejects<T>(&self, result: &Result<T>) -> bool {
        let is_rejected = result.as_ref().is_err_and(is_about_checksum);
        if is_rejected {
            tracing::debug!("the object store does not support checksums of uploads, so none are sent");
            self.is_rejected.store(true, Ordering::Relaxed);
        }
        is_rejected
    }
}

fn is_about_checksum(e: &object_store::Error) -> bool {
    kind_of(e) == StoreKind::Unsupported && full_text(e).to_lowercase().contains("x-amz-checksum")
}

/// An upload in parts with checksums. It cannot go on without them, but the next one can.
#[derive(Debug)]
struct ChecksummedUpload {
    upload: Box<dyn MultipartUpload>,
    is_rejected: Arc<AtomicBool>,
}

#[async_trait]
impl MultipartUpload for ChecksummedUpload {
    fn put_part(&mut self, data: PutPayload) -> UploadPart {
        let is_rejected = Arc::clone(&self.is_rejected);
        let note = move |e: &object_store::Error| {
            // The store has begun the upload, so it implements everything about a part but its checksum.
            if is_about_checksum(e) || full_text(e).contains("status code: 501") {
                is_rejected.store(true, Ordering::Relaxed);
            }
        };
        self.upload.put_part(data).inspect_err(note).boxed()
    }

    async fn complete(&mut self) -> Result<PutResult> {
        self.upload.complete().await
    }

    async fn abort(&mut self) -> Result<()> {
        self.upload.abort().await
    }
}

impl fmt::Display for ChecksummingStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.with.fmt(f)
    }
}

#[async_trait]
impl ObjectStore for ChecksummingStore {
    async fn put_opts(&self, at: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        if self.sends_checksums() {
            let result = self.with.put_opts(at, payload.clone(), options.clone()).await;
            if !self.rejects(&result) {
                return result;
            }
        }
        self.without.put_opts(at, payload, options).await
    }

    async fn put_multipart_opts(&self, at: &Path, options: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        if self.sends_checksums() && !self.is_rejected_in_parts.load(Ordering::Relaxed) {
            let result = self.with.put_multipart_opts(at, options.clone()).await;
            if !self.rejects(&result) {
                return Ok(Box::new(ChecksummedUpload {
                    upload: result?,
                    is_rejected: Arc::clone(&self.is_rejected_in_parts),
                }));
            }
        }
        self.without.put_multipart_opts(at, options).await
    }

    async fn get_opts(&self, at: &Path, options: GetOptions) -> Result<GetResult> {
        self.with.get_opts(at, options).await
    }

    fn delete_stream(&self, locations: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        // Deleting many objects at once needs a checksum, too.
        if self.sends_checksums() { self.with.delete_stream(locations) } else { self.without.delete_stream(locations) }
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.with.list(prefix)
    }

    fn list_with_offset(&self, prefix: Option<&Path>, offset: &Path) -> BoxStream<'static, Result<ObjectMeta>> {
        self.with.list_with_offset(prefix, offset)
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.with.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.with.copy_opts(from, to, options).await
    }
}
