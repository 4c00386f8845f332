//! A futex-based signal: waiting threads wake up without taking a lock.
//!
//! With a condition variable, all threads of a group would queue for its mutex after waking up, one context switch
//! each. Spurious wake-ups happen, so callers must check their condition again.

#[derive(Debug, Default)]
pub(super) struct Signal(crate::system::Futex);

#[derive(Clone, Copy, Debug)]
pub(super) struct SignalGeneration(u32);

impl Signal {
    /// Returns the current generation. Take it before checking the condition to wait for.
    pub(super) fn generation(&self) -> SignalGeneration {
        SignalGeneration(self.0.value())
    }

    /// Waits for a wake-up after `generation` was taken. Returns at once if there was one already.
    pub(super) fn wait(&self, generation: SignalGeneration) {
        self.0.wait(generation.0);
    }

    pub(super) fn wake_one(&self) {
        self.0.wake(false);
    }

    pub(super) fn wake_all(&self) {
        self.0.wake(true);
    }
}
