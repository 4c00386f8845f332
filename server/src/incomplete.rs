//! Marks the output of a command that has failed to print all keys. In a pipe, `import` cannot see the exit code of its source.

use std::io::Write;
use std::time::Duration;

use clap::CommandFactory;
use mainstay_node::codes::Exit;
use mainstay_tasks::spawn_blocking;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::Cli;
use crate::data::import::INCOMPLETE;

/// Maximum wait for the reader of the output after a failure.
const MARK_TIMEOUT: Duration = Duration::from_secs(60);
/// The same after SIGTERM, and the exit code that a shell shows for that signal.
const TERMINATE_TIMEOUT: Duration = Duration::from_secs(5);
const TERMINATED: i32 = 143;

/// Whether a command line that cannot be parsed was meant to print keys for an import.
pub(crate) fn prints_keys(args: &[String]) -> bool {
    let command = args.iter().skip_while(|arg| *arg != "restore");
    let cli = Cli::command();
    command.skip(1).any(|arg| arg == "--prefix" || arg.starts_with("--prefix="))
        || args.iter().find_map(|arg| cli.find_subcommand(arg)).is_some_and(|command| command.get_name() == "export")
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

/// Runs an export, and marks its output if it fails or a signal ends it.
pub(crate) async fn guard(export: impl Future<Output = anyhow::Result<Exit>>) -> anyhow::Result<Exit> {
    let (mut terminate, stop) = (signal(SignalKind::terminate())?, CancellationToken::new());
    let stopping = stop.clone();
    // The export blocks its thread while the reader takes nothing.
    mainstay_tasks::spawn(async move {
        terminate.recv().await;
        stopping.cancel();
        tokio::time::sleep(TERMINATE_TIMEOUT).await;
        std::process::exit(TERMINATED)
    });
    let ended = stop.run_until_cancelled(export).await;
    if !matches!(ended, Some(Ok(Exit::Ok | Exit::Warnings))) {
        mark_output_in_time().await;
    }
    ended.unwrap_or_else(|| std::process::exit(TERMINATED))
}
