//! The environment of the engine: files, time, randomness, and what to do after a fatal error.
//!
//! It is passed in when a store is opened, so that tests can simulate all of it.

use std::fmt;
use std::sync::Arc;

use crate::clock::{Clock, OsClock};
use crate::fs::Fs;
use crate::fs::os::OsFs;
use crate::rng::{OsRng, Rng};

/// Ends the process after a failed sync, because data may have been lost \[I3\]. Tests record the call instead.
pub(crate) type FatalHook = Arc<dyn Fn(&str) + Send + Sync>;

/// Everything the engine needs from the outside. Cheap to clone.
#[derive(Clone)]
pub struct Env {
    /// The file system.
    pub fs: Arc<dyn Fs>,
    /// The clock.
    pub clock: Arc<dyn Clock>,
    /// Random numbers.
    pub rng: Arc<dyn Rng>,
    /// The hook for a fatal error. It is called once, before the failed call returns.
    pub fatal: FatalHook,
}

impl Env {
    /// The real environment. A fatal error is printed to standard error and aborts the process.
    #[must_use]
    pub fn real() -> Self {
        Self {
            fs: Arc::new(OsFs::new()),
            clock: Arc::new(OsClock),
            rng: Arc::new(OsRng),
            fatal: Arc::new(|why| {
                use std::io::Write;
                let _ = writeln!(std::io::stderr(), "fatal: {why}");
                std::process::abort();
            }),
        }
    }
}

/// The fatal errors of a simulated environment, oldest first. Clones share the list.
#[cfg(feature = "sim")]
#[derive(Clone, Debug, Default)]
pub struct SimFatal(Arc<std::sync::Mutex<Vec<String>>>);

#[cfg(feature = "sim")]
impl SimFatal {
    /// Returns all messages.
    #[must_use]
    pub fn messages(&self) -> Vec<String> {
        self.list().clone()
    }

    /// Returns and removes all messages.
    #[must_use]
    pub fn take(&self) -> Vec<String> {
        std::mem::take(&mut *self.list())
    }

    fn list(&self) -> std::sync::MutexGuard<'_, Vec<String>> {
        self.0.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }
}

#[cfg(feature = "sim")]
impl Env {
    /// A simulated environment with the given disk and clock. Fatal errors are recorded and do not end the process.
    #[must_use]
    pub fn sim(fs: Arc<crate::fs::sim::SimFs>, clock: Arc<crate::clock::SimClock>, seed: u64) -> (Self, SimFatal) {
        let fatal = SimFatal::default();
        let record = fatal.clone();
        let env = Self {
            fs,
            clock,
            rng: Arc::new(crate::rng::SeededRng::new(seed)),
            fatal: Arc::new(move |why| record.list().push(why.to_owned())),
        };
        (env, fatal)
    }
}

impl fmt::Debug for Env {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Env").field("fs", &self.fs).finish_non_exhaustive()
    }
}
