//! Uploads one object in parts, which travel over several connections at once.
//!
//! The object appears as a whole, with the request that completes it. The client of the store cannot make that request
//! conditional, so `MultipartConnector` adds the header for S3. Some compatible stores ignore it. So a log object is only
//! uploaded in parts after a test has shown that this cannot overwrite another one \[I10\].

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use mainstay_tasks::blocking;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpService, ReqwestConnector,
};
use object_store::{ClientOptions, HeaderValue, MultipartUpload, PutMultipartOptions};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::access::{Access, CreateResult, in_time};
use super::encryption::ObjectEncryptor;
use super::new_ulid;
use crate::error::{Error, Result, StoreKind};
use crate::names::ObjectName;
use crate::repository::redact::redact;

/// Size of each part but the last one. S3 accepts no smaller ones, and some stores need parts of equal size.
pub(crate) const PART_BYTES: usize = 5 << 20;
/// Larger objects are uploaded in parts, which costs two more round trips.
pub(crate) const SINGLE_PUT_BYTES: usize = 8 << 20;
/// Number of uploads that the test of a store completes at the same time.
const RACERS: u8 = 4;
/// Time after which a test of the store is repeated, if it ended with an error.
const TEST_AGAIN_AFTER: Duration = Duration::from_secs(600);

tokio::task_local! {
    /// Whether the upload that this task completes must not replace an object.
    static IS_CONDITIONAL: bool;
}

/// Whether the upload that this task completes must fail if its object exists.
pub(crate) fn is_conditional() -> bool {
    IS_CONDITIONAL.try_with(|is| *is).unwrap_or(false)
}

/// Creates clients for S3 that can complete an upload conditionally.
#[derive(Debug)]
pub(super) struct MultipartConnector;

impl HttpConnector for MultipartConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(Client(ReqwestConnector::default().connect(options)?)))
    }
}

#[derive(Debug)]
struct Client(HttpClient);

#[async_trait]
impl HttpService for Client {
    async fn call(&self, mut request: HttpRequest) -> std::result::Result<HttpResponse, HttpError> {
        // The same task may also ask for credentials.
        let completes = request.method() == "POST" && request.uri().query().is_some_and(|q| q.contains("uploadId="));
        if completes && is_conditional() {
            // S3 does not need a signature for this header.
            request.headers_mut().insert("if-none-match", HeaderValue::from_static("*"));
        }
        self.0.execute(request).await
    }
}

/// What a store does with the condition that an upload in parts must not replace an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConditionalMultipartSupport {
    /// Only one of several uploads with the same name succeeds.
    Enforced,
    /// Several uploads with the same name succeed.
    Ignored,
    /// The store rejects a request with the condition.
    Rejected,
    /// The test failed for another reason, such as missing permissions.
    Unknown,
}

#[derive(Clone, Copy, Debug)]
struct SupportTest {
    found: ConditionalMultipartSupport,
    ended_at: Instant,
}

/// The last test of a store.
#[derive(Debug, Default)]
pub(crate) struct CachedSupportTest(tokio::sync::Mutex<Option<SupportTest>>);

/// An upload in parts. End it with [`MultipartWriter::complete`] or [`MultipartWriter::abort`]: the store charges for parts that remain.
pub(crate) struct MultipartWriter {
    access: Access,
    name: ObjectName,
    upload: Box<dyn MultipartUpload>,
    encryptor: Option<ObjectEncryptor>,
    is_conditional: bool,
    /// Size of the parts so far.
    bytes: u64,
}

impl MultipartWriter {
    /// Adds the next part, which has [`PART_BYTES`] unless it is the last one. Returns its transfer, which can run
    /// together with others. All transfers must succeed before the upload is completed.
    pub(crate) async fn add(
        &mut self,
        mut part: Bytes,
        is_last: bool,
    ) -> Result<impl Future<Output = Result<()>> + Send + use<>> {
        self.bytes += part.len() as u64;
        if let Some(mut encryptor) = self.encryptor.take() {
            (part, self.encryptor) =
                blocking(move || Ok::<_, Error>((encryptor.seal(&part, is_last)?.into(), Some(encryptor)))).await?;
        }
        // This leaves time for a retry.
        let bytes = 2 * part.len() as u64;
        let sent = self.upload.put_part(part.into());
        let access = self.access.clone();
        let name = self.name;
        Ok(async move { in_time(bytes, sent).await.map_err(|e| access.error("write", name, &e)) })
    }

    /// Creates the object. Unless it may replace one, an object of this name and size counts as success.
    ///
    /// # Errors
    /// An error of the store; `Damaged` if the object exists with another size.
    pub(crate) async fn complete(mut self) -> Result<()> {
        let Err(e) = self.finish().await else { return Ok(()) };
        // A store can report a conflict although no object exists, and the reply to a success can be lost.
        match if self.is_conditional { self.access.size(&self.name).await? } else { None } {
            Some(found) if found == self.bytes => Ok(()),
            Some(found) => Err(Error::damaged(self.name, format!("it has {found} bytes instead of {}", self.bytes))),
            None => Err(e),
        }
    }

    /// Sends the request that creates the object. Removes the parts if it fails.
    async fn finish(&mut self) -> Result<()> {
        let done = IS_CONDITIONAL.scope(self.is_conditional, in_time(self.bytes, self.upload.complete())).await;
        if done.is_err() {
            self.abort().await;
        }
        done.map(drop).map_err(|e| self.access.error("finish writing", self.name, &e))
    }

    /// Tries to remove the parts.
    pub(crate) async fn abort(&mut self) {
        if let Err(e) = in_time(0, self.upload.abort()).await {
            let error = redact(&e.to_string());
            tracing::debug!(object = %self.name, error, "cannot remove the parts of a failed upload");
        }
    }

    /// Sends a whole object, all parts at once. Removes the parts if that fails.
    pub(super) async fn send_all(&mut self, mut rest: Bytes) -> Result<()> {
        let sent = async {
            let mut tasks = Vec::new();
            while !rest.is_empty() {
                let part = rest.split_to(rest.len().min(PART_BYTES));
                // Each transfer computes a checksum first, so they should not share a thread.
                let task = AbortOnDropHandle::new(mainstay_tasks::spawn(self.add(part, rest.is_empty()).await?));
                tasks.push(async { task.await? });
            }
            try_join_all(tasks).await.map(drop)
        }
        .await;
        if sent.is_err() {
            self.abort().await;
        }
        sent
    }
}

impl Access {
    /// Starts to upload an object that is named after its content. Unless `replace` is true, the upload is conditional
    /// where the store allows that, because a bucket that forbids overwriting denies all others.
    ///
    /// # Errors
    /// An error of the store.
    pub(crate) async fn put_content_parts(&self, name: &ObjectName, replace: bool) -> Result<MultipartWriter> {
        let takes_condition = self.is_local() || self.parts_condition().await != ConditionalMultipartSupport::Rejected;
        self.start_parts(name, takes_condition && !replace).await
    }

    async fn start_parts(&self, name: &ObjectName, is_conditional: bool) -> Result<MultipartWriter> {
        let encryptor = self.keys_of(name).map(|keys| keys.encryptor(name)).transpose()?;
        let path = name.path();
        let options = || PutMultipartOptions::default().with_retry_policy(Arc::new(self.policy));
        let start = || in_time(0, self.store().put_multipart_opts(&path, options()));
        let upload = self.with_retries("start writing", name, start).await?;
        Ok(MultipartWriter { access: self.clone(), name: *name, upload, encryptor, is_conditional, bytes: 0 })
    }

    /// As [`Access::create`], but over several connections if the object is large and the store is known not to
    /// overwrite objects then.
    pub(crate) async fn create_large(&self, name: &ObjectName, bytes: Bytes) -> Result<CreateResult> {
        let is_large = bytes.len() > SINGLE_PUT_BYTES && !self.is_local();
        if is_large && self.parts_condition().await == ConditionalMultipartSupport::Enforced {
            let created = async {
                let mut parts = self.start_parts(name, true).await?;
                parts.send_all(bytes.clone()).await?;
                parts.finish().await
            };
            match created.await {
                Ok(()) => return Ok(CreateResult::Done),
                // `create` retries, and finds out what the store has under this name.
                Err(e) => tracing::debug!(error = %e, "cannot upload an object in parts; trying a single request"),
            }
        }
        self.create(name, bytes).await
    }

    /// Returns whether an upload in parts can overwrite an object. The first call tests that with an object of its own.
    pub async fn parts_condition(&self) -> ConditionalMultipartSupport {
        let mut tested = self.transfers().multipart_support.0.lock().await;
        match *tested {
            Some(SupportTest {
                found: found @ (ConditionalMultipartSupport::Enforced | ConditionalMultipartSupport::Ignored),
                ..
            }) => {
                return found;
            }
            Some(SupportTest { found, ended_at }) if ended_at.elapsed() < TEST_AGAIN_AFTER => return found,
            _ => {}
        }
        let name = ObjectName::Probe(new_ulid(&self.env));
        let mut result = self.race_in_parts(&name).await;
        if result.as_ref().is_err_and(Error::is_unsupported) {
            // If the store has rejected the checksums of the parts, the next ones have none.
            result = self.race_in_parts(&name).await;
        }
        self.discard(&name).await;
        let error = result.as_ref().err().map(Error::to_string);
        let found = result.unwrap_or(ConditionalMultipartSupport::Unknown);
        if found != ConditionalMultipartSupport::Enforced && tested.is_none_or(|before| before.found != found) {
            let what = "cannot create objects in parts safely in this store, so the archive uses one connection";
            tracing::info!(url = self.url(), condition = ?found, error, "{what}");
        }
        *tested = Some(SupportTest { found, ended_at: Instant::now() });
        found
    }

    /// Completes several uploads with the same name at once.
    async fn race_in_parts(&self, name: &ObjectName) -> Result<ConditionalMultipartSupport> {
        let send = |body: u8| async move {
            let mut parts = self.start_parts(name, true).await?;
            parts.send_all(vec![body].into()).await.map(|()| parts)
        };
        let mut racers = Vec::new();
        let mut failed = None;
        for sent in join_all((0..RACERS).map(send)).await {
            match sent {
                Ok(parts) => racers.push(parts),
                Err(e) => failed = Some(e),
            }
        }
        if let Some(e) = failed {
            join_all(racers.iter_mut().map(MultipartWriter::abort)).await;
            return Err(e);
        }
        let results = join_all(racers.iter_mut().map(MultipartWriter::finish)).await;
        let winners: Vec<u8> =
            (0..RACERS).zip(&results).filter_map(|(n, result)| result.is_ok().then_some(n)).collect();
        if winners.len() > 1 {
            return Ok(ConditionalMultipartSupport::Ignored);
        }
        for refusal in results.into_iter().filter_map(Result::err) {
            match refusal {
                Error::Store { kind: StoreKind::AlreadyExists, .. } if !winners.is_empty() => {}
                e if e.is_unsupported() && winners.is_empty() => return Ok(ConditionalMultipartSupport::Rejected),
                e => return Err(e),
            }
        }
        let is_kept = self.get(name, 1).await? == winners;
        Ok(if is_kept { ConditionalMultipartSupport::Enforced } else { ConditionalMultipartSupport::Ignored })
    }
}
