//! Reuses the memory of dropped blocks.
//!
//! A thread that reads blocks drops about as many as it decodes. Each thread keeps the memory of the last dropped block
//! for the next one, which saves calls of the allocator and clearing the memory.

use std::cell::Cell;

/// Maximum size in bytes of memory to keep.
const KEPT_BYTES_MAX: usize = 16 << 10;

thread_local! {
    static LAST: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// Returns `len` bytes with arbitrary content. Reused memory is at most an eighth larger than needed.
pub(super) fn take(len: usize) -> Vec<u8> {
    // A thread that is ending has no kept memory.
    let last = LAST.try_with(Cell::take).unwrap_or_default();
    if last.capacity() < len || last.capacity() > len + len / 8 {
        return vec![0; len];
    }
    let mut memory = last;
    memory.resize(len, 0);
    memory
}

/// Keeps memory for the next call of [`take`].
pub(super) fn put_back(memory: Vec<u8>) {
    if memory.capacity() <= KEPT_BYTES_MAX {
        let _ = LAST.try_with(|last| last.set(memory));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_reused_if_it_has_about_the_right_size() {
        let mut memory = take(4000);
        assert_eq!(memory.len(), 4000);
        memory.fill(7);
        let at = memory.as_ptr();
        put_back(memory);
        let again = take(3900);
        assert!(again.len() == 3900 && again.as_ptr() == at && again.iter().all(|b| *b == 7));
        put_back(again);
        assert!(take(1000).capacity() < 2000, "a small block must not keep the memory of a large one");
        put_back(vec![0; KEPT_BYTES_MAX + 1]);
        assert!(take(KEPT_BYTES_MAX + 1).iter().all(|b| *b == 0));
    }
}
