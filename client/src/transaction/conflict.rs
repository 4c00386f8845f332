//! What the earlier runs of a transaction have conflicted with. An error that ends the transaction names it, so that the user can
//! find the busy key.

use std::sync::Arc;

use mainstay_proto::v1;

use crate::error::{Error, ErrorClass};
use crate::range::KeyRange;

/// Maximum number of characters of a key in a message.
const KEY_CHARS_MAX: usize = 200;

#[derive(Clone, Debug, Default)]
pub(super) struct Conflicts {
    /// Number of runs that have ended in a conflict.
    pub(super) count: u32,
    /// The cause of the last one.
    last: Option<Arc<str>>,
}

impl Conflicts {
    pub(super) fn add(&mut self, cause: &str) {
        self.count += 1;
        self.last = Some(cause.into());
    }

    /// Returns the error of a transaction that has no time for another request.
    pub(super) fn timed_out(&self) -> Error {
        self.explain(Error::new(
            ErrorClass::NotExecuted,
            "TIMEOUT",
            "the transaction has timed out, and has written nothing",
        ))
    }

    /// Adds the conflicts to an error after which the client would have retried, if there had been time.
    pub(super) fn explain(&self, error: Error) -> Error {
        match &self.last {
            Some(last) if error.class() != ErrorClass::NeverRetry => error
                .with_note(&format!("{} of the transaction's runs had a conflict; the last one: {last}", self.count)),
            _ => error,
        }
    }
}

/// Describes the read whose condition was not met.
pub(super) fn changed(read: &v1::Condition) -> String {
    let key = quoted(&read.key);
    let Some(range) = &read.range else { return format!("the key {key} has changed") };
    match KeyRange::new(&read.key, &range.end).end_key() {
        None => format!("the range from {key} on has changed"),
        Some(end) => format!("the range from {key} to {} has changed", quoted(end)),
    }
}

fn quoted(key: &[u8]) -> String {
    let text =
        str::from_utf8(key).map_or_else(|_| key.escape_ascii().to_string(), |text| text.escape_debug().to_string());
    format!("\"{text:.KEY_CHARS_MAX$}\"")
}
