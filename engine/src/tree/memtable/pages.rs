//! Stores the nodes of the tree by number, in pages that do not move when others are added.

use std::ops::{Index, IndexMut};

const PAGE: usize = 64;

#[derive(Debug)]
pub(super) struct PagedVec<T> {
    pages: Vec<Vec<T>>,
    /// Number of nodes that the allocated memory can hold.
    capacity: usize,
}

impl<T> Default for PagedVec<T> {
    fn default() -> Self {
        Self { pages: Vec::new(), capacity: 0 }
    }
}

impl<T> PagedVec<T> {
    /// Adds a node and returns its number.
    pub(super) fn push(&mut self, node: T) -> u32 {
        if self.pages.last().is_none_or(|p| p.len() == PAGE) {
            self.pages.push(Vec::new());
        }
        let before = self.pages.len() - 1;
        // There is always a last page, because one was added if there was none.
        let page = &mut self.pages[before];
        if page.len() == page.capacity() {
            // The first page starts with one node and doubles its size, so that a tiny memtable needs little memory.
            let had = page.capacity();
            page.reserve_exact(if before > 0 { PAGE } else { had.max(1) });
            self.capacity += page.capacity() - had;
        }
        page.push(node);
        (before * PAGE + page.len() - 1) as u32
    }

    /// Returns the allocated memory in bytes.
    pub(super) const fn bytes(&self) -> usize {
        self.capacity * size_of::<T>() + self.pages.capacity() * size_of::<Vec<T>>()
    }
}

impl<T> Index<u32> for PagedVec<T> {
    type Output = T;

    fn index(&self, at: u32) -> &T {
        &self.pages[at as usize / PAGE][at as usize % PAGE]
    }
}

impl<T> IndexMut<u32> for PagedVec<T> {
    fn index_mut(&mut self, at: u32) -> &mut T {
        &mut self.pages[at as usize / PAGE][at as usize % PAGE]
    }
}
