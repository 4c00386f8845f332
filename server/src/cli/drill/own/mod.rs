//! Load and faults on a cluster that the user has built: `mainstay bench` and `mainstay drill run chaos`. They use the
//! load and the ledger of the drill. They must never read or write a key outside the prefix of their run.

pub mod bench;
pub(super) mod chaos;
mod command;
mod health;
mod rounds;
mod tally;

use std::io::IsTerminal;

use tokio::signal::unix::SignalKind;
use tokio_util::sync::CancellationToken;

use super::{Verdict, signaled};
use crate::cli::output;
use crate::codes::Exit;

/// The default of `--prefix`.
const PREFIX: &str = "mainstay-bench/";

/// Runs `work`. A signal cancels `stop`, so that the work can end its fault and delete its keys. A second signal
/// abandons the work, and `None` is returned. The flag says whether there was a signal.
async fn interruptible<T>(stop: &CancellationToken, work: impl Future<Output = T>) -> Option<(T, bool)> {
    let any = || async {
        tokio::select! {
            () = signaled(SignalKind::interrupt()) => {}
            () = signaled(SignalKind::terminate()) => {}
            // Without a terminal, the command may run under `nohup`.
            () = hangup(), if std::io::stderr().is_terminal() => {}
        }
    };
    let mut work = std::pin::pin!(work);
    tokio::select! {
        biased;
        () = any() => {}
        done = &mut work => return Some((done, false)),
    }
    output::eprint("stopping and cleaning up; press Ctrl-C again to quit at once");
    stop.cancel();
    tokio::select! {
        biased;
        () = any() => None,
        done = work => Some((done, true)),
    }
}

async fn hangup() {
    signaled(SignalKind::hangup()).await;
}

/// Returns the exit code. A failed check matters more than an interruption.
const fn exit(verdict: Verdict, is_interrupted: bool) -> Exit {
    match verdict {
        Verdict::Pass | Verdict::Partial if is_interrupted => Exit::Interrupted,
        _ => verdict.exit(),
    }
}

/// Returns the verdict and its reasons.
fn judge(failed: Vec<String>, unchecked: Vec<String>) -> (Verdict, Vec<String>) {
    let verdict = match (failed.is_empty(), unchecked.is_empty()) {
        (false, _) => Verdict::Fail,
        (true, false) => Verdict::Partial,
        (true, true) => Verdict::Pass,
    };
    (verdict, [failed, unchecked].concat())
}

fn verdict_text(verdict: Verdict, reasons: &[String]) -> String {
    let reasons = reasons.iter().map(|why| format!("\n  {why}"));
    format!("verdict        {}{}", verdict.as_str(), reasons.collect::<String>())
}
