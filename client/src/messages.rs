//! The messages of `Kv.Pipeline`, with requests and replies as bytes.
//!
//! A caller encodes its request and decodes its reply itself. So it need not clone the request for a retry, and memory is freed
//! by the thread that has allocated it.

use mainstay_proto::v1::ErrorDetail;
use prost::bytes::{Buf, BufMut, Bytes};
use prost::encoding::{self, DecodeContext, WireType};
use prost::{DecodeError, Message};

/// What a request does. The number is that of its field in `Request`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    Write = 3,
    Get = 4,
}

/// An encoded [`mainstay_proto::v1::Requests`].
#[derive(Debug, Default)]
pub(crate) struct Requests(pub(crate) Vec<u8>);

impl Requests {
    /// Maximum number of bytes that a request needs besides its content.
    pub(crate) const OVERHEAD: usize = 36;

    /// Adds a request whose content is encoded.
    pub(crate) fn push(&mut self, number: u64, timeout_ms: u64, operation: Operation, content: &[u8]) {
        let out = &mut self.0;
        let numbers = [number, timeout_ms, content.len() as u64].map(encoding::encoded_len_varint);
        // Each of the three fields has a key of one byte.
        let length = 3 + numbers.iter().sum::<usize>() + content.len();
        encoding::encode_key(1, WireType::LengthDelimited, out);
        encoding::encode_varint(length as u64, out);
        encoding::uint64::encode(1, &number, out);
        encoding::uint64::encode(2, &timeout_ms, out);
        encoding::encode_key(operation as u32, WireType::LengthDelimited, out);
        encoding::encode_varint(content.len() as u64, out);
        out.extend_from_slice(content);
    }
}

impl Message for Requests {
    fn encode_raw(&self, out: &mut impl BufMut) {
        out.put_slice(&self.0);
    }

    /// The client never receives requests.
    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        bytes: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        encoding::skip_field(wire_type, tag, bytes, context)
    }

    fn encoded_len(&self) -> usize {
        self.0.len()
    }

    fn clear(&mut self) {
        self.0.clear();
    }
}

#[derive(Message)]
pub(crate) struct Replies {
    #[prost(message, repeated, tag = "1")]
    pub(crate) replies: Vec<Reply>,
}

#[derive(Message)]
pub(crate) struct Reply {
    #[prost(uint64, tag = "1")]
    pub(crate) number: u64,
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub(crate) write: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "3")]
    pub(crate) get: Option<Bytes>,
    #[prost(message, optional, boxed, tag = "4")]
    pub(crate) error: Option<Box<ErrorDetail>>,
}

#[cfg(test)]
mod tests {
    use mainstay_proto::v1;
    use mainstay_proto::v1::request::Request;

    use super::*;

    #[test]
    fn requests_are_encoded_as_the_protocol_says() {
        let get = v1::GetRequest { keys: vec![vec![7; 300].into()], ..Default::default() };
        let mut requests = Requests::default();
        requests.push(u64::MAX, u64::MAX, Operation::Get, &get.encode_to_vec());
        assert!(requests.0.len() <= get.encoded_len() + Requests::OVERHEAD);
        requests.push(1, 200, Operation::Write, &[]);
        let expected = vec![
            v1::Request { number: u64::MAX, timeout_ms: u64::MAX, request: Some(Request::Get(get)) },
            v1::Request { number: 1, timeout_ms: 200, request: Some(Request::Write(v1::WriteRequest::default())) },
        ];
        assert_eq!(requests.encode_to_vec(), v1::Requests { requests: expected }.encode_to_vec());
    }
}
