//! Reads the lines of a text file, which may be compressed with zstd. The first bytes show that, so that stdin works too. Lines
//! have a maximum length, so that a malformed file cannot fill the memory.

use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::Context;
use mainstay_engine::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use mainstay_status::format::file::TextReader;

/// Maximum length of a line in bytes: the largest value and its key, and some room. JSON needs up to six bytes for one.
pub(super) const LINE_BYTES_MAX: usize = 6 * (VALUE_BYTES_MAX + KEY_BYTES_MAX) + (1 << 20);
const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
const BUFFER_BYTES: usize = 128 << 10;
/// The end of each message about a file that may have another format.
pub(super) const FORMATS: &str =
    "`import` reads JSON Lines and CSV, as UTF-8 or as UTF-16 with a byte order mark, plain or compressed with zstd";

type Input = Box<dyn Read + Send>;

pub(super) struct LineReader {
    input: BufReader<TextReader<BufReader<Input>>>,
    /// The current line, with its line break.
    pub(super) text: String,
    /// Number of the current line, starting at 1.
    pub(super) number: u64,
}

impl LineReader {
    /// Opens a file, or stdin for `-`. Also returns its size, or 0 if unknown. `consumed` counts the bytes read.
    #[expect(clippy::disallowed_methods, reason = "a file of the user, not of a store")]
    pub(super) fn open(file: &Path, consumed: Arc<AtomicU64>) -> anyhow::Result<(Self, u64)> {
        let path = file.to_string_lossy();
        let (raw, total): (Input, u64) = if path == "-" {
            (Box::new(io::stdin()), 0)
        } else {
            let file = std::fs::File::open(file).with_context(|| format!("cannot open {path}"))?;
            let total = file.metadata().map_or(0, |m| if m.is_file() { m.len() } else { 0 });
            (Box::new(file), total)
        };
        let lines = Self::new(Box::new(CountingReader { inner: raw, count: consumed }), path.ends_with(".zst"));
        Ok((lines.with_context(|| format!("cannot read {path}"))?, total))
    }

    pub(super) fn new(mut raw: Input, is_zstd: bool) -> io::Result<Self> {
        let mut head = Vec::new();
        raw.by_ref().take(ZSTD_MAGIC.len() as u64).read_to_end(&mut head)?;
        let is_zstd = is_zstd || head == ZSTD_MAGIC;
        let whole = Cursor::new(head).chain(raw);
        let bytes: Input = if is_zstd { Box::new(zstd::Decoder::new(whole)?) } else { Box::new(whole) };
        let text = TextReader::new(BufReader::with_capacity(BUFFER_BYTES, bytes));
        Ok(Self { input: BufReader::with_capacity(BUFFER_BYTES, text), text: String::new(), number: 0 })
    }

    /// Reads the next line. Returns false at the end of the input.
    pub(super) fn advance(&mut self) -> Result<bool, String> {
        let mut line = std::mem::take(&mut self.text).into_bytes();
        line.clear();
        self.number += 1;
        let max = LINE_BYTES_MAX as u64 + 1;
        let read = self.input.by_ref().take(max).read_until(b'\n', &mut line);
        read.map_err(|e| match e.kind() {
            io::ErrorKind::InvalidData => format!("the file is not UTF-8; {FORMATS}"),
            _ => format!("cannot read: {e}"),
        })?;
        if line.len() > LINE_BYTES_MAX {
            return Err(format!("the line is longer than {LINE_BYTES_MAX} bytes; {FORMATS}"));
        }
        // UTF-16 without a byte order mark passes for UTF-8, also where it was appended to a file. So does a tail of zeros.
        if line.contains(&0) {
            return Err(format!("the file is not UTF-8 text, because it has a zero byte; {FORMATS}"));
        }
        self.text = String::from_utf8(line).map_err(|e| e.to_string())?;
        Ok(!self.text.is_empty())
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
