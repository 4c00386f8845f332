//! The space that keys and the log take on a node, for `mainstay du` and the console.

use mainstay_proto::v1::{ChildUsage, UsageResponse};
use serde_json::{Value, json};

/// Returns the name and the value of a JSON field for some bytes. Commands and the HTTP API write them differently.
pub trait JsonFieldEncoder: Fn(&str, &[u8]) -> (String, Value) {}

impl<F: Fn(&str, &[u8]) -> (String, Value)> JsonFieldEncoder for F {}

pub(crate) fn with_fields(mut object: Value, fields: impl IntoIterator<Item = (String, Value)>) -> Value {
    fields.into_iter().for_each(|(name, value)| object[name] = value);
    object
}

/// Returns the JSON of a response.
pub fn json(usage: &UsageResponse, field: impl JsonFieldEncoder) -> Value {
    let child = |c: &ChildUsage| {
        let value = json!({
            "is_prefix": c.is_prefix, "stored_bytes": c.stored_bytes, "live_keys": c.live_keys, "live_bytes": c.live_bytes, "counted": c.counted,
        });
        with_fields(value, [field("name", &c.name)])
    };
    let readers =
        usage.log_readers.iter().map(|r| json!({ "kind": r.kind, "description": r.description, "bytes": r.bytes }));
    json!({
        "node": usage.node_id, "children": Vec::from_iter(usage.children.iter().map(child)), "total": usage.total.as_ref().map(child),
         "unlisted": usage.unlisted,
        "complete": usage.complete, "log_bytes": usage.log_bytes, "log_readers": Vec::from_iter(readers),
    })
}
