//! Marks the output of a command that has failed to print all keys. In a pipe, `import` cannot see the exit code of its source.

use std::io::Write;
use std::time::Duration;

use mainstay_tasks::spawn_blocking;

use crate::data::import::INCOMPLETE;

/// Maximum wait for the reader of the output after a failure.
const MARK_TIMEOUT: Duration = Duration::from_secs(60);

/// Whether a command line that cannot be parsed was meant to print restored keys.
pub(crate) fn prints_keys(args: &[String]) -> bool {
    let command = args.iter().skip_while(|arg| *arg != "restore");
    command.skip(1).any(|arg| arg == "--prefix" || arg.starts_with("--prefix="))
}

/// Ends the output with the line that every import rejects.
pub(crate) fn mark_output() {
    // The reader may be gone.
    let _ = writeln!(std::io::stdout(), "{INCOMPLETE}");
}

/// Does that unless the reader takes nothing, or the user presses Ctrl-C once more.
pub(crate) async fn mark_output_in_time() {
    tokio::select! {
        _ = tokio::time::timeout(MARK_TIMEOUT, spawn_blocking(mark_output)) => {}
        _ = tokio::signal::ctrl_c() => {}
    }
}
