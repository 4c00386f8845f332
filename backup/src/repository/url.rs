//! Parses and checks the URL of a repository. The result depends on nothing but the text.
//!
//! Credentials come from the environment. A URL that contains any is rejected, and no message repeats them.

use std::path::PathBuf;

use object_store::path::Path as ObjectPath;
use url::Url;

use crate::error::{Error, Result};
use crate::repository::redact::redact;

/// How the names of S3's directory buckets and of their access points end. Amazon allows no other bucket to end that way.
const DIRECTORY_BUCKET_SUFFIXES: [&str; 2] = ["--x-s3", "--xa-s3"];

/// The parts of a repository's URL. None of them contains credentials.
#[derive(Debug)]
pub(crate) struct RepositoryAddress {
    pub(super) location: StorageLocation,
    /// The URL with its options, which opens the repository again.
    pub(super) full: String,
    /// The URL without options, to print.
    pub(super) shown: String,
}

#[derive(Debug)]
pub(super) enum StorageLocation {
    Directory(PathBuf),
    Bucket(Box<BucketUrl>),
}

/// A URL with the scheme `s3`, `gs` or `az`.
#[derive(Debug)]
pub(super) struct BucketUrl {
    url: Url,
    pub(super) prefix: ObjectPath,
    pub(super) endpoint: Option<String>,
    pub(super) region: Option<String>,
}

impl BucketUrl {
    pub(super) fn scheme(&self) -> &str {
        self.url.scheme()
    }

    /// Returns the URL without options, for the client of a store.
    pub(super) fn bucket(&self) -> String {
        let mut url = self.url.clone();
        url.set_query(None);
        url.into()
    }

    pub(super) fn invalid(&self, what: impl Into<String>) -> Error {
        invalid(&self.url, what)
    }
}

fn invalid(url: &Url, what: impl Into<String>) -> Error {
    let mut shown = url.clone();
    let _ = shown.set_password(None);
    let _ = shown.set_username("");
    Error::Url { url: to_print(&shown), what: what.into() }
}

/// Returns a URL without its options.
fn to_print(url: &Url) -> String {
    let mut url = url.clone();
    url.set_query(None);
    url.as_str().replace("%23", "#")
}

/// Hides everything in a text that may be a secret. It cannot be parsed, so a secret may be anywhere before an `@`.
fn hide_credentials(text: &str) -> String {
    let scheme = text.split_once("://").map_or(String::new(), |(scheme, _)| format!("{scheme}://"));
    match text.rsplit_once('@') {
        Some((_, rest)) => redact(&format!("{scheme}***@{rest}")),
        None => redact(text.split_once('?').map_or(text, |(path, _)| path)),
    }
}

/// Whether a URL contains a user and a password. A secret key can contain slashes, so that a parser takes the rest of it for
/// a path.
fn has_password(text: &str) -> bool {
    let Some((scheme, rest)) = text.split_once("://") else { return false };
    let authority = rest.split(['/', '?']).next().unwrap_or_default();
    scheme != "file" && authority.contains(':') && rest.contains('@')
}

/// Checks the URL of a repository, as [`Repository::open`](super::Repository::open) does before it looks at the environment.
///
/// # Errors
/// `Url` with what to write instead.
pub fn check_url(text: &str) -> Result<()> {
    parse(text).map(drop)
}

pub(super) fn parse(text: &str) -> Result<RepositoryAddress> {
    const NO_CREDENTIALS: &str = "it must not contain credentials; set them in the environment";
    if has_password(text) {
        return Err(Error::Url { url: hide_credentials(text), what: NO_CREDENTIALS.to_owned() });
    }
    // A `#` is a part of the path, although it has another meaning in web pages.
    let mut url = Url::parse(&text.replace('#', "%23")).map_err(|e| Error::Url {
        url: hide_credentials(text),
        what: format!("{e}; write file:///dir, s3://bucket/prefix, gs:// or az://"),
    })?;
    if url.password().is_some() || (url.scheme() != "az" && !url.username().is_empty()) {
        return Err(invalid(&url, NO_CREDENTIALS));
    }
    let mut options: Vec<(String, String)> = url.query_pairs().into_owned().collect();
    let allowed: &[&str] = if url.scheme() == "s3" { &["endpoint", "region"] } else { &[] };
    if let Some((name, _)) = options.iter().find(|(name, _)| !allowed.contains(&name.as_str())) {
        return Err(invalid(&url, format!("unknown option {name:?}; known options: {allowed:?}")));
    }
    let mut full = text.to_owned();
    if let Some((_, endpoint)) = options.iter_mut().find(|(name, value)| name == "endpoint" && value.contains('@')) {
        *endpoint = without_user(endpoint).ok_or_else(|| {
            invalid(&url, "the endpoint must be a URL such as https://host:9000, without credentials")
        })?;
        url.query_pairs_mut().clear().extend_pairs(&options);
        full = url.to_string();
    }
    let location = match url.scheme() {
        "file" => StorageLocation::Directory(
            url.to_file_path().map_err(|()| invalid(&url, "the path must be absolute, as in file:///dir"))?,
        ),
        "s3" | "gs" | "az" => StorageLocation::Bucket(Box::new(bucket(&url, &options)?)),
        other => return Err(invalid(&url, format!("unknown scheme {other:?}; use file, s3, gs or az"))),
    };
    Ok(RepositoryAddress { location, full, shown: to_print(&url) })
}

fn bucket(url: &Url, options: &[(String, String)]) -> Result<BucketUrl> {
    let option = |name: &str| options.iter().find(|(n, _)| n == name).map(|(_, v)| v.clone());
    let endpoint = option("endpoint");
    let region = option("region");
    if url.host_str().is_none_or(|bucket| check_endpoint(&format!("https://host/{bucket}")).is_err()) {
        return Err(invalid(url, format!("it must name a bucket, as in {}://bucket/prefix", url.scheme())));
    }
    if is_directory_bucket(url) {
        let what = "it names a directory bucket, whose listings are not in the order of the names, so restores could miss \
                    writes; use a general purpose bucket";
        return Err(invalid(url, what));
    }
    if let Some(endpoint) = &endpoint {
        check_endpoint(endpoint).map_err(|what| invalid(url, format!("the endpoint {what}")))?;
    }
    // Amazon's region is a part of a host name, and that of any store is a part of a header.
    let is_wrong = |c: char| if endpoint.is_some() { c.is_control() } else { !c.is_ascii_alphanumeric() && c != '-' };
    if let Some(region) = region.as_ref().filter(|region| region.contains(is_wrong)) {
        return Err(invalid(url, format!("{region:?} is not the name of a region, such as eu-west-1")));
    }
    let prefix = ObjectPath::from_url_path(url.path()).map_err(|e| invalid(url, e.to_string()))?;
    Ok(BucketUrl { url: url.clone(), prefix, endpoint, region })
}

fn is_directory_bucket(url: &Url) -> bool {
    let name = url.host_str().unwrap_or_default();
    url.scheme() == "s3" && DIRECTORY_BUCKET_SUFFIXES.iter().any(|suffix| name.ends_with(suffix))
}

const NOT_A_URL: &str = "must be a URL with https:// or http://, such as https://host:9000";

/// Returns whether a request is unencrypted, or what is wrong with its URL, as the rest of a sentence. The client of a store parses
/// each one with both of these libraries, and panics if one fails.
pub(super) fn check_request_url(text: &str) -> std::result::Result<bool, &'static str> {
    let is_uri = text.parse::<http::Uri>().is_ok_and(|uri| uri.scheme().is_some());
    match Url::parse(text).ok().filter(|_| is_uri).as_ref().map(Url::scheme) {
        Some(scheme @ ("http" | "https")) => Ok(scheme == "http"),
        _ => Err(NOT_A_URL),
    }
}

/// Returns whether an endpoint is unencrypted, or what is wrong with it. The client appends a path to it.
pub(super) fn check_endpoint(endpoint: &str) -> std::result::Result<bool, &'static str> {
    if endpoint.contains(['?', '#']) { Err(NOT_A_URL) } else { check_request_url(endpoint) }
}

/// Removes the user and the password from the URL of an endpoint. The client of the store does not use them, but would
/// print them. Returns `None` if the URL is not valid.
pub(super) fn without_user(endpoint: &str) -> Option<String> {
    let mut url = Url::parse(endpoint).ok().filter(Url::has_host)?;
    url.set_password(None).ok()?;
    url.set_username("").ok()?;
    // A parser takes a password such as `12/ab` for a port and a path.
    (!url.as_str().contains('@')).then(|| url.as_str().trim_end_matches('/').to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(text: &str) -> String {
        parse(text).err().map(|e| e.to_string()).unwrap_or_default()
    }

    #[test]
    fn a_url_is_accepted_or_rejected_with_a_hint() {
        let directory = parse("file:///var/backup").unwrap();
        assert!(matches!(directory.location, StorageLocation::Directory(_)) && directory.shown == "file:///var/backup");
        let bucket = parse("s3://bucket/pre/fix?endpoint=http://127.0.0.1:9000&region=eu").unwrap();
        assert_eq!(bucket.shown, "s3://bucket/pre/fix");
        assert_eq!(bucket.full, "s3://bucket/pre/fix?endpoint=http://127.0.0.1:9000&region=eu");
        for (text, part) in [
            ("nonsense", "write file:///dir"),
            ("memory:///x", "scheme \"memory\""),
            ("s3://bucket/x?endpont=http://h", "\"endpont\""),
            ("file:///x?region=eu", "\"region\""),
            ("s3://bucket/x?endpoint=127.0.0.1:9000", "https://host:9000"),
            ("s3://bucket/x?endpoint=localhost:9000", "https://host:9000"),
            ("s3://bucket/x?endpoint=", "https://host:9000"),
            ("s3://bucket/x?endpoint=http://host:90000", "https://host:9000"),
            ("s3://bucket/x?endpoint=http://host:9000%20", "https://host:9000"),
            ("s3://bucket/x?endpoint=http://host:9000?region=eu", "https://host:9000"),
            ("s3://bucket/x?region=eu%20west", "name of a region"),
            ("s3:///x", "must name a bucket"),
            ("gs://`bucket`/x", "must name a bucket"),
            ("s3://fast--usw2-az1--x-s3/x", "directory bucket"),
            ("s3://fast--usw2-az1--x-s3?endpoint=https://host", "directory bucket"),
            ("s3://point--usw2-az1--xa-s3/x", "directory bucket"),
        ] {
            assert!(refusal(text).contains(part), "{text}: {}", refusal(text));
        }
        for text in ["s3://bucket/a--x-s3", "s3://a--x-s3-copy/x", "gs://a--x-s3/x"] {
            assert_eq!(refusal(text), "");
        }
    }

    #[test]
    fn no_message_and_no_address_contains_a_secret() {
        for text in [
            "s3://AKIA:secret@bucket/x",
            "s3://AKIA:SECRET/secret+/secret@bucket/x",
            // A parser takes the digits for a port.
            "s3://AKIA:12/secret@bucket/x",
            "gs://user:SECRET/secret@bucket/x",
            "s3://secret@bucket/x",
            "s3://bucket/x?endpoint=http://user:/secret@host:9000",
            "s3://AKIA:sec/ret?secret@bucket/x",
            "s3://bucket/x?endpoint=http://user:SECRET/secret@host:9000",
        ] {
            let error = refusal(text);
            assert!(error.contains("credentials") && !error.to_lowercase().contains("secret"), "{text}: {error}");
        }
        let open = parse("s3://bucket/x?endpoint=http://user:secret@127.0.0.1:9000&region=eu").unwrap();
        assert!(![&open.full, &open.shown].iter().any(|url| url.contains("secret")), "{open:?}");
        assert_eq!(parse(&open.full).unwrap().full, open.full);
    }

    #[test]
    fn a_number_sign_belongs_to_the_path() {
        let address = parse("file:///var/a#b/c").unwrap();
        assert!(
            matches!(&address.location, StorageLocation::Directory(path) if path.ends_with("a#b/c")),
            "{address:?}"
        );
        assert_eq!(address.shown, "file:///var/a#b/c");
        let StorageLocation::Bucket(url) = parse("s3://bucket/a#b").unwrap().location else { panic!("not a bucket") };
        assert_eq!(url.prefix.as_ref(), "a#b");
    }
}
