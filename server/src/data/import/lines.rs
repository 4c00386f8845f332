//! Reads the lines of a text file, which may be compressed with zstd or encoded as UTF-16. The first bytes identify the
//! format, so that stdin works too. Lines have a maximum length, so that a malformed file cannot fill the memory.

use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::Context;
use mainstay_engine::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use mainstay_status::format::file::utf16_order;

use super::record::other_format;

/// Maximum length of a line in bytes: the largest value and its key, and some room. JSON needs up to six bytes for one.
pub(super) const LINE_BYTES_MAX: usize = 6 * (VALUE_BYTES_MAX + KEY_BYTES_MAX) + (1 << 20);
/// Number of bytes that identify a format.
const HEAD_BYTES: u64 = 20;
const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
/// The first bytes of files that need a conversion, and the advice for each.
const OTHER_FORMATS: [(&[u8], &str); 10] = [
    (b"\x1f\x8b", "it is compressed with gzip; use `gzip -dc FILE | mainstay import -`"),
    (b"\xfd7zX", "it is compressed with xz; use `xz -dc FILE | mainstay import -`"),
    (b"BZh", "it is compressed with bzip2; use `bzip2 -dc FILE | mainstay import -`"),
    (b"PK\x03\x04", "it is a ZIP archive or a spreadsheet; unpack it, or save it as CSV"),
    (b"\xff\xfe\0\0", "it is UTF-32; use `iconv -f UTF-32 -t UTF-8 FILE | mainstay import -`"),
    (b"REDIS00", REDIS),
    (b"VALKEY0", REDIS),
    // The first page of a bbolt database.
    (
        b"\0\0\0\0\0\0\0\0\x04\0\0\0\0\0\0\0\xed\xda\x0c\xed",
        "it looks like a snapshot of etcd; restore it with `etcdutl snapshot restore`, start an etcd with that data, and use \
         `mainstay import --from etcd://HOST:2379`",
    ),
    (
        b"SQLite format 3\0",
        "it is a database of SQLite; use `sqlite3 -csv -header FILE 'SELECT key, value FROM …' | mainstay import -` for text; \
         that would cut off a BLOB, which needs base64 in a column \"value_base64\"",
    ),
    (
        b"PGDMP\x01",
        "it is a dump of PostgreSQL; restore it, and export a table with `COPY … TO STDOUT WITH (FORMAT csv, HEADER)`",
    ),
];
const REDIS: &str = "it is a dump of Redis or Valkey; start a server with it, and write each string as a line of JSON, with \"key\", \
                     \"value\", and the result of PTTL as \"ttl_ms\" if that is positive";

type Input = Box<dyn Read + Send>;

pub(super) struct LineReader {
    input: BufReader<Input>,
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

    pub(super) fn new(raw: Input, is_zstd: bool) -> io::Result<Self> {
        let (mut head, mut input) = peek(raw)?;
        if is_zstd || head.starts_with(&ZSTD_MAGIC) {
            (head, input) = peek(Box::new(zstd::Decoder::new(input)?))?;
        }
        if let Some((_, advice)) = OTHER_FORMATS.iter().find(|(magic, _)| head.starts_with(magic)) {
            return Err(io::Error::other(*advice));
        }
        if let Some(unit) = utf16_order(head.get(..4).unwrap_or(&head)) {
            input = Utf16::decode(input, unit);
        }
        Ok(Self { input: BufReader::with_capacity(128 << 10, input), text: String::new(), number: 0 })
    }

    /// Reads the next line. Returns false at the end of the input.
    pub(super) fn advance(&mut self) -> Result<bool, String> {
        let mut line = std::mem::take(&mut self.text).into_bytes();
        line.clear();
        self.number += 1;
        let max = LINE_BYTES_MAX as u64 + 1;
        self.input.by_ref().take(max).read_until(b'\n', &mut line).map_err(|e| format!("cannot read: {e}"))?;
        if line.len() > LINE_BYTES_MAX {
            let advice = other_format(&String::from_utf8_lossy(line.get(..80).unwrap_or_default()));
            let advice = advice.as_deref().unwrap_or("is this a JSON Lines file?");
            return Err(format!("the line is longer than {LINE_BYTES_MAX} bytes; {advice}"));
        }
        self.text = String::from_utf8(line).map_err(|e| {
            if e.as_bytes().contains(&0) || self.input.buffer().contains(&0) {
                return "this is binary data, not text; use JSON Lines or CSV, with binary values as \"value_base64\"";
            }
            "the text is not UTF-8; convert it, for example with `iconv -f WINDOWS-1252 -t UTF-8 FILE | mainstay import -`"
        })?;
        Ok(!self.text.is_empty())
    }

    /// Reads up to the next line that is not blank. Returns false at the end of the input.
    pub(super) fn advance_to_record(&mut self) -> Result<bool, String> {
        while self.advance()? {
            // Concatenated files have byte order marks in the middle.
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

/// Returns the first bytes, and the whole input.
fn peek(mut input: Input) -> io::Result<(Vec<u8>, Input)> {
    let mut head = Vec::new();
    input.by_ref().take(HEAD_BYTES).read_to_end(&mut head)?;
    Ok((head.clone(), Box::new(Cursor::new(head).chain(input))))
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

/// Converts UTF-16 to UTF-8, one character at a time, so that an error is reported in its own line.
struct Utf16 {
    input: BufReader<Input>,
    from_bytes: fn([u8; 2]) -> u16,
    /// The bytes of a character that were not read yet.
    pending: std::collections::VecDeque<u8>,
}

impl Utf16 {
    fn decode(input: Input, from_bytes: fn([u8; 2]) -> u16) -> Input {
        Box::new(Self { input: BufReader::new(input), from_bytes, pending: [].into() })
    }
}

impl Read for Utf16 {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        if self.pending.is_empty() && !self.input.fill_buf()?.is_empty() {
            let units = std::iter::from_fn(|| {
                let mut unit = [0; 2];
                self.input.read_exact(&mut unit).ok().map(|()| (self.from_bytes)(unit))
            });
            let next = char::decode_utf16(units).next().and_then(Result::ok);
            let next = next.ok_or_else(|| io::Error::other("the text is not valid UTF-16"))?;
            self.pending.extend(next.encode_utf8(&mut [0; 4]).as_bytes());
        }
        self.pending.read(buf)
    }
}
