//! Refuses fresh reads that could see a part of an atomic write of a linked cluster.
//!
//! A large comparison applies its differences in the order of the keys. The keys before its position are whole, and so are those
//! after it. So only a read with keys on both sides is refused.

use mainstay_engine::KeyRange;
use mainstay_engine::tree::View;

use super::ReadOptions;
use crate::service::Failure;
use crate::service::stamps::state::partly_compared;

/// Refuses a fresh read of a range that a comparison has partly applied.
///
/// # Errors
/// A comparison is in the middle of the range, or reading failed.
pub fn check_range_not_torn(view: &View, at: ReadOptions, range: KeyRange<&[u8]>) -> Result<(), Failure> {
    if at.stale || at.lsn.is_some() || at.time.is_some() {
        return Ok(());
    }
    let Some(link) = partly_compared(view, range).map_err(Failure::of_read)? else { return Ok(()) };
    let text = format!(
        "the comparison with the linked cluster {link} has reached only some of these keys, so the read could see a part of \
         an atomic write; try again later, read single keys, or use a stale read"
    );
    Err(Failure::not_ready(text))
}

/// Refuses a fresh read of keys on both sides of the position of a running comparison.
///
/// # Errors
/// As [`check_range_not_torn`].
pub(super) fn check_keys_not_torn(view: &View, at: ReadOptions, keys: &[impl AsRef<[u8]>]) -> Result<(), Failure> {
    let keys = || keys.iter().map(AsRef::as_ref);
    match keys().min().zip(keys().max()) {
        Some((first, last)) if first < last => {
            check_range_not_torn(view, at, KeyRange::between(first, &[last, &[0]].concat()))
        }
        _ => Ok(()),
    }
}
