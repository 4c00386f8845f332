//! The value of the lock's key, which says who holds the lock.

use std::fmt;
use std::time::Duration;

use mainstay_client::Client;
use mainstay_status::format::{escape, time};
use serde::{Deserialize, Serialize};
use sysinfo::System;
use tokio::time::timeout;

/// Maximum time to look up the holder. The message is useful without it.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// A running `mainstay lock`.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Holder {
    host: Option<String>,
    pid: u32,
    /// When the process has started, in UTC.
    started: String,
}

impl Holder {
    pub(super) fn this_process() -> Self {
        Self { host: System::host_name().ok(), pid: std::process::id(), started: time::utc_seconds(time::now_us()) }
    }

    /// Returns the holder of a lock, unless another kind of client has written the key, or it is gone by now.
    pub(super) async fn of(client: &Client, key: &str) -> Option<Self> {
        let entry = timeout(READ_TIMEOUT, client.get(key)).await.ok()?.ok()??;
        serde_json::from_slice(&entry.value).ok()
    }
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let host = escape::line(self.host.as_deref().unwrap_or("an unknown host"));
        write!(f, "process {} on {host}, started at {}", self.pid, escape::line(&self.started))
    }
}
