//! Sessions identify writes, so that the cluster recognizes retries and executes each write only once.
//!
//! The cluster remembers only the last result of a session. So a session is used for one write at a time, and
//! concurrent writes use different sessions.

use std::sync::{Mutex, PoisonError};

use crate::fork::process_id;
use crate::retry::random;

/// The sessions of a client that have no write in flight.
#[derive(Debug, Default)]
pub(crate) struct SessionPool(Mutex<Vec<IdleSession>>);

#[derive(Debug)]
struct IdleSession {
    id: u64,
    sequence: u64,
    /// The process that uses the session. A forked one must not continue it.
    process: u32,
}

/// A session that is in use by one write. It becomes available again on drop.
#[derive(Debug)]
pub(crate) struct Session<'a> {
    pub(crate) id: u64,
    /// Number of the write.
    pub(crate) sequence: u64,
    process: u32,
    idle: &'a SessionPool,
}

impl SessionPool {
    pub(crate) fn take(&self) -> Session<'_> {
        self.take_in(process_id())
    }

    fn take_in(&self, process: u32) -> Session<'_> {
        let last = self.0.lock().unwrap_or_else(PoisonError::into_inner).pop();
        let IdleSession { id, sequence, .. } = last.filter(|s| s.process == process).unwrap_or_else(|| {
            // Start with a random sequence number. Otherwise, two clients with the same random ID could get each other's
            // results.
            IdleSession { id: random().max(1), sequence: random() >> 16, process }
        });
        Session { id, sequence: sequence + 1, process, idle: self }
    }
}

impl Drop for Session<'_> {
    fn drop(&mut self) {
        let idle = IdleSession { id: self.id, sequence: self.sequence, process: self.process };
        self.idle.0.lock().unwrap_or_else(PoisonError::into_inner).push(idle);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_forked_process_does_not_continue_the_sessions_of_its_parent() {
        let sessions = SessionPool::default();
        let id = sessions.take_in(1).id;
        assert_eq!(sessions.take_in(1).id, id);
        assert_ne!(sessions.take_in(2).id, id);
    }
}
