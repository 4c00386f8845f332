//! Explains why an object store has no credentials.
//!
//! The client of the store looks for them in the environment, and then asks a metadata address for those of the machine's
//! role. Its error names only that address, which does not help a user who forgot a variable.

use std::fmt::Debug;
use std::sync::Arc;

use async_trait::async_trait;
use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::{CredentialProvider, Result};

use super::redact::redact;

type Provider<T> = Arc<dyn CredentialProvider<Credential = T>>;

/// The provider of credentials has failed.
#[derive(Debug, thiserror::Error)]
#[error("cannot get credentials (looked for {looked_for}, and the role of this machine)")]
pub(super) struct NoCredentials {
    looked_for: &'static str,
    pub(super) remedy: &'static str,
    source: object_store::Error,
}

/// The provider that the client has chosen, with an explanation in its errors.
#[derive(Debug)]
struct Explained<T> {
    provider: Provider<T>,
    looked_for: &'static str,
    remedy: &'static str,
}

#[async_trait]
impl<T: Debug + Send + Sync + 'static> CredentialProvider for Explained<T> {
    type Credential = T;

    async fn get_credential(&self) -> Result<Arc<T>> {
        self.provider.get_credential().await.map_err(|source| object_store::Error::Generic {
            store: "credentials",
            source: Box::new(NoCredentials { looked_for: self.looked_for, remedy: self.remedy, source }),
        })
    }
}

/// Adds the explanation. The builder must have its options already, because the provider takes its timeouts from them.
pub(super) fn s3(builder: AmazonS3Builder, has_profile: bool) -> Result<AmazonS3Builder> {
    let looked_for = "AWS_ACCESS_KEY_ID, AWS_WEB_IDENTITY_TOKEN_FILE, AWS_CONTAINER_CREDENTIALS_RELATIVE_URI, \
                      AWS_CONTAINER_CREDENTIALS_FULL_URI";
    let remedy = if has_profile {
        "AWS_PROFILE is not read, so put the keys of that profile into the environment: `aws configure export-credentials --format \
         env` prints them"
    } else {
        "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or give the machine a role; the files in ~/.aws are not read"
    };
    let provider = Arc::clone(builder.clone().build()?.credentials());
    Ok(builder.with_credentials(Arc::new(Explained { provider, looked_for, remedy })))
}

/// As [`s3`], for Google Cloud Storage.
pub(super) fn gs(builder: GoogleCloudStorageBuilder) -> Result<GoogleCloudStorageBuilder> {
    let looked_for = "GOOGLE_BEARER_TOKEN, GOOGLE_SERVICE_ACCOUNT, GOOGLE_SERVICE_ACCOUNT_KEY, \
                      GOOGLE_APPLICATION_CREDENTIALS, the default credentials of gcloud";
    let remedy =
        "name the key file of a service account in GOOGLE_SERVICE_ACCOUNT, or give the machine such an account";
    let provider = Arc::clone(builder.clone().build()?.credentials());
    Ok(builder.with_credentials(Arc::new(Explained { provider, looked_for, remedy })))
}

/// Says why a client of Google Cloud Storage cannot be built.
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

/// As [`s3`], for Azure.
pub(super) fn az(builder: MicrosoftAzureBuilder) -> Result<MicrosoftAzureBuilder> {
    let looked_for = "AZURE_STORAGE_TOKEN, AZURE_STORAGE_ACCOUNT_KEY, AZURE_FEDERATED_TOKEN_FILE, \
                      AZURE_STORAGE_CLIENT_SECRET, AZURE_STORAGE_SAS_KEY";
    let remedy = "set one of these, or give the machine an identity; after `az login`, set AZURE_USE_AZURE_CLI=true";
    let provider = Arc::clone(builder.clone().build()?.credentials());
    Ok(builder.with_credentials(Arc::new(Explained { provider, looked_for, remedy })))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_bearer_token_counts_as_credentials() {
        let _ = rustls::crypto::ring::default_provider().install_default();
        let builder = GoogleCloudStorageBuilder::new().with_bucket_name("bucket").with_bearer_token("token");
        let store = gs(builder).unwrap().build().unwrap();
        assert_eq!(store.credentials().get_credential().await.unwrap().bearer, "token");
    }
}
