//! Output to stdout: tables for people, versioned JSON for programs. Use `writeln!` on [`stdout`],
//! not `println!`, which panics when the reader has closed the pipe.

use std::io::{BufWriter, IsTerminal, StdoutLock, Write};

use mainstay_status::format::escape;
use mainstay_status::format::json::json_line;
pub(crate) use mainstay_status::format::table::table;
use serde::Serialize;

/// Output format of results.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum OutputFormat {
    /// For people.
    #[default]
    Table,
    /// For programs: one document, or one per line for streams.
    Json,
}

/// Returns a buffered stdout. The caller must flush it, because errors on drop are lost.
pub(crate) fn stdout() -> BufWriter<StdoutLock<'static>> {
    BufWriter::with_capacity(64 << 10, std::io::stdout().lock())
}

pub(crate) fn stdout_is_terminal() -> bool {
    std::io::stdout().is_terminal()
}

/// Replaces the middle of a text that has more than `width` characters. Both ends can tell keys apart.
pub(crate) fn shortened(text: &str, width: usize) -> String {
    let chars = Vec::from_iter(text.chars());
    if chars.len() <= width {
        return text.to_owned();
    }
    chars[..width / 2].iter().chain(&['…']).chain(&chars[chars.len() - (width - 1) / 2..]).collect()
}

/// Prints a result as one JSON document, or as the text that `table` returns.
pub(crate) fn print(format: OutputFormat, body: &impl Serialize, table: impl FnOnce() -> String) -> anyhow::Result<()> {
    let mut out = stdout();
    match format {
        OutputFormat::Json => json_line(&mut out, body)?,
        OutputFormat::Table => writeln!(out, "{}", escape::lines(table().trim_end_matches('\n')))?,
    }
    out.flush()?;
    Ok(())
}

/// Tells the user of a command that measures that another build is faster.
pub(crate) fn note_if_unoptimized() {
    if let Some(note) = crate::UNOPTIMIZED {
        eprint(format!("note: {note}"));
    }
}

/// Prints a line to stderr. Errors are ignored, because there is nowhere to report them.
pub(crate) fn eprint(text: impl AsRef<str>) {
    let _ = writeln!(std::io::stderr(), "{}", escape::lines(text.as_ref()));
}

/// Asks the user to confirm on the terminal.
///
/// # Errors
/// Returns a usage error if there is no terminal and `--yes` was not given.
pub(crate) fn confirm(question: &str, yes: bool) -> anyhow::Result<bool> {
    if yes {
        return Ok(true);
    }
    if !std::io::stdin().is_terminal() || !std::io::stderr().is_terminal() {
        return Err(super::failure::usage(format!("{question} Pass --yes to confirm.")));
    }
    let mut err = std::io::stderr();
    write!(err, "{} [y/N] ", escape::lines(question))?;
    err.flush()?;
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}
