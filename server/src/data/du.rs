//! `mainstay du`: list the prefixes and keys that take the most space.

use clap::Args;
use mainstay_client::{ChildUsage, UsageRequest, UsageResponse};
use mainstay_node::codes::Exit;
use mainstay_status::format::plural::counted;
use mainstay_status::format::size::bytes;

use super::keys::PrefixArgs;
use crate::notation::Notation;
use crate::output::{self, Format};
use crate::{Global, connect};

/// Maximum number of further levels in which the command looks for the source of old versions.
const LEVELS_MAX: usize = 8;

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
    #[arg(long, value_name = "N", default_value_t = 15, value_parser = clap::value_parser!(u32).range(1..=1000))]
    limit: u32,
    /// Client address of the node to ask; default: the primary
    #[arg(long, value_name = "HOST:PORT")]
    node: Option<String>,
    /// The notation.
    #[command(flatten)]
    notation: Notation,
}

pub(crate) async fn run(global: &Global, args: DuArgs) -> anyhow::Result<Exit> {
    let notation = args.notation;
    let separator = args.separator.as_deref().map_or(Ok(b"/".to_vec()), |text| notation.decode(text))?.into();
    let prefix = notation.any_key(args.prefix.text()?)?.into();
    let request = UsageRequest { prefix, separator, limit: args.limit, ..UsageRequest::default() };
    let client = connect::client(global)?;
    let usage = client.usage(args.node.as_deref(), request.clone()).await?;
    let mut source = usage.children.iter().find(|child| is_mostly_old(child, usage.stored_bytes)).cloned();
    for _ in 0..LEVELS_MAX {
        let Some(prefix) = source.as_ref().filter(|child| child.is_prefix && global.output == Format::Table) else {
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
    Ok(Exit::Ok)
}

/// Whether a child has many old versions or deletes, and they are more than a quarter of `total`.
fn is_mostly_old(child: &ChildUsage, total: u64) -> bool {
    let old = child.stored_bytes.saturating_sub(child.live_bytes);
    child.counted && old > child.live_bytes.max(total / 4).max(1 << 20)
}

fn text(usage: &UsageResponse, mostly_old: Option<&ChildUsage>, notation: Notation) -> String {
    let row = |child: &ChildUsage| {
        let bound = if child.counted { "" } else { "at least " };
        let live = [bytes(child.live_bytes), child.live_keys.to_string()].map(|text| format!("{bound}{text}"));
        [&[bytes(child.stored_bytes)][..], &live, &[notation.column(&child.name)]].concat()
    };
    let mut out = match usage.children.is_empty() {
        true if usage.complete => format!("Node {} stores no such keys.\n", usage.node_id),
        _ => format!(
            "{}\n\nNode {} stores about {} for these keys, with their old versions. Stored sizes are estimated from the indexes.\n",
            output::table(&["stored", "live", "keys", "name"], usage.children.iter().map(row)),
            usage.node_id,
            bytes(usage.stored_bytes)
        ),
    };
    let rest = bytes(usage.stored_bytes.saturating_sub(usage.children.iter().map(|child| child.stored_bytes).sum()));
    if !usage.complete {
        out += &format!(
            "{rest} of that is not listed. There are too many names to read all, so these are the largest of a sample.\n"
        );
    } else if usage.unlisted > 0 {
        out += &format!("{rest} of that is in {}; --limit shows more.\n", counted(usage.unlisted, "smaller name"));
    }
    if let Some(child) = mostly_old {
        out += &format!(
            "{} takes {}, and only {} is live. Old versions stay for the history window; `mainstay top` shows who writes.\n",
            notation.column(&child.name),
            bytes(child.stored_bytes),
            bytes(child.live_bytes)
        );
    }
    out += &format!("The log of all keys takes {}.\n", bytes(usage.log_bytes));
    out.extend(
        usage.log_readers.iter().map(|r| format!("  {} of it is retained for {}\n", bytes(r.bytes), r.description)),
    );
    out
}
