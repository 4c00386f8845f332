//! What all reports have in common. `report.html` is a single file without scripts, so it needs no network and can be printed.

pub mod chart;

use std::path::Path;

use mainstay_status::format::table::table;
use maud::{DOCTYPE, Markup, PreEscaped, html};
use serde::Serialize;

use crate::report::{write_file, write_json};

/// Cells that get the color of their meaning.
const JUDGMENTS: [&str; 8] = ["pass", "partial", "fail", "met", "missed", "unknown", "better", "worse"];
/// A longer cell may be broken anywhere, because it can contain a URL.
const SHORT_CELL: usize = 30;

/// A table, and the lines below it. The terminal and the page show the same one.
#[derive(Default)]
pub struct Table {
    pub head: &'static [&'static str],
    pub rows: Vec<Vec<String>>,
    pub remarks: Vec<String>,
}

impl Table {
    pub fn text(&self) -> String {
        let rows = (!self.rows.is_empty()).then(|| table(self.head, self.rows.iter().cloned()));
        rows.into_iter().chain(self.remarks.iter().cloned()).collect::<Vec<_>>().join("\n")
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.rows.is_empty() && self.remarks.is_empty()
    }

    pub fn html(&self) -> Markup {
        let cell = |(text, title): (&String, &&str)| {
            let class = JUDGMENTS.into_iter().find(|word| word == text).or((text.len() > SHORT_CELL).then_some("long"));
            html! { td class=[class] data-title=(title) { @if *title == "time" { time { (text) } } @else { (with_code(text)) } } }
        };
        html! {
            @if !self.rows.is_empty() {
                .scroll { table {
                    thead { tr { @for title in self.head { th { (title) } } } }
                    tbody { @for row in &self.rows { tr { @for pair in row.iter().zip(self.head) { (cell(pair)) } } } }
                } }
            }
            @for remark in &self.remarks { p.note { (with_code(remark)) } }
        }
    }
}

/// Escapes a message, and shows the parts between backticks as code.
pub fn with_code(text: &str) -> Markup {
    if !text.matches('`').count().is_multiple_of(2) {
        return html! { (text) };
    }
    html! { @for (i, part) in text.split('`').enumerate() { @if i % 2 == 1 { code { (part) } } @else { (part) } } }
}

pub const fn met(is_met: Option<bool>) -> &'static str {
    match is_met {
        Some(true) => "met",
        Some(false) => "missed",
        None => "unknown",
    }
}

/// Returns a whole page. `verdict` is one of the judgments.
pub fn page(title: &str, verdict: &str, about: &str, body: &Markup) -> String {
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (title) ": " (verdict) }
                style { (PreEscaped(include_str!("page.css"))) }
            }
            body {
                h1 { (title) ": " span class=(verdict) { (verdict) } }
                p.note { (about) }
                (body)
            }
        }
    };
    page.into_string()
}

/// Returns a measurement beside its objective.
pub fn card(title: &str, measured: &str, objective: &str, is_met: Option<bool>, note: &str) -> Markup {
    html! {
        section {
            h2 { (title) }
            p.figure { b { (measured) } ", objective " (objective) ": " span class=(met(is_met)) { (met(is_met)) } }
            p.note { (note) }
        }
    }
}

/// Writes the files of a report, if there is a directory for them. Returns the lines that name them.
pub fn write_report(
    dir: Option<&Path>,
    report: &impl Serialize,
    page: impl FnOnce() -> anyhow::Result<String>,
) -> anyhow::Result<String> {
    let Some(dir) = dir else { return Ok(String::new()) };
    let json = write_json(dir, report)?;
    let html = std::path::absolute(write_file(dir, "report.html", page()?.as_bytes())?)?;
    Ok(format!("\n\nreport: {}\nopen in a browser: {}", json.display(), html.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_is_shown_as_code_and_stays_escaped() {
        assert_eq!(with_code("<a> `<b>` c").into_string(), "&lt;a&gt; <code>&lt;b&gt;</code> c");
        assert_eq!(with_code("a ` <b>").into_string(), "a ` &lt;b&gt;");
    }
}
