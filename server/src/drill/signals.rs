//! Signals that end a drill. A drill must clean up first, because it has started nodes or written keys.

use mainstay_drill::Verdict;
use mainstay_node::codes::Exit;
use signal_hook::consts::SIGHUP;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::{output, system};

/// Waits for a signal. From now on, it no longer ends the process by itself.
pub(super) async fn signaled(kind: SignalKind) {
    match signal(kind) {
        Ok(mut signals) => drop(signals.recv().await),
        Err(_) => std::future::pending().await,
    }
}

/// The end of work that a signal can interrupt.
pub(crate) struct Ended<T> {
    pub(crate) result: T,
    /// Whether there was a signal.
    pub(crate) is_interrupted: bool,
}

/// Runs `work`. A signal cancels `stop`, so that the work can end its fault and delete its keys. A second signal
/// abandons the work, and `None` is returned.
pub(crate) async fn interruptible<T>(stop: &CancellationToken, work: impl Future<Output = T>) -> Option<Ended<T>> {
    let heeds_hangup = system::heeds(SIGHUP);
    let any = || async {
        tokio::select! {
            () = signaled(SignalKind::interrupt()) => {}
            () = signaled(SignalKind::terminate()) => {}
            () = signaled(SignalKind::hangup()), if heeds_hangup => {}
        }
    };
    let mut work = std::pin::pin!(work);
    tokio::select! {
        biased;
        () = any() => {}
        done = &mut work => return Some(Ended { result: done, is_interrupted: false }),
    }
    output::eprint("stopping and cleaning up; press Ctrl-C again to quit at once");
    stop.cancel();
    tokio::select! {
        biased;
        () = any() => None,
        done = work => Some(Ended { result: done, is_interrupted: true }),
    }
}

/// Returns the exit code. A failed check matters more than an interruption.
pub(super) const fn exit(verdict: Verdict, is_interrupted: bool) -> Exit {
    match verdict {
        Verdict::Pass | Verdict::Partial if is_interrupted => Exit::Interrupted,
        Verdict::Pass => Exit::Ok,
        Verdict::Partial => Exit::Warnings,
        Verdict::Fail => Exit::NegativeVerdict,
    }
}
