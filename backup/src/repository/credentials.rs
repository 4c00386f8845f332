//! Credentials of object stores.
//!
//! They come from the environment. Without any, the client of the store asks a metadata address such as 169.254.169.254 for
//! those of the machine's role. It exists only on machines of the cloud, so other machines say at once what they looked for.

use std::fmt::Debug;
use std::marker::PhantomData;
use std::path::Path;
use std::sync::Arc;

use async_trait::async_trait;
use mainstay_engine::Env;
use mainstay_engine::fs::read_file;
use object_store::CredentialProvider;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as S3};
use object_store::azure::{AzureConfigKey as Az, MicrosoftAzureBuilder};
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey as Gs};

/// No credentials were found. The text says where.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("there are no credentials in the environment. Looked for {0}")]
pub(super) struct NoCredentials(&'static str);

/// Answers each request for credentials with an error.
#[derive(Debug)]
struct Missing<T> {
    error: NoCredentials,
    credential: PhantomData<fn() -> T>,
}

#[async_trait]
impl<T: Debug> CredentialProvider for Missing<T> {
    type Credential = T;

    async fn get_credential(&self) -> object_store::Result<Arc<T>> {
        Err(object_store::Error::Generic { store: "credentials", source: Box::new(self.error) })
    }
}

fn missing<T>(looked_for: &'static str) -> Arc<Missing<T>> {
    Arc::new(Missing { error: NoCredentials(looked_for), credential: PhantomData })
}

/// Whether this machine belongs to a cloud, whose name its firmware then contains.
pub(crate) fn is_machine_of(cloud: &str) -> bool {
    is_named(Path::new("/sys/class/dmi/id"), cloud)
}

fn is_named(firmware: &Path, cloud: &str) -> bool {
    let read = |name: &&str| read_file(&*Env::real().fs, &firmware.join(name), 4096).unwrap_or_default();
    let names = ["sys_vendor", "product_name", "bios_vendor", "bios_version"];
    names.iter().map(read).any(|text| String::from_utf8_lossy(&text).to_lowercase().contains(cloud))
}

/// Returns the builder with the credentials to use.
pub(super) fn s3(builder: AmazonS3Builder) -> AmazonS3Builder {
    let has = |key: &S3| builder.get_config_value(key).is_some();
    let is_configured = has(&S3::AccessKeyId)
        || has(&S3::SecretAccessKey)
        || (has(&S3::WebIdentityTokenFile) && has(&S3::RoleArn))
        || has(&S3::ContainerCredentialsRelativeUri)
        || (has(&S3::ContainerCredentialsFullUri) && has(&S3::ContainerAuthorizationTokenFile))
        || has(&S3::MetadataEndpoint)
        || is_machine_of("amazon");
    if is_configured {
        return builder;
    }
    builder.with_credentials(missing(
        "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, AWS_WEB_IDENTITY_TOKEN_FILE and AWS_ROLE_ARN, \
         AWS_CONTAINER_CREDENTIALS_RELATIVE_URI, and AWS_CONTAINER_CREDENTIALS_FULL_URI and \
         AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE. This machine does not say that it \
         belongs to EC2; if it has a role there all the same, set AWS_METADATA_ENDPOINT",
    ))
}

/// Returns the builder with the credentials to use.
pub(super) fn gs(builder: GoogleCloudStorageBuilder) -> GoogleCloudStorageBuilder {
    let has = |key: &Gs| builder.get_config_value(key).is_some();
    let is_set = |name| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    let has_file = || {
        let home = std::env::var_os("HOME").unwrap_or_default();
        let path = Path::new(&home).join(".config/gcloud/application_default_credentials.json");
        Env::real().fs.exists(&path).unwrap_or(false)
    };
    let is_configured = has(&Gs::ServiceAccount)
        || has(&Gs::ServiceAccountKey)
        || has(&Gs::ApplicationCredentials)
        || has(&Gs::BearerToken)
        || ["GCE_METADATA_HOST", "GCE_METADATA_ROOT", "GCE_METADATA_IP"].into_iter().any(is_set)
        || has_file()
        || is_machine_of("google");
    if is_configured {
        return builder;
    }
    builder.with_credentials(missing(
        "GOOGLE_SERVICE_ACCOUNT, GOOGLE_SERVICE_ACCOUNT_KEY, GOOGLE_APPLICATION_CREDENTIALS, and the file \
         .config/gcloud/application_default_credentials.json in the home directory. This machine does not say that it \
         belongs to Compute Engine; if it has an account there all the same, set GCE_METADATA_HOST",
    ))
}

/// Returns the builder with the credentials to use.
pub(super) fn az(builder: MicrosoftAzureBuilder) -> MicrosoftAzureBuilder {
    let has = |key: &Az| builder.get_config_value(key).is_some();
    let is_on = |key: &Az| builder.get_config_value(key).is_some_and(|value| value == "true");
    let has_client = has(&Az::ClientId) && has(&Az::AuthorityId);
    let is_configured = has(&Az::AccessKey)
        || has(&Az::SasKey)
        || has(&Az::Token)
        || (has_client && (has(&Az::ClientSecret) || has(&Az::FederatedTokenFile)))
        || has(&Az::FabricTokenServiceUrl)
        || has(&Az::MsiEndpoint)
        || has(&Az::CredentialType)
        || is_on(&Az::UseAzureCli)
        || is_on(&Az::UseEmulator)
        || is_machine_of("microsoft");
    if is_configured {
        return builder;
    }
    builder.with_credentials(missing(
        "AZURE_STORAGE_ACCOUNT_KEY, AZURE_STORAGE_SAS_KEY, AZURE_STORAGE_TOKEN, and AZURE_STORAGE_CLIENT_ID and \
         AZURE_STORAGE_TENANT_ID with AZURE_STORAGE_CLIENT_SECRET or AZURE_FEDERATED_TOKEN_FILE. This machine does not \
         say that it belongs to Azure; if it has an identity there all the same, set AZURE_CREDENTIAL_TYPE=managed_identity",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "writes what the operating system shows")]
    fn the_firmware_names_the_cloud() {
        let dir = tempfile::tempdir().unwrap();
        assert!(!is_named(dir.path(), "amazon"));
        std::fs::write(dir.path().join("bios_version"), "4.11.Amazon\n").unwrap();
        assert!(is_named(dir.path(), "amazon"));
        assert!(!is_named(dir.path(), "google"));
    }

    #[test]
    fn a_bearer_token_counts_as_credentials() {
        let builder = gs(GoogleCloudStorageBuilder::new().with_bearer_token("token"));
        assert_eq!(builder.get_config_value(&Gs::BearerToken).as_deref(), Some("token"));
    }
}
