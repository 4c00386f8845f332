//! Marks the output of a command that has failed to print all keys. In a pipe, `import` cannot see the exit code of its source.

mod writer;

use std::time::Duration;

use clap::CommandFactory;
use mainstay_node::codes::Exit;
use mainstay_tasks::spawn_blocking;
use serde_json::json;

use crate::Cli;
use crate::terminate::until_terminated;
pub(crate) use writer::RecordOutput;

/// Maximum wait for the reader of the output after a failure.
const MARK_TIMEOUT: Duration = Duration::from_secs(60);

/// Whether a line is the one that [`mark_output`] prints.
pub(crate) fn is_mark(line: &str) -> bool {
    line.starts_with(r#"{"error":"#)
}

/// Whether a command line that cannot be parsed was meant to print keys for an import.
pub(crate) fn prints_keys(args: &[String]) -> bool {
    let command = args.iter().skip_while(|arg| *arg != "restore");
    let cli = Cli::command();
    command.skip(1).any(|arg| arg == "--prefix" || arg.starts_with("--prefix="))
        || args.iter().find_map(|arg| cli.find_subcommand(arg)).is_some_and(|command| command.get_name() == "export")
}

/// Ends the output with a line that every import rejects, because no release knows its field.
pub(crate) fn mark_output() {
    let print = || {
        let mut out = RecordOutput::open()?;
        out.print(&json!({ "error": "the command has failed, so this output is incomplete" }))?;
        out.finish()
    };
    // The reader may be gone.
    let _ = print();
}

/// Marks the output as incomplete. Gives up if the reader stalls, or if the user presses Ctrl-C once more.
pub(crate) async fn mark_output_in_time() {
    tokio::select! {
        _ = tokio::time::timeout(MARK_TIMEOUT, spawn_blocking(mark_output)) => {}
        _ = tokio::signal::ctrl_c() => {}
    }
}

/// Runs an export, and marks its output if it fails or a signal ends it.
pub(crate) async fn guard(export: impl Future<Output = anyhow::Result<Exit>>) -> anyhow::Result<Exit> {
    let ended = until_terminated(export).await?;
    if !matches!(ended, Ok(Ok(Exit::Ok | Exit::Warnings))) {
        mark_output_in_time().await;
    }
    ended.unwrap_or_else(|terminated| terminated.exit())
}
