//! Sends the requests about versions and locks to S3. The client of the store only signs them.
//!
//! A signed URL is a secret, so no error may contain one.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use http::{HeaderMap, Method, StatusCode};
use mainstay_engine::CommitTs;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, AwsCredential};
use object_store::client::{HttpClient, HttpConnector, HttpRequest, HttpRequestBody, ReqwestConnector};
use object_store::path::Path;
use object_store::signer::{SignedUrlOptions, Signer};
use object_store::{ClientOptions, Error, Result, StaticCredentialProvider};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::sync::OnceCell;

use super::{ObjectVersion, PageMarker, VersionApi, VersionPage, VersionQuery, Versioning};
use crate::names::ObjectName;
use crate::repository::credentials::read_body;

/// Time for which a signature is valid. S3 allows the clocks of other requests to differ by as much.
const SIGNED_FOR: Duration = Duration::from_mins(15);
/// Maximum size of a response. A page has 1,000 names of up to 1 KiB.
const BODY_BYTES_MAX: usize = 16 << 20;
/// Codes with which stores say that an object has no lock, or that its bucket supports none.
const NO_LOCK: [&str; 3] = ["NoSuchObjectLockConfiguration", "ObjectLockConfigurationNotFoundError", "InvalidRequest"];

#[derive(Debug)]
pub(crate) struct S3Versions {
    bucket: AmazonS3,
    /// Whether `AWS_SKIP_SIGNATURE` is set.
    is_public: bool,
    /// What the names of the repository start with: nothing, or a directory with its slash.
    root: String,
    options: ClientOptions,
    /// Created on first use: loading the certificates takes time, and most processes never send such a request.
    client: OnceCell<HttpClient>,
}

struct Response {
    status: StatusCode,
    headers: HeaderMap,
    body: String,
}

fn failed(cause: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Error {
    Error::Generic { store: "S3", source: cause.into() }
}

impl Response {
    fn parse<T: DeserializeOwned>(&self) -> Result<T> {
        if !self.status.is_success() {
            // `failure::kind_of` reads the status from this text, as from that of the client.
            return Err(failed(format!("the server returned status code: {}: {}", self.status, self.body)));
        }
        parse(&self.body)
    }

    fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }
}

fn parse<T: DeserializeOwned>(xml: &str) -> Result<T> {
    quick_xml::de::from_str(xml).map_err(|e| failed(format!("invalid response: {e}")))
}

fn parse_time(text: &str) -> Result<CommitTs> {
    let time: jiff::Timestamp = text.parse().map_err(|e| failed(format!("invalid time in a response: {e}")))?;
    Ok(CommitTs(time.as_microsecond().try_into().unwrap_or(0)))
}

/// A page of versions. Versions and delete markers share one list, because only their order tells those of the same
/// second apart.
#[derive(Deserialize)]
struct Listing {
    #[serde(rename = "$value")]
    items: Vec<Item>,
}

#[derive(Deserialize)]
enum Item {
    Version(Entry),
    DeleteMarker(Entry),
    CommonPrefixes {
        #[serde(rename = "Prefix")]
        prefix: String,
    },
    IsTruncated(bool),
    NextKeyMarker(String),
    NextVersionIdMarker(String),
    #[serde(other)]
    Other,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Entry {
    key: String,
    version_id: String,
    last_modified: String,
    #[serde(default)]
    size: u64,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct VersioningConfiguration {
    status: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Retention {
    retain_until_date: Option<String>,
}

impl Listing {
    fn into_page(self, root: &str) -> Result<VersionPage> {
        let relative = |key: &str| {
            let name = key.strip_prefix(root).map(str::to_owned);
            name.ok_or_else(|| failed(format!("a listing of versions has {key:?}, which is not in the repository")))
        };
        let version = |entry: Entry, bytes| {
            let name = relative(&entry.key)?;
            let written = parse_time(&entry.last_modified)?;
            Ok::<_, Error>(ObjectVersion { name, id: entry.version_id, written, bytes })
        };
        let mut page = VersionPage::default();
        let mut is_truncated = None;
        let mut next_key = String::new();
        let mut next_id = None;
        for item in self.items {
            match item {
                Item::Version(entry @ Entry { size, .. }) => page.versions.push(version(entry, Some(size))?),
                Item::DeleteMarker(entry) => page.versions.push(version(entry, None)?),
                Item::CommonPrefixes { prefix } => page.directories.push(relative(&prefix)?),
                Item::IsTruncated(is) => is_truncated = Some(is),
                Item::NextKeyMarker(key) => next_key = key,
                Item::NextVersionIdMarker(id) => next_id = Some(id).filter(|id| !id.is_empty()),
                Item::Other => {}
            }
        }
        // Some stores put the markers of a page after its versions.
        page.versions.sort_by(|a, b| a.name.cmp(&b.name));
        match is_truncated {
            Some(false) => Ok(page),
            Some(true) if !next_key.is_empty() => {
                Ok(VersionPage { next: Some(PageMarker { name: relative(&next_key)?, version: next_id }), ..page })
            }
            _ => Err(failed("a listing of versions does not say whether or where it continues")),
        }
    }
}

impl S3Versions {
    pub(in crate::repository) fn new(
        builder: &AmazonS3Builder,
        built: &AmazonS3,
        prefix: &Path,
        options: ClientOptions,
    ) -> Result<Self> {
        let skip = builder.get_config_value(&AmazonS3ConfigKey::SkipSignature).unwrap_or_default();
        let is_public = ["1", "true", "on", "yes", "y"].contains(&skip.to_ascii_lowercase().as_str());
        let bucket = if is_public {
            // The client only gives signed URLs. So it signs with an empty key, and `send` removes the signature.
            let empty = AwsCredential { key_id: String::new(), secret_key: String::new(), token: None };
            builder.clone().with_credentials(Arc::new(StaticCredentialProvider::new(empty))).build()?
        } else {
            built.clone()
        };
        let root = if prefix.as_ref().is_empty() { String::new() } else { format!("{prefix}/") };
        Ok(Self { bucket, is_public, root, options, client: OnceCell::new() })
    }

    /// Sends a request for an object, or else for the bucket.
    async fn send(&self, method: Method, object: Option<ObjectName>, query: &[(&str, &str)]) -> Result<Response> {
        let path = object.map_or(Ok(Path::default()), |name| Path::parse(format!("{}{name}", self.root)))?;
        let options = SignedUrlOptions::new().with_query(query.iter().copied());
        let mut url = self.bucket.signed_url_opts(method.clone(), &path, SIGNED_FOR, &options).await?;
        if self.is_public {
            let own: Vec<_> =
                url.query().unwrap_or_default().split('&').filter(|pair| !pair.starts_with("X-Amz-")).collect();
            url.set_query(Some(own.join("&")).filter(|own| !own.is_empty()).as_deref());
        }
        let mut request = HttpRequest::new(HttpRequestBody::empty());
        *request.method_mut() = method;
        *request.uri_mut() = url.as_str().parse().map_err(failed)?;
        let client =
            self.client.get_or_try_init(|| async { ReqwestConnector::default().connect(&self.options) }).await?;
        let (head, body) = client.execute(request).await.map_err(failed)?.into_parts();
        let body = read_body(body, BODY_BYTES_MAX).await.map_err(failed)?;
        Ok(Response { status: head.status, headers: head.headers, body })
    }
}

#[async_trait]
impl VersionApi for S3Versions {
    async fn page(&self, VersionQuery { prefix, by_directory, after }: &VersionQuery) -> Result<VersionPage> {
        let prefix = format!("{}{prefix}", self.root);
        let key = after.as_ref().map(|after| format!("{}{}", self.root, after.name));
        let mut query = vec![("versions", ""), ("prefix", prefix.as_str())];
        query.extend(by_directory.then_some(("delimiter", "/")));
        query.extend(key.as_deref().map(|key| ("key-marker", key)));
        let version = after.as_ref().and_then(|after| after.version.as_deref());
        query.extend(version.map(|id| ("version-id-marker", id)));
        self.send(Method::GET, None, &query).await?.parse::<Listing>()?.into_page(&self.root)
    }

    async fn versioning(&self) -> Result<Versioning> {
        let configuration: VersioningConfiguration =
            self.send(Method::GET, None, &[("versioning", "")]).await?.parse()?;
        Ok(match configuration.status.as_deref() {
            Some("Enabled") => Versioning::Enabled,
            Some("Suspended") => Versioning::Suspended,
            _ => Versioning::Off,
        })
    }

    async fn is_marked(&self, name: ObjectName) -> Result<bool> {
        Ok(self.send(Method::HEAD, Some(name), &[]).await?.header("x-amz-delete-marker") == Some("true"))
    }

    async fn lock_end(&self, name: ObjectName) -> Result<Option<CommitTs>> {
        // Stores differ in what they answer about the lock of an object that does not exist.
        if self.send(Method::HEAD, Some(name), &[]).await?.status == StatusCode::NOT_FOUND {
            return Ok(None);
        }
        let response = self.send(Method::GET, Some(name), &[("retention", "")]).await?;
        if NO_LOCK.iter().any(|code| response.body.contains(&format!("<Code>{code}</Code>"))) {
            return Ok(None);
        }
        response.parse::<Retention>()?.retain_until_date.as_deref().map(parse_time).transpose()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(items: &str) -> Result<VersionPage> {
        let xml = format!("<?xml version=\"1.0\"?>\n<ListVersionsResult xmlns=\"x\">{items}</ListVersionsResult>");
        parse::<Listing>(&xml)?.into_page("prod/")
    }

    fn entry(kind: &str, key: &str, id: &str) -> String {
        let size = if kind == "Version" { "<Size>7</Size>" } else { "" };
        format!(
            "<{kind}><Key>prod/{key}</Key><VersionId>{id}</VersionId><LastModified>1970-01-01T00:00:02.000Z</LastModified>{size}\
             <Owner><ID>me</ID></Owner></{kind}>\n"
        )
    }

    #[test]
    fn versions_and_markers_of_a_name_keep_their_order() {
        let entries =
            [("Version", "a", "3"), ("DeleteMarker", "a", "2"), ("Version", "a", "1"), ("Version", "b&amp;", "null")];
        let entries = entries.into_iter().chain([("DeleteMarker", "a", "0")]);
        let entries: String = entries.map(|(kind, key, id)| entry(kind, key, id)).collect();
        let page = page(&format!(
            "<Name>bucket</Name><KeyMarker/><IsTruncated>true</IsTruncated><NextKeyMarker>prod/d/</NextKeyMarker>\
             <NextVersionIdMarker/>{entries}<CommonPrefixes><Prefix>prod/d/</Prefix></CommonPrefixes>"
        ))
        .unwrap();
        let found: Vec<_> = page.versions.iter().map(|v| (v.name.as_str(), v.id.as_str(), v.bytes)).collect();
        let expected =
            [("a", "3", Some(7)), ("a", "2", None), ("a", "1", Some(7)), ("a", "0", None), ("b&", "null", Some(7))];
        assert_eq!(found, expected);
        assert_eq!(page.versions[0].written, CommitTs(2_000_000));
        assert_eq!(
            (page.directories, page.next),
            (vec!["d/".to_owned()], Some(PageMarker { name: "d/".to_owned(), version: None }))
        );
    }

    #[test]
    fn a_page_that_may_be_incomplete_is_an_error() {
        assert_eq!(page("<IsTruncated>false</IsTruncated>").unwrap(), VersionPage::default());
        for items in
            ["", "<h1>Welcome</h1>", "<IsTruncated>true</IsTruncated>", "<IsTruncated>false</IsTruncated><Version>"]
        {
            assert!(page(items).is_err(), "{items}");
        }
    }
}
