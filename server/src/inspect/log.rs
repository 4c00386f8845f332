//! `mainstay inspect log`: shows the segments and records of a log, and checks them for damage.
//! Holds one record in memory at a time.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use mainstay_engine::batch::{Op, ops};
use mainstay_engine::fs::Fs;
use mainstay_engine::inspect::{self, CutTailFile, LogCheck, LogFile, RecordFile, SegmentReader, SegmentState};
use mainstay_engine::record::{Kind, Record};
use mainstay_engine::value::Value;
use mainstay_engine::{Lsn, Position};
use mainstay_node::codes::Exit;
use mainstay_status::format::json::json_line;
use mainstay_status::format::plural::{counted, counted_as};
use mainstay_status::format::text::{JsonBytes, escaped};
use mainstay_status::format::{size, time};
use serde::Serialize;

use super::{PathKind, keyspace, name, path_kind, print_verdict};
use crate::failure;
use crate::output::{self, OutputFormat};

/// Show segments and records of the log, and records removed after a failover
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay inspect log ./data                      # list the segments
  mainstay inspect log ./data --from 100 --to 120  # list these records
  mainstay inspect log ./data/diverged/FILE.records --records
  mainstay inspect log ./data --verify             # check checksums, LSNs and the hash chain
  mainstay inspect log ./data --records -o json | jq 'select(.kind == \"epoch start\")'

A crash can leave an unfinished record at the end of the log. --verify reports it as a note, not as damage:
the record was never acknowledged, and the next start removes it.

Exit code 4 if the log is damaged, 5 if there is no log.")]
pub struct LogArgs {
    /// A data directory, a log segment, or a file of removed records
    #[arg(value_name = "PATH")]
    path: PathBuf,
    /// List the records
    #[arg(long)]
    records: bool,
    /// List the records starting at this LSN
    #[arg(long, value_name = "LSN")]
    from: Option<u64>,
    /// List the records up to this LSN
    #[arg(long, value_name = "LSN")]
    to: Option<u64>,
    /// Check all data, and report damage
    #[arg(long, conflicts_with_all = ["records", "from", "to"])]
    verify: bool,
}

pub(super) fn run(format: OutputFormat, fs: &Arc<dyn Fs>, args: &LogArgs) -> anyhow::Result<Exit> {
    let found = path_kind(&**fs, &args.path, "log")?;
    if args.verify {
        return verify(format, fs, &found);
    }
    if args.records || args.from.is_some() || args.to.is_some() {
        return records(format, &**fs, &found, args);
    }
    summary(format, fs, &found)
}

#[derive(Serialize)]
struct Summary {
    path: String,
    durable_lsn: Option<u64>,
    committed_lsn: Option<u64>,
    segments: Vec<Segment>,
    cut_tails: Vec<Tail>,
}

#[derive(Serialize)]
struct Segment {
    file: String,
    bytes: u64,
    /// `log`, `blank` (preallocated, or damaged) or `newer` (written by a newer version).
    state: &'static str,
    first_lsn: Option<u64>,
    /// Last LSN, taken from the header of the next segment.
    last_lsn: Option<u64>,
    base_epoch: Option<u64>,
    base_chain: Option<String>,
    base_time: Option<String>,
    salt: Option<u32>,
}

#[derive(Serialize)]
struct Tail {
    file: String,
    bytes: u64,
    epoch: u64,
    from_lsn: u64,
    to_lsn: u64,
}

impl From<&CutTailFile> for Tail {
    fn from(t: &CutTailFile) -> Self {
        let file = t.path.display().to_string();
        Self { file, bytes: t.bytes, epoch: t.epoch.0, from_lsn: t.from.0, to_lsn: t.to.0 }
    }
}

fn segment(file: &LogFile, next: Option<Position>) -> Segment {
    let header = file.header();
    Segment {
        file: name(&file.path),
        bytes: file.bytes,
        state: match file.state {
            SegmentState::Used(_) => "log",
            SegmentState::Blank => "blank",
            SegmentState::Newer(_) => "newer",
        },
        first_lsn: header.map(|h| h.base.lsn.next().0),
        last_lsn: header.and(next).map(|p| p.lsn.0),
        base_epoch: header.map(|h| h.base.epoch.0),
        base_chain: header.map(|h| h.base.chain.to_string()),
        base_time: header.map(|h| time::utc(h.base.ts.0)),
        salt: header.map(|h| h.salt),
    }
}

fn summary(format: OutputFormat, fs: &Arc<dyn Fs>, at: &PathKind) -> anyhow::Result<Exit> {
    let (path, files, tails, evidence) = match at {
        PathKind::Directory(dir) => {
            let files = inspect::log_files(&**fs, &dir.join("log"))?;
            (dir, files, inspect::cut_tails(&**fs, dir)?, inspect::state_files(fs, dir)?.evidence)
        }
        PathKind::File(path) => match CutTailFile::read(&**fs, path)? {
            Some(tail) => (path, Vec::new(), vec![tail], None),
            None => (path, vec![LogFile::read(&**fs, path)?], Vec::new(), None),
        },
    };
    let next = |n: usize| files.get(n + 1).and_then(LogFile::header).map(|h| h.base);
    let summary = Summary {
        path: path.display().to_string(),
        durable_lsn: evidence.map(|known| known.durable.0),
        committed_lsn: evidence.map(|known| known.committed.0),
        segments: files.iter().enumerate().map(|(n, f)| segment(f, next(n))).collect(),
        cut_tails: tails.iter().map(Tail::from).collect(),
    };
    output::print(format, &summary, || text(&summary))?;
    Ok(Exit::Ok)
}

fn text(s: &Summary) -> String {
    let number = |n: Option<u64>| n.map_or_else(|| "-".to_owned(), |n| n.to_string());
    let mut out = Vec::new();
    if !s.segments.is_empty() {
        let rows = s.segments.iter().map(|g| {
            let chain = g.base_chain.clone().unwrap_or_else(|| "-".into());
            let first = number(g.first_lsn);
            let last = number(g.last_lsn);
            let epoch = number(g.base_epoch);
            vec![g.file.clone(), g.state.into(), size::bytes(g.bytes), first, last, epoch, chain]
        });
        let head = ["segment", "state", "size", "first lsn", "last lsn", "epoch before", "chain before"];
        out.push(output::table(&head, rows));
    }
    if let Some((durable, committed)) = s.durable_lsn.zip(s.committed_lsn) {
        out.push(format!("known durable: LSN {durable}, known committed: LSN {committed}"));
    }
    if !s.cut_tails.is_empty() {
        let row = |t: &Tail| {
            let from = t.from_lsn.to_string();
            let to = t.to_lsn.to_string();
            vec![name(Path::new(&t.file)), size::bytes(t.bytes), t.epoch.to_string(), from, to]
        };
        out.push(output::table(&["cut tail", "size", "epoch", "first lsn", "last lsn"], s.cut_tails.iter().map(row)));
    }
    if out.is_empty() {
        out.push(format!("{} has no log segment", s.path));
    }
    out.join("\n\n")
}

#[derive(Serialize)]
struct RecordLine<'a> {
    lsn: u64,
    epoch: u64,
    kind: &'static str,
    commit_ts_us: u64,
    commit_time: String,
    chain: String,
    bytes: usize,
    session: u64,
    sequence: u64,
    /// The highest durable LSN that the node knew when it wrote the record. Removed records have none.
    durable_lsn: Option<u64>,
    file: String,
    offset: u64,
    ops: Vec<OpLine<'a>>,
}

#[derive(Serialize)]
struct OpLine<'a> {
    op: &'static str,
    keyspace: String,
    key: JsonBytes<'a>,
    /// For a range delete: the end of the range (exclusive); empty for the end of the keyspace.
    #[serde(skip_serializing_if = "Option::is_none")]
    end: Option<JsonBytes<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_bytes: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expiry_us: Option<u64>,
}

fn op(op: Op<'_>) -> OpLine<'_> {
    let line = |op, space, key| OpLine {
        op,
        keyspace: keyspace(space),
        key: JsonBytes(key),
        end: None,
        value_bytes: None,
        expiry_us: None,
    };
    match op {
        Op::Put { keyspace, key, envelope } => {
            let value = Value::decode(envelope).ok();
            let (bytes, expiry) = value.map_or((envelope.len(), None), |v| (v.data.len(), v.expiry));
            OpLine { value_bytes: Some(bytes), expiry_us: expiry.map(|t| t.0), ..line("put", keyspace, key) }
        }
        Op::Delete { keyspace, key } => line("delete", keyspace, key),
        Op::DeleteRange { keyspace, range } => {
            OpLine { end: Some(JsonBytes(range.end.into_encoded())), ..line("delete range", keyspace, range.start) }
        }
    }
}

struct Lines<W> {
    out: W,
    format: OutputFormat,
    from: Lsn,
    to: Lsn,
}

impl<W: Write> Lines<W> {
    fn record(&mut self, r: &Record<'_>, durable: Option<Lsn>, file: &Path, offset: u64) -> anyhow::Result<()> {
        let h = r.header;
        if h.lsn < self.from || h.lsn > self.to {
            return Ok(());
        }
        let kind = match h.kind {
            Kind::Batch => "batch",
            Kind::EpochStart => "epoch start",
            Kind::TimelineStart => "timeline start",
        };
        let body = if h.kind == Kind::Batch { r.body } else { &[] };
        let all = ops(body).map(|o| o.map(op)).collect::<Result<Vec<_>, _>>()?;
        let line = RecordLine {
            lsn: h.lsn.0,
            epoch: h.epoch.0,
            kind,
            commit_ts_us: h.ts.0,
            commit_time: time::utc(h.ts.0),
            chain: r.chain.to_string(),
            bytes: r.bytes.len(),
            session: h.session,
            sequence: h.sequence,
            durable_lsn: durable.map(|l| l.0),
            file: name(file),
            offset,
            ops: all,
        };
        match self.format {
            OutputFormat::Json => json_line(&mut self.out, &line),
            OutputFormat::Table => self.text(&line),
        }
    }

    fn text(&mut self, l: &RecordLine<'_>) -> anyhow::Result<()> {
        let RecordLine { lsn, epoch, kind, commit_time, bytes, file, offset, .. } = l;
        let durable = l.durable_lsn.map(|d| format!("  durable {d}")).unwrap_or_default();
        let session = if l.session == 0 { String::new() } else { format!("  session {} #{}", l.session, l.sequence) };
        let position = format!("{file}+{offset}");
        writeln!(
            self.out,
            "LSN {lsn}  epoch {epoch}  {commit_time}  {kind}  {bytes} B{durable}{session}  chain {}  {position}",
            l.chain
        )?;
        for o in &l.ops {
            let end = o.end.map(|e| format!(" to {}", if e.0.is_empty() { "the end".into() } else { escaped(e.0) }));
            let value = o.value_bytes.map(|n| format!("  {n} B")).unwrap_or_default();
            let expiry = o.expiry_us.map(|t| format!("  expires {}", time::utc(t))).unwrap_or_default();
            let op = o.op;
            let space = &o.keyspace;
            let key = escaped(o.key.0);
            let end = end.unwrap_or_default();
            writeln!(self.out, "    {op}  {space}  {key}{end}{value}{expiry}")?;
        }
        Ok(())
    }
}

fn records(format: OutputFormat, fs: &dyn Fs, at: &PathKind, args: &LogArgs) -> anyhow::Result<Exit> {
    let from = Lsn(args.from.unwrap_or(0));
    let to = Lsn(args.to.unwrap_or(u64::MAX));
    if from > to {
        return Err(failure::usage(format!("--from {from} is greater than --to {to}")));
    }
    let mut lines = Lines { out: output::stdout(), format, from, to };
    match at {
        PathKind::File(path) if CutTailFile::read(fs, path)?.is_some() => {
            let mut records = RecordFile::open(fs, path)?;
            let mut offset = 0;
            while let Some(r) = records.next()? {
                let bytes = r.bytes.len() as u64;
                lines.record(&r, None, path, offset)?;
                offset += bytes;
            }
        }
        PathKind::File(path) => segment_records(fs, &mut lines, &LogFile::read(fs, path)?)?,
        PathKind::Directory(dir) => {
            let files = inspect::log_files(fs, &dir.join("log"))?;
            for (n, file) in files.iter().enumerate() {
                let last = files.get(n + 1).and_then(LogFile::header).map_or(Lsn::MAX, |h| h.base.lsn);
                if last >= from && file.header().is_some_and(|h| h.base.lsn < to) {
                    segment_records(fs, &mut lines, file)?;
                }
            }
        }
    }
    lines.out.flush()?;
    Ok(Exit::Ok)
}

fn segment_records(fs: &dyn Fs, lines: &mut Lines<impl Write>, file: &LogFile) -> anyhow::Result<()> {
    let Some(header) = file.header() else { return Ok(()) };
    let mut frames = SegmentReader::open(fs, &file.path, &header)?;
    loop {
        let frame = match frames.next() {
            Ok(Some(frame)) => frame,
            Ok(None) => return Ok(()),
            Err(e) => {
                lines.out.flush()?;
                return Err(e.into());
            }
        };
        if let Some(r) = frame.record {
            if r.header.lsn > lines.to {
                return Ok(());
            }
            lines.record(&r, Some(frame.durable), &file.path, frame.offset)?;
        }
    }
}

#[derive(Serialize)]
struct VerifySummary {
    segments: usize,
    records: u64,
    bytes: u64,
    first_lsn: Option<u64>,
    last_lsn: Option<u64>,
    last_epoch: Option<u64>,
    last_chain: Option<String>,
    torn_tail: Option<TornWrite>,
    cut_tails: usize,
}

#[derive(Serialize)]
struct TornWrite {
    file: String,
    offset: u64,
    bytes: u64,
    lsn: u64,
}

fn verify(format: OutputFormat, fs: &Arc<dyn Fs>, at: &PathKind) -> anyhow::Result<Exit> {
    let (path, check) = match at {
        PathKind::Directory(dir) => (dir, inspect::check_log_in_directory(fs, dir)?),
        PathKind::File(path) => match CutTailFile::read(&**fs, path)? {
            Some(tail) => {
                let inspect::TailCheck { records, finding } = tail.check(&**fs)?;
                let check = LogCheck { findings: finding.into_iter().collect(), ..LogCheck::default() };
                (path, LogCheck { tails: vec![inspect::CheckedTail { file: tail, records }], ..check })
            }
            None => (path, inspect::check_segment(&**fs, path)?),
        },
    };
    let bytes = check.segments.iter().map(|s| s.file.bytes).chain(check.tails.iter().map(|t| t.file.bytes)).sum();
    let end = check.end();
    let checked = VerifySummary {
        segments: check.segments.len(),
        records: check.records()
            + if check.segments.is_empty() { check.tails.iter().map(|t| t.records).sum() } else { 0 },
        bytes,
        first_lsn: check.segments.iter().find_map(|s| s.file.header()).map(|h| h.base.lsn.next().0),
        last_lsn: end.map(|p| p.lsn.0),
        last_epoch: end.map(|p| p.epoch.0),
        last_chain: end.map(|p| p.chain.to_string()),
        torn_tail: check.unfinished.as_ref().map(|u| TornWrite {
            file: u.path.display().to_string(),
            offset: u.offset,
            bytes: u.bytes,
            lsn: u.lsn.0,
        }),
        cut_tails: check.tails.len(),
    };
    let summary = describe(&checked, path);
    print_verdict(format, path, checked, &summary, notes(&check), &check.findings)
}

fn describe(c: &VerifySummary, path: &Path) -> String {
    let range = c.first_lsn.zip(c.last_lsn).filter(|(first, last)| first <= last);
    let range = range.map(|(first, last)| format!(", LSN {first} to {last}")).unwrap_or_default();
    let segments = c.segments;
    let records = c.records;
    let tails = c.cut_tails;
    let bytes = size::bytes(c.bytes);
    format!(
        "{}: {}, {}, {}{range}, {bytes} read",
        path.display(),
        counted(segments, "segment"),
        counted(tails, "cut tail"),
        counted(records, "record")
    )
}

fn notes(check: &LogCheck) -> Vec<String> {
    let mut out = Vec::new();
    if let Some(u) = &check.unfinished {
        out.push(format!(
            "torn tail, or a write in progress: {} at offset {} (LSN {}), {} never acknowledged",
            u.path.display(),
            u.offset,
            u.lsn,
            counted_as(u.bytes, "byte that was", "bytes that were")
        ));
    }
    if let Some(cut) = check.cut {
        out.push(format!("a cut is in progress: the next start ends the log at LSN {}", cut.lsn));
    }
    out
}
