//! The names and the encodings of files that people write.

use std::io::{self, BufRead, Read};
use std::path::PathBuf;

use encoding_rs::{Decoder, DecoderResult, UTF_8};

/// Replaces a leading `~/` with the home directory. Shells do not do that in `--data=~/db`, and nothing does in a file.
///
/// A path that exists as it is written stays, because earlier releases have put data into a directory named `~`.
pub fn expand_home(path: impl Into<PathBuf>) -> PathBuf {
    let path = path.into();
    match (path.strip_prefix("~"), std::env::home_dir()) {
        (Ok(rest), Some(home)) if !path.exists() => home.join(rest),
        _ => path,
    }
}

const DECODED_BYTES: usize = 64 << 10;

/// Reads the bytes of a file as UTF-8 text. A byte order mark decides their encoding, and is removed. Without one, they are UTF-8.
///
/// Invalid bytes are never replaced. They are an error, which comes after all text before them.
#[derive(Debug)]
pub struct TextReader<R> {
    input: R,
    decoder: Decoder,
    decoded: io::Cursor<Vec<u8>>,
    state: State,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Open,
    Ended,
    Malformed,
}

impl<R: BufRead> TextReader<R> {
    /// Reads from the start of a file.
    pub fn new(input: R) -> Self {
        Self { input, decoder: UTF_8.new_decoder(), decoded: io::Cursor::default(), state: State::Open }
    }

    fn decode_more(&mut self) -> io::Result<()> {
        let bytes = self.input.fill_buf()?;
        let is_last = bytes.is_empty();
        let text = self.decoded.get_mut();
        text.resize(DECODED_BYTES, 0);
        let (result, read, written) = self.decoder.decode_to_utf8_without_replacement(bytes, text, is_last);
        text.truncate(written);
        self.decoded.set_position(0);
        self.input.consume(read);
        self.state = match result {
            DecoderResult::Malformed(..) => State::Malformed,
            DecoderResult::InputEmpty if is_last => State::Ended,
            DecoderResult::InputEmpty | DecoderResult::OutputFull => State::Open,
        };
        Ok(())
    }
}

impl<R: BufRead> Read for TextReader<R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        while self.decoded.fill_buf()?.is_empty() {
            match self.state {
                State::Open => self.decode_more()?,
                State::Ended => break,
                State::Malformed => return Err(io::Error::new(io::ErrorKind::InvalidData, "the file is not UTF-8")),
            }
        }
        self.decoded.read(buf)
    }
}

/// Decodes a small file, such as settings or a password. `expected` names what it should contain.
///
/// # Errors
/// The bytes are invalid, or have a zero. Without that rule, UTF-16 without a byte order mark would pass for UTF-8.
pub fn decode(bytes: &[u8], expected: &str) -> io::Result<String> {
    let text = io::read_to_string(TextReader::new(bytes)).ok().filter(|text| !text.contains('\0'));
    let why = || format!("the file is not UTF-8 text; save {expected} as UTF-8, or as UTF-16 with a byte order mark");
    let text = text.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, why()))?;
    // Some programs add a mark to a file that has one. It must not become a part of a password.
    Ok(text.trim_start_matches('\u{feff}').to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str, order: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(order).collect()
    }

    #[test]
    fn a_text_is_the_same_in_every_encoding_however_it_arrives() {
        let text = "pä😀 \u{feff}\r\n".repeat(10_000);
        let marked = format!("\u{feff}{text}");
        let [little, big] = [u16::to_le_bytes, u16::to_be_bytes].map(|order| utf16(&marked, order));
        for saved in [text.as_bytes(), marked.as_bytes(), &little, &big] {
            assert_eq!(decode(saved, "it").unwrap(), text);
            let in_parts = TextReader::new(io::BufReader::with_capacity(4099, saved));
            assert_eq!(io::read_to_string(in_parts).unwrap(), text);
        }
        assert_eq!(decode("\u{feff}\u{feff}pass".as_bytes(), "it").unwrap(), "pass");
        let bytewise = TextReader::new(io::BufReader::with_capacity(1, &little[..10]));
        assert_eq!(io::read_to_string(bytewise).unwrap(), "pä😀");
    }

    #[test]
    fn no_other_encoding_is_misread() {
        let [little, big] = [u16::to_le_bytes, u16::to_be_bytes].map(|order| utf16("pass", order));
        let utf32 = b"\xff\xfe\0\0p\0\0\0";
        for other in [&b"p\xe4"[..], b"p\xe4ss", b"\xef\xbb", b"\xff\xfep\0\n", b"\xff\xfe\0\xd8", utf32, &little, &big]
        {
            let error = decode(other, "the password").unwrap_err().to_string();
            assert!(error.contains("not UTF-8") && error.contains("the password"), "{other:?}: {error}");
        }
    }

    #[test]
    fn the_text_before_an_invalid_byte_is_read_and_none_after_it() {
        let mut reader = TextReader::new(&b"a\nb\xff\nc"[..]);
        let mut text = Vec::new();
        assert!(reader.read_to_end(&mut text).is_err() && reader.read_to_end(&mut text).is_err());
        assert_eq!(text, b"a\nb");
    }
}
