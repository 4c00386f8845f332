//! `mainstay du`: list the prefixes and keys that take the most space.

mod separator;

use clap::Args;
use mainstay_client::{ChildUsage, Error, ErrorKind, UsageRequest, UsageResponse};
use mainstay_node::codes::Exit;
use mainstay_status::format::plural::counted;
use mainstay_status::format::size::bytes;

use super::keys::PrefixArgs;
use crate::notation::Notation;
use crate::output::{self, OutputFormat};
use crate::{GlobalArgs, connect};

/// Maximum number of further levels in which the command looks for the source of old versions.
const LEVELS_MAX: usize = 8;
/// The columns of a terminal that a row needs before its name, at most.
const FIGURES_WIDTH: usize = 50;

/// Show the prefixes and keys that take the most space
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay du                  # the first level
  mainstay du user/            # the next level of a prefix
  mainstay du --separator :    # keys such as user:17:name
  mainstay du --separator ''   # the largest single keys
  mainstay du --node db2:7400  # a replica, or a cluster without a primary

STORED includes old versions and deletes, and is estimated. LIVE is the size of the keys that exist, with their values.")]
pub struct DuArgs {
    /// The keys.
    #[command(flatten)]
    prefix: PrefixArgs,
    /// What ends a level of a key [default: /]
    #[arg(long, value_name = "TEXT")]
    separator: Option<String>,
    /// Maximum number of lines
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=1000))]
    limit: u32,
    /// Client address of the node to ask; default: the primary
    #[arg(long, value_name = "HOST:PORT")]
    node: Option<String>,
    /// The notation.
    #[command(flatten)]
    notation: Notation,
}

pub(crate) async fn run(global: &GlobalArgs, args: DuArgs) -> anyhow::Result<Exit> {
    let notation = args.notation;
    let separator = args.separator.as_deref().map_or(Ok(b"/".to_vec()), |text| notation.decode(text))?.into();
    let prefix = notation.any_key(args.prefix.text()?)?.into();
    let request = UsageRequest { prefix, separator, limit: args.limit, ..UsageRequest::default() };
    let client = connect::client(global)?;
    let usage = client.usage(args.node.as_deref(), request.clone()).await;
    let usage = usage.inspect_err(|error| {
        if args.node.is_none() && global.output == OutputFormat::Table {
            advise(error);
        }
    })?;
    let stored_bytes = usage.total.as_ref().map_or(0, |total| total.stored_bytes);
    let mut source = usage.children.iter().find(|child| is_mostly_old(child, stored_bytes)).cloned();
    for _ in 0..LEVELS_MAX {
        let Some(prefix) = source.as_ref().filter(|child| child.is_prefix && global.output == OutputFormat::Table)
        else {
            break;
        };
        let below = client
            .usage(args.node.as_deref(), UsageRequest { prefix: prefix.name.clone(), limit: 1, ..request.clone() })
            .await;
        let largest = below.ok().and_then(|mut below| below.children.pop());
        let Some(largest) = largest.filter(|child| is_mostly_old(child, 2 * prefix.stored_bytes)) else { break };
        source = Some(largest);
    }
    let json = mainstay_status::usage::json(&usage, |name, bytes| notation.field(name, bytes));
    output::print(global.output, &json, || text(&usage, source.as_ref(), notation))?;
    // This needs further requests, so the table does not wait for it.
    if global.output == OutputFormat::Table {
        let ask = async |request| client.usage(args.node.as_deref(), request).await.ok();
        if let Some(better) = separator::find_better(&request, &usage, notation, ask).await {
            let arguments = std::env::args_os().map(|argument| argument.to_string_lossy().into_owned());
            output::print(global.output, &json, || better.advice(arguments, notation))?;
        }
    }
    Ok(Exit::Ok)
}

/// Whether a child has many old versions or deletes, and they are more than a quarter of `total`.
fn is_mostly_old(child: &ChildUsage, total: u64) -> bool {
    let old = child.stored_bytes.saturating_sub(child.live_bytes);
    child.counted && old > child.live_bytes.max(total / 4).max(1 << 20)
}

/// Prints what the user can do about a failure, beyond what its error says.
fn advise(error: &Error) {
    if error.kind() == ErrorKind::PermissionDenied {
        output::eprint("note: a user with prefixes must name one: `mainstay du PREFIX`");
    }
}

/// Formats the usage as a table with notes. Long names are shortened to fit the terminal.
fn text(usage: &UsageResponse, mostly_old: Option<&ChildUsage>, notation: Notation) -> String {
    let columns = crossterm::terminal::size().ok().filter(|_| output::stdout_is_terminal());
    let width = columns.map_or(usize::MAX, |(columns, _)| usize::from(columns).saturating_sub(FIGURES_WIDTH).max(20));
    let name = |child: &ChildUsage| output::shortened(&notation.column(&child.name), width);
    let row = |child: &ChildUsage, name| {
        let bound = if child.counted { "" } else { "at least " };
        vec![
            bytes(child.stored_bytes),
            format!("{bound}{}", bytes(child.live_bytes)),
            format!("{bound}{}", child.live_keys),
            name,
        ]
    };
    let total = usage.total.clone().unwrap_or_default();
    let rows = usage.children.iter().map(|child| row(child, name(child))).chain([row(&total, "(total)".to_owned())]);
    let mut lines = vec![output::table(&["stored", "live", "keys", "name"], rows), String::new()];
    lines.push(format!("STORED includes old versions. It is estimated from the indexes of node {}.", usage.node_id));
    if !usage.complete {
        lines.push("There are too many names to read all, so these are the largest of a sample.".to_owned());
    } else if usage.unlisted > 0 {
        lines.push(format!("The total includes {}; --limit shows more.", counted(usage.unlisted, "smaller name")));
    }
    if let Some(child) = mostly_old {
        lines.push(format!(
            "{} takes {}, and only {} is live.",
            name(child),
            bytes(child.stored_bytes),
            bytes(child.live_bytes)
        ));
        lines.push("Old versions stay for the history window. `mainstay top` shows who writes.".to_owned());
    }
    lines.push(format!("The log of all keys takes {}, with its unused space.", bytes(usage.log_bytes)));
    lines.extend(
        usage.log_readers.iter().map(|r| format!("  the last {} is retained for {}", bytes(r.bytes), r.description)),
    );
    lines.join("\n")
}
