//! Lets SIGTERM and SIGHUP drop a command where it waits, so that it removes its temporary files.

use std::time::Duration;

use signal_hook::consts::SIGHUP;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use crate::system::heeds;

/// Maximum time from the signal to the end of the process.
const TERMINATE_TIMEOUT: Duration = Duration::from_secs(5);

/// A signal has ended a command.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Terminated {
    /// The exit code that a shell shows for a process that this signal has ended.
    code: i32,
}

impl Terminated {
    pub(crate) fn exit(self) -> ! {
        std::process::exit(self.code)
    }
}

/// Runs a command until it ends, or until a signal drops it.
pub(crate) async fn until_terminated<T>(command: impl Future<Output = T>) -> std::io::Result<Result<T, Terminated>> {
    let (sender, mut signaled) = mpsc::channel(1);
    for kind in [Some(SignalKind::terminate()), heeds(SIGHUP).then(SignalKind::hangup)].into_iter().flatten() {
        let mut signals = signal(kind)?;
        let sender = sender.clone();
        let terminated = Terminated { code: 128 + kind.as_raw_value() };
        // A command blocks its thread while the reader of its output takes nothing.
        mainstay_tasks::spawn(async move {
            signals.recv().await;
            let _ = sender.try_send(terminated);
            tokio::time::sleep(TERMINATE_TIMEOUT).await;
            terminated.exit()
        });
    }
    Ok(tokio::select! {
        biased;
        Some(terminated) = signaled.recv() => Err(terminated),
        ended = command => Ok(ended),
    })
}

/// Like [`until_terminated`], and exits after a signal.
pub(crate) async fn cleanly<T>(command: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    until_terminated(command).await?.unwrap_or_else(|terminated| terminated.exit())
}
