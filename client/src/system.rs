//! What differs between operating systems.

use std::time::Duration;

/// Returns the time since a fixed moment, from a clock that advances during a suspend if the system has one.
#[cfg(unix)]
pub(crate) fn uptime() -> Duration {
    #[cfg(target_os = "linux")]
    let id = rustix::time::ClockId::Boottime;
    #[cfg(not(target_os = "linux"))]
    let id = rustix::time::ClockId::Monotonic;
    let t = rustix::time::clock_gettime(id);
    Duration::new(u64::try_from(t.tv_sec).unwrap_or(0), u32::try_from(t.tv_nsec).unwrap_or(0))
}

#[cfg(not(unix))]
pub(crate) fn uptime() -> Duration {
    static START: std::sync::LazyLock<tokio::time::Instant> = std::sync::LazyLock::new(tokio::time::Instant::now);
    START.elapsed()
}
