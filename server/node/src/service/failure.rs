//! The error type of all client operations: a stable code, a class that says whether a retry is safe, and a message.
//!
//! Messages must not contain keys or values, because they end up in logs.

use mainstay_engine::error::without_advice;
use mainstay_engine::table::parse_table_name;
use mainstay_engine::{Error, Lsn};
use mainstay_proto::typed::ErrorReason;

pub use crate::codes::Code;
use crate::limits::Limit;

/// Tells the client whether the operation was executed, and whether it can retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryClass {
    /// The operation was not executed. A retry is safe.
    NotExecuted,
    /// The operation may have been executed \[I1\].
    Indeterminate,
    /// The operation was not executed, and the same request would fail again.
    NeverRetry,
}

impl RetryClass {
    /// The name in the protocol.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            RetryClass::NotExecuted => "not_executed",
            RetryClass::Indeterminate => "indeterminate",
            RetryClass::NeverRetry => "never_retry",
        }
    }
}

/// A failed operation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    /// What went wrong.
    pub code: Code,
    /// Tells apart the causes of one code, where clients must act on the difference.
    pub reason: Option<ErrorReason>,
    /// Whether the operation was executed, and whether a retry is safe.
    pub class: RetryClass,
    /// What happened, and what to do next.
    pub message: String,
    /// The primary's address for clients, or empty if unknown.
    pub primary: String,
    /// The current epoch, or 0 if unknown.
    pub epoch: u64,
    /// With `ConditionFailed`: the key whose condition was not met.
    pub current: Option<Box<CurrentValue>>,
    /// With `BadRequest`: whether the session of a write has used its sequence number for something else.
    pub is_idempotency_conflict: bool,
    /// With `NotReady`: whether a read has met an expired value, and has not waited yet until that is committed.
    pub is_overdue: bool,
    /// With `NotPrimary`: whether the client only has to send the request to `primary`.
    pub is_redirect: bool,
}

/// The committed state of a key after a write was rejected because of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CurrentValue {
    /// Number of the condition in the request, from 0.
    pub condition: u32,
    /// LSN of the record that set the value, or 0 if the key does not exist.
    pub version: Lsn,
    /// The value, if it exists and is short.
    pub value: Option<Vec<u8>>,
}

impl Failure {
    /// Creates a failure that does not name the primary.
    #[must_use]
    pub fn new(code: Code, class: RetryClass, message: impl Into<String>) -> Self {
        Self {
            code,
            reason: None,
            class,
            message: message.into(),
            primary: String::new(),
            epoch: 0,
            current: None,
            is_idempotency_conflict: false,
            is_overdue: false,
            is_redirect: false,
        }
    }

    /// The code with which the request counts in the metrics. There, `NotPrimary` means a redirect, and does not count as a failure.
    pub(crate) const fn counted_code(&self) -> Code {
        match self.code {
            Code::NotPrimary if !self.is_redirect => Code::NotReady,
            code => code,
        }
    }

    /// Whether a write was refused because of the state of keys or a lease. A limit can depend on how many keys a range has. Only
    /// such a refusal also decides the outcome of the write's unanswered attempts.
    pub(crate) const fn depends_on_data(&self) -> bool {
        matches!(self.code, Code::ConditionFailed | Code::NotANumber | Code::LeaseGone | Code::Limit)
    }

    /// Creates the failure of a request that was meant for an earlier epoch. It was not executed.
    pub(crate) fn epoch_ended() -> Self {
        Self::new(
            Code::NotPrimary,
            RetryClass::NotExecuted,
            "a new epoch has started, and this node may no longer be the primary",
        )
    }

    /// Creates the failure of a request that was not executed because of a limit, and tells the operator.
    pub(crate) fn at_limit(limit: Limit, message: impl Into<String>) -> Self {
        limit.reached();
        Self::new(Code::Overloaded, RetryClass::NotExecuted, message)
    }

    /// Converts the error of a read. The store has noted any damage by itself.
    pub(crate) fn of_read(e: Error) -> Self {
        let table = match &e {
            Error::Corruption { path, .. } | Error::Io { path, .. } => path.file_name().and_then(|n| n.to_str()),
            _ => None,
        };
        if table.and_then(parse_table_name).is_some() { table_failure(&e) } else { e.into() }
    }

    /// Converts the error of an append or a transaction, which may also have read.
    pub(crate) fn of_append(e: Error) -> Self {
        match e {
            Error::Record(_) => Self::epoch_ended(),
            e => Self::of_read(e),
        }
    }

    pub(crate) fn not_ready(message: impl Into<String>) -> Self {
        Self::new(Code::NotReady, RetryClass::NotExecuted, message)
    }

    pub(crate) fn limit_exceeded(message: impl Into<String>) -> Self {
        Self::new(Code::Limit, RetryClass::NeverRetry, message)
    }

    pub(crate) fn bad(message: impl Into<String>) -> Self {
        Self::new(Code::BadRequest, RetryClass::NeverRetry, message)
    }
}

/// Returns the failure for an error while reading a table. Even for a write it is never indeterminate, because a write
/// reads tables only to check its conditions.
fn table_failure(e: &Error) -> Failure {
    let text = e.to_string();
    match e {
        Error::Corruption { .. } => Failure::new(Code::Corruption, RetryClass::NeverRetry, without_advice(&text)),
        // The table is not on this machine yet; see `mainstay_backup::restore::remote`.
        Error::Io { source, .. } if source.kind() == std::io::ErrorKind::NotConnected => {
            Failure::new(Code::NotFetched, RetryClass::NotExecuted, text)
        }
        _ => Failure::new(Code::ReadFailed, RetryClass::NotExecuted, text),
    }
}

impl From<mainstay_tasks::AbortError> for Failure {
    fn from(aborted: mainstay_tasks::AbortError) -> Self {
        Error::from(aborted).into()
    }
}

impl From<Error> for Failure {
    fn from(e: Error) -> Self {
        let (code, class) = match &e {
            Error::ConditionFailed(_) => (Code::ConditionFailed, RetryClass::NeverRetry),
            Error::Limit(_) => (Code::Limit, RetryClass::NeverRetry),
            Error::Malformed(_) => (Code::BadRequest, RetryClass::NeverRetry),
            Error::DiskFull { .. } | Error::ReplicaFull { .. } => (Code::DiskFull, RetryClass::NotExecuted),
            Error::Overloaded { .. } | Error::TooManyFiles { .. } => (Code::Overloaded, RetryClass::NotExecuted),
            Error::Indeterminate { .. } => (Code::Indeterminate, RetryClass::Indeterminate),
            // The engine's advice is for a replica.
            Error::LogGone { asked, oldest } => {
                let text = format!(
                    "LSN {asked} is no longer in the log, which starts at LSN {oldest}; read the data again, and watch from the LSN \
                     of that read"
                );
                return Self::new(Code::LogGone, RetryClass::NeverRetry, text);
            }
            Error::Overdue => return Self { is_overdue: true, ..Self::not_ready(e.to_string()) },
            Error::HistoryGone { .. } => (Code::HistoryGone, RetryClass::NeverRetry),
            Error::Corruption { .. } => (Code::Corruption, RetryClass::NeverRetry),
            _ => (Code::Stopped, RetryClass::Indeterminate),
        };
        Self::new(code, class, e.to_string())
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::path::Path;

    use mainstay_engine::error::ErrorClass;

    use super::*;

    #[test]
    fn a_watcher_that_is_too_late_gets_advice_that_a_client_can_follow() {
        let gone = Failure::from(Error::LogGone { asked: Lsn(1), oldest: Lsn(9) });
        assert!(
            gone.message.contains("LSN 9; read the data again") && !gone.message.contains("checkpoint"),
            "{gone:?}"
        );
    }

    /// If the engine does not know the outcome of a write, the client must not be told that the write failed.
    #[test]
    fn a_failure_has_the_class_that_the_engine_gave_it() {
        let io = || io::Error::other("disk");
        let all = [
            Error::Indeterminate { lsn: Lsn(7), why: String::new() },
            Error::Overloaded { outstanding: 1, bytes: 1 },
            Error::DiskFull { path: "x".into(), kept_back: None },
            Error::io("create", Path::new("x"), io::Error::from_raw_os_error(24)),
            Error::Stopped(String::new()),
            Error::io("write", Path::new("x"), io()),
            Error::Malformed(mainstay_engine::codec::Malformed("x")),
        ];
        for e in all {
            let engine = e.class();
            let text = e.to_string();
            let class = Failure::from(e).class;
            let same = match engine {
                ErrorClass::NotExecuted => class == RetryClass::NotExecuted,
                ErrorClass::Indeterminate => class == RetryClass::Indeterminate,
                ErrorClass::NeverRetry => class == RetryClass::NeverRetry,
            };
            assert!(same, "{text}: {class:?}, but the engine's class is {engine:?}");
        }
    }

    #[test]
    fn an_error_while_reading_a_table_names_the_table_and_is_never_indeterminate() {
        let path = Path::new("tables").join("0000000000000000000000000000002a.table");
        for (number, says) in [(5, "Input/output error"), (24, "Too many open files"), (12, "Cannot allocate memory")] {
            let f = table_failure(&Error::io("read", &path, io::Error::from_raw_os_error(number)));
            assert_eq!((f.code, f.class), (Code::ReadFailed, RetryClass::NotExecuted), "{f}");
            assert!(f.message.contains(says) && f.message.contains("2a.table"), "{f}");
            assert!(f.code.advice().is_some());
        }
        let f = table_failure(&Error::corruption(&path, 7, None, "torn"));
        assert_eq!((f.code, f.class), (Code::Corruption, RetryClass::NeverRetry), "{f}");
        assert!(f.message.ends_with("torn"), "{f}");
    }
}
