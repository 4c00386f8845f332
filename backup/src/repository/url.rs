//! Turns the URL of a repository into an object store, without I/O.
//!
//! Credentials come from the environment. A URL that contains any is rejected, and no message repeats them.

use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::path::Path as ObjectPath;
use object_store::prefix::PrefixStore;
use object_store::{BackoffConfig, ClientOptions, ObjectStore, RetryConfig};
use url::Url;

use super::credentials;
use super::parts::Connector;
use super::upload_checksum::Checksummed;
use crate::error::{Error, Result};
use crate::repository::redact::redact;

/// Where a repository is stored.
#[derive(Debug)]
pub(crate) enum Location {
    /// A directory. Only writers create it.
    Directory(PathBuf),
    /// A bucket.
    Store(Arc<dyn ObjectStore>),
}

/// The parts of a repository's URL. None of them contains credentials.
#[derive(Debug)]
pub(crate) struct Address {
    pub(crate) location: Location,
    /// The URL with its options, which opens the repository again.
    pub(crate) full: String,
    /// The URL without options, to print.
    pub(crate) shown: String,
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

/// Returns the repository that a URL names.
///
/// # Errors
/// `Url` with what to write instead.
pub(crate) fn parse(text: &str) -> Result<Address> {
    parse_with(text, &[])
}

/// Returns the builder of a store with those `variables` that start with `prefix`, or from the environment if there are none.
///
/// Values lose the line end that a file has left in them. The store's client would panic at one in a header.
fn configured<B: Default, K: FromStr>(
    variables: &[(String, String)],
    prefix: &str,
    from_env: fn() -> B,
    set: fn(B, K, String) -> B,
) -> B {
    let known = |name: &str, value: &str| {
        Some((name.to_lowercase().parse().ok().filter(|_| name.starts_with(prefix))?, value.trim_end().to_owned()))
    };
    let mut values: Vec<_> = variables.iter().filter_map(|(name, value)| known(name, value)).collect();
    let mut builder = B::default();
    if values.is_empty() {
        builder = from_env();
        let untrimmed = std::env::vars_os().filter_map(|(name, value)| {
            known(name.to_str()?, value.to_str().filter(|value| value.ends_with(char::is_whitespace))?)
        });
        values.extend(untrimmed);
    }
    values.into_iter().fold(builder, |builder, (key, value)| set(builder, key, value))
}

/// As [`parse`]. If there are `variables` for the store, they replace all of the environment.
pub(crate) fn parse_with(text: &str, variables: &[(String, String)]) -> Result<Address> {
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
        "file" => {
            let path =
                url.to_file_path().map_err(|()| invalid(&url, "the path must be absolute, as in file:///dir"))?;
            Location::Directory(path)
        }
        "s3" => {
            let store = configured(variables, "AWS_", AmazonS3Builder::from_env, AmazonS3Builder::with_config);
            Location::Store(s3(store, &url, &options)?)
        }
        "gs" => {
            let store = configured(
                variables,
                "GOOGLE_",
                GoogleCloudStorageBuilder::from_env,
                GoogleCloudStorageBuilder::with_config,
            );
            let store = store.with_url(bucket(&url));
            let store = store.with_client_options(client_options()).with_retry(retry());
            let store = credentials::gs(store).and_then(GoogleCloudStorageBuilder::build);
            Location::Store(prefixed(store.map_err(|e| invalid(&url, redact(&e.to_string())))?, &url)?)
        }
        "az" => {
            let store =
                configured(variables, "AZURE_", MicrosoftAzureBuilder::from_env, MicrosoftAzureBuilder::with_config);
            let store = store.with_url(bucket(&url));
            let store = store.with_client_options(client_options()).with_retry(retry());
            let store = credentials::az(store).and_then(MicrosoftAzureBuilder::build);
            Location::Store(prefixed(store.map_err(|e| invalid(&url, redact(&e.to_string())))?, &url)?)
        }
        other => return Err(invalid(&url, format!("unknown scheme {other:?}; use file, s3, gs or az"))),
    };
    Ok(Address { location, full, shown: to_print(&url) })
}

/// Returns a URL without options, for the client of a store.
fn bucket(url: &Url) -> String {
    let mut url = url.clone();
    url.set_query(None);
    url.into()
}

/// Removes the user and the password from the URL of an endpoint. The client of the store does not use them, but would
/// print them. Returns `None` if the URL is not valid.
fn without_user(endpoint: &str) -> Option<String> {
    let mut url = Url::parse(endpoint).ok().filter(Url::has_host)?;
    url.set_password(None).ok()?;
    url.set_username("").ok()?;
    // A parser takes a password such as `12/ab` for a port and a path.
    (!url.as_str().contains('@')).then(|| url.as_str().trim_end_matches('/').to_owned())
}

fn s3(builder: AmazonS3Builder, url: &Url, options: &[(String, String)]) -> Result<Arc<dyn ObjectStore>> {
    let option = |name: &str| options.iter().find(|(n, _)| n == name).map(|(_, v)| v.clone());
    let mut builder = builder.with_url(bucket(url));
    let configured = [AmazonS3ConfigKey::S3Endpoint, AmazonS3ConfigKey::Endpoint];
    let endpoint = option("endpoint").or_else(|| configured.iter().find_map(|key| builder.get_config_value(key)));
    // Use unencrypted HTTP only if the configured endpoint says so.
    let allow_http = endpoint.as_ref().is_some_and(|e| e.starts_with("http://"));
    if let Some(endpoint) = endpoint {
        let endpoint = if endpoint.contains('@') { without_user(&endpoint).unwrap_or(endpoint) } else { endpoint };
        builder = builder.with_config(AmazonS3ConfigKey::S3Endpoint, endpoint);
    }
    if let Some(region) = option("region") {
        builder = builder.with_region(region);
    }
    let client = client_options().with_allow_http(allow_http);
    let builder = builder.with_client_options(client).with_retry(retry()).with_http_connector(Connector);
    let builder = credentials::s3(builder).map_err(|e| invalid(url, redact(&e.to_string())))?;
    let build = |builder: AmazonS3Builder| -> Result<AmazonS3> {
        builder.build().map_err(|e| invalid(url, redact(&e.to_string())))
    };
    let store = Checksummed {
        with: build(builder.clone().with_checksum_algorithm(Checksum::SHA256))?,
        without: build(builder.with_disable_bulk_delete(true))?,
        is_rejected: AtomicBool::new(false),
    };
    prefixed(store, url)
}

/// Returns a bucket with the credentials of `builder`, not with those of the environment.
#[cfg(test)]
pub(crate) fn s3_with(builder: AmazonS3Builder, text: &str) -> Arc<dyn ObjectStore> {
    let url = Url::parse(&text.replace('#', "%23")).unwrap();
    let options: Vec<_> = url.query_pairs().into_owned().collect();
    s3(builder, &url, &options).unwrap()
}

fn prefixed(store: impl ObjectStore, url: &Url) -> Result<Arc<dyn ObjectStore>> {
    let prefix = ObjectPath::from_url_path(url.path()).map_err(|e| invalid(url, e.to_string()))?;
    if prefix.as_ref().is_empty() { Ok(Arc::new(store)) } else { Ok(Arc::new(PrefixStore::new(store, prefix))) }
}

/// [`super::access`] limits the time of each request by the number of bytes that it transfers. The timeouts of the client
/// would also run while a large object is uploaded.
fn client_options() -> ClientOptions {
    ClientOptions::new()
        .with_connect_timeout(Duration::from_secs(5))
        .with_read_timeout_disabled()
        .with_timeout_disabled()
}

/// Retries inside the store's client. There are few, because `Access` retries too, and it first checks whether a failed
/// request took effect.
fn retry() -> RetryConfig {
    RetryConfig {
        backoff: BackoffConfig {
            init_backoff: Duration::from_millis(100),
            max_backoff: Duration::from_secs(1),
            base: 2.0,
        },
        max_retries: 2,
        retry_timeout: Duration::from_secs(15),
    }
}

#[cfg(test)]
mod tests {
    use object_store::ClientConfigKey;

    use super::*;

    fn refusal(text: &str) -> String {
        parse(text).err().map(|e| e.to_string()).unwrap_or_default()
    }

    #[test]
    fn a_url_is_accepted_or_rejected_with_a_hint() {
        let _ = rustls::crypto::ring::default_provider().install_default();
        let directory = parse("file:///var/backup").unwrap();
        assert!(matches!(directory.location, Location::Directory(_)) && directory.shown == "file:///var/backup");
        let bucket = parse("s3://bucket/pre/fix?endpoint=http://127.0.0.1:9000&region=eu").unwrap();
        assert_eq!(bucket.shown, "s3://bucket/pre/fix");
        assert_eq!(bucket.full, "s3://bucket/pre/fix?endpoint=http://127.0.0.1:9000&region=eu");
        for (text, part) in [
            ("nonsense", "write file:///dir"),
            ("memory:///x", "scheme \"memory\""),
            ("s3://bucket/x?endpont=http://h", "\"endpont\""),
            ("file:///x?region=eu", "\"region\""),
        ] {
            assert!(refusal(text).contains(part), "{text}: {}", refusal(text));
        }
    }

    #[test]
    fn no_message_and_no_address_contains_a_secret() {
        let _ = rustls::crypto::ring::default_provider().install_default();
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

    /// They would end the upload of a large object over a slow connection.
    #[test]
    fn the_client_has_no_timeouts_for_transfers() {
        for key in [ClientConfigKey::Timeout, ClientConfigKey::ReadTimeout] {
            assert_eq!(client_options().get_config_value(&key), None);
        }
    }

    #[test]
    fn a_number_sign_belongs_to_the_path() {
        let _ = rustls::crypto::ring::default_provider().install_default();
        let address = parse("file:///var/a#b/c").unwrap();
        assert!(matches!(&address.location, Location::Directory(path) if path.ends_with("a#b/c")), "{address:?}");
        assert_eq!(address.shown, "file:///var/a#b/c");
        let Location::Store(store) = parse("s3://bucket/a#b").unwrap().location else { panic!("not a bucket") };
        assert!(store.to_string().contains("a#b"), "{store}");
    }
}
