//! Tables for the terminal.

use comfy_table::{Table, presets};

use super::escape;

/// Formats a table without borders.
pub fn table(head: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    table.set_header(head.iter().map(|h| h.to_uppercase()));
    table.add_rows(rows.into_iter().map(|row| row.into_iter().map(|cell| escape::line(&cell))));
    let lines: Vec<_> = table.lines().map(|l| l.trim_end().trim_start_matches(' ').to_owned()).collect();
    lines.join("\n")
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
