//! A hidden setting for tests, with which minutes and days pass in seconds.
//!
//! It shortens the pauses of background work, and the times for which unused objects stay. Timeouts and pins keep their times,
//! because requests do not get faster. All processes that use a repository must have the same setting.

use std::sync::LazyLock;
use std::time::Duration;

/// The environment variable. Any value turns it on.
pub const VARIABLE: &str = "MAINSTAY_SHORT_TIMERS";
/// Times up to a minute keep their ratios.
const DIVISOR: u32 = 6;
const LONGEST: Duration = Duration::from_secs(10);

/// Whether the setting is on.
#[must_use]
pub fn are_short() -> bool {
    static IS_SET: LazyLock<bool> = LazyLock::new(|| std::env::var_os(VARIABLE).is_some());
    *IS_SET
}

/// Returns `time`, unless the setting is on.
#[must_use]
pub fn scaled(time: Duration) -> Duration {
    if are_short() { (time / DIVISOR).min(LONGEST) } else { time }
}
