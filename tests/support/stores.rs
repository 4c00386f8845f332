//! Object stores for tests: a real S3 server, and a server that denies every request.

use std::sync::LazyLock;

use mainstay_bucket::{Answer, Bucket};

use super::Scratch;
use super::web::request;

/// The body with which S3 denies a request.
pub const ACCESS_DENIED: &str = "<Error><Code>AccessDenied</Code><Message>Access Denied</Message></Error>";

/// Returns the variables that replace the metadata addresses of all clouds with a server of this test. On a machine in a cloud,
/// a process without credentials would otherwise get those of the machine.
pub fn no_cloud() -> [(&'static str, String); 6] {
    static SERVER: LazyLock<Bucket> = LazyLock::new(|| forbidding(ACCESS_DENIED));
    let url = SERVER.endpoint();
    let address = url.replace("http://", "");
    let inherited = |name: &'static str| (name, std::env::var(name).unwrap_or_else(|_| "not-a-key".to_owned()));
    [
        // Only a key takes precedence over the role of a container, which has another address.
        inherited("AWS_ACCESS_KEY_ID"),
        inherited("AWS_SECRET_ACCESS_KEY"),
        ("AWS_METADATA_ENDPOINT", url.clone()),
        ("IDENTITY_ENDPOINT", url),
        ("GCE_METADATA_HOST", address.clone()),
        ("GCE_METADATA_IP", address),
    ]
}

/// A bucket on the S3 server that `MAINSTAY_TEST_S3_URL` names.
pub struct S3 {
    pub bucket: String,
    /// `HOST:PORT` of the server.
    pub endpoint: String,
    prefix: String,
    region: String,
}

impl S3 {
    pub fn of(scratch: &Scratch) -> Self {
        let url = std::env::var("MAINSTAY_TEST_S3_URL").expect("set MAINSTAY_TEST_S3_URL; see tests/README.md");
        // Without credentials, a machine in a cloud would use those of its role.
        assert!(std::env::var_os("AWS_ACCESS_KEY_ID").is_some(), "MAINSTAY_TEST_S3_URL needs AWS_ACCESS_KEY_ID");
        let url = url::Url::parse(&url).unwrap();
        let option = |name: &str| url.query_pairs().find(|(n, _)| n == name).map(|(_, v)| v.into_owned());
        let endpoint = option("endpoint").unwrap();
        Self {
            bucket: url.host_str().unwrap().to_owned(),
            endpoint: endpoint.strip_prefix("http://").unwrap().trim_end_matches('/').to_owned(),
            // The name of the scratch directory is unique to this test.
            prefix: format!("{}/{}", url.path().trim_matches('/'), unique(scratch)),
            region: option("region").unwrap_or_else(|| "us-east-1".to_owned()),
        }
    }

    /// Returns the URL of a repository that no other test uses.
    pub fn url(&self) -> String {
        self.url_in(&self.bucket)
    }

    /// Returns the URL of this test's repository path in another bucket.
    pub fn url_in(&self, bucket: &str) -> String {
        format!("s3://{bucket}/{}?endpoint=http://{}&region={}", self.prefix, self.endpoint, self.region)
    }

    /// Returns the URL of this test's repository with `address` as its endpoint.
    pub fn through(&self, address: &str) -> String {
        format!("s3://{}/{}?endpoint=http://{address}&region={}", self.bucket, self.prefix, self.region)
    }

    /// Creates a bucket with an unsigned request. Returns false if the server rejects it.
    pub fn create_bucket(&self, name: &str) -> bool {
        request(&self.endpoint, "PUT", &format!("/{name}"), &[], "").0 == 200
    }
}

/// Returns the URL of a new repository in the container that `MAINSTAY_TEST_AZURE_URL` names, or else as [`S3::of`] does.
pub fn any_store(scratch: &Scratch) -> String {
    let Ok(url) = std::env::var("MAINSTAY_TEST_AZURE_URL") else { return S3::of(scratch).url() };
    assert!(std::env::var_os("AZURE_STORAGE_ACCOUNT_KEY").is_some(), "{url} needs AZURE_STORAGE_ACCOUNT_KEY");
    format!("{url}/{}", unique(scratch))
}

/// Returns the name of the scratch directory in a form that is valid for buckets and objects.
pub fn unique(scratch: &Scratch) -> String {
    let name = scratch.path().file_name().unwrap().to_string_lossy();
    name.trim_start_matches('.').to_lowercase()
}

/// Returns the part of a repository's URL that is printed.
pub fn shown(url: &str) -> &str {
    url.split('?').next().unwrap()
}

/// Starts a bucket that denies every request with this body. It stops on drop.
pub fn forbidding(body: &'static str) -> Bucket {
    let bucket = Bucket::start();
    bucket.answer(move |_| Some(Answer::new(403, body).with("content-type", "application/xml")));
    bucket
}
