//! Builds the client of an object store from the URL of a repository and the environment, without sending a request.
//!
//! The clients panic at some values that they have accepted, such as an endpoint without a scheme. So those are checked here.

use std::io::{BufReader, Read};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::client::{HttpConnector, ReqwestConnector};
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey};
use object_store::prefix::PrefixStore;
use object_store::{BackoffConfig, Certificate, ClientConfigKey, ClientOptions, ObjectStore, RetryConfig};

use super::credentials::{self, check_header};
use super::parts::MultipartConnector;
use super::redact::redact;
use super::upload_checksum::ChecksummingStore;
use super::url::{BucketUrl, check_endpoint, without_user};
use super::versions::{S3Versions, VersionApi};
use crate::error::Result;

/// Names a file with certificates that are trusted in addition to those of the system.
const CA_BUNDLE: &str = "AWS_CA_BUNDLE";

/// Names and values of environment variables.
pub(crate) type EnvVariables = [(String, String)];

pub(super) struct BucketClient {
    pub(super) store: Arc<dyn ObjectStore>,
    /// Access to old versions of objects. Only S3 has it.
    pub(super) versions: Option<Arc<dyn VersionApi>>,
    /// A sentence for each variable that is ignored, because its value is invalid.
    pub(super) warnings: Vec<String>,
}

/// Returns the environment of this process, without variables that are not UTF-8.
pub(crate) fn environment() -> Vec<(String, String)> {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect()
}

/// The HTTP clients panic without a provider. One that the program has installed stays.
#[allow(deprecated, reason = "rustls prefers aws-lc, a large C library; a program can install that as its default")]
pub(crate) fn install_crypto_provider() {
    let _ = rustls::crypto::ring::default_provider().install_default();
}

/// Returns the client for a URL. If `own` has variables for its store, they replace all of the environment.
pub(super) fn open(url: &BucketUrl, own: &EnvVariables) -> Result<BucketClient> {
    install_crypto_provider();
    let environment = environment();
    let mut versions = None;
    let (store, warnings) = match url.scheme() {
        "s3" => {
            let Configured { builder, variables } =
                configured(own, &environment, "AWS_", AmazonS3Builder::from_env, AmazonS3Builder::with_config);
            let HttpSettings { options, mut warnings } = client_options(variables, "AWS_");
            let bundle = own.iter().chain(&environment).find(|(name, path)| name == CA_BUNDLE && !path.is_empty());
            let roots = bundle.map(|(_, path)| read_roots(path.trim_end())).transpose();
            let roots = roots.map_err(|why| warnings.push(format!("{CA_BUNDLE} is ignored: {why}")));
            let options = roots.into_iter().flatten().flatten().fold(options, ClientOptions::with_root_certificate);
            let has_profile = variables.iter().any(|(name, _)| name == "AWS_PROFILE");
            let S3Bucket { store, versions: own } = s3(builder, options, url, has_profile)?;
            versions = Some(own);
            (store, warnings)
        }
        "gs" => {
            let from_env = GoogleCloudStorageBuilder::from_env;
            let set = GoogleCloudStorageBuilder::with_config;
            let Configured { builder, variables } = configured(own, &environment, "GOOGLE_", from_env, set);
            if let Some(EndpointSetting { name, endpoint }) = google_endpoint(&builder) {
                check_endpoint(&endpoint).map_err(|what| url.invalid(format!("{name} {what}")))?;
            }
            let HttpSettings { options, warnings } = client_options(variables, "GOOGLE_");
            let builder = builder.with_url(url.bucket()).with_client_options(options).with_retry(retry());
            // Deletes in batches use Google's JSON API, which no test of ours covers.
            let builder = builder.with_disable_bulk_delete(true);
            let store = credentials::gs(builder).and_then(GoogleCloudStorageBuilder::build);
            (prefixed(store.map_err(|e| url.invalid(credentials::explain_gs(&e)))?, url), warnings)
        }
        _ => {
            let from_env = MicrosoftAzureBuilder::from_env;
            let set = MicrosoftAzureBuilder::with_config;
            let Configured { builder, variables } = configured(own, &environment, "AZURE_", from_env, set);
            check_azure(&builder).map_err(|what| url.invalid(what))?;
            let HttpSettings { options, warnings } = client_options(variables, "AZURE_");
            let builder = builder.with_url(url.bucket()).with_client_options(options).with_retry(retry());
            let store = credentials::az(builder).and_then(MicrosoftAzureBuilder::build);
            (prefixed(store.map_err(|e| url.invalid(credentials::explain_az(&e)))?, url), warnings)
        }
    };
    Ok(BucketClient { store, versions, warnings })
}

/// An endpoint that the operator has set.
struct EndpointSetting {
    /// The name of the setting, for messages.
    name: &'static str,
    endpoint: String,
}

/// Returns the setting that replaces the endpoint of Google Cloud Storage, if there is one.
#[expect(clippy::disallowed_methods, reason = "the operator's file, not one of the store")]
fn google_endpoint(builder: &GoogleCloudStorageBuilder) -> Option<EndpointSetting> {
    let value = |key| builder.get_config_value(&key);
    if let Some(endpoint) = value(GoogleConfigKey::BaseUrl) {
        return Some(EndpointSetting { name: "GOOGLE_BASE_URL", endpoint });
    }
    // The client reports a key that cannot be read.
    let key: serde_json::Value = match value(GoogleConfigKey::ServiceAccount) {
        Some(path) => serde_json::from_reader(BufReader::new(std::fs::File::open(path).ok()?)).ok()?,
        None => serde_json::from_str(&value(GoogleConfigKey::ServiceAccountKey)?).ok()?,
    };
    let endpoint = key.get("gcs_base_url")?.as_str()?.to_owned();
    Some(EndpointSetting { name: "gcs_base_url in the key of the service account", endpoint })
}

/// Checks the variables that make up the address of a container in Azure.
fn check_azure(builder: &MicrosoftAzureBuilder) -> std::result::Result<(), String> {
    let value = |key| builder.get_config_value(&key);
    // The client normalizes these URLs first, and reports those that it cannot parse.
    let check = |text: &str| url::Url::parse(text).map_or(Ok(()), |url| check_endpoint(url.as_str()).map(drop));
    let account = value(AzureConfigKey::AccountName);
    check_header("AZURE_STORAGE_ACCOUNT_NAME", account.as_ref())?;
    let is_on = |text: String| ["1", "true", "on", "yes", "y"].contains(&text.to_lowercase().as_str());
    if value(AzureConfigKey::UseEmulator).is_some_and(is_on) {
        // For the emulator, the client does not use our provider of credentials.
        check_header("AZURE_STORAGE_TOKEN", value(AzureConfigKey::Token))?;
        let name = "AZURITE_BLOB_STORAGE_URL";
        return check(&std::env::var(name).unwrap_or_default()).map_err(|what| format!("{name} {what}"));
    }
    match value(AzureConfigKey::Endpoint) {
        Some(endpoint) => check_endpoint(&endpoint).map(drop).map_err(|what| format!("AZURE_STORAGE_ENDPOINT {what}")),
        None => check(&format!("https://{}.blob.core.windows.net", account.unwrap_or_default()))
            .map_err(|_| "AZURE_STORAGE_ACCOUNT_NAME must have only letters and digits".to_owned()),
    }
}

/// Returns the builder of a store with those variables in `own` that start with `prefix`, or from the environment if there are none.
/// Also returns which of the two it has used.
///
/// Values lose the line end that a file has left in them. The store's client would panic at one in a header.
fn configured<'a, B: Default, K: FromStr>(
    own: &'a EnvVariables,
    environment: &'a EnvVariables,
    prefix: &str,
    from_env: fn() -> B,
    set: fn(B, K, String) -> B,
) -> Configured<'a, B> {
    let known = |(name, value): &(String, String)| {
        Some((name.to_lowercase().parse().ok().filter(|_| name.starts_with(prefix))?, value.trim_end().to_owned()))
    };
    let (builder, variables) =
        if own.iter().any(|one| known(one).is_some()) { (B::default(), own) } else { (from_env(), environment) };
    let builder = variables.iter().filter_map(known).fold(builder, |builder, (key, value)| set(builder, key, value));
    Configured { builder, variables }
}

/// The builder of a store's client, and the variables that it was configured from.
struct Configured<'a, B> {
    builder: B,
    variables: &'a EnvVariables,
}

struct HttpSettings {
    options: ClientOptions,
    /// A warning for each variable that is invalid.
    warnings: Vec<String>,
}

/// Returns the options of the HTTP client that the variables with this prefix set, such as a proxy.
///
/// [`super::access`] limits the time of each request by the number of bytes that it transfers. The timeouts of the client would also
/// run while a large object is uploaded, so no variable turns them on.
fn client_options(variables: &EnvVariables, prefix: &str) -> HttpSettings {
    let mut options = ClientOptions::new().with_read_timeout_disabled().with_timeout_disabled();
    let mut warnings = Vec::new();
    for (name, value) in variables.iter().filter(|(_, value)| !value.trim().is_empty()) {
        let Some(Ok(key)) = name.strip_prefix(prefix).map(|key| key.to_lowercase().parse()) else { continue };
        if matches!(key, ClientConfigKey::Timeout | ClientConfigKey::ReadTimeout) {
            continue;
        }
        // The variable may be meant for another program, so it must not keep a node from starting. It can contain a password.
        let changed = options.clone().with_config(key, value.trim());
        let is_header = || value.is_ascii() && check_header(name, Some(value.trim())).is_ok();
        match ReqwestConnector::default().connect(&changed) {
            Ok(_) if key != ClientConfigKey::DefaultContentType || is_header() => options = changed,
            _ => warnings.push(format!("{name} is ignored, because its value is invalid")),
        }
    }
    HttpSettings { options, warnings }
}

#[expect(clippy::disallowed_methods, reason = "the operator's file, not one of the store")]
fn read_roots(path: &str) -> std::result::Result<Vec<Certificate>, String> {
    const BYTES_MAX: u64 = 16 << 20;
    let mut pem = Vec::new();
    let read = std::fs::File::open(path).and_then(|file| file.take(BYTES_MAX).read_to_end(&mut pem));
    read.map_err(|e| format!("cannot read {path}: {e}"))?;
    let is_usable = |roots: &Vec<Certificate>| {
        let options = roots.iter().cloned().fold(ClientOptions::new(), ClientOptions::with_root_certificate);
        !roots.is_empty() && ReqwestConnector::default().connect(&options).is_ok()
    };
    let roots = Certificate::from_pem_bundle(&pem).ok().filter(is_usable);
    roots.ok_or_else(|| format!("{path} must contain certificates in PEM format"))
}

struct S3Bucket {
    store: Arc<dyn ObjectStore>,
    versions: Arc<dyn VersionApi>,
}

fn s3(builder: AmazonS3Builder, mut options: ClientOptions, url: &BucketUrl, has_profile: bool) -> Result<S3Bucket> {
    let mut builder = builder.with_url(url.bucket());
    // The builder keeps the first value of AWS_DEFAULT_REGION, which may have a line end.
    if let Some(region) = url.region.clone().or_else(|| builder.get_config_value(&AmazonS3ConfigKey::Region)) {
        check_header("AWS_REGION", Some(region.trim_end())).map_err(|what| url.invalid(what))?;
        builder = builder.with_region(region.trim_end());
    }
    let configured = [AmazonS3ConfigKey::S3Endpoint, AmazonS3ConfigKey::Endpoint];
    let endpoint = url.endpoint.clone().or_else(|| configured.iter().find_map(|key| builder.get_config_value(key)));
    if let Some(endpoint) = endpoint {
        let endpoint = if endpoint.contains('@') { without_user(&endpoint).unwrap_or(endpoint) } else { endpoint };
        let is_plain = check_endpoint(&endpoint).map_err(|what| url.invalid(format!("AWS_ENDPOINT_URL {what}")))?;
        options = if is_plain { options.with_allow_http(true) } else { options };
        builder = builder.with_config(AmazonS3ConfigKey::S3Endpoint, endpoint);
    } else if let Some(region) = builder.get_config_value(&AmazonS3ConfigKey::Region) {
        // It becomes a part of the host name.
        check_endpoint(&format!("https://s3.{region}.amazonaws.com"))
            .map_err(|_| url.invalid(format!("{region:?} is not the name of a region, such as eu-west-1")))?;
    }
    let invalid = |e: object_store::Error| url.invalid(redact(&e.to_string()));
    let builder =
        builder.with_client_options(options.clone()).with_retry(retry()).with_http_connector(MultipartConnector);
    let builder = credentials::s3(builder, options.clone(), has_profile).map_err(invalid)?;
    let with = builder.clone().with_checksum_algorithm(Checksum::SHA256).build().map_err(invalid)?;
    let versions = Arc::new(S3Versions::new(&builder, &with, &url.prefix, options).map_err(invalid)?);
    let without = builder.with_disable_bulk_delete(true).build().map_err(invalid)?;
    Ok(S3Bucket { store: prefixed(ChecksummingStore::new(with, without), url), versions })
}

/// Returns a bucket with the credentials of `builder`, not with those of the environment.
#[cfg(test)]
pub(crate) fn s3_with(builder: AmazonS3Builder, text: &str) -> (Arc<dyn ObjectStore>, Arc<dyn VersionApi>) {
    let super::url::StorageLocation::Bucket(url) = super::url::parse(text).unwrap().location else {
        panic!("not a bucket")
    };
    let options = client_options(&[], "AWS_").options.with_no_system_certificates(true);
    let S3Bucket { store, versions } = s3(builder, options, &url, false).unwrap();
    (store, versions)
}

fn prefixed(store: impl ObjectStore, url: &BucketUrl) -> Arc<dyn ObjectStore> {
    if url.prefix.as_ref().is_empty() { Arc::new(store) } else { Arc::new(PrefixStore::new(store, url.prefix.clone())) }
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
    use super::*;

    #[test]
    fn variables_set_options_but_no_timeouts_for_transfers() {
        install_crypto_provider();
        let variables = [
            ("AWS_PROXY_URL", "http://127.0.0.1:1\n"),
            ("AWS_TIMEOUT", "1s"),
            ("AWS_READ_TIMEOUT", "1s"),
            ("AWS_CONNECT_TIMEOUT", "5"),
            ("AWS_DEFAULT_CONTENT_TYPE", "two\nlines"),
            ("AZURE_ALLOW_HTTP", "true"),
        ];
        let HttpSettings { options, warnings } =
            client_options(&variables.map(|(name, value)| (name.into(), value.into())), "AWS_");
        let value = |key| options.get_config_value(&key);
        assert_eq!(value(ClientConfigKey::ProxyUrl).unwrap(), "http://127.0.0.1:1");
        assert_eq!((value(ClientConfigKey::Timeout), value(ClientConfigKey::ReadTimeout)), (None, None));
        assert_eq!(value(ClientConfigKey::ConnectTimeout).unwrap(), "5s");
        assert_eq!(value(ClientConfigKey::AllowHttp).unwrap(), "false");
        let invalid = ["AWS_CONNECT_TIMEOUT", "AWS_DEFAULT_CONTENT_TYPE"];
        assert_eq!(warnings, invalid.map(|name| format!("{name} is ignored, because its value is invalid")));
    }
}
