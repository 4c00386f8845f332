//! `mainstay incr`: add to the number in a key and print the result.

use clap::Args;
use mainstay_node::codes::Exit;
use serde::Serialize;

use crate::notation::Notation;
use crate::{GlobalArgs, connect, output};

/// Add to the number in a key and print the result
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay incr visits  # a missing key counts as 0, so this prints 1
  mainstay incr stock/shoes -2")]
pub struct IncrArgs {
    /// The key
    key: String,
    /// How much to add; negative numbers subtract
    #[arg(default_value_t = 1, allow_negative_numbers = true)]
    by: i64,
    /// The notation.
    #[command(flatten)]
    notation: Notation,
}

#[derive(Serialize)]
struct IncrOutput {
    value: i64,
}

pub(crate) async fn run(global: &GlobalArgs, args: IncrArgs) -> anyhow::Result<Exit> {
    let value = connect::client(global)?.increment(args.notation.key(&args.key)?, args.by).await?;
    output::print(global.output, &IncrOutput { value }, || value.to_string())?;
    Ok(Exit::Ok)
}
