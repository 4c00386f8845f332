//! Failures as HTTP responses: a status code for programs, and JSON with the details.

use axum::Extension;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use serde::Serialize;

use super::write::UNANSWERED;
use crate::service::traffic::Ending;
use crate::service::{Code, Failure, RetryClass};

/// The body of every failed request.
#[derive(Clone, Default, Serialize)]
pub(super) struct ErrorBody {
    error: String,
    code: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<&'static str>,
    /// Client address of the primary, if the request must go there.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) primary: String,
    /// The URL of the primary's HTTP port.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) primary_http: Option<String>,
    /// Number of the condition that is not met, from 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    condition: Option<u32>,
    /// The version of the key whose condition is not met, or 0 if the key does not exist.
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<&'static str>,
    /// How the request counts in the metrics, if it has failed with one of the node's codes.
    #[serde(skip)]
    ending: Option<Ending>,
}

impl From<Failure> for ErrorBody {
    fn from(failure: Failure) -> Self {
        Self {
            ending: Some(Ending::Failed(failure.counted_code())),
            error: failure.message,
            code: failure.code.as_str(),
            reason: failure.reason.map(|reason| reason.as_str()),
            primary: failure.primary,
            primary_http: None,
            condition: failure.current.as_ref().map(|current| current.condition),
            version: failure.current.as_ref().map(|current| current.version.0),
            next: advice(failure.code),
        }
    }
}

impl ErrorBody {
    /// Returns the JSON as one line of text.
    pub(super) fn line(&self) -> String {
        serde_json::to_string(self).unwrap_or_default() + "\n"
    }

    /// Returns the response. It has this body in its extensions, so that a layer can complete it.
    pub(super) fn respond(self, status: StatusCode) -> Response {
        let text = self.line();
        (status, [(CONTENT_TYPE, "application/json")], self.ending.map(Extension), Extension(self), text)
            .into_response()
    }
}

/// A failure and its status, which can be more specific than that of its code.
pub(super) struct HttpError {
    pub(super) status: StatusCode,
    pub(super) failure: Failure,
    /// The number of unanswered attempts of this write that are never executed either.
    pub(super) fenced_attempts: Option<u32>,
}

impl From<Failure> for HttpError {
    fn from(failure: Failure) -> Self {
        let status = match failure.class {
            // An unknown outcome is reported as by a gateway that gets no answer.
            RetryClass::Indeterminate => StatusCode::GATEWAY_TIMEOUT,
            _ => StatusCode::from_u16(failure.code.meaning().http).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR),
        };
        Self { status, failure, fenced_attempts: None }
    }
}

impl IntoResponse for HttpError {
    fn into_response(self) -> Response {
        let confirmation = self.fenced_attempts.map(|attempts| [(UNANSWERED, attempts)]);
        (confirmation, ErrorBody::from(self.failure).respond(self.status)).into_response()
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        HttpError::from(self).into_response()
    }
}

/// Returns what the caller can do next, without flags of the command line.
fn advice(code: Code) -> Option<&'static str> {
    match code {
        Code::TooStale => Some("allow older data, or read without max_lag"),
        Code::ConditionFailed => Some("read the key again, then decide whether to write"),
        Code::HistoryGone => Some("start the scan or the transaction again, without lsn"),
        Code::LogGone => Some("scan the keys again, and watch with the lsn of that scan as ?after="),
        Code::Unauthenticated => Some("send a client certificate, or the header `authorization: Bearer TOKEN`"),
        Code::Indeterminate => {
            Some("it may have been done: repeat it if it has an idempotency-key, or read the key with ?settled=true")
        }
        _ => code.advice(),
    }
}

/// Returns a response for a request that did not get to the service.
pub(super) fn refuse(status: StatusCode, code: &'static str, error: impl Into<String>) -> Response {
    ErrorBody { error: error.into(), code, ..ErrorBody::default() }.respond(status)
}

/// Answers a request for a path that does not exist. Its code differs from that of a missing key.
pub(crate) async fn unknown_path() -> Response {
    let text = "this path does not exist; keys are at /v1/kv/KEY, and /v1/openapi.json lists all paths";
    refuse(StatusCode::NOT_FOUND, Code::BadRequest.as_str(), text)
}

/// Answers a request with a method that its path does not have.
pub(crate) async fn unknown_method() -> Response {
    let text = "this path does not take this method; the header `allow` lists those that it takes";
    refuse(StatusCode::METHOD_NOT_ALLOWED, Code::BadRequest.as_str(), text)
}
