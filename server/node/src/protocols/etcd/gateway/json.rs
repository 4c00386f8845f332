//! Converts between Protobuf and its JSON form: bytes in base64, numbers of 64 bits as strings, zero values left out.

use std::fmt::Write as _;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use prost::Message;
use prost::encoding::{WireType, decode_key, decode_varint};
use prost_reflect::{DeserializeOptions, DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, MethodDescriptor};
use tonic::Status;

use crate::protocols::etcd::error::Error;
use crate::protocols::etcd::frames::{PREFIX_BYTES, prefix};

/// Maximum number of objects and fields in a request. Each needs much more memory than its JSON.
const PARTS_MAX: usize = 20_000;

/// Returns the body of a gRPC request. For a stream, the JSON can consist of several messages.
pub(crate) fn to_grpc(method: &MethodDescriptor, json: &[u8]) -> Result<Vec<u8>, Status> {
    // Keys and values are in base64, which has neither of these characters.
    if json.iter().filter(|byte| matches!(byte, b'{' | b',')).count() > PARTS_MAX {
        return Err(Error::RequestTooLarge.into());
    }
    let mut json = serde_json::Deserializer::from_slice(if json.trim_ascii().is_empty() { b"{}" } else { json });
    let options = DeserializeOptions::new().deny_unknown_fields(false);
    let invalid = |e: serde_json::Error| Status::invalid_argument(format!("invalid JSON: {:.300}", e.to_string()));
    let mut body = Vec::new();
    loop {
        let message = DynamicMessage::deserialize_with_options(method.input(), &mut json, &options).map_err(invalid)?;
        let length = message.encoded_len();
        body.reserve(PREFIX_BYTES + length);
        body.extend_from_slice(&prefix(length));
        // Cannot fail: a vector has room for everything.
        let _ = message.encode(&mut body);
        match json.end() {
            Ok(()) => return Ok(body),
            Err(_) if method.is_client_streaming() => {}
            Err(e) => return Err(invalid(e)),
        }
    }
}

/// Appends a response as JSON. Returns `None` if it is malformed.
///
/// This works on the encoded bytes, because a decoded list of small keys would need many times their memory. It relies on
/// how nodes encode: without zero values, and with the items of a list next to each other.
pub(crate) fn write(out: &mut String, kind: &MessageDescriptor, mut message: &[u8]) -> Option<()> {
    out.push('{');
    let mut last: Option<FieldDescriptor> = None;
    while !message.is_empty() {
        let (tag, wire) = decode_key(&mut message).ok()?;
        let number = decode_varint(&mut message).ok()?;
        let bytes = match wire {
            WireType::Varint => &[][..],
            WireType::LengthDelimited => message.split_off(..usize::try_from(number).ok()?)?,
            _ => return None,
        };
        // The primary can have a newer version.
        let Some(field) = kind.get_field(tag) else { continue };
        let is_new = last.as_ref() != Some(&field);
        if let Some(last) = &last {
            out.push_str(if is_new && last.is_list() { "]," } else { "," });
        }
        if is_new {
            write!(out, "\"{}\":{}", field.name(), if field.is_list() { "[" } else { "" }).ok()?;
        }
        value(out, &field.kind(), number, bytes)?;
        last = Some(field);
    }
    out.push_str(if last.is_some_and(|last| last.is_list()) { "]}" } else { "}" });
    Some(())
}

/// Appends a value of one of the types that etcd's responses have.
fn value(out: &mut String, kind: &Kind, number: u64, bytes: &[u8]) -> Option<()> {
    let written = match kind {
        Kind::Message(kind) => return write(out, kind, bytes),
        Kind::Bytes => write!(out, "\"{}\"", BASE64_STANDARD.encode(bytes)),
        Kind::String => write!(out, "{}", serde_json::Value::from(str::from_utf8(bytes).ok()?)),
        Kind::Int64 => write!(out, "\"{}\"", number.cast_signed()),
        Kind::Uint64 => write!(out, "\"{number}\""),
        Kind::Uint32 => write!(out, "{number}"),
        Kind::Bool => write!(out, "{}", number != 0),
        Kind::Enum(kind) => write!(out, "\"{}\"", kind.get_value(i32::try_from(number).ok()?)?.name()),
        _ => return None,
    };
    written.ok()
}
