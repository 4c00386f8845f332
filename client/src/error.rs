//! The error type of the client.
//!
//! A write that may have been executed must never be reported as not executed.

use mainstay_proto::typed::{ErrorKind, ErrorReason};
use mainstay_proto::v1::{CurrentKey, ErrorDetail};
use prost::Message;
use tonic::{Code, Status};

use crate::tls::{TlsFailure, TlsMismatch, causes};

/// Result of a client call.
pub type Result<T> = std::result::Result<T, Error>;

/// Tells whether a failed call was executed, and whether you can retry it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorClass {
    /// The call was not executed. You can retry it.
    NotExecuted,
    /// The call may have been executed: there was no response before the timeout. Read the keys before you write them
    /// again.
    Indeterminate,
    /// The call was not executed, and the same call would fail again.
    NeverRetry,
}

/// A failed call.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    class: ErrorClass,
    code: String,
    reason: Option<ErrorReason>,
    tls_mismatch: Option<TlsMismatch>,
    message: String,
    primary: Option<String>,
    epoch: u64,
    current: Option<Box<Current>>,
}

/// The state of a key whose condition was not met. It is committed, and not older than the failed write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Current {
    /// Number of the condition in the write, from 0.
    pub condition: usize,
    /// LSN of the write that set the value, or `None` if the key does not exist.
    pub version: Option<u64>,
    /// The value. `None` if the key does not exist, or if the value has more than 4096 bytes.
    pub value: Option<Vec<u8>>,
}

/// The primary, as far as a node that has refused a call knows it.
pub(crate) struct PrimaryHint<'a> {
    pub(crate) addr: &'a str,
    pub(crate) epoch: u64,
}

impl From<CurrentKey> for Current {
    fn from(key: CurrentKey) -> Self {
        Self {
            condition: key.condition as usize,
            version: (key.version != 0).then_some(key.version),
            value: key.value.map(Into::into),
        }
    }
}

impl Error {
    pub(crate) fn new(class: ErrorClass, code: &str, message: impl Into<String>) -> Self {
        Self {
            class,
            code: code.to_owned(),
            reason: None,
            tls_mismatch: None,
            message: message.into(),
            primary: None,
            epoch: 0,
            current: None,
        }
    }

    /// Tells whether the call was executed, and whether you can retry it.
    #[must_use]
    pub const fn class(&self) -> ErrorClass {
        self.class
    }

    /// Returns why the call has failed.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        self.code().into()
    }

    /// Returns the stable error code, such as `NOT_PRIMARY`, `CONDITION_FAILED` or `UNREACHABLE`.
    #[must_use]
    pub fn code(&self) -> &str {
        &self.code
    }

    /// Tells apart the causes of one [code](Error::code), where a program must act on the difference. Most errors have no reason.
    #[must_use]
    pub const fn reason(&self) -> Option<ErrorReason> {
        self.reason
    }

    /// Returns what is wrong with the endpoints or the TLS settings, if the code is `TLS` and the client can tell.
    #[must_use]
    pub const fn tls_mismatch(&self) -> Option<TlsMismatch> {
        self.tls_mismatch
    }

    /// Returns the state of the key whose condition was not met, if the code is `CONDITION_FAILED`. With it, you can try
    /// again without reading the key.
    #[must_use]
    pub fn current(&self) -> Option<&Current> {
        self.current.as_deref()
    }

    /// Converts the version of the key whose condition was not met.
    pub(crate) fn with_version(mut self, convert: impl FnOnce(u64) -> u64) -> Self {
        if let Some(current) = &mut self.current {
            current.version = current.version.map(convert);
        }
        self
    }

    /// Numbers the condition that was not met as if the write had lacked the first `count` conditions.
    pub(crate) fn without_first_conditions(mut self, count: usize) -> Self {
        if let Some(current) = &mut self.current {
            current.condition -= count;
        }
        self
    }

    pub(crate) fn with_note(self, note: &str) -> Self {
        Self { message: format!("{}; {note}", self.message), ..self }
    }

    pub(crate) fn hint(&self) -> Option<PrimaryHint<'_>> {
        self.primary.as_deref().map(|addr| PrimaryHint { addr, epoch: self.epoch })
    }

    /// Converts the status of a failed call. `writes` says whether the call could have changed anything.
    pub(crate) fn from_status(endpoint: &str, status: &Status, writes: bool) -> Self {
        if let Ok(detail) = ErrorDetail::decode(status.details())
            && !detail.code.is_empty()
        {
            let class = match detail.class.as_str() {
                "not_executed" => ErrorClass::NotExecuted,
                "never_retry" => ErrorClass::NeverRetry,
                // A newer server may send an unknown class. Treat it as an unknown outcome, which is always safe.
                _ => ErrorClass::Indeterminate,
            };
            let reason = (!detail.reason.is_empty()).then(|| detail.reason.as_str().into());
            let primary = (!detail.primary.is_empty()).then_some(detail.primary);
            let message = status.message().to_owned();
            let current = detail.current.map(|key| Box::new(key.into()));
            return Self {
                class,
                code: detail.code,
                reason,
                tls_mismatch: None,
                message,
                primary,
                epoch: detail.epoch,
                current,
            };
        }
        if let Some(error) = Self::rejected(endpoint, status) {
            return error;
        }
        if is_connect_error(status) {
            let text = format!("cannot connect to {endpoint}; check that the node is running");
            return Self::new(ErrorClass::NotExecuted, "UNREACHABLE", text);
        }
        match status.code() {
            Code::DeadlineExceeded | Code::Cancelled => Self::no_answer(endpoint, writes),
            Code::InvalidArgument | Code::OutOfRange | Code::ResourceExhausted => {
                Self::new(ErrorClass::NeverRetry, "LIMIT", format!("{endpoint}: {}", status.message()))
            }
            _ => {
                let text = format!("the connection to {endpoint} broke before the response: {}", status.message());
                Self::unanswered("BROKEN", writes, &text)
            }
        }
    }

    /// The error of a call whose connection the client or the node rejected. It was not executed, because a node checks
    /// the certificate of the client before it reads a request.
    pub(crate) fn rejected(endpoint: &str, status: &Status) -> Option<Self> {
        if let Some(TlsFailure { text: why, mismatch }) = TlsFailure::of(status) {
            let advice = mismatch.map_or_else(String::new, |mismatch| format!("; {}", mismatch.advice()));
            let text = format!("no secure connection to {endpoint}: {why}{advice}");
            return Some(Self { tls_mismatch: mismatch, ..Self::new(ErrorClass::NotExecuted, "TLS", text) });
        }
        if status.code() == Code::Unimplemented {
            let text = format!(
                "{endpoint} does not know this call; use the port for clients, 7400 by default, and not the one for HTTP or \
                 for other nodes. If the port is right, upgrade the node"
            );
            return Some(Self::new(ErrorClass::NotExecuted, "UNREACHABLE", text));
        }
        // TLS does not tell the client whether the node accepts its certificate.
        let text =
            format!("{endpoint} closed the connection; if it rejects the certificate of this client, its log says so");
        was_closed(status).then(|| Self::new(ErrorClass::NotExecuted, "UNREACHABLE", text))
    }

    /// The error of a call that `endpoint` did not answer before the timeout.
    pub(crate) fn no_answer(endpoint: &str, writes: bool) -> Self {
        Self::unanswered("TIMEOUT", writes, &format!("{endpoint} did not answer in time"))
    }

    /// The error of a call that was sent but not answered. If it could have changed anything, its outcome is unknown.
    fn unanswered(code: &str, writes: bool, what: &str) -> Self {
        if writes {
            let text = format!("the outcome is unknown, the call may have been executed: {what}");
            Self::new(ErrorClass::Indeterminate, code, text)
        } else {
            Self::new(ErrorClass::NotExecuted, code, what)
        }
    }

    /// The error of a call that `endpoint` did not answer before another node became the primary.
    pub(crate) fn replaced(endpoint: &str, writes: bool) -> Self {
        let text = format!("{endpoint} does not answer, and another node has become the primary");
        Self::unanswered("BROKEN", writes, &text)
    }

    /// Whether this refusal applies to all attempts of a write. A node looks for an earlier attempt before it reads keys, and then
    /// fences those that are still on their way. Each attempt has the same size. But rights and settings can change in between \[I1\].
    pub(crate) fn is_final(&self) -> bool {
        matches!(self.code(), "CONDITION_FAILED" | "NOT_A_NUMBER" | "LEASE_GONE" | "LIMIT")
    }

    /// Combines the errors of two attempts of a call: `earlier`, and then `self`.
    pub(crate) fn after(mut self, earlier: Option<&Self>) -> Self {
        let Some(earlier) = earlier else { return self };
        if earlier.class == ErrorClass::Indeterminate && self.class == ErrorClass::NotExecuted {
            // The last attempt was not executed, but the earlier one may have been.
            return earlier.clone();
        }
        if earlier.class == ErrorClass::Indeterminate && self.class == ErrorClass::NeverRetry && !self.is_final() {
            let message = format!("{}; a later attempt was refused: {}", earlier.message, self.message);
            return Self { message, ..earlier.clone() };
        }
        if self.code == "TIMEOUT" {
            self.message = format!("{}; the previous attempt failed: {}", self.message, earlier.message);
        }
        self
    }
}

/// Returns the status of a request that the client itself has not sent, in the form in which a node refuses one.
pub(crate) fn refusal(code: &str, class: &str, text: impl Into<String>) -> Status {
    let detail = ErrorDetail { code: code.to_owned(), class: class.to_owned(), ..ErrorDetail::default() };
    Status::with_details(Code::Unavailable, text, detail.encode_to_vec().into())
}

/// Whether the client has a wrong port or the wrong kind of connection. Asking again does not help then.
pub(crate) fn is_misconfigured(status: &Status) -> bool {
    status.code() == Code::Unimplemented || TlsFailure::of(status).is_some_and(|failure| failure.mismatch.is_some())
}

/// Whether the call failed before it was sent. Either there was no connection, or it closed while the call was still
/// waiting.
pub(crate) fn is_connect_error(status: &Status) -> bool {
    causes(status).any(|e| e.is::<tonic::ConnectError>()) || was_closed(status)
}

/// Whether the connection closed while the call was still waiting to be sent, which hyper reports as canceled.
fn was_closed(status: &Status) -> bool {
    causes(status).any(|e| e.downcast_ref::<hyper::Error>().is_some_and(hyper::Error::is_canceled))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reason_is_absent_known_or_unknown() {
        let reason = |word: &str| {
            let detail = ErrorDetail { code: "UNAUTHENTICATED".into(), reason: word.into(), ..ErrorDetail::default() };
            let status = Status::with_details(Code::Unauthenticated, "refused", detail.encode_to_vec().into());
            Error::from_status("node", &status, false).reason()
        };
        assert_eq!(reason(""), None);
        assert_eq!(reason("user_suspended"), Some(ErrorReason::UserSuspended));
        assert_eq!(reason("of_a_later_release"), Some(ErrorReason::Unknown));
    }

    /// The result of each call has room for an error, and is copied several times.
    #[test]
    fn an_error_is_small() {
        assert!(size_of::<Error>() <= 96);
    }
}
