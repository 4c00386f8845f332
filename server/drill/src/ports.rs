//! Picks ports for nodes that restart at the same address. The ports lie outside the range for
//! outgoing connections. Otherwise, a connection could take a node's port while the node is down.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, Hasher, RandomState};
use std::net::TcpListener;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};

/// The range starts above the well-known ports and ends below the outgoing ports of Linux (32768)
/// and other systems (49152).
const FIRST: u16 = 12_000;
const COUNT: u64 = 20_000;
/// Maximum number of attempts.
const ATTEMPTS_MAX: usize = 1_000;

/// The next port to try. The start is random, so that processes that start together pick different ports.
static NEXT: LazyLock<AtomicU64> = LazyLock::new(|| AtomicU64::new(RandomState::new().build_hasher().finish() % COUNT));

/// Returns ports of the loopback address that are not in use. Later calls return other ports.
///
/// # Errors
/// Fails if there are not enough free ports.
pub fn unused(count: usize) -> std::io::Result<Vec<u16>> {
    let mut found = BTreeSet::new();
    for _ in 0..ATTEMPTS_MAX {
        if found.len() == count {
            break;
        }
        let port = FIRST + u16::try_from(NEXT.fetch_add(1, Ordering::Relaxed) % COUNT).unwrap_or_default();
        if TcpListener::bind(("127.0.0.1", port)).is_ok() {
            found.insert(port);
        }
    }
    if found.len() < count {
        return Err(std::io::Error::other("no free ports on the loopback address"));
    }
    Ok(found.into_iter().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_unique_free_and_outside_the_outgoing_range() {
        let ports = unused(50).unwrap();
        assert_eq!(ports.iter().collect::<BTreeSet<_>>().len(), 50);
        // Nothing listens at the first ports yet, but they are taken.
        assert!(unused(50).unwrap().iter().all(|p| !ports.contains(p)));
        assert!(ports.iter().all(|p| (12_000..32_000).contains(p)), "{ports:?}");
        let taken = TcpListener::bind(("127.0.0.1", ports[0])).unwrap();
        assert!(!unused(200).unwrap().contains(&taken.local_addr().unwrap().port()));
    }
}
