//! Lets the backups of a database refuse its writes while another writer owns its repository.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

use crate::{Error, Result};

/// Lets `mainstay-backup` refuse the writes of a database. It does not keep the database open.
#[doc(hidden)]
#[derive(Debug, Default)]
pub struct WriteGate {
    is_closed: AtomicBool,
    why: Mutex<Option<String>>,
}

impl WriteGate {
    /// Refuses writes for this reason, or accepts them again.
    pub fn set(&self, why: Option<String>) {
        let mut own = self.why.lock().unwrap_or_else(PoisonError::into_inner);
        self.is_closed.store(why.is_some(), Ordering::Release);
        *own = why;
    }

    pub(super) fn check(&self) -> Result<()> {
        if !self.is_closed.load(Ordering::Acquire) {
            return Ok(());
        }
        self.why.lock().unwrap_or_else(PoisonError::into_inner).clone().map_or(Ok(()), |why| Err(Error::Fenced(why)))
    }
}
