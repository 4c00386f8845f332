//! `mainstay link conflicts`: lists the values that lost against a write in another cluster, and writes them again.

use std::io::Write;

use clap::{Args, Subcommand};
use mainstay_client::Client;
use mainstay_node::codes::Exit;
use mainstay_proto::v1::Conflict;
use mainstay_status::format::json::json_line;
use mainstay_status::format::text::{JsonBytes, escaped};
use mainstay_status::format::time;
use serde::Serialize;

use crate::GlobalArgs;
use crate::output::{self, OutputFormat};

/// Maximum number of rows of the table.
const ROWS_MAX: usize = 1000;
/// Maximum number of characters of a value in the table.
const VALUE_CHARS_MAX: usize = 40;

/// List the values that lost a conflict, or restore one
#[derive(Debug, Args)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "\
Examples:
  mainstay link conflicts
  mainstay link conflicts --prefix cart/ -o json  # one line for each conflict
  mainstay link conflicts take 7f3a21"
)]
pub struct ConflictsArgs {
    /// Only keys that start with this
    #[arg(long)]
    prefix: Option<String>,
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Restore a value that lost a conflict; exits with code 6 if the key has changed since
    #[command(after_help = "\
Examples:
  mainstay link conflicts take 7f3a21
  mainstay link conflicts take 7f3a21 --force")]
    Take {
        /// ID of the conflict, or at least its first six digits
        id: String,
        /// Write the value even if the key has changed since the conflict, or the sum may include increments that were not lost
        #[arg(long)]
        force: bool,
    },
}

#[derive(Serialize)]
struct ConflictRow<'a> {
    id: &'a str,
    key: JsonBytes<'a>,
    time: String,
    /// The start of the value that lost.
    lost: JsonBytes<'a>,
    lost_bytes: u64,
    is_increment: bool,
    may_include_known: bool,
    lost_from: &'a str,
    /// The start of the value that won, or `None` if a delete won.
    winner: Option<JsonBytes<'a>>,
    winner_from: &'a str,
}

impl<'a> ConflictRow<'a> {
    fn new(c: &'a Conflict) -> Self {
        Self {
            id: &c.id,
            key: JsonBytes(&c.key),
            time: time::utc(c.found_us),
            lost: JsonBytes(&c.lost),
            lost_bytes: c.lost_bytes,
            is_increment: c.is_increment,
            may_include_known: c.may_include_known,
            lost_from: &c.lost_from,
            winner: c.winner.as_deref().map(JsonBytes),
            winner_from: &c.winner_from,
        }
    }
}

pub(super) async fn run(global: &GlobalArgs, client: &Client, args: ConflictsArgs) -> anyhow::Result<Exit> {
    #[derive(Serialize)]
    struct TakeOutput<'a> {
        key: JsonBytes<'a>,
        lsn: u64,
    }
    let Some(Action::Take { id, force }) = args.action else {
        return list(global.output, client, args.prefix.unwrap_or_default().as_bytes()).await;
    };
    let taken = client.take_conflict(&id, force).await?;
    output::print(global.output, &TakeOutput { key: JsonBytes(&taken.key), lsn: taken.lsn }, || {
        format!("wrote {} again at LSN {}", escaped(&taken.key), taken.lsn)
    })?;
    Ok(Exit::Ok)
}

async fn list(format: OutputFormat, client: &Client, prefix: &[u8]) -> anyhow::Result<Exit> {
    let mut rows = Vec::new();
    let mut from = Vec::new();
    while rows.len() <= ROWS_MAX {
        let page = client.conflicts(prefix, &from).await?;
        if format == OutputFormat::Json {
            let mut out = output::stdout();
            page.conflicts.iter().try_for_each(|conflict| json_line(&mut out, &ConflictRow::new(conflict)))?;
            out.flush()?;
        } else {
            rows.extend(page.conflicts.iter().map(row));
        }
        if page.next.is_empty() {
            break;
        }
        from = page.next.into();
    }
    if format == OutputFormat::Table {
        let is_cut = rows.len() > ROWS_MAX;
        rows.truncate(ROWS_MAX);
        output::print(format, &(), || match rows.is_empty() {
            true => "there are no conflicts".to_owned(),
            false => output::table(&["id", "key", "time", "lost", "lost from", "winner"], rows),
        })?;
        if is_cut {
            output::eprint(format!("these are the first {ROWS_MAX} conflicts; use --prefix, or -o json for all"));
        }
    }
    Ok(Exit::Ok)
}

fn row(c: &Conflict) -> Vec<String> {
    let lost = match (c.is_increment, c.may_include_known) {
        (true, true) => format!("increments of {}, some not lost", short(&c.lost)),
        (true, false) => format!("increments of {}", short(&c.lost)),
        (false, _) => short(&c.lost),
    };
    let lost_from = if c.lost_from.is_empty() { "-" } else { &c.lost_from };
    let mut winner = c.winner.as_deref().map_or_else(|| "(deleted)".to_owned(), short);
    if !c.winner_from.is_empty() {
        winner = format!("{winner} from {}", c.winner_from);
    }
    vec![c.id.clone(), escaped(&c.key), time::utc_seconds(c.found_us), lost, lost_from.to_owned(), winner]
}

fn short(value: &[u8]) -> String {
    let text = escaped(value);
    match text.char_indices().nth(VALUE_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    }
}
