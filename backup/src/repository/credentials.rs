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

type Provider<T> = Arc<dyn CredentialProvider<Credential = T>>;

/// The provider of credentials has failed.
#[derive(Debug, thiserror::Error)]
#[error("cannot get credentials (looked for {looked_for}, and the role of this machine)")]
pub(super) struct NoCredentials {
    looked_for: &'static str,
    source: object_store::Error,
}

/// The provider that the client has chosen, with an explanation in its errors.
#[derive(Debug)]
struct Explained<T> {
    provider: Provider<T>,
    looked_for: &'static str,
}

#[async_trait]
impl<T: Debug + Send + Sync + 'static> CredentialProvider for Explained<T> {
    type Credential = T;

    async fn get_credential(&self) -> Result<Arc<T>> {
        self.provider.get_credential().await.map_err(|source| object_store::Error::Generic {
            store: "credentials",
            source: Box::new(NoCredentials { looked_for: self.looked_for, source }),
        })
    }
}

/// Adds the explanation. The builder must have its options already, because the provider takes its timeouts from them.
pub(super) fn s3(builder: AmazonS3Builder) -> Result<AmazonS3Builder> {
    let looked_for = "AWS_ACCESS_KEY_ID, AWS_WEB_IDENTITY_TOKEN_FILE, AWS_CONTAINER_CREDENTIALS_RELATIVE_URI, \
                      AWS_CONTAINER_CREDENTIALS_FULL_URI";
    let provider = Arc::clone(builder.clone().build()?.credentials());
    Ok(builder.with_credentials(Arc::new(Explained { provider, looked_for })))
}

/// As [`s3`], for Google Cloud Storage.
pub(super) fn gs(builder: GoogleCloudStorageBuilder) -> Result<GoogleCloudStorageBuilder> {
    let looked_for = "GOOGLE_BEARER_TOKEN, GOOGLE_SERVICE_ACCOUNT, GOOGLE_SERVICE_ACCOUNT_KEY, \
                      GOOGLE_APPLICATION_CREDENTIALS, the default credentials of gcloud";
    let provider = Arc::clone(builder.clone().build()?.credentials());
    Ok(builder.with_credentials(Arc::new(Explained { provider, looked_for })))
}

/// As [`s3`], for Azure.
pub(super) fn az(builder: MicrosoftAzureBuilder) -> Result<MicrosoftAzureBuilder> {
    let looked_for = "AZURE_STORAGE_TOKEN, AZURE_STORAGE_ACCOUNT_KEY, AZURE_FEDERATED_TOKEN_FILE, \
                      AZURE_STORAGE_CLIENT_SECRET, AZURE_STORAGE_SAS_KEY";
    let provider = Arc::clone(builder.clone().build()?.credentials());
    Ok(builder.with_credentials(Arc::new(Explained { provider, looked_for })))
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
