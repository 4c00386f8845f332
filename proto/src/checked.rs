//! The encoding of messages between nodes: a checksum of the bytes as they are sent comes first.
//!
//! Votes and acknowledgements decide what is committed. Without TLS, only the 16 bits of TCP would protect them.

use std::marker::PhantomData;

use prost::Message;
use prost::bytes::{Buf, BufMut, Bytes};
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

/// Field 2047, a fixed32.
const TAG: [u8; 2] = [0xfd, 0x7f];
/// Length of the field.
const FIELD_BYTES: usize = TAG.len() + 4;

/// Encodes `T` with a checksum, and decodes `U`.
#[derive(Clone, Copy, Debug)]
pub struct CheckedCodec<T, U>(PhantomData<(T, U)>);

/// The encoder of a [`CheckedCodec`].
#[derive(Clone, Copy, Debug)]
pub struct CheckedEncoder<T>(PhantomData<T>);

/// The decoder of a [`CheckedCodec`].
#[derive(Clone, Copy, Debug)]
pub struct CheckedDecoder<U>(PhantomData<U>);

impl<T, U> Default for CheckedCodec<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T, U> Codec for CheckedCodec<T, U>
where
    T: Message + 'static,
    U: Message + Default + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = CheckedEncoder<T>;
    type Decoder = CheckedDecoder<U>;

    fn encoder(&mut self) -> Self::Encoder {
        CheckedEncoder(PhantomData)
    }

    fn decoder(&mut self) -> Self::Decoder {
        CheckedDecoder(PhantomData)
    }
}

impl<T: Message> Encoder for CheckedEncoder<T> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, item: T, buf: &mut EncodeBuf<'_>) -> Result<(), Status> {
        let bytes = item.encode_to_vec();
        buf.reserve(FIELD_BYTES + bytes.len());
        buf.put_slice(&TAG);
        buf.put_u32_le(crc32fast::hash(&bytes));
        buf.put_slice(&bytes);
        Ok(())
    }
}

impl<U: Message + Default> Decoder for CheckedDecoder<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, buf: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        let bytes = checked(buf.copy_to_bytes(buf.remaining()))?;
        U::decode(bytes).map(Some).map_err(|e| Status::internal(e.to_string()))
    }
}

/// Returns the message after its checksum.
fn checked(mut bytes: Bytes) -> Result<Bytes, Status> {
    if bytes.len() < FIELD_BYTES || !bytes.starts_with(&TAG) {
        return Err(Status::data_loss(
            "a message between two nodes has no checksum; it has changed, or its sender is too old",
        ));
    }
    bytes.advance(TAG.len());
    if bytes.get_u32_le() != crc32fast::hash(&bytes) {
        return Err(Status::data_loss("a message between two nodes has changed on its way"));
    }
    Ok(bytes)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test fails by panicking")]
mod tests {
    use super::*;
    use crate::v1::{ReplicaAck, ReplicaMessage, replica_message};

    fn ack() -> ReplicaMessage {
        let ack = ReplicaAck { epoch: 3, durable_lsn: 1 << 40, applied_lsn: 7, time_ns: 11 };
        ReplicaMessage { message: Some(replica_message::Message::Ack(ack)) }
    }

    fn sealed(message: &[u8]) -> Vec<u8> {
        [&TAG[..], &crc32fast::hash(message).to_le_bytes(), message].concat()
    }

    #[test]
    fn every_flipped_bit_is_noticed() {
        let good = sealed(&ack().encode_to_vec());
        assert_eq!(ReplicaMessage::decode(checked(good.clone().into()).unwrap()).unwrap(), ack());
        for bit in 0..good.len() * 8 {
            let mut bad = good.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(checked(bad.into()).is_err(), "bit {bit}");
        }
        let shorter = good[..good.len() - 2].to_vec();
        assert!(checked(shorter.into()).is_err());
        assert!(checked(ack().encode_to_vec().into()).is_err(), "a message without a checksum");
    }
}
