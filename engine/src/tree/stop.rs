//! Stops the tree after a failed sync, because data may be lost \[I3\].
//!
//! The fatal hook is called once, and all later writes fail.

use std::path::Path;
use std::sync::{Arc, OnceLock};

use crate::env::FatalHook;
use crate::error::{Error, Result};

/// Whether the tree has stopped, and why. Clones share the state.
#[derive(Clone)]
pub(crate) struct StopState {
    why: Arc<OnceLock<String>>,
    hook: FatalHook,
}

impl StopState {
    pub(crate) fn new(hook: FatalHook) -> Self {
        Self { why: Arc::default(), hook }
    }

    pub(crate) fn check(&self) -> Result<()> {
        self.why.get().map_or(Ok(()), |why| Err(Error::Stopped(why.clone())))
    }

    /// Stops the tree. The first call also calls the fatal hook.
    pub(crate) fn fatal(&self, action: &str, path: &Path, e: &std::io::Error) -> Error {
        let why = format!("cannot {action} {}: {e}", path.display());
        if self.why.set(why.clone()).is_ok() {
            (self.hook)(&why);
        }
        Error::Stopped(self.why.get().cloned().unwrap_or(why))
    }
}

impl std::fmt::Debug for StopState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("StopState").field(&self.why.get()).finish()
    }
}
