//! Gets temporary credentials for S3 from the agent of a container, such as that of EKS Pod Identity.
//!
//! Another program rewrites the token file while this one runs. The client's own provider would send it as it is, and panic at a line end.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use backon::{ConstantBuilder, Retryable};
use jiff::Timestamp;
use object_store::aws::AwsCredential;
use object_store::client::{HttpClient, HttpConnector, HttpRequestBody, ReqwestConnector};
use object_store::{ClientOptions, CredentialProvider};
use serde::Deserialize;
use tokio::io::AsyncReadExt;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::{BYTES_MAX, Cause, Credential, check_header, error, read_body};

/// Credentials are renewed this long before they expire, so that they outlast an upload.
const RENEW_BEFORE: Duration = Duration::from_secs(300);
/// Minimum time between two requests to the agent, which may hand out the same credentials until shortly before they expire.
const PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(super) struct ContainerCredentialProvider {
    url: String,
    token_file: String,
    client: HttpClient,
    current: Mutex<Option<FetchedCredential>>,
}

#[derive(Debug)]
struct FetchedCredential {
    credential: Arc<AwsCredential>,
    renew_at: Instant,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Answer {
    access_key_id: String,
    secret_access_key: String,
    token: String,
    expiration: String,
}

impl ContainerCredentialProvider {
    pub(super) fn new(url: String, token_file: String, options: ClientOptions) -> object_store::Result<Self> {
        let client = ReqwestConnector::default().connect(&options.with_allow_http(true))?;
        Ok(Self { url, token_file, client, current: Mutex::default() })
    }

    async fn read_token(&self) -> Result<String, Cause> {
        let mut text = String::new();
        let file = tokio::fs::File::open(&self.token_file).await?;
        if file.take(BYTES_MAX as u64 + 1).read_to_string(&mut text).await? > BYTES_MAX {
            return Err("it is too long".into());
        }
        let token = text.trim_start_matches('\u{feff}').trim();
        check_header("it", Some(token))?;
        Ok(token.to_owned())
    }

    async fn fetch(&self) -> Result<FetchedCredential, Cause> {
        // The errors of the parsers could quote a secret.
        const UNREADABLE: &str = "the answer of the agent has no credentials";
        let token =
            self.read_token().await.map_err(|e| format!("cannot use the token file {}: {e}", self.token_file))?;
        let request = http::Request::get(&self.url).header("authorization", token).body(HttpRequestBody::empty())?;
        let (head, body) = self.client.execute(request).await?.into_parts();
        let text = read_body(body, BYTES_MAX).await?;
        if !head.status.is_success() {
            return Err(format!("the agent answers {}: {text:.200}", head.status).into());
        }
        let answer: Answer = serde_json::from_str(&text).map_err(|_| UNREADABLE)?;
        let end: Timestamp = answer.expiration.parse().map_err(|_| UNREADABLE)?;
        let credential = AwsCredential {
            key_id: answer.access_key_id,
            secret_key: answer.secret_access_key,
            token: Some(answer.token),
        };
        // Malformed ones must not be kept until they expire.
        credential.check()?;
        let left = Duration::try_from(end.duration_since(Timestamp::now())).unwrap_or_default();
        let renew_at = Instant::now() + left.saturating_sub(RENEW_BEFORE).max(PAUSE);
        Ok(FetchedCredential { credential: Arc::new(credential), renew_at })
    }
}

#[async_trait]
impl CredentialProvider for ContainerCredentialProvider {
    type Credential = AwsCredential;

    /// The timeout of the request that needs the credentials also limits this.
    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        let mut current = self.current.lock().await;
        if let Some(known) = current.as_ref().filter(|known| Instant::now() < known.renew_at) {
            return Ok(Arc::clone(&known.credential));
        }
        let retries = ConstantBuilder::new().with_delay(PAUSE).with_max_times(2);
        let fetched = (|| self.fetch()).retry(retries).await.map_err(error)?;
        Ok(Arc::clone(&current.insert(fetched).credential))
    }
}
