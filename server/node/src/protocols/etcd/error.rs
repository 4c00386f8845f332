//! The errors of the etcd API. Clients compare their texts, and decide by the status code whether to retry.

use mainstay_engine::Lsn;
use mainstay_engine::codec::Malformed;
use tonic::{Code as Grpc, Status};

use super::large::READ_AT;
use crate::protocols::counted::with_ending;
use crate::service::traffic::Ending;
use crate::service::{Code, Failure, MaybeOverdue, RetryClass};

/// After exactly this text, etcd's Go client sends even a write again, to its next endpoint. So a node must use it only for
/// requests that were not executed \[I1\].
pub(super) const NOT_EXECUTED: &str = "there is no connection available";

macro_rules! errors {
    ($($name:ident: $grpc:ident, $code:ident, $text:literal;)+) => {
        /// Why a request has failed.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum Error {
            $(#[doc = $text] $name,)+
            /// The replica that has forwarded a read can execute it, once it has this LSN.
            ReadAt(Lsn),
            /// A failure that all protocols share.
            Failed(Failure),
        }

        impl Error {
            /// Returns the code for metrics.
            #[must_use]
            pub const fn code(&self) -> Code {
                match self {
                    $(Self::$name => Code::$code,)+
                    Self::ReadAt(_) => Code::NotReady,
                    Self::Failed(failure) => failure.code,
                }
            }
        }

        impl From<Error> for Status {
            fn from(error: Error) -> Self {
                match error {
                    $(Error::$name => {
                        let status = Self::new(Grpc::$grpc, concat!("etcdserver: ", $text));
                        with_ending(status, Ending::Failed(Code::$code))
                    })+
                    Error::ReadAt(lsn) => {
                        let mut status = Self::aborted("mainstay: read this range at another node");
                        status.metadata_mut().insert(READ_AT, lsn.0.into());
                        with_ending(status, Ending::Elsewhere)
                    }
                    Error::Failed(failure) => status(failure),
                }
            }
        }
    };
}

impl MaybeOverdue for Error {
    fn is_overdue(&self) -> bool {
        matches!(self, Self::Failed(failure) if failure.is_overdue)
    }
}

errors! {
    EmptyKey: InvalidArgument, BadRequest, "key is not provided";
    KeyNotFound: InvalidArgument, BadRequest, "key not found";
    ValueProvided: InvalidArgument, BadRequest, "value is provided";
    LeaseProvided: InvalidArgument, BadRequest, "lease is provided";
    TooManyOperations: InvalidArgument, Limit, "too many operations in txn request";
    DuplicateKey: InvalidArgument, BadRequest, "duplicate key given in txn request";
    InvalidSort: InvalidArgument, BadRequest, "invalid sort option";
    RequestTooLarge: InvalidArgument, Limit, "request is too large";
    ResponseTooLarge: ResourceExhausted, Limit, "response is too large; read the range in pages, with a limit, or raise storage.memory_limit";
    TooManyReads: InvalidArgument, Limit, "txn request with writes reads too much; read large ranges separately";
    Compacted: OutOfRange, HistoryGone, "mvcc: required revision has been compacted";
    FutureRevision: OutOfRange, BadRequest, "mvcc: required revision is a future revision";
    NoSpace: ResourceExhausted, DiskFull, "mvcc: database space exceeded";
    TooManyRequests: ResourceExhausted, Overloaded, "too many requests";
    LeaseNotFound: NotFound, LeaseGone, "requested lease not found";
    LeaseExists: FailedPrecondition, BadRequest, "lease already exists";
    LeaseTtlTooLarge: OutOfRange, Limit, "too large lease TTL";
    NoLeader: Unavailable, NotReady, "no leader";
    NotLeader: FailedPrecondition, NotPrimary, "not leader";
    BadTransferee: FailedPrecondition, Refused, "bad leader transferee";
    TimedOut: Unavailable, Indeterminate, "request timed out";
    PermissionDenied: PermissionDenied, PermissionDenied, "permission denied";
    InvalidToken: Unauthenticated, Unauthenticated, "invalid auth token";
    NoUser: InvalidArgument, Unauthenticated, "user name is empty";
    LoginFailed: InvalidArgument, Unauthenticated, "authentication failed, invalid user ID or password";
    AuthNotEnabled: FailedPrecondition, BadRequest, "authentication is not enabled";
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

impl From<Malformed> for Error {
    fn from(e: Malformed) -> Self {
        Failure::new(Code::Corruption, RetryClass::NeverRetry, format!("a stored value is damaged: {e}")).into()
    }
}

/// Converts a failure into the error of etcd with the same meaning. If there is none, the failure keeps its message.
#[must_use]
pub fn status(failure: Failure) -> Status {
    tracing::debug!(code = failure.code.as_str(), why = failure.message, "an etcd request failed");
    with_ending(translate(&failure), Ending::Failed(failure.counted_code()))
}

fn translate(failure: &Failure) -> Status {
    let error = match failure.code {
        _ if failure.class == RetryClass::Indeterminate => Error::TimedOut,
        Code::NotPrimary | Code::NotReady => return Status::unavailable(NOT_EXECUTED),
        Code::Overloaded | Code::QuotaExceeded => Error::TooManyRequests,
        Code::DiskFull => Error::NoSpace,
        Code::Limit => Error::RequestTooLarge,
        Code::LeaseGone => Error::LeaseNotFound,
        Code::HistoryGone | Code::LogGone => Error::Compacted,
        Code::Unauthenticated => Error::InvalidToken,
        Code::PermissionDenied => Error::PermissionDenied,
        _ => return verbatim(failure),
    };
    error.into()
}

/// Returns a status with the message of the failure.
pub(super) fn verbatim(failure: &Failure) -> Status {
    let status = Status::new(Grpc::from_i32(failure.code.meaning().grpc), format!("mainstay: {failure}"));
    with_ending(status, Ending::Failed(failure.counted_code()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_never_repeat_a_write_whose_outcome_is_unknown() {
        for code in Code::ALL {
            let status = status(Failure::new(*code, RetryClass::Indeterminate, ""));
            assert_eq!(status.message(), "etcdserver: request timed out");
        }
        assert_eq!(status(Failure::epoch_ended()).message(), NOT_EXECUTED);
    }
}
