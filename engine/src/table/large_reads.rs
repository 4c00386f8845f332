//! Limits the number of threads that have a large value in memory.
//!
//! A caller cannot know whether a read will meet such a value. So the lowest readers of tables, memtables and the log call [`reserve`]
//! before they load one. A scan has only one at a time (`tree/merge.rs`), so one permit covers a whole read.

use std::cell::RefCell;
use std::sync::{Arc, Condvar, Mutex, PoisonError};

use super::budget::{BYTES_PER_STEP, spend};
use crate::error::Result;

/// Values, blocks and records above this size are large, in bytes.
pub(crate) const LARGE_BYTES: usize = 256 << 10;

/// Permits for reading values of more than 256 KiB. Threads get them in the order in which they ask. Clones share them.
#[derive(Clone, Debug)]
pub struct LargeReads(Arc<PermitPool>);

#[derive(Debug)]
struct PermitPool {
    tickets: Mutex<Tickets>,
    returned: Condvar,
}

#[derive(Debug)]
struct Tickets {
    next: u64,
    /// Tickets below this number have been granted a permit.
    served: u64,
}

#[derive(Debug)]
struct Permit(LargeReads);

/// The permits that a thread shares with others, and its own if it has one.
struct ThreadPermit {
    all: LargeReads,
    permit: Option<Permit>,
}

thread_local! {
    /// Set while the thread is in [`LargeReads::run`].
    static CURRENT: RefCell<Option<ThreadPermit>> = const { RefCell::new(None) };
}

/// Releases the permit of this thread when dropped, even after a panic.
struct PermitScope;

impl Drop for PermitScope {
    fn drop(&mut self) {
        CURRENT.take();
    }
}

impl LargeReads {
    /// Creates this many permits, but at least one.
    #[must_use]
    pub fn new(permits: u64) -> Self {
        Self(Arc::new(PermitPool {
            tickets: Mutex::new(Tickets { next: 0, served: permits.max(1) }),
            returned: Condvar::new(),
        }))
    }

    /// Runs a function that reads. It blocks before it loads a large value until it has a permit. Others wait for that permit, so
    /// the function must not write, and must wait for nothing but the disk.
    pub fn run<T>(&self, read: impl FnOnce() -> T) -> T {
        let is_outermost = CURRENT.with_borrow(Option::is_none);
        let _scope = is_outermost.then(|| {
            CURRENT.set(Some(ThreadPermit { all: self.clone(), permit: None }));
            PermitScope
        });
        read()
    }

    fn acquire(&self) -> Permit {
        let PermitPool { tickets, returned } = &*self.0;
        let mut tickets = tickets.lock().unwrap_or_else(PoisonError::into_inner);
        let own = tickets.next;
        tickets.next += 1;
        drop(returned.wait_while(tickets, |tickets| tickets.served <= own));
        Permit(self.clone())
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let PermitPool { tickets, returned } = &*self.0.0;
        let mut tickets = tickets.lock().unwrap_or_else(PoisonError::into_inner);
        tickets.served = tickets.served.saturating_add(1);
        returned.notify_all();
    }
}

/// Takes a permit if `bytes` is large. Call it before loading that many bytes at once, without holding a lock. Fails if
/// they exceed the read budget of this thread.
#[inline]
pub(crate) fn reserve(bytes: usize) -> Result<()> {
    if bytes > LARGE_BYTES {
        spend((bytes / BYTES_PER_STEP) as u64)?;
        CURRENT.with_borrow_mut(|current| {
            if let Some(ThreadPermit { all, permit: permit @ None }) = current {
                *permit = Some(all.acquire());
            }
        });
    }
    Ok(())
}

/// Releases the permit once this thread holds no large value, so that others need not wait for the end of a long read.
pub(crate) fn release() {
    CURRENT.with_borrow_mut(|current| current.iter_mut().for_each(|thread| thread.permit = None));
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

    use super::*;

    #[test]
    fn only_large_reads_wait_for_each_other() {
        let reads = LargeReads::new(1);
        let is_released = AtomicBool::new(false);
        let read = |bytes| reads.run(|| reserve(bytes).map(|()| is_released.load(SeqCst)).unwrap());
        std::thread::scope(|s| {
            reads.run(|| {
                (0..2).for_each(|_| reserve(LARGE_BYTES + 1).unwrap());
                let large = s.spawn(|| read(LARGE_BYTES + 1));
                while reads.0.tickets.lock().unwrap().next < 2 {
                    std::thread::yield_now();
                }
                assert!(!s.spawn(|| read(LARGE_BYTES)).join().unwrap());
                is_released.store(true, SeqCst);
                release();
                assert!(large.join().unwrap());
            });
        });
        assert!(read(LARGE_BYTES + 1), "the permit has returned");
    }
}
