//! Output to stdout: tables for people, versioned JSON for programs. Use `writeln!` on [`stdout`],
//! not `println!`, which panics when the reader has closed the pipe.

use std::io::{BufWriter, IsTerminal, StdoutLock, Write};

use comfy_table::{Table, presets};
use serde::Serialize;

use crate::format::escape;
use crate::format::json::json_line;

/// Output format of results.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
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

/// Whether stdout is a terminal.
pub(crate) fn stdout_is_terminal() -> bool {
    std::io::stdout().is_terminal()
}

/// Prints a result as one JSON document, or as the text that `table` returns.
pub(crate) fn print(format: Format, body: &impl Serialize, table: impl FnOnce() -> String) -> anyhow::Result<()> {
    let mut out = stdout();
    match format {
        Format::Json => json_line(&mut out, body)?,
        Format::Table => writeln!(out, "{}", escape::lines(table().trim_end_matches('\n')))?,
    }
    out.flush()?;
    Ok(())
}

/// Formats a table without borders.
pub(crate) fn table(head: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    table.set_header(head.iter().map(|h| h.to_uppercase()));
    table.add_rows(rows.into_iter().map(|row| row.into_iter().map(|cell| escape::line(&cell))));
    let lines: Vec<_> = table.lines().map(|l| l.trim_end().trim_start_matches(' ').to_owned()).collect();
    lines.join("\n")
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_have_no_borders_or_colors() {
        let t =
            table(&["node", "role"], [vec!["1".to_owned(), "primary".to_owned()], vec!["12".into(), "replica".into()]]);
        let lines: Vec<_> = t.lines().map(|l| l.split_whitespace().collect::<Vec<_>>()).collect();
        assert_eq!(lines, [vec!["NODE", "ROLE"], vec!["1", "primary"], vec!["12", "replica"]]);
        assert!(!t.contains('\x1b'));
    }
}
