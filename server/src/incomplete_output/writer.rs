//! Prints records so that the output of a killed process cannot pass for a whole one.
//!
//! Until the output is finished, each write ends inside a record, and `import` rejects such an end. A pipe takes a write of up to
//! `PIPE_BUF` bytes completely or not at all. So nothing may split or join these writes, as the buffer of `std::io::stdout` would.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;

use parking_lot::Mutex;
use serde::Serialize;

use crate::system::PIPE_BUF;

/// Number of bytes that are collected before they are written.
const BUFFER_BYTES: usize = 64 << 10;

/// What an unfinished writer of stdout has held back. It belongs before the line that marks the output as incomplete.
static HELD_BACK: Mutex<Vec<u8>> = Mutex::new(Vec::new());

/// Prints JSON Lines to stdout. The output ends inside a record until [`RecordOutput::finish`] is called.
pub(crate) struct RecordOutput(RecordWriter<File>);

impl RecordOutput {
    /// Continues where an unfinished output has stopped.
    pub(crate) fn open() -> io::Result<Self> {
        let out = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        let write_bytes_max = if out.metadata()?.is_file() { usize::MAX } else { PIPE_BUF };
        let pending = std::mem::take(&mut *HELD_BACK.lock());
        Ok(Self(RecordWriter { out, write_bytes_max, pending, has_started: false }))
    }

    pub(crate) fn print(&mut self, record: &impl Serialize) -> io::Result<()> {
        self.0.print(record)
    }

    /// Completes the last record, which declares the output whole.
    pub(crate) fn finish(mut self) -> io::Result<()> {
        self.0.finish()
    }
}

impl Drop for RecordOutput {
    fn drop(&mut self) {
        *HELD_BACK.lock() = std::mem::take(&mut self.0.pending);
    }
}

struct RecordWriter<W> {
    out: W,
    write_bytes_max: usize,
    pending: Vec<u8>,
    /// The first record is not buffered, because an empty output passes for an export without keys.
    has_started: bool,
}

impl<W: Write> RecordWriter<W> {
    fn print(&mut self, record: &impl Serialize) -> io::Result<()> {
        serde_json::to_writer(&mut self.pending, record)?;
        self.pending.push(b'\n');
        if self.has_started && self.pending.len() < BUFFER_BYTES {
            return Ok(());
        }
        self.has_started = true;
        self.write_all_but_the_end()
    }

    fn finish(&mut self) -> io::Result<()> {
        self.write_all_but_the_end()?;
        self.out.write_all(&std::mem::take(&mut self.pending))
    }

    fn write_all_but_the_end(&mut self) -> io::Result<()> {
        let mut written = 0;
        while let Some(part) = self.pending.get(written..).and_then(|rest| first_part(rest, self.write_bytes_max)) {
            if let Err(error) = self.out.write_all(part) {
                // An unknown share was written, so the rest no longer fits the output.
                self.pending.clear();
                return Err(error);
            }
            written += part.len();
        }
        self.pending.drain(..written);
        Ok(())
    }
}

/// Returns the longest start of `lines` that has at most `bytes_max` bytes, and ends inside a record.
fn first_part(lines: &[u8], bytes_max: usize) -> Option<&[u8]> {
    let is_inside = |end: &usize| match lines.get(end - 1..=*end) {
        // A record is also complete without its line break. Half a character would look like a wrong encoding.
        Some(&[last, next]) => last != b'\n' && next != b'\n' && !is_utf8_continuation(next),
        _ => false,
    };
    let end = (1..=lines.len().min(bytes_max)).rev().find(is_inside)?;
    lines.get(..end)
}

const fn is_utf8_continuation(byte: u8) -> bool {
    byte & 0xc0 == 0x80
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Keeps each write.
    #[derive(Default)]
    struct Writes(Vec<Vec<u8>>);

    impl Write for Writes {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.push(bytes.to_vec());
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn writer(write_bytes_max: usize) -> RecordWriter<Writes> {
        RecordWriter { out: Writes::default(), write_bytes_max, pending: Vec::new(), has_started: false }
    }

    #[test]
    fn only_the_last_write_completes_a_record() {
        let lengths = (0..1500).map(|n| n % 37).chain([40_000, 0]);
        let records: Vec<_> = lengths.map(|n| json!({"key": "ä}\n".repeat(n), "lost": {"lsn": n}})).collect();
        for write_bytes_max in [512, 4096, usize::MAX] {
            let mut writer = writer(write_bytes_max);
            records.iter().for_each(|record| writer.print(record).unwrap());
            writer.finish().unwrap();
            let writes = writer.out.0;
            let mut output = String::new();
            for (n, write) in writes.iter().enumerate() {
                assert!(write.len() <= write_bytes_max);
                output.push_str(std::str::from_utf8(write).unwrap());
                let last_line = output.lines().next_back().unwrap();
                assert_eq!(serde_json::from_str::<Value>(last_line).is_ok(), n + 1 == writes.len(), "write {n}");
            }
            assert_eq!(output, records.iter().map(|record| format!("{record}\n")).collect::<String>());
        }
    }

    #[test]
    fn the_output_is_empty_only_without_records() {
        let mut writer = writer(4096);
        writer.finish().unwrap();
        assert_eq!(writer.out.0.concat(), b"");
        writer.print(&json!({"key": "a"})).unwrap();
        assert_eq!(writer.out.0.concat(), br#"{"key":"a""#);
    }
}
