//! Whether the certificate of an open connection is still valid.
//!
//! TLS checks a certificate only in the handshake, and a connection can stay open for years. Meanwhile the certificate can
//! expire, and the operator can remove its CA.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use jiff::Timestamp;

/// Maximum time between two polls of the clock. Timers do not notice when it is set.
const CLOCK_INTERVAL: Duration = Duration::from_secs(10);

/// Whether the certificate of one connection is still valid.
#[derive(Debug)]
pub struct CertificateValidity {
    expires: Timestamp,
    is_ca_removed: AtomicBool,
}

impl CertificateValidity {
    pub(super) const fn until(expires: Timestamp) -> Self {
        Self { expires, is_ca_removed: AtomicBool::new(false) }
    }

    /// Returns why the certificate no longer counts, or `None` if it does.
    #[must_use]
    pub fn problem(&self) -> Option<&'static str> {
        if self.is_ca_removed.load(Relaxed) {
            return Some("the node no longer trusts the CA of the certificate");
        }
        self.has_expired().then_some("the certificate has expired")
    }

    pub(super) fn has_expired(&self) -> bool {
        has_passed(self.expires)
    }

    pub(super) fn remove_ca(&self) {
        self.is_ca_removed.store(true, Relaxed);
    }

    pub(super) async fn expired(&self) {
        while !self.has_expired() {
            #[expect(clippy::disallowed_methods, reason = "TLS judges certificates by the clock of the system")]
            let left = Timestamp::now().duration_until(self.expires).unsigned_abs();
            tokio::time::sleep(left.clamp(Duration::from_millis(100), CLOCK_INTERVAL)).await;
        }
    }
}

/// Whether the last second of a certificate is over. The handshake also accepts it during this second.
#[expect(clippy::disallowed_methods, reason = "TLS judges certificates by the clock of the system")]
pub(super) fn has_passed(expires: Timestamp) -> bool {
    Timestamp::now().as_second() > expires.as_second()
}
