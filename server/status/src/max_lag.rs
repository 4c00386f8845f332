//! The bound of mode `async` in the messages of the protocol.

use std::time::Duration;

use mainstay_proto::v1;
use mainstay_replication::policy::MaxLag;

/// Returns the bound as `status` and a change of the mode carry it.
#[must_use]
pub fn max_lag_message(max_lag: MaxLag) -> v1::MaxLag {
    match max_lag {
        MaxLag::Time(time) => v1::MaxLag { ms: u64::try_from(time.as_millis()).unwrap_or(u64::MAX), bytes: 0 },
        MaxLag::Bytes(bytes) => v1::MaxLag { ms: 0, bytes },
    }
}

/// Returns the bound in a message, unless it has both a time and a size, or neither.
#[must_use]
pub const fn max_lag_of(message: &v1::MaxLag) -> Option<MaxLag> {
    match (message.ms, message.bytes) {
        (ms @ 1.., 0) => Some(MaxLag::Time(Duration::from_millis(ms))),
        (0, bytes @ 1..) => Some(MaxLag::Bytes(bytes)),
        _ => None,
    }
}
