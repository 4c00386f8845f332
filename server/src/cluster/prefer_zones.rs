//! `mainstay cluster prefer-zones`: where the primary should run.

use clap::Args;
use mainstay_node::codes::Exit;
use serde::Serialize;

use crate::{GlobalArgs, connect};

/// Choose the zones in which the primary runs
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay cluster prefer-zones eu-west-1a,eu-west-1b
  mainstay cluster prefer-zones --any  # no preference

If no node in these zones can lead, another one does, and hands over when one of them has caught up.")]
pub struct PreferZonesArgs {
    /// The zones, as the nodes name them in node.zone
    #[arg(value_name = "ZONE,…", value_delimiter = ',', required_unless_present = "any")]
    zones: Vec<String>,
    /// Let the primary run in any zone
    #[arg(long, conflicts_with = "zones")]
    any: bool,
}

#[derive(Serialize)]
struct PreferZonesOutput<'a> {
    preferred_zones: &'a [String],
}

pub(super) async fn run(global: &GlobalArgs, args: PreferZonesArgs) -> anyhow::Result<Exit> {
    connect::client(global)?.prefer_zones(&args.zones).await?;
    super::print(global, PreferZonesOutput { preferred_zones: &args.zones }, || match args.any {
        true => "the primary may run in any zone".to_owned(),
        false => format!("the primary runs in {} whenever a node there can lead", args.zones.join(" or ")),
    })
}
