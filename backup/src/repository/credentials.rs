//! Checks the credentials of an object store, and explains why there are none.
//!
//! The client of a store panics at a text that does not fit into a header or a URL, and a panic ends the process. So it gets every
//! credential from [`CheckedCredentialProvider`], and never asks a source of credentials that has a malformed variable.

mod container;
mod metadata;

use std::fmt::Debug;
use std::sync::Arc;

use async_trait::async_trait;
use futures::TryStreamExt;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, AwsCredential};
use object_store::azure::{AzureConfigKey, AzureCredential, MicrosoftAzureBuilder};
use object_store::client::HttpResponseBody;
use object_store::gcp::{GcpCredential, GoogleCloudStorageBuilder, GoogleConfigKey};
use object_store::{ClientOptions, CredentialProvider, HeaderValue, Result};

use super::redact::redact;
use super::url::check_request_url;
use container::ContainerCredentialProvider;

/// Maximum size of a token file, and of an answer with credentials.
const BYTES_MAX: usize = 64 << 10;
/// Maximum size of a shared access signature. Encoded, it must fit into a URL of 64 KiB.
const SAS_BYTES_MAX: usize = 16 << 10;
/// The start of the message about a malformed variable.
pub(super) const MALFORMED: &str = "a variable for the credentials is malformed";
/// The remedy for a malformed credential. The providers of the client cannot be told to forget one.
const KEPT: &str =
    "correct its source, and start the program again, because it keeps this credential until that expires";

type Provider<T> = Arc<dyn CredentialProvider<Credential = T>>;
type Cause = Box<dyn std::error::Error + Send + Sync>;
/// The result of a check. The error says what is wrong with a text, without repeating the text.
type CheckResult = std::result::Result<(), String>;

fn error(cause: impl Into<Cause>) -> object_store::Error {
    object_store::Error::Generic { store: "credentials", source: cause.into() }
}

/// Checks a text that becomes a header, if there is one.
pub(super) fn check_header(name: &str, text: Option<impl AsRef<str>>) -> CheckResult {
    let is_valid = text.is_none_or(|text| HeaderValue::from_str(text.as_ref()).is_ok());
    if is_valid { Ok(()) } else { Err(format!("{name} must be one line, without control characters")) }
}

fn check_url(name: &str, text: Option<String>) -> CheckResult {
    text.map_or(Ok(()), |text| check_request_url(&text).map(drop).map_err(|what| format!("{name} {what}")))
}

/// Checks a text that replaces `{}` in a URL.
fn check_part(name: &str, text: Option<String>, url: &str) -> CheckResult {
    check_url(name, text.map(|text| url.replace("{}", &text)))
        .map_err(|_| format!("{name} must fit into a URL such as {}", url.replace("{}", "…")))
}

/// Returns the text of a response that has at most `max` bytes.
pub(super) async fn read_body(body: HttpResponseBody, max: usize) -> std::result::Result<String, Cause> {
    let mut chunks = body.bytes_stream();
    let mut all = Vec::new();
    while let Some(chunk) = chunks.try_next().await? {
        all.extend(chunk);
        if all.len() > max {
            return Err("the answer is too long".into());
        }
    }
    Ok(String::from_utf8_lossy(&all).trim().to_owned())
}

trait Credential: Debug + Send + Sync + 'static {
    /// Checks that a request can carry this credential.
    fn check(&self) -> CheckResult;
}

impl Credential for AwsCredential {
    fn check(&self) -> CheckResult {
        check_header("the access key", Some(&self.key_id)).and(check_header("the session token", self.token.as_ref()))
    }
}

impl Credential for GcpCredential {
    fn check(&self) -> CheckResult {
        check_header("the token", Some(&self.bearer))
    }
}

impl Credential for AzureCredential {
    fn check(&self) -> CheckResult {
        match self {
            Self::BearerToken(token) => check_header("the token", Some(token)),
            Self::SASToken(pairs)
                if pairs.iter().map(|(name, value)| name.len() + value.len() + 2).sum::<usize>() > SAS_BYTES_MAX =>
            {
                Err("the SAS key is too long".to_owned())
            }
            Self::SASToken(_) | Self::AccessKey(_) => Ok(()),
        }
    }
}

/// The provider of credentials has failed. Its own error may name only a metadata address, which does not help a user who forgot a
/// variable.
#[derive(Debug, thiserror::Error)]
#[error("cannot get credentials (looked for {looked_for}, and the role of this machine)")]
pub(super) struct NoCredentials {
    looked_for: &'static str,
    pub(super) remedy: &'static str,
    source: object_store::Error,
}

/// The provider that the client has chosen, with checks, and with an explanation in its errors.
#[derive(Debug)]
struct CheckedCredentialProvider<T> {
    provider: Provider<T>,
    /// The check of the variables that this provider uses.
    variables: CheckResult,
    looked_for: &'static str,
    remedy: &'static str,
}

#[async_trait]
impl<T: Credential> CredentialProvider for CheckedCredentialProvider<T> {
    type Credential = T;

    async fn get_credential(&self) -> Result<Arc<T>> {
        self.variables.as_ref().map_err(|what| error(format!("{MALFORMED}: {what}")))?;
        let none = |remedy, source| error(NoCredentials { looked_for: self.looked_for, remedy, source });
        let credential = self.provider.get_credential().await.map_err(|source| none(self.remedy, source))?;
        credential.check().map_err(|what| none(KEPT, error(what)))?;
        Ok(credential)
    }
}

/// Whether the client has chosen this source. Only the names of its private types show that.
fn uses<T: 'static>(provider: &Provider<T>, source: &str) -> bool {
    format!("{provider:?}").contains(source)
}

/// Returns the first failure among the checks for the chosen source. Other variables may be meant for another program.
fn of_chosen<T: 'static>(
    provider: &Provider<T>,
    checks: impl IntoIterator<Item = (&'static str, CheckResult)>,
) -> CheckResult {
    checks.into_iter().filter(|(source, _)| uses(provider, source)).try_for_each(|(_, checked)| checked)
}

/// Wraps the credential provider of S3 in checks. The builder must have its `options` already, because the provider
/// takes its timeouts from them.
pub(super) fn s3(builder: AmazonS3Builder, options: ClientOptions, has_profile: bool) -> Result<AmazonS3Builder> {
    use AmazonS3ConfigKey as Key;
    let looked_for = "AWS_ACCESS_KEY_ID, AWS_WEB_IDENTITY_TOKEN_FILE, AWS_CONTAINER_CREDENTIALS_RELATIVE_URI, \
                      AWS_CONTAINER_CREDENTIALS_FULL_URI";
    let mut remedy = if has_profile {
        "AWS_PROFILE is not read, so put the keys of that profile into the environment: `aws configure export-credentials --format \
         env` prints them"
    } else {
        "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or give the machine a role; the files in ~/.aws are not read"
    };
    let mut provider =
        Arc::clone(builder.clone().with_http_connector(metadata::MetadataConnector).build()?.credentials());
    let value = |key| builder.get_config_value(&key);
    let path = value(Key::ContainerCredentialsRelativeUri);
    let agent = value(Key::ContainerCredentialsFullUri);
    let sts_region = value(Key::Region).filter(|_| value(Key::StsEndpoint).is_none());
    let checks = [
        ("StaticCredentialProvider", check_header("AWS_ACCESS_KEY_ID", value(Key::AccessKeyId))),
        ("StaticCredentialProvider", check_header("AWS_SESSION_TOKEN", value(Key::Token))),
        ("WebIdentityProvider", check_url("AWS_ENDPOINT_URL_STS", value(Key::StsEndpoint))),
        ("WebIdentityProvider", check_part("AWS_REGION", sts_region, "https://sts.{}.amazonaws.com")),
        (
            "TaskCredentialProvider",
            check_part("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", path, "http://169.254.170.2{}"),
        ),
        ("EKSPodCredentialProvider", check_url("AWS_CONTAINER_CREDENTIALS_FULL_URI", agent.clone())),
        ("InstanceCredentialProvider", check_url("AWS_METADATA_ENDPOINT", value(Key::MetadataEndpoint))),
    ];
    let variables = of_chosen(&provider, checks);
    if let Some((url, token_file)) = agent.zip(value(Key::ContainerAuthorizationTokenFile))
        && uses(&provider, "EKSPodCredentialProvider")
    {
        provider = Arc::new(ContainerCredentialProvider::new(url, token_file, options)?);
        remedy = "check the agent and the file in AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE; neither needs a restart";
    }
    Ok(builder.with_credentials(Arc::new(CheckedCredentialProvider { provider, variables, looked_for, remedy })))
}

/// Wraps the credential provider of Google Cloud Storage in checks.
pub(super) fn gs(builder: GoogleCloudStorageBuilder) -> Result<GoogleCloudStorageBuilder> {
    let looked_for = "GOOGLE_BEARER_TOKEN, GOOGLE_SERVICE_ACCOUNT, GOOGLE_SERVICE_ACCOUNT_KEY, \
                      GOOGLE_APPLICATION_CREDENTIALS, the default credentials of gcloud";
    let remedy =
        "name the key file of a service account in GOOGLE_SERVICE_ACCOUNT, or give the machine such an account";
    let provider = Arc::clone(builder.clone().build()?.credentials());
    let host = |name| check_part(name, std::env::var(name).ok(), "http://{}/computeMetadata");
    let first = if std::env::var("GCE_METADATA_HOST").is_ok() { "GCE_METADATA_HOST" } else { "GCE_METADATA_ROOT" };
    let token = builder.get_config_value(&GoogleConfigKey::BearerToken);
    let checks = [
        ("StaticCredentialProvider", check_header("GOOGLE_BEARER_TOKEN", token)),
        ("InstanceCredentialProvider", host(first).and(host("GCE_METADATA_IP"))),
    ];
    let variables = of_chosen(&provider, checks);
    Ok(builder.with_credentials(Arc::new(CheckedCredentialProvider { provider, variables, looked_for, remedy })))
}

pub(super) fn explain_gs(e: &object_store::Error) -> String {
    let text = redact(&e.to_string());
    if !text.contains("Unable to decode service account file") {
        return text;
    }
    format!(
        "{text}; only the files of a service account or a user can be read, not those for federation or impersonation, so name one \
         in GOOGLE_SERVICE_ACCOUNT"
    )
}

/// Wraps the credential provider of Azure in checks.
pub(super) fn az(builder: MicrosoftAzureBuilder) -> Result<MicrosoftAzureBuilder> {
    use AzureConfigKey as Key;
    let looked_for = "AZURE_STORAGE_TOKEN, AZURE_STORAGE_ACCOUNT_KEY, AZURE_FEDERATED_TOKEN_FILE, \
                      AZURE_STORAGE_CLIENT_SECRET, AZURE_STORAGE_SAS_KEY";
    let remedy = "set one of these, or give the machine an identity; after `az login`, set AZURE_USE_AZURE_CLI=true";
    let provider = Arc::clone(builder.clone().build()?.credentials());
    let value = |key| builder.get_config_value(&key);
    let login = check_url("AZURE_AUTHORITY_HOST", value(Key::AuthorityHost)).and(check_part(
        "AZURE_TENANT_ID",
        value(Key::AuthorityId),
        "https://host/{}/oauth2",
    ));
    let fabric = check_url("AZURE_FABRIC_TOKEN_SERVICE_URL", value(Key::FabricTokenServiceUrl))
        .and(check_header("AZURE_FABRIC_SESSION_TOKEN", value(Key::FabricSessionToken)))
        .and(check_header("AZURE_FABRIC_CLUSTER_IDENTIFIER", value(Key::FabricClusterIdentifier)))
        .and(check_header("AZURE_FABRIC_WORKLOAD_HOST", value(Key::FabricWorkloadHost)));
    let checks = [
        ("BearerToken(", check_header("AZURE_STORAGE_TOKEN", value(Key::Token))),
        ("ClientSecretOAuthProvider", login.clone()),
        ("WorkloadIdentityOAuthProvider", login),
        ("FabricTokenOAuthProvider", fabric),
        ("ImdsManagedIdentityProvider", check_url("IDENTITY_ENDPOINT", value(Key::MsiEndpoint))),
        ("ImdsManagedIdentityProvider", check_header("IDENTITY_HEADER", std::env::var("IDENTITY_HEADER").ok())),
    ];
    let variables = of_chosen(&provider, checks);
    Ok(builder.with_credentials(Arc::new(CheckedCredentialProvider { provider, variables, looked_for, remedy })))
}

pub(super) fn explain_az(e: &object_store::Error) -> String {
    match redact(&e.to_string()) {
        text if text.contains("Invalid Access Key") => "AZURE_STORAGE_ACCOUNT_KEY must be in base64".to_owned(),
        text if text.contains(" SAS ") => "AZURE_STORAGE_SAS_KEY must have the form sv=…&sig=…".to_owned(),
        text => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_bearer_token_counts_as_credentials() {
        crate::repository::client::install_crypto_provider();
        let builder = GoogleCloudStorageBuilder::new().with_bucket_name("bucket").with_bearer_token("token");
        let store = gs(builder).unwrap().build().unwrap();
        assert_eq!(store.credentials().get_credential().await.unwrap().bearer, "token");
    }
}
