//! Converts changes into etcd's events, and divides them into responses.

use bytes::Bytes;
use mainstay_engine::Lsn;
use mainstay_proto::etcd::event::EventType;
use mainstay_proto::etcd::{Event, KeyValue};
use prost::Message;

use crate::protocols::etcd::error::Error;
use crate::protocols::etcd::keys::revision;
use crate::service::Failure;
use crate::service::metadata::EtcdMetadata;
use crate::service::watch::{KeyEffect, StoredValue};

/// Size from which a further revision starts a new response, in bytes.
const RESPONSE_BYTES: usize = 256 << 10;
/// Size at which the events of one revision are split if the client allows fragments, in bytes.
pub(super) const FRAGMENT_BYTES: usize = 1536 << 10;
/// Size at which a revision is split even if the client allows no fragments: a range delete has any number of events.
pub(super) const REVISION_BYTES_MAX: usize = 32 << 20;

/// The events of one response.
#[derive(Default)]
pub(super) struct EventBatch {
    pub events: Vec<Event>,
    /// The revision of the last event.
    pub last: Lsn,
    /// Whether the next batch continues the revision of the last event.
    pub is_fragment: bool,
    /// The memory of the events.
    pub bytes: usize,
}

/// Returns the events for some effects, in batches. Only a revision with more than `revision_bytes_max` is split.
pub(super) fn parts(
    mut effects: impl Iterator<Item = Result<KeyEffect, Failure>>,
    revision_bytes_max: usize,
) -> impl Iterator<Item = Result<EventBatch, Error>> {
    let mut part = EventBatch::default();
    let mut next = move || {
        for effect in effects.by_ref() {
            let effect = effect?;
            let lsn = effect.lsn;
            let event = event(effect)?;
            let bytes = size_of::<Event>() + event.encoded_len();
            let is_fragment = lsn == part.last;
            let bytes_max = if is_fragment { revision_bytes_max } else { RESPONSE_BYTES };
            let is_full = !part.events.is_empty() && part.bytes + bytes > bytes_max;
            let full = is_full.then(|| EventBatch { is_fragment, ..std::mem::take(&mut part) });
            part.events.push(event);
            part.last = lsn;
            part.bytes += bytes;
            if is_full {
                return Ok(full);
            }
        }
        Ok((!part.events.is_empty()).then(|| std::mem::take(&mut part)))
    };
    std::iter::from_fn(move || next().transpose())
}

fn event(KeyEffect { lsn, key, value, previous }: KeyEffect) -> Result<Event, Error> {
    let prev_kv = previous.map(|previous| key_value(key.clone(), previous.lsn, previous.value)).transpose()?;
    let (kind, kv) = match value {
        Some(value) => (EventType::Put, key_value(key, lsn, value)?),
        None => (EventType::Delete, KeyValue { key, mod_revision: revision(lsn), ..KeyValue::default() }),
    };
    Ok(Event { r#type: kind.into(), kv: Some(kv), prev_kv })
}

/// Converts a stored value without copying it, so all watches share it.
fn key_value(key: Bytes, lsn: Lsn, value: StoredValue) -> Result<KeyValue, Error> {
    let field = EtcdMetadata::read(&value.metadata, lsn)?;
    Ok(KeyValue {
        key,
        create_revision: field.create_revision.cast_signed(),
        mod_revision: revision(lsn),
        version: field.version.cast_signed(),
        value: value.data,
        lease: field.lease.cast_signed(),
    })
}
