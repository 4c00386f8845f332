//! Tells systemd what the node is doing, that it is ready, that it is still alive, and that it stops. Without systemd, nothing happens.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use sd_notify::NotifyState;
use tokio::runtime::Handle;

/// Time that each call of [`extend_start`] asks for, in microseconds.
const EXTENSION_US: u32 = 30_000_000;

/// Whether systemd still waits for the start.
static IS_STARTING: AtomicBool = AtomicBool::new(true);

fn notify(state: NotifyState<'_>) {
    if let Err(e) = sd_notify::notify(&[state]) {
        tracing::debug!(error = %e, "cannot notify systemd");
    }
}

/// Sets the line that `systemctl status` shows.
pub(super) fn status(text: &str) {
    notify(NotifyState::Status(&text.replace(char::is_control, " ")));
}

/// Asks for more time to start. Does nothing after the start, because the request would then also delay the watchdog.
pub(super) fn extend_start() {
    if IS_STARTING.load(Ordering::Relaxed) {
        notify(NotifyState::ExtendTimeoutUsec(EXTENSION_US));
    }
}

pub(super) fn ready() {
    IS_STARTING.store(false, Ordering::Relaxed);
    notify(NotifyState::Ready);
}

pub(super) fn stopping() {
    IS_STARTING.store(false, Ordering::Relaxed);
    notify(NotifyState::Stopping);
}

/// Reports at regular times that the node is alive, if the unit has a `WatchdogSec`. This task belongs to the runtime for
/// peers, and asks the one for clients. If either no longer runs its tasks, systemd restarts the node.
pub(super) async fn watchdog(clients: Handle) {
    let Some(every) = sd_notify::watchdog_enabled().map(|limit| limit / 3).filter(|every| *every > Duration::ZERO)
    else {
        return;
    };
    while clients.spawn(async {}).await.is_ok() {
        notify(NotifyState::Watchdog);
        tokio::time::sleep(every).await;
    }
}
