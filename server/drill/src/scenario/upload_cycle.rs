//! Finds the worst moment to lose all nodes, which is just before an upload.
//!
//! The drill waits for an upload that the cluster makes by itself, and then for almost a whole interval. It must not request that
//! upload, because it would then overlook an archive that is slower than its setting.

use std::time::Duration;

use mainstay_backup::owner::succession::HEARTBEAT_INTERVAL;
use mainstay_client::Client;
use mainstay_status::format::time::now_us;
use tokio::time::Instant;

use super::{STEP_TIMEOUT, ScenarioRun};
use crate::Scenario;
use crate::scratch::{POLL_EVERY, primary, wait_for};

/// The fault comes this much before the next upload: a share of the interval, but at least the time to kill the nodes.
const LEAD_SHARE: f64 = 0.02;
const LEAD_MIN: Duration = Duration::from_millis(20);
/// On a busy machine, the drill can miss the moment. It then tries the next cycle, up to this many in all.
const CYCLES_MAX: u32 = 3;

/// How far the repository that will survive has come.
struct Position {
    lsn: u64,
    /// The age of the oldest write that the repository lacks.
    lag: Duration,
    /// When the drill asked.
    at: Instant,
    /// The age of the newest write in the first repository at that time.
    newest_age: Duration,
}

async fn position(client: &Client, is_copy: bool) -> Option<Position> {
    let at = Instant::now();
    let wall_us = now_us();
    let archive = primary(client).await?.status.archive.filter(|archive| !archive.lag_unknown)?;
    let first = (archive.archived_lsn, archive.lag_ms);
    let (lsn, lag_ms) = if is_copy { archive.copy.map(|copy| (copy.copied_lsn, copy.lag_ms))? } else { first };
    let newest_age = Duration::from_micros(wall_us.saturating_sub(archive.archived_ts_us));
    Some(Position { lsn, lag: Duration::from_millis(lag_ms), at, newest_age })
}

/// Returns just before an upload, or when none has come for too long. The caller must kill the nodes at once.
pub(super) async fn await_worst_moment(run: &mut ScenarioRun<'_>, client: &Client) -> anyhow::Result<()> {
    let is_copy = run.scenario == Scenario::AccountLoss;
    let setting = Duration::from_millis(run.options.archive_interval_ms);
    let archive_interval = setting.min(HEARTBEAT_INTERVAL);
    let interval = if is_copy { setting } else { archive_interval };
    let lead = interval.mul_f64(LEAD_SHARE).max(LEAD_MIN);
    // A write waits for the upload, and then for the copy.
    let mut worst = if is_copy { archive_interval + setting } else { interval };
    let look = || wait_for("the status of the archive", STEP_TIMEOUT, || position(client, is_copy));
    run.mark("waiting for an upload, and then until the next one is almost due");
    for _ in 0..CYCLES_MAX {
        let mut before = look().await?;
        let timeout = before.at + interval + STEP_TIMEOUT;
        let after = loop {
            tokio::time::sleep(POLL_EVERY).await;
            let now = look().await?;
            worst = worst.max(before.lag + (now.at - before.at));
            if now.lsn > before.lsn || now.at > timeout {
                break now;
            }
            before = now;
        };
        run.archived_before = after.lsn;
        // The archive counts its interval from the start of an upload, and the copy from the end.
        let (from, elapsed) = if is_copy { (before.at, Duration::ZERO) } else { (after.at, after.newest_age) };
        let due = from + interval.saturating_sub(elapsed + lead);
        tokio::time::sleep_until(due).await;
        if after.at > timeout || (due > from && due.elapsed() <= lead / 2) {
            break;
        }
    }
    run.worst_lag_s = Some(worst.as_secs_f64());
    Ok(())
}
