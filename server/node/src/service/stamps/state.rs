//! What a cluster that has or had a link stores about itself.

use mainstay_engine::batch::Keyspace;
use mainstay_engine::codec::Malformed;
use mainstay_engine::store::Identity;
use mainstay_engine::tree::View;
use mainstay_engine::value::Value;
use mainstay_engine::{KeyRange, Result};
use mainstay_proto::v1::{LinkPosition, LinkState};
use prost::Message;

use crate::service::system_keys::SystemKey;

pub(crate) const STATE: [u8; 1] = [SystemKey::LinkState as u8];

pub(crate) fn decode<T: Message + Default>(envelope: &[u8]) -> Result<T> {
    Ok(T::decode(Value::decode(envelope)?.data).map_err(|_| Malformed("the record of a link is malformed"))?)
}

pub(crate) fn get<T: Message + Default>(view: &View, key: &[u8]) -> Result<Option<T>> {
    view.get_with(Keyspace::SYSTEM, key, |_, envelope| decode(envelope))?.transpose()
}

/// Whether a restored cluster is not ready to write or send anything.
pub(crate) fn is_restored(state: &LinkState, identity: Identity) -> bool {
    has_forked(state, identity) || state.unstamped_after != 0
}

/// Whether the data was restored since the cluster drew its origin. It needs a new one, because it may have forgotten some of
/// its own writes.
pub(crate) fn has_forked(state: &LinkState, identity: Identity) -> bool {
    state.timeline != identity.timeline.0 || !is_of(state, identity)
}

/// Whether the state belongs to this cluster, and not to the one from whose backup it was created.
pub(crate) fn is_of(state: &LinkState, identity: Identity) -> bool {
    state.cluster.as_ref().is_some_and(|c| c.cluster_id == identity.cluster.to_string())
}

/// Returns the name of a link whose comparison has applied the differences of only some keys in a range.
pub(crate) fn partly_compared(view: &View, range: KeyRange<&[u8]>) -> Result<Option<String>> {
    for cluster in get::<LinkState>(view, &STATE)?.into_iter().flat_map(|state| state.linked) {
        let key = [&[SystemKey::LinkPosition as u8], cluster.cluster_id.as_bytes()].concat();
        let LinkPosition { compare_from, applied_until, .. } = get(view, &key)?.unwrap_or_default();
        if compare_from.is_some_and(|from| *range.start < applied_until && range.end.is_after(&from)) {
            return Ok(Some(cluster.name));
        }
    }
    Ok(None)
}
