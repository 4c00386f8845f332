//! Converts items to and from the messages between linked clusters.

use bytes::Bytes;
use mainstay_engine::Result;
use mainstay_proto::v1::{LinkItem, LinkPart};

use crate::service::metadata::PortableMetadata;
use crate::service::stamps::encoding::{Item, PutContent};
use crate::service::stamps::item::{CounterPart, Stamp};

pub(super) fn to_message(key: Bytes, item: Option<Item>) -> LinkItem {
    let Item { stamp, value, expiry, parts } = item.unwrap_or_default();
    let parts = parts.into_iter().map(|(origin, p)| LinkPart { origin, sum: p.sum, first: p.first, last: p.last });
    let (value, fields) = value.map_or((None, Bytes::new()), |content| (Some(content.data), content.fields));
    let Stamp { time, origin } = stamp;
    LinkItem { key, time, origin, value, fields, expiry_us: expiry, parts: parts.collect(), is_replaced: false }
}

pub(super) fn from_message(message: LinkItem) -> Result<(Bytes, Option<Item>)> {
    // Another cluster must not set the fields that describe a write here.
    let fields = PortableMetadata::of(&message.fields)?.fields.into();
    let item = Item {
        stamp: Stamp { time: message.time, origin: message.origin },
        value: message.value.map(|data| PutContent { data, fields }),
        expiry: message.expiry_us,
        parts: message
            .parts
            .iter()
            .map(|p| (p.origin, CounterPart { sum: p.sum, first: p.first, last: p.last }))
            .collect(),
    };
    Ok((message.key, (item.stamp != Stamp::default() || !item.parts.is_empty()).then_some(item)))
}
