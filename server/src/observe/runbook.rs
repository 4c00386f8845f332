//! `mainstay runbook`: the instructions for each alert. They are part of the binary, because an operator needs them while
//! the cluster is down, on a machine without the source.

use std::io::Write;

use clap::Args;
use clap::builder::{PossibleValue, PossibleValuesParser};
use mainstay_node::codes::Exit;

use crate::output;

macro_rules! pages {
    ($($name:literal,)*) => {
        &[$(($name, include_str!(concat!("../../embedded/runbooks/", $name, ".md")))),*]
    };
}

const OVERVIEW: &str = include_str!("../../embedded/runbooks/README.md");
pub(crate) const PAGES: &[(&str, &str)] = pages![
    "all-nodes-lost",
    "archive-behind",
    "archive-diverged",
    "backup-problem",
    "backup-too-old",
    "backups-deleted",
    "certificate-expiring",
    "clocks-differ",
    "data-damaged",
    "copy-behind",
    "degraded",
    "disk-filling",
    "link-behind",
    "link-clocks-differ",
    "link-conflicts",
    "link-down",
    "no-primary",
    "node-in-trouble",
    "node-lost",
    "nothing-to-restore",
    "replica-lagging",
    "repository-damaged",
    "requests-failing",
    "restore-too-slow",
    "standby-behind",
    "survives-no-failure",
    "test-restore",
    "time-differs",
    "two-clusters",
    "upkeep-failing",
    "writes-blocked",
    "writes-slow",
    "zone-critical",
    "zone-lost",
];

/// Print the runbook for an alert
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay runbook  # list the runbooks, and show how to set up your shell
  mainstay runbook no-primary
  mainstay runbook MainstayNoPrimary")]
pub struct RunbookArgs {
    /// The runbook, or the name of its alert
    #[arg(value_parser = PossibleValuesParser::new(PAGES.iter().map(names)))]
    name: Option<String>,
}

/// Returns the name of a page, and as its aliases those of the alerts in its title.
fn names(&(name, text): &(&'static str, &'static str)) -> PossibleValue {
    let title = text.lines().next().unwrap_or_default().split([' ', ',']);
    PossibleValue::new(name).aliases(title.filter(|word| word.starts_with("Mainstay")))
}

pub(crate) fn run(args: &RunbookArgs) -> anyhow::Result<Exit> {
    let page = PAGES.iter().find(|page| args.name.as_ref().is_some_and(|name| names(page).matches(name, false)));
    let mut out = output::stdout();
    out.write_all(page.map_or(OVERVIEW, |(_, text)| text).as_bytes())?;
    out.flush()?;
    Ok(Exit::Ok)
}
