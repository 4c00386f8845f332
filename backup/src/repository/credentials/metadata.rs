//! Checks those answers of EC2's metadata service that the client copies into its next request: a token and the name of a role.
//!
//! A proxy may answer in the service's place, with a web page.

use std::io;

use async_trait::async_trait;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService, ReqwestConnector,
};

use super::{BYTES_MAX, Cause, check_header, check_url, read_body};

#[derive(Debug)]
pub(super) struct MetadataConnector;

impl HttpConnector for MetadataConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(Client(ReqwestConnector::default().connect(options)?)))
    }
}

#[derive(Debug)]
struct Client(HttpClient);

#[async_trait]
impl HttpService for Client {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let url = request.uri().to_string();
        let is_role = url.ends_with("/latest/meta-data/iam/security-credentials/");
        let response = self.0.execute(request).await?;
        if !(response.status().is_success() && (is_role || url.ends_with("/latest/api/token"))) {
            return Ok(response);
        }
        let unusable = |cause: Cause| HttpError::new(HttpErrorKind::Decode, io::Error::other(cause));
        let (head, body) = response.into_parts();
        let text = read_body(body, BYTES_MAX).await.map_err(unusable)?;
        let checked = if is_role { check_url("", Some(format!("{url}{text}"))) } else { check_header("", Some(&text)) };
        checked.map_err(|_| unusable("the answer is not that of a metadata service".into()))?;
        Ok(HttpResponse::from_parts(head, text.into()))
    }
}
