//! The messages of `Kv/Pipeline` without HTTP/2. `proto/README.md` documents this protocol for clients, so an
//! incompatible change needs another [`PREFACE`]. A client that gets anything unexpected before the first message stays
//! with gRPC.
//!
//! A frame is a zero byte, a length of four bytes in big-endian order, and a message, as in the body of a gRPC call.

use std::io;
use std::time::Duration;

use prost::Message;
use prost::bytes::{Buf, BufMut, Bytes, BytesMut};

/// The header with which a node offers frames.
pub const OFFER: &str = "mainstay-frames";
/// The first bytes of a connection. They are as long as those of HTTP/2, and a proxy takes them for a malformed request.
pub const PREFACE: &[u8; 24] = b"MAINSTAY * FRAMES/01\r\n\r\n";
/// A frame without requests or replies.
pub const EMPTY: [u8; HEAD] = [0; HEAD];
/// Time between two heartbeats.
pub const HEARTBEAT: Duration = Duration::from_secs(2);
/// Maximum size of a message before the first request, in bytes.
pub const HELLO_BYTES_MAX: usize = 16 << 10;

/// Size of a frame header in bytes: the zero byte and the length.
const HEAD: usize = 5;

/// The client's first frame, with the values that a gRPC call has in its headers. Empty values are absent. `Debug` does
/// not hide the token.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Hello {
    /// The header `authorization`.
    #[prost(bytes = "vec", tag = "1")]
    pub authorization: Vec<u8>,
    /// The header `mainstay-cluster`.
    #[prost(bytes = "vec", tag = "2")]
    pub cluster: Vec<u8>,
}

/// Appends a frame with a message of less than 4 GiB.
pub fn put(message: &impl Message, out: &mut Vec<u8>) {
    let length = message.encoded_len();
    out.reserve(HEAD + length);
    out.put_u8(0);
    out.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
    // Only a buffer that cannot grow makes this fail.
    let _ = message.encode(out);
}

/// Returns how many bytes of the first frame have not arrived yet, or 0 before its head has.
#[must_use]
pub fn missing_bytes(arrived: &[u8]) -> usize {
    let Some(&[_, length @ ..]) = arrived.first_chunk::<HEAD>() else { return 0 };
    (u32::from_be_bytes(length) as usize).saturating_sub(arrived.len() - HEAD)
}

/// Removes the first frame from the bytes that have arrived, and returns its message. `None` if it is not complete yet.
///
/// # Errors
/// `InvalidData` as soon as the bytes show that it is no frame, or is longer than `bytes_max`, or no such message.
pub fn take<M: Message + Default>(arrived: &mut BytesMut, bytes_max: usize) -> io::Result<Option<M>> {
    let Some(&[zero, length @ ..]) = arrived.first_chunk::<HEAD>() else { return Ok(None) };
    let length = u32::from_be_bytes(length) as usize;
    if zero != 0 || length > bytes_max {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "a frame is malformed or too long"));
    }
    if arrived.len() - HEAD < length {
        return Ok(None);
    }
    arrived.advance(HEAD);
    let message: Bytes = arrived.split_to(length).freeze();
    Ok(Some(M::decode(message)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_arrive_whole_however_the_network_splits_them() {
        let sent = ["first", "", &"long".repeat(100)].map(str::to_owned);
        let mut bytes = Vec::new();
        sent.iter().for_each(|message| put(message, &mut bytes));
        for size in [1, 2, 7, 100, bytes.len()] {
            let mut arrived = BytesMut::new();
            let mut received = Vec::new();
            for part in bytes.chunks(size) {
                arrived.extend_from_slice(part);
                received.extend(std::iter::from_fn(|| take::<String>(&mut arrived, 500).unwrap()));
            }
            assert_eq!((&received[..], arrived.len()), (&sent[..], 0), "in parts of {size} bytes");
        }
    }

    #[test]
    fn the_head_says_how_much_of_a_frame_is_missing() {
        let mut bytes = Vec::new();
        put(&"four".to_owned(), &mut bytes);
        bytes.extend(EMPTY);
        assert_eq!([HEAD - 1, HEAD, HEAD + 5, bytes.len()].map(|end| missing_bytes(&bytes[..end])), [0, 6, 1, 0]);
    }

    #[test]
    fn the_head_is_enough_to_refuse_a_long_frame_or_the_answer_of_a_proxy() {
        for head in [&b"HTTP/"[..], &[0, 0, 0, 1, 245]] {
            assert_eq!(take::<()>(&mut head.into(), 500).unwrap_err().kind(), io::ErrorKind::InvalidData);
        }
    }
}
