//! `mainstay export`: prints keys and values as JSON Lines, in the format that `import` reads. Only
//! records go to stdout; progress goes to stderr.

use clap::Args;
use mainstay_client::Metadata;
use mainstay_engine::KeyRange;
use mainstay_node::codes::Exit;
use mainstay_status::format::plural::counted;
use mainstay_status::format::size;
use mainstay_status::format::text::base64;
use serde::Serialize;

use super::get::ReadArgs;
use super::import::LostWrite;
use super::keys::PrefixArgs;
use super::past::{Past, PastArgs, PastKeys};
use crate::incomplete_output::RecordOutput;
use crate::progress::Progress;
use crate::{GlobalArgs, output};

/// Bytes of keys and values between two checks for a signal. A slow reader can take many seconds for one response of the node.
const YIELD_BYTES: u64 = 16 << 10;

/// Export keys and values as JSON Lines
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay export > all.jsonl
  mainstay export user/ | zstd > users.jsonl.zst
  mainstay export --at -5m > then.jsonl

All records are from the same moment. `mainstay import FILE` imports them. For a moment beyond the history window,
the command reads the cluster's repository, so this shell needs its credentials.")]
pub struct ExportArgs {
    /// The keys.
    #[command(flatten)]
    prefix: PrefixArgs,
    /// Read options.
    #[command(flatten)]
    read: ReadArgs,
    /// The repository.
    #[command(flatten)]
    past: PastArgs,
}

/// One record or delete. Bytes that are not UTF-8 go into the `_base64` fields.
#[derive(Default, Serialize)]
pub(crate) struct Line<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
    #[serde(skip_serializing_if = "is_zero")]
    expiry_us: u64,
    /// The lease ID, as a string because many JSON parsers round 64-bit numbers.
    #[serde(skip_serializing_if = "Option::is_none")]
    lease: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    metadata_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    end: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    end_base64: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    delete: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    lost: Option<&'a LostWrite>,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde calls it with a reference")]
fn is_zero(n: &u64) -> bool {
    *n == 0
}

/// Bytes in JSON: as text if they are UTF-8, and otherwise in Base64.
#[derive(Default)]
struct JsonBytes<'a> {
    text: Option<&'a str>,
    base64: Option<String>,
}

fn text_or_base64(bytes: &[u8]) -> JsonBytes<'_> {
    match std::str::from_utf8(bytes) {
        Ok(text) => JsonBytes { text: Some(text), base64: None },
        Err(_) => JsonBytes { text: None, base64: Some(base64(bytes)) },
    }
}

impl<'a> Line<'a> {
    pub(crate) fn put(key: &'a [u8], value: &'a [u8], expiry_us: u64, metadata: &Metadata) -> Self {
        let JsonBytes { text: key, base64: key_base64 } = text_or_base64(key);
        let JsonBytes { text: value, base64: value_base64 } = text_or_base64(value);
        let lease = (metadata.lease != 0).then(|| metadata.lease.to_string());
        let metadata_base64 = (!metadata.fields.is_empty()).then(|| base64(&metadata.fields));
        Self { key, key_base64, value, value_base64, expiry_us, lease, metadata_base64, ..Self::default() }
    }

    /// The delete of a key or, with `end`, of all keys from `key` up to but not including `end`.
    pub(crate) fn delete(key: &'a [u8], end: Option<&'a [u8]>) -> Self {
        let JsonBytes { text: key, base64: key_base64 } = text_or_base64(key);
        let JsonBytes { text: end, base64: end_base64 } = end.map(text_or_base64).unwrap_or_default();
        Self { key, key_base64, end, end_base64, delete: true, ..Self::default() }
    }

    /// Marks the line as a part of a lost write.
    pub(crate) fn of_lost(self, write: &'a LostWrite) -> Self {
        Self { lost: Some(write), ..self }
    }
}

pub(crate) async fn run(global: &GlobalArgs, args: ExportArgs) -> anyhow::Result<Exit> {
    let prefix = args.prefix.text()?.as_bytes();
    let past = Past::new(global, &args.past, prefix)?;
    let options = past.read_options(args.read).await?;
    let mut keys = PastKeys::new(&past, prefix, options.at_lsn);
    let mut entries = keys.read(options, &KeyRange::prefix(prefix)).await?;
    let mut out = RecordOutput::open()?;
    let mut progress = Progress::bytes("export", 0);
    let mut records = 0u64;
    let mut bytes = 0u64;
    while let Some((entry, metadata)) = entries.next().await? {
        out.print(&Line::put(&entry.key, &entry.value, entry.expiry_us, &metadata))?;
        records += 1;
        let before = bytes;
        bytes += (entry.key.len() + entry.value.len()) as u64;
        if before / YIELD_BYTES < bytes / YIELD_BYTES {
            tokio::task::yield_now().await;
        }
        if records.is_multiple_of(1024) {
            progress.update(bytes, 0, || counted(records, "record"));
        }
    }
    out.finish()?;
    progress.clear();
    let at = entries.lsn().unwrap_or(options.at_lsn);
    output::eprint(format!("exported {}, {}, as of LSN {at}", counted(records, "record"), size::bytes(bytes)));
    Ok(Exit::Ok)
}
