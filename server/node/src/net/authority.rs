//! Accepts HTTP/2 requests whose `:authority` is not one valid host, which the HTTP server would reset.
//!
//! gRPC's C core sends a list of addresses there, and some releases of etcd's Go client a URL. No handler reads that header. If the
//! first request of a connection has such a value, the rewriter re-encodes its headers with a valid one. It uses no
//! compression for that, so the HTTP server needs none of the client's state. Other connections stay unchanged.

use std::io;

use hyper::http::uri::Authority;
use loona_hpack::Decoder;
use loona_hpack::encoder::encode_integer_into;

/// Size of the head of a frame: length (3 bytes), type, flags and stream (4 bytes).
const HEAD: usize = 9;
/// The default maximum size of a frame's payload.
const PAYLOAD_MAX: usize = 16 << 10;
/// Maximum size of the headers of a request, before and after decoding. The HTTP server accepts less.
const BLOCK_MAX: usize = 64 << 10;
/// Maximum number of header fields of a request. The decoder builds its Huffman table again for each name and value.
/// The HTTP server accepts no more: it allows 16 KiB, and counts 32 bytes extra for each field.
const FIELDS_MAX: usize = 512;
/// The size of the table for compression that the HTTP server announces.
const TABLE_BYTES: usize = 4096;

const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
const END_STREAM: u8 = 0x1;
const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;

/// Rewrites an invalid `:authority` in the bytes that a client sends after its preface.
#[derive(Default)]
pub(crate) struct AuthorityRewriter {
    /// Bytes that were not passed on yet. They start with a frame.
    held: Vec<u8>,
    /// Number of bytes of the current frame that need not be looked at.
    passing: usize,
    /// The HPACK decoder, or `None` before the first request.
    decoder: Option<Decoder<'static>>,
    is_needless: bool,
}

impl std::fmt::Debug for AuthorityRewriter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AuthorityRewriter").finish_non_exhaustive()
    }
}

fn malformed() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "malformed or too large headers")
}

struct FrameHead {
    /// Length of the frame with its head.
    length: usize,
    kind: u8,
    flags: u8,
}

/// The compressed headers of a request.
struct HeaderBlock {
    block: Vec<u8>,
    /// Where its last frame ends.
    end: usize,
}

/// The headers of a request, without compression and with a valid authority.
struct ConvertedHeaders {
    block: Vec<u8>,
    /// Whether the authority was replaced.
    is_changed: bool,
}

/// Returns the head of the first frame, if it is complete.
fn head(bytes: &[u8]) -> Option<FrameHead> {
    let &[a, b, c, kind, flags, ..] = bytes.first_chunk::<HEAD>()?;
    Some(FrameHead { length: HEAD + u32::from_be_bytes([0, a, b, c]) as usize, kind, flags })
}

/// Returns the compressed headers that start at the first frame, if they are complete.
fn block(bytes: &[u8]) -> io::Result<Option<HeaderBlock>> {
    let mut block = Vec::new();
    let mut at = 0;
    while let Some(FrameHead { length, kind, flags }) = head(&bytes[at..]) {
        if at + length > BLOCK_MAX || at > 0 && (kind != CONTINUATION || bytes[at + 5..at + HEAD] != bytes[5..HEAD]) {
            return Err(malformed());
        }
        let Some(mut payload) = bytes.get(at + HEAD..at + length) else { break };
        if at == 0 && flags & PADDED != 0 {
            let (padding, rest) = payload.split_first().ok_or_else(malformed)?;
            payload = &rest[..rest.len().checked_sub(usize::from(*padding)).ok_or_else(malformed)?];
        }
        if at == 0 && flags & PRIORITY != 0 {
            payload = payload.get(5..).ok_or_else(malformed)?;
        }
        block.extend_from_slice(payload);
        at += length;
        if flags & END_HEADERS != 0 {
            return Ok(Some(HeaderBlock { block, end: at }));
        }
    }
    Ok(None)
}

/// Takes an HPACK integer whose first byte has these bits for it.
fn take_integer(block: &mut &[u8], bits: u32) -> Option<usize> {
    let mask = (1 << bits) - 1;
    let mut value = usize::from(*block.split_off_first()?) & mask;
    if value < mask {
        return Some(value);
    }
    for shift in [0, 7, 14, 21] {
        let byte = *block.split_off_first()?;
        value += usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

/// Counts the fields of compressed headers without decoding them. Returns `None` if they are malformed.
fn count_fields(mut block: &[u8]) -> Option<usize> {
    let mut fields = 0;
    while let Some(first) = block.first() {
        // The first bits tell a field in the table, a literal that enters it, a new table size, and other literals apart.
        let (bits, is_literal) = match first {
            0x80.. => (7, false),
            0x40.. => (6, true),
            0x20.. => (5, false),
            _ => (4, true),
        };
        // With index 0, the name precedes the value.
        let index = take_integer(&mut block, bits)?;
        for _ in 0..usize::from(is_literal) + usize::from(is_literal && index == 0) {
            let length = take_integer(&mut block, 7)?;
            block = block.get(length..)?;
        }
        fields += 1;
    }
    Some(fields)
}

/// Appends a header without compression.
fn put_header(out: &mut Vec<u8>, name: &[u8], value: &[u8]) {
    out.push(0);
    for text in [name, value] {
        // Cannot fail: a vector has room for everything.
        let _ = encode_integer_into(text.len(), 7, 0, out);
        out.extend_from_slice(text);
    }
}

/// Appends the frames for a block. `old` is the head of the frame that they replace.
fn put_frames(out: &mut Vec<u8>, old: &[u8], mut block: &[u8]) {
    let mut kind = HEADERS;
    let mut flags = old[4] & END_STREAM;
    loop {
        let (payload, rest) = block.split_at(block.len().min(PAYLOAD_MAX));
        out.extend_from_slice(&(payload.len() as u32).to_be_bytes()[1..]);
        out.extend([kind, if rest.is_empty() { flags | END_HEADERS } else { flags }]);
        out.extend_from_slice(&old[5..HEAD]);
        out.extend_from_slice(payload);
        if rest.is_empty() {
            return;
        }
        block = rest;
        kind = CONTINUATION;
        flags = 0;
    }
}

impl AuthorityRewriter {
    /// Whether all further bytes can go to the HTTP server directly.
    pub(crate) const fn is_needless(&self) -> bool {
        self.is_needless
    }

    /// Takes the next bytes of the client, and returns those for the HTTP server.
    pub(crate) fn push(&mut self, bytes: &[u8]) -> io::Result<Vec<u8>> {
        let mut all = std::mem::take(&mut self.held);
        all.extend_from_slice(bytes);
        let mut rest = &all[..];
        let mut out = Vec::new();
        loop {
            let passed = if self.is_needless { rest.len() } else { self.passing.min(rest.len()) };
            out.extend_from_slice(&rest[..passed]);
            rest = &rest[passed..];
            self.passing = self.passing.saturating_sub(passed);
            let Some(FrameHead { length, kind, .. }) = head(rest) else { break };
            if kind != HEADERS {
                self.passing = length;
                continue;
            }
            let is_first = self.decoder.is_none();
            let converted = match block(rest) {
                Ok(None) => break,
                Ok(Some(found)) => self.convert(&found.block).map(|headers| (headers, found.end)),
                Err(e) => Err(e),
            };
            match converted {
                Ok((headers, end)) if headers.is_changed || !is_first => {
                    put_frames(&mut out, rest, &headers.block);
                    rest = &rest[end..];
                }
                Err(e) if !is_first => return Err(e),
                // The HTTP server has the better answer to a malformed first request.
                Ok(_) | Err(_) => self.is_needless = true,
            }
        }
        self.held = rest.to_vec();
        Ok(out)
    }

    fn convert(&mut self, block: &[u8]) -> io::Result<ConvertedHeaders> {
        count_fields(block).filter(|fields| *fields <= FIELDS_MAX).ok_or_else(malformed)?;
        let decoder = self.decoder.get_or_insert_with(Decoder::new);
        decoder.set_max_allowed_table_size(TABLE_BYTES);
        let mut out = Vec::new();
        let mut is_changed = false;
        let decoded = decoder.decode_with_cb(block, |name, value| {
            let is_invalid = *name == *b":authority" && Authority::try_from(&*value).is_err();
            is_changed |= is_invalid;
            if out.len() <= BLOCK_MAX {
                put_header(&mut out, &name, if is_invalid { b"mainstay" } else { &value });
            }
        });
        if decoded.is_err() || out.len() > BLOCK_MAX {
            return Err(malformed());
        }
        Ok(ConvertedHeaders { block: out, is_changed })
    }
}

/// Returns the frames of two requests with this authority. The second one refers to the headers of the first.
#[cfg(any(test, feature = "sim"))]
pub(crate) fn sample(authority: &str) -> Vec<u8> {
    let mut encoder = loona_hpack::Encoder::new();
    // An empty SETTINGS frame.
    let mut out = vec![0, 0, 0, 4, 0, 0, 0, 0, 0];
    for stream in [1, 3] {
        let block = encoder.encode([(&b":authority"[..], authority.as_bytes()), (b"token", b"secret")]);
        put_frames(&mut out, &[0, 0, 0, 0, 0, 0, 0, 0, stream], &block);
        out.extend([0, 0, 2, 0, END_STREAM, 0, 0, 0, stream, b'h', b'i']);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn adapted(bytes: &[u8], part: usize) -> (Vec<u8>, bool) {
        let mut rewriter = AuthorityRewriter::default();
        (bytes.chunks(part).flat_map(|part| rewriter.push(part).unwrap()).collect(), rewriter.is_needless())
    }

    #[test]
    fn too_many_fields_are_not_decoded() {
        let request = |fields: usize| {
            let long = "x".repeat(200);
            let others = (1..fields).map(|n| (format!("name-{}", n % 70), if n % 9 == 0 { &long } else { "v" }));
            let headers: Vec<_> = [(":authority".to_owned(), "a:1,b:1")].into_iter().chain(others).collect();
            let block = loona_hpack::Encoder::new().encode(headers.iter().map(|(n, v)| (n.as_bytes(), v.as_bytes())));
            assert_eq!(count_fields(&block), Some(fields));
            let mut frames = Vec::new();
            put_frames(&mut frames, &[0, 0, 0, 0, 0, 0, 0, 0, 1], &block);
            frames
        };
        let most = request(FIELDS_MAX);
        let more = request(FIELDS_MAX + 1);
        let mut rewriter = AuthorityRewriter::default();
        assert_eq!(rewriter.push(&more).unwrap(), more, "the HTTP server answers a first request");
        assert!(rewriter.is_needless() && rewriter.decoder.is_none());
        let mut rewriter = AuthorityRewriter::default();
        assert_ne!(rewriter.push(&most).unwrap(), most);
        assert!(rewriter.push(&more).is_err());
    }

    #[test]
    fn only_a_connection_with_an_invalid_authority_is_changed() {
        for part in [1, 7, 1000] {
            assert_eq!(adapted(&sample("db1:2379"), part), (sample("db1:2379"), true));
            let (bytes, is_needless) = adapted(&sample("db1:2379,db2:2379"), part);
            assert!(!is_needless);
            let mut rest = &bytes[HEAD..];
            for _ in 0..2 {
                let HeaderBlock { block, end } = block(rest).unwrap().unwrap();
                let values: Vec<_> = Decoder::new().decode(&block).unwrap().into_iter().map(|(_, v)| v).collect();
                assert_eq!(values, [&b"mainstay"[..], b"secret"]);
                assert_eq!(&rest[end + HEAD..end + HEAD + 2], b"hi");
                rest = &rest[end + HEAD + 2..];
            }
            assert!(rest.is_empty());
        }
    }
}
