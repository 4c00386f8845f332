//! Counts the parts of a large message while it arrives, before it is decoded.
//!
//! An empty part needs two bytes on the network, but much more in memory. So even a message whose size is allowed could use
//! up the memory of the node. The definitions of the messages say which fields can have many parts.

use std::collections::HashMap;
use std::sync::LazyLock;

use bytes::Bytes;
use mainstay_proto::{etcd, v1};
use prost::Message;
use prost_types::FileDescriptorSet;
use prost_types::field_descriptor_proto::{Label, Type};

/// Maximum memory for the parts of a decoded message, in bytes. The largest write that the store accepts needs less.
const MEMORY_MAX: usize = 32 << 20;
/// Upper limit for the memory of a part that is a message.
const PART_BYTES: usize = 120;
const _: () = assert!(size_of::<v1::Request>() <= PART_BYTES);
const _: () = assert!(size_of::<v1::Operation>() <= PART_BYTES && size_of::<v1::Condition>() <= PART_BYTES);
/// Upper limit for the memory of a part in the etcd API. In nested transactions, each can have a list with room for 4.
const ETCD_PART_BYTES: usize = 4 * size_of::<etcd::RequestOp>();

/// Returns the memory of a part in the call or the message with this name.
fn part_bytes(name: &str) -> usize {
    if name.trim_start_matches(['/', '.']).starts_with("mainstay.") { PART_BYTES } else { ETCD_PART_BYTES }
}

/// Returns the size up to which the messages of a call cannot exceed the limit: each part has at least two bytes.
pub(super) fn uncounted_bytes(path: &str) -> usize {
    MEMORY_MAX / part_bytes(path) * 2
}

/// The fields of a message that can have parts, by their number.
pub(super) type FieldSchemas = HashMap<u64, Field>;

#[derive(Clone, Copy, Debug)]
pub(super) struct Field {
    /// Memory that each occurrence needs.
    bytes: usize,
    /// Whether the field is a list of numbers, in which each byte can be an occurrence.
    is_packed: bool,
    /// Name of the message type of the field, if it has one.
    message: Option<&'static str>,
}

static FILES: LazyLock<FileDescriptorSet> = LazyLock::new(|| {
    FileDescriptorSet::decode(&*[mainstay_proto::DESCRIPTORS, etcd::DESCRIPTORS].concat()).unwrap_or_default()
});

/// The fields of each message.
static MESSAGES: LazyLock<HashMap<String, FieldSchemas>> = LazyLock::new(|| {
    let messages = FILES.file.iter().flat_map(|f| f.message_type.iter().map(|m| (f.package(), m)));
    messages
        .map(|(package, message)| {
            let fields = message.field.iter().filter_map(|f| {
                let message = (f.r#type() == Type::Message).then(|| f.type_name());
                let part = message.map_or(size_of::<Bytes>(), part_bytes);
                let bytes = if f.label() == Label::Repeated { part } else { 0 };
                let is_packed = !matches!(f.r#type(), Type::Message | Type::Bytes | Type::String);
                let field = Field { bytes, is_packed, message };
                (bytes > 0 || message.is_some()).then(|| (u64::try_from(f.number()).unwrap_or_default(), field))
            });
            (format!(".{package}.{}", message.name()), fields.collect())
        })
        .collect()
});

/// The fields of the message that each call takes, by the path of the call.
static CALLS: LazyLock<HashMap<String, &'static FieldSchemas>> = LazyLock::new(|| {
    let services = FILES.file.iter().flat_map(|f| f.service.iter().map(|s| (f.package(), s)));
    let calls = services.flat_map(|(package, service)| {
        service.method.iter().filter_map(move |m| {
            Some((format!("/{package}.{}/{}", service.name(), m.name()), MESSAGES.get(m.input_type())?))
        })
    });
    calls.collect()
});

/// Returns the fields of the message that a call takes. Other services have no field with many parts.
pub(super) fn fields_of(path: &str) -> Option<&'static FieldSchemas> {
    CALLS.get(path).copied()
}

#[derive(Clone, Copy, Debug)]
enum NextToken {
    Tag,
    Number,
    Length(Option<Field>),
    /// Content without parts, up to this position.
    Content(usize),
}

/// Counts the parts of a message while its bytes arrive.
#[derive(Debug)]
pub(super) struct MessagePartCounter {
    /// The messages that contain the next byte.
    around: Vec<OpenMessage>,
    at: usize,
    next: NextToken,
    /// The number that is being read.
    number: PartialNumber,
    memory: usize,
}

#[derive(Debug)]
struct OpenMessage {
    fields: &'static FieldSchemas,
    end: usize,
}

/// The part of a varint that has arrived.
#[derive(Clone, Copy, Debug, Default)]
struct PartialNumber {
    value: u64,
    bits: u32,
}

impl MessagePartCounter {
    pub(super) fn new(fields: &'static FieldSchemas) -> Self {
        Self {
            around: vec![OpenMessage { fields, end: usize::MAX }],
            at: 0,
            next: NextToken::Tag,
            number: PartialNumber::default(),
            memory: 0,
        }
    }

    /// Takes the next bytes. Returns whether the parts may still be decoded. Malformed messages are left to the decoder.
    pub(super) fn receive(&mut self, mut data: &[u8]) -> bool {
        while let Some((&byte, rest)) = data.split_first() {
            if let NextToken::Content(end) = self.next {
                let skipped = data.len().min(end.saturating_sub(self.at));
                data = data.get(skipped..).unwrap_or_default();
                self.at += skipped;
                if self.at >= end {
                    self.next = NextToken::Tag;
                }
                continue;
            }
            // For the decoder, a field belongs to the message in which its tag starts.
            if matches!(self.next, NextToken::Tag) && self.number.bits == 0 {
                while self.around.last().is_some_and(|message| self.at >= message.end) {
                    self.around.pop();
                }
            }
            data = rest;
            self.at += 1;
            let PartialNumber { value, bits } = self.number;
            let value = value | u64::from(byte & 0x7f).checked_shl(bits).unwrap_or_default();
            if byte >= 0x80 {
                self.number = PartialNumber { value, bits: bits.saturating_add(7) };
                continue;
            }
            self.number = PartialNumber::default();
            self.next = self.after(value);
            if self.memory > MEMORY_MAX {
                return false;
            }
        }
        true
    }

    /// Returns what follows a number with this value.
    fn after(&mut self, value: u64) -> NextToken {
        match self.next {
            NextToken::Tag => {
                match value & 7 {
                    0 => NextToken::Number,
                    1 => NextToken::Content(self.at + 8),
                    2 => NextToken::Length(
                        self.around.last().and_then(|message| message.fields.get(&(value >> 3))).copied(),
                    ),
                    5 => NextToken::Content(self.at + 4),
                    // No message has a group. The decoder skips its fields, so their content could mislead this count.
                    3 => {
                        self.memory = usize::MAX;
                        NextToken::Tag
                    }
                    _ => NextToken::Tag,
                }
            }
            NextToken::Length(field) => {
                let end = self.at.saturating_add(usize::try_from(value).unwrap_or(usize::MAX));
                let bytes = field.map_or(0, |f| f.bytes.saturating_mul(if f.is_packed { end - self.at } else { 1 }));
                self.memory = self.memory.saturating_add(bytes);
                match field.and_then(|f| MESSAGES.get(f.message?)) {
                    Some(fields) => {
                        self.around.push(OpenMessage { fields, end });
                        NextToken::Tag
                    }
                    None if end > self.at => NextToken::Content(end),
                    None => NextToken::Tag,
                }
            }
            NextToken::Number | NextToken::Content(_) => NextToken::Tag,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WRITE: &str = "/mainstay.v1.Kv/Write";
    const PIPELINE: &str = "/mainstay.v1.Kv/Pipeline";

    /// Returns the memory of the parts of a message that arrives in pieces of this size.
    fn memory(call: &str, message: &[u8], piece: usize) -> usize {
        let mut parts = MessagePartCounter::new(fields_of(call).unwrap());
        message.chunks(piece).for_each(|data| _ = parts.receive(data));
        parts.memory
    }

    #[test]
    fn parts_are_counted_at_every_depth() {
        let put = v1::Put {
            key: vec![b'k'; 200].into(),
            value: vec![0x0a; 3000].into(),
            ttl_ms: 1 << 40,
            ..Default::default()
        };
        let operation = v1::Operation { op: Some(v1::operation::Op::Put(put)) };
        let condition = v1::Condition { key: b"k"[..].into(), ..Default::default() };
        let conditions = vec![condition, v1::Condition::default()];
        let operations = vec![operation, v1::Operation::default(), v1::Operation::default()];
        let write = v1::WriteRequest { conditions, operations, session: u64::MAX, ..Default::default() };
        let keys = vec![b""[..].into(), b"key"[..].into()];
        let get = v1::GetRequest { keys, at_lsn: 300, ..Default::default() };
        let request = |request| v1::Request { number: 300, timeout_ms: 1, request: Some(request) };
        let requests =
            vec![request(v1::request::Request::Write(write.clone())), request(v1::request::Request::Get(get))];
        let all = v1::Requests { requests: [requests, vec![v1::Request::default()]].concat() };
        for piece in [1, 2, 7, 1000, usize::MAX] {
            assert_eq!(memory(WRITE, &write.encode_to_vec(), piece), 5 * PART_BYTES, "{piece}");
            let expected = 8 * PART_BYTES + 2 * size_of::<Bytes>();
            assert_eq!(memory(PIPELINE, &all.encode_to_vec(), piece), expected, "{piece}");
        }
    }

    #[test]
    fn the_largest_write_is_allowed_and_many_empty_parts_are_not() {
        let fields = fields_of(WRITE).unwrap();
        let most = mainstay_engine::limits::BATCH_OPS_MAX;
        assert!(MessagePartCounter::new(fields).receive(&[0x0a, 0, 0x12, 0].repeat(most)));
        assert!(!MessagePartCounter::new(fields).receive(&[0x12, 0].repeat(4 * most)));
        // A group around the parts changes nothing.
        let grouped = [&[0x0b][..], &[0x12, 0].repeat(4 * most), &[0x0c]].concat();
        assert!(!MessagePartCounter::new(fields).receive(&grouped));
    }

    #[test]
    fn malformed_messages_are_left_to_the_decoder() {
        for call in [WRITE, PIPELINE] {
            for byte in 0..=255 {
                let _ = memory(call, &[byte; 100], 3);
                let _ = memory(call, &[0x0a, byte, 0xff, byte], 1);
            }
        }
    }

    #[test]
    fn unusual_encodings_hide_no_parts() {
        let parts = [0x12_u8, 0].repeat(4 * mainstay_engine::limits::BATCH_OPS_MAX);
        // A field in a group seems to reach beyond all parts.
        let group: &[u8] = &[0x7b, 0x12, 5, 0x7a, 0xff, 0xff, 0xff, 0x7f, 0x7c];
        // The tag of a write starts in the last byte of its request.
        let long_tag: &[u8] = &[0x0a, 1, 0x9a, 0, 0xff, 0xff, 0xff, 0x7f];
        for (call, start) in [(WRITE, group), (PIPELINE, long_tag)] {
            assert!(
                !MessagePartCounter::new(fields_of(call).unwrap()).receive(&[start, &parts[..]].concat()),
                "{call}"
            );
        }
    }
}
