//! Stores the entries of a memtable in chunks of memory. An entry keeps its address and its key.
//!
//! ```text
//!  0  lsn        u64
//!  8  key_len    u32
//! 12  value_len  u32   the highest bit is set for a put; a delete has no value
//! 16  key, value, padding to a multiple of 8
//! ```

use std::hint::black_box;

use crate::lsn::Lsn;
use crate::table::CACHE_LINE;

use super::chunk_pool::ChunkPool;

/// Size of a normal chunk in bytes. An offset in units of [`UNIT`] fits into 16 bits.
pub(super) const CHUNK: usize = UNIT << 16;
/// Initial size of the first chunk in bytes, so that a tiny memtable needs little memory.
const FIRST: usize = 256;
/// Larger entries get a chunk of their own. This limits the unused space at the end of a chunk.
const LARGE: usize = CHUNK / 4;
/// Alignment of entries in bytes.
const UNIT: usize = 8;
/// Maximum number of chunks. An address has 16 bits for the chunk, which allows at least 8 GiB of entries.
const CHUNKS_MAX: usize = 1 << 16;
/// Number of bytes before the key of an entry.
pub(super) const HEADER: usize = 16;
/// Maximum number of bytes that an entry needs besides key and value.
pub(super) const OVERHEAD: usize = HEADER + UNIT;
const PUT: u32 = 1 << 31;

/// Address of an entry. The upper half is the number of the chunk, and the lower half the offset in units of 8 bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EntryAddress(u32);

impl EntryAddress {
    /// Value of unused slots.
    pub(super) const NONE: Self = Self(u32::MAX);

    const fn chunk(self) -> usize {
        (self.0 >> 16) as usize
    }

    const fn offset(self) -> usize {
        (self.0 & 0xffff) as usize * UNIT
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct ArenaEntry<'a> {
    pub(super) lsn: Lsn,
    pub(super) key: &'a [u8],
    /// The envelope of a put; `None` for a delete.
    pub(super) value: Option<&'a [u8]>,
}

#[derive(Debug, Default)]
pub(super) struct Arena {
    chunks: Vec<Vec<u8>>,
    /// The chunk that gets the next entry of normal size.
    open: Option<usize>,
    /// Capacity of all chunks in bytes.
    bytes: usize,
    pool: ChunkPool,
}

/// A key to add. Records have the keyspace byte apart from the key, and joining them first would cost a copy.
#[derive(Clone, Copy, Debug)]
pub(super) struct SplitKey<'a> {
    /// `None` if `rest` starts with the keyspace byte.
    pub(super) keyspace: Option<u8>,
    pub(super) rest: &'a [u8],
}

impl<'a> SplitKey<'a> {
    pub(super) const fn whole(key: &'a [u8]) -> Self {
        Self { keyspace: None, rest: key }
    }
}

impl Arena {
    /// Creates an empty arena that takes chunks from `pool`, and returns them there when it is dropped.
    pub(super) fn new(pool: ChunkPool) -> Self {
        Self { chunks: Vec::new(), open: None, bytes: 0, pool }
    }

    /// Creates reusable chunks for an arena of `bytes`.
    pub(super) fn pool(bytes: usize) -> ChunkPool {
        ChunkPool::of(bytes, CHUNK)
    }

    /// Lets an empty arena begin with a chunk of the pool, instead of one that grows.
    pub(super) fn reuse_first_chunk(&mut self) {
        debug_assert!(self.chunks.is_empty());
        if let Some(chunk) = self.pool.take() {
            self.bytes = chunk.capacity();
            self.open = Some(0);
            self.chunks.push(chunk);
        }
    }

    /// Returns the size of all entries in bytes.
    pub(super) fn used_bytes(&self) -> usize {
        self.chunks.iter().map(Vec::len).sum()
    }

    /// Returns whether entries with this total size fit, including [`OVERHEAD`] for each.
    pub(super) const fn has_room(&self, bytes: usize) -> bool {
        // A chunk is added for each large entry, and whenever at least three quarters of the previous one are full.
        self.chunks.len() + bytes / LARGE + 2 < CHUNKS_MAX
    }

    /// Returns the allocated memory in bytes.
    pub(super) const fn bytes(&self) -> usize {
        self.bytes + self.chunks.capacity() * size_of::<Vec<u8>>()
    }

    /// Copies an entry into the arena. The caller must have checked [`Arena::has_room`].
    pub(super) fn push(&mut self, lsn: Lsn, key: SplitKey<'_>, value: Option<&[u8]>) -> EntryAddress {
        let key_len = usize::from(key.keyspace.is_some()) + key.rest.len();
        let bytes = value.unwrap_or_default();
        let put = if value.is_some() { PUT } else { 0 };
        let at = self.place((HEADER + key_len + bytes.len()).next_multiple_of(UNIT));
        let chunk = &mut self.chunks[at];
        let addr = EntryAddress((at as u32) << 16 | (chunk.len() / UNIT) as u32);
        chunk.extend_from_slice(&lsn.0.to_le_bytes());
        chunk.extend_from_slice(&(key_len as u32).to_le_bytes());
        chunk.extend_from_slice(&(bytes.len() as u32 | put).to_le_bytes());
        chunk.extend(key.keyspace);
        chunk.extend_from_slice(key.rest);
        chunk.extend_from_slice(bytes);
        chunk.resize(chunk.len().next_multiple_of(UNIT), 0);
        addr
    }

    /// Returns a chunk that has room for `bytes`.
    fn place(&mut self, bytes: usize) -> usize {
        if bytes > LARGE {
            return self.add_chunk(bytes);
        }
        if let Some(open) = self.open
            && let Some(chunk) = self.chunks.get_mut(open)
            && chunk.len() + bytes <= CHUNK
        {
            let had = chunk.capacity();
            if chunk.len() + bytes > had {
                // Only the first chunk grows. All others are allocated at full size.
                let size = (had * 2).max(chunk.len() + bytes).min(CHUNK);
                chunk.reserve_exact(size - chunk.len());
                self.bytes += chunk.capacity() - had;
            }
            return open;
        }
        let first = self.open.is_none();
        let added = self.add_chunk(if first { FIRST.max(bytes) } else { CHUNK });
        self.open = Some(added);
        added
    }

    fn add_chunk(&mut self, size: usize) -> usize {
        let reused = if size == CHUNK { self.pool.take() } else { None };
        let chunk = reused.unwrap_or_else(|| Vec::with_capacity(size));
        self.bytes += chunk.capacity();
        self.chunks.push(chunk);
        self.chunks.len() - 1
    }

    /// Gives an entry another LSN and value. Returns false unless it is a put whose value has this length.
    pub(super) fn overwrite(&mut self, addr: EntryAddress, lsn: Lsn, value: &[u8]) -> bool {
        let entry = self.entry(addr);
        if entry.value.map(<[u8]>::len) != Some(value.len()) {
            return false;
        }
        let start = HEADER + entry.key.len();
        let bytes = &mut self.chunks[addr.chunk()][addr.offset()..];
        bytes[..8].copy_from_slice(&lsn.0.to_le_bytes());
        bytes[start..][..value.len()].copy_from_slice(value);
        true
    }

    /// Brings the first `lines` cache lines at an address into the processor's cache. Nothing depends on these reads, so the cache
    /// misses of consecutive calls overlap.
    pub(super) fn prefetch(&self, addr: EntryAddress, lines: usize) {
        let chunk = &self.chunks[addr.chunk()];
        for line in 0..lines {
            black_box(chunk.get(addr.offset() + line * CACHE_LINE).copied());
        }
    }

    #[inline]
    pub(super) fn entry(&self, addr: EntryAddress) -> ArenaEntry<'_> {
        let (lsn, rest) = word(&self.chunks[addr.chunk()][addr.offset()..]);
        let (lens, rest) = word(rest);
        let value_len = (lens >> 32) as u32;
        let (key, rest) = rest.split_at(lens as u32 as usize);
        let value = (value_len & PUT != 0).then(|| &rest[..(value_len & !PUT) as usize]);
        ArenaEntry { lsn: Lsn(lsn), key, value }
    }
}

impl Drop for Arena {
    fn drop(&mut self) {
        self.pool.keep(std::mem::take(&mut self.chunks), |c| c.capacity() == CHUNK);
    }
}

/// Returns the next eight bytes and the rest.
fn word(bytes: &[u8]) -> (u64, &[u8]) {
    bytes.split_first_chunk::<8>().map_or((0, &[]), |(word, rest)| (u64::from_le_bytes(*word), rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(arena: &Arena, addr: EntryAddress, lsn: u64, key: &[u8], value: Option<&[u8]>) {
        let e = arena.entry(addr);
        assert_eq!((e.lsn, e.key.len(), e.value.map(<[u8]>::len)), (Lsn(lsn), key.len(), value.map(<[u8]>::len)));
        assert!(e.key == key && e.value == value);
    }

    #[test]
    fn entries_of_all_sizes_can_be_read() {
        let mut arena = Arena::default();
        let sizes = [0, 1, 7, 8, 9, 300, 5_000, 65_536, LARGE - HEADER - 1, LARGE, CHUNK, 3 * CHUNK + 5];
        let mut made = Vec::new();
        for n in 0..200_u64 {
            let key = vec![n as u8; sizes[n as usize % 8]];
            let value = vec![!n as u8; sizes[n as usize * 5 % 12]];
            let value = (n % 7 != 0).then_some(value);
            let parts = if n % 2 == 0 {
                SplitKey::whole(&key)
            } else {
                SplitKey { keyspace: key.first().copied(), rest: key.get(1..).unwrap_or(&[]) }
            };
            let addr = arena.push(Lsn(n << 40 | n), parts, value.as_deref());
            made.push((addr, n << 40 | n, key, value));
        }
        for (addr, lsn, key, value) in &made {
            check(&arena, *addr, *lsn, key, value.as_deref());
        }
    }

    #[test]
    fn the_reported_memory_is_what_was_allocated() {
        let mut arena = Arena::default();
        assert_eq!(arena.bytes(), 0);
        arena.push(Lsn(1), SplitKey::whole(b"k"), Some(b"v"));
        assert!(arena.bytes() < 512, "{}", arena.bytes());
        for n in 0..100_000_u64 {
            arena.push(Lsn(n), SplitKey::whole(b"some key of 20 bytes"), Some(&[7; 100]));
        }
        let used = 136 * 100_000;
        let all = arena.bytes();
        assert!(all >= used && all < used + used / 20 + CHUNK, "{all} bytes for {used}");
        let real: usize = arena.chunks.iter().map(Vec::capacity).sum();
        assert_eq!(arena.bytes, real);
        arena.push(Lsn(9), SplitKey::whole(b"k"), Some(&[0; 2 * CHUNK]));
        assert_eq!(arena.bytes - real, HEADER + 8 + 2 * CHUNK);
    }

    #[test]
    fn a_limited_number_of_chunks_is_reused() {
        let pool = Arena::pool(2 * CHUNK);
        let fill = || {
            let mut arena = Arena::new(pool.clone());
            (0..40_000).for_each(|n| _ = arena.push(Lsn(n), SplitKey::whole(b"key"), Some(&[7; 100])));
            arena
        };
        let arena = fill();
        assert!(arena.chunks.len() > 5);
        drop(arena);
        let first = pool.take().unwrap();
        let second = pool.take().unwrap();
        assert!(pool.take().is_none(), "more than the limit");
        let kept = [first.as_ptr(), second.as_ptr()];
        pool.keep(vec![first, second], |_| true);
        let mut arena = fill();
        assert_eq!(arena.chunks.iter().filter(|c| kept.contains(&c.as_ptr())).count(), 2);
        assert!(pool.take().is_none(), "not reused");
        let addr = arena.push(Lsn(9), SplitKey::whole(b"key"), None);
        check(&arena, addr, 9, b"key", None);
    }

    #[test]
    fn there_is_no_room_beyond_the_last_address() {
        let arena = Arena::default();
        assert!(arena.has_room(4 << 30));
        assert!(!arena.has_room(CHUNKS_MAX * LARGE));
    }
}
