//! Reads the lines of a text file, which may be compressed with zstd. The first bytes show that, so that stdin works too. Lines
//! have a maximum length, so that a malformed file cannot fill the memory.

use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::Context;
use mainstay_engine::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use mainstay_status::format::file::TextReader;
use serde::Deserialize;
use serde::de::IgnoredAny;

/// Maximum length of a line in bytes: the largest value and its key, and some room. JSON needs up to six bytes for one.
pub(super) const LINE_BYTES_MAX: usize = 6 * (VALUE_BYTES_MAX + KEY_BYTES_MAX) + (1 << 20);
const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
const BUFFER_BYTES: usize = 128 << 10;
/// The end of each message about a file that may have another format.
pub(super) const FORMATS: &str = "`import` reads JSON Lines, JSON arrays and CSV, as UTF-8 or as UTF-16 with a byte order mark, plain or compressed with zstd";

type Input = Box<dyn Read + Send>;

pub(super) struct LineReader {
    input: BufReader<TextReader<BufReader<Input>>>,
    /// The current line with its line break, or the current JSON value.
    pub(super) text: String,
    /// Number of the line in which `text` starts, or in which [`Self::peek`] has stopped. The first line is 1.
    pub(super) number: u64,
    /// Number of line breaks that were read.
    breaks: u64,
    /// The spaces and tabs that [`Self::peek`] has passed. They belong to the next line.
    indent: Vec<u8>,
    /// Whether a CR alone ends a line. The first line decides that, because in other files it can be a part of a value.
    cr_ends_line: Option<bool>,
}

pub(super) struct OpenedInput {
    pub(super) lines: LineReader,
    /// The size of the file, or 0 if it is unknown.
    pub(super) total_bytes: u64,
}

impl LineReader {
    /// Opens a file, or stdin for `-`. `consumed` counts the bytes read.
    #[expect(clippy::disallowed_methods, reason = "a file of the user, not of a store")]
    pub(super) fn open(file: &Path, consumed: Arc<AtomicU64>) -> anyhow::Result<OpenedInput> {
        let path = file.to_string_lossy();
        let (raw, total_bytes): (Input, u64) = if path == "-" {
            (Box::new(io::stdin()), 0)
        } else {
            let file = std::fs::File::open(file).with_context(|| format!("cannot open {path}"))?;
            let total = file.metadata().map_or(0, |m| if m.is_file() { m.len() } else { 0 });
            (Box::new(file), total)
        };
        let lines = Self::new(Box::new(CountingReader { inner: raw, count: consumed }), path.ends_with(".zst"));
        let lines = lines.with_context(|| format!("cannot read {path}"))?;
        Ok(OpenedInput { lines, total_bytes })
    }

    pub(super) fn new(mut raw: Input, is_zstd: bool) -> io::Result<Self> {
        let mut head = Vec::new();
        raw.by_ref().take(ZSTD_MAGIC.len() as u64).read_to_end(&mut head)?;
        let is_zstd = is_zstd || head == ZSTD_MAGIC;
        let whole = Cursor::new(head).chain(raw);
        let bytes: Input = if is_zstd { Box::new(zstd::Decoder::new(whole)?) } else { Box::new(whole) };
        let text = TextReader::new(BufReader::with_capacity(BUFFER_BYTES, bytes));
        let input = BufReader::with_capacity(BUFFER_BYTES, text);
        Ok(Self { input, text: String::new(), number: 0, breaks: 0, indent: Vec::new(), cr_ends_line: None })
    }

    /// Reads the next line. Returns false at the end of the input.
    pub(super) fn advance(&mut self) -> Result<bool, String> {
        let mut line = std::mem::take(&mut self.text).into_bytes();
        line.clear();
        line.append(&mut self.indent);
        self.breaks += 1;
        self.number = self.breaks;
        let mut input = self.input.by_ref().take(LINE_BYTES_MAX as u64 + 1);
        match self.cr_ends_line {
            Some(false) => input.read_until(b'\n', &mut line).map(drop),
            Some(true) | None => read_until_cr_or_lf(&mut input, &mut line),
        }
        .map_err(|e| describe(&e))?;
        self.cr_ends_line.get_or_insert_with(|| line.ends_with(b"\r"));
        self.set_text(line)?;
        Ok(!self.text.is_empty())
    }

    fn set_text(&mut self, bytes: Vec<u8>) -> Result<(), String> {
        check_length(&bytes)?;
        // UTF-16 without a byte order mark passes for UTF-8, also where it was appended to a file. So does a tail of zeros.
        if bytes.contains(&0) {
            return Err(format!("the file is not UTF-8 text, because it has a zero byte; {FORMATS}"));
        }
        self.text = String::from_utf8(bytes).map_err(|e| e.to_string())?;
        Ok(())
    }

    /// Passes white space, and returns the next byte without reading it. Returns `None` at the end of the input.
    pub(super) fn peek(&mut self) -> Result<Option<u8>, String> {
        let mut previous = 0;
        loop {
            self.number = self.breaks + 1;
            let Some(&byte) = self.input.fill_buf().map_err(|e| describe(&e))?.first() else { return Ok(None) };
            match byte {
                b'\r' | b'\n' => self.indent.clear(),
                b' ' | b'\t' => self.indent.push(byte),
                _ => return Ok(Some(byte)),
            }
            check_length(&self.indent)?;
            self.breaks += u64::from(starts_break(previous, byte));
            previous = byte;
            self.input.consume(1);
        }
    }

    /// Passes the byte that [`Self::peek`] has returned.
    pub(super) fn skip_peeked(&mut self) {
        self.indent.clear();
        self.input.consume(1);
    }

    /// Reads on until `text` is one JSON value, or until it cannot become one. The caller finds that out when it parses `text`.
    pub(super) fn complete_json_value(&mut self) -> Result<(), String> {
        self.indent.clear();
        let start = std::mem::take(&mut self.text);
        let mut rest =
            RecordingReader { inner: self.input.by_ref().take(LINE_BYTES_MAX as u64 + 1), bytes: Vec::new() };
        let mut json = serde_json::Deserializer::from_reader(start.as_bytes().chain(&mut rest));
        if let Err(error) = IgnoredAny::deserialize(&mut json)
            && error.is_io()
        {
            return Err(describe(&error.into()));
        }
        // An error can stop the parser inside a character.
        let rest = String::from_utf8_lossy(&rest.bytes);
        let pairs = std::iter::once(0).chain(rest.bytes()).zip(rest.bytes());
        self.breaks += pairs.filter(|(previous, byte)| starts_break(*previous, *byte)).count() as u64;
        self.set_text((start + &rest).into_bytes())
    }

    /// Reads up to the next line that is not blank. Returns false at the end of the input.
    pub(super) fn advance_to_record(&mut self) -> Result<bool, String> {
        while self.advance()? {
            // Concatenated files have byte order marks in the middle. With its mark, a repeated CSV header would become a key.
            if self.text.starts_with('\u{feff}') {
                self.text.remove(0);
            }
            if !self.text.trim().is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Whether a byte is a line break, and not only the second half of CRLF.
const fn starts_break(previous: u8, byte: u8) -> bool {
    byte == b'\r' || (byte == b'\n' && previous != b'\r')
}

fn check_length(line: &[u8]) -> Result<(), String> {
    if line.len() > LINE_BYTES_MAX {
        return Err(format!("the line is longer than {LINE_BYTES_MAX} bytes; {FORMATS}"));
    }
    Ok(())
}

fn describe(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::InvalidData => format!("the file is not UTF-8; {FORMATS}"),
        _ => format!("cannot read: {error}"),
    }
}

/// Appends a line that ends with CR, LF or CRLF.
fn read_until_cr_or_lf(input: &mut impl BufRead, line: &mut Vec<u8>) -> io::Result<()> {
    while let Some(&byte) = input.fill_buf()?.first() {
        if line.ends_with(b"\r") && byte != b'\n' {
            break;
        }
        line.push(byte);
        input.consume(1);
        if byte == b'\n' {
            break;
        }
    }
    Ok(())
}

/// Keeps a copy of the bytes read.
struct RecordingReader<R> {
    inner: R,
    bytes: Vec<u8>,
}

impl<R: Read> Read for RecordingReader<R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let n = self.inner.read(buf)?;
        self.bytes.extend_from_slice(buf.get(..n).unwrap_or_default());
        Ok(n)
    }
}

/// Counts the bytes read before decompression.
struct CountingReader<R> {
    inner: R,
    count: Arc<AtomicU64>,
}

impl<R: Read> Read for CountingReader<R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let n = self.inner.read(buf)?;
        self.count.fetch_add(n as u64, Ordering::Relaxed);
        Ok(n)
    }
}
