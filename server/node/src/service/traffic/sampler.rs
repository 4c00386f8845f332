//! Keeps a random sample of the recent reads or writes.
//!
//! The chance of a request has one part that all requests share, and one that grows with its bytes. Both fall as the load rises, so a quiet
//! node keeps everything, and a busy one spends a few instructions on most requests. Each sample stands for `1 / chance` requests.

use std::cell::Cell;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use mainstay_engine::{KeyBound, KeyRange};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{KEY_BYTES_MAX, OperationKeys, RequestSender, shortened};

/// The time that the estimates cover, unless it has more samples than are kept.
const WINDOW: Duration = Duration::from_secs(10);
const SECOND: Duration = Duration::from_secs(1);
const SAMPLES_MAX: usize = 2048;
/// The number of samples in a second that each part of the chance aims at.
const SAMPLES_PER_SECOND: f64 = 24.0;
/// Under any load, one of this many requests is kept, and one for this many bytes.
const REQUESTS_PER_SAMPLE_MAX: f64 = 128.0;
const BYTES_PER_SAMPLE_MAX: f64 = (4 << 20) as f64;
/// The chance of a request that is always kept.
const CERTAIN: u64 = 1 << 32;

/// One operation of a request, or a further page of a scan. It contains its name, because small allocations that live long would make
/// the allocator slower for all requests.
#[derive(Clone, Debug)]
pub(super) struct Sample {
    at: Instant,
    pub(super) sender: RequestSender,
    name: [u8; KEY_BYTES_MAX],
    name_len: usize,
    /// Whether the name is the start of a long key, or what the keys of a range have in common.
    pub(super) is_prefix: bool,
    /// The number of requests that this counts as: 0 for a further page of a scan.
    pub(super) requests: f64,
    pub(super) bytes: f64,
    pub(super) chance: f64,
}

impl Sample {
    pub(super) fn name(&self) -> &[u8] {
        &self.name[..self.name_len]
    }
}

#[derive(Debug)]
pub(super) struct SampleWindow {
    pub(super) samples: Vec<Sample>,
    pub(super) seconds: f64,
}

#[derive(Debug)]
pub(super) struct Sampler {
    /// The two parts of the chance, as fractions of [`CERTAIN`].
    request_chance: AtomicU64,
    byte_chance: AtomicU64,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    samples: VecDeque<Sample>,
    /// When the current second began.
    second: Option<Instant>,
    /// The estimated requests and bytes of the current second, and of the one before.
    load: [f64; 2],
    previous_load: [f64; 2],
}

impl Default for Sampler {
    fn default() -> Self {
        let state = State { samples: VecDeque::with_capacity(SAMPLES_MAX), ..State::default() };
        Self { request_chance: CERTAIN.into(), byte_chance: CERTAIN.into(), state: state.into() }
    }
}

/// Returns a random number below [`CERTAIN`]. The upper half of a linear congruential generator is good enough for that.
#[inline]
fn draw() -> u64 {
    thread_local!(static STATE: Cell<u64> = const { Cell::new(0) });
    STATE.set(STATE.get().wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407));
    STATE.get() >> 32
}

/// Returns the longest prefix that all keys of a range have.
fn common_prefix(range: KeyRange<&[u8]>) -> &[u8] {
    let KeyRange { start, end: KeyBound::Key(end) } = range else { return &[] };
    let shared = start.iter().zip(end).take_while(|(a, b)| a == b).count();
    let is_successor = matches!((start.get(shared), &end[shared..]), (Some(a), [b]) if a.checked_add(1) == Some(*b));
    &start[..shared + usize::from(is_successor)]
}

impl Sampler {
    #[inline]
    pub(super) fn offer(&self, origin: &RequestSender, target: OperationKeys<'_>, requests: u32, bytes: usize) {
        // No message has 2³¹ bytes, so this cannot overflow.
        let chance =
            self.byte_chance.load(Relaxed).wrapping_mul(bytes as u64).wrapping_add(self.request_chance.load(Relaxed));
        if draw() < chance {
            self.keep(origin, target, [requests.into(), bytes as f64], chance.min(CERTAIN) as f64 / CERTAIN as f64);
        }
    }

    #[cold]
    fn keep(&self, sender: &RequestSender, target: OperationKeys<'_>, [requests, bytes]: [f64; 2], chance: f64) {
        let (name, is_prefix) = match target {
            OperationKeys::Key(key) => (key, key.len() >= KEY_BYTES_MAX),
            OperationKeys::Range(KeyRange { start, end: KeyBound::Key(end) })
                if end.strip_suffix(&[0]) == Some(start) =>
            {
                (start, start.len() >= KEY_BYTES_MAX)
            }
            OperationKeys::Range(range) => (common_prefix(range), true),
        };
        let at = Instant::now();
        let sender = sender.clone();
        let name_len = shortened(name).len();
        let mut sample = Sample { at, sender, name: [0; KEY_BYTES_MAX], name_len, is_prefix, requests, bytes, chance };
        sample.name[..name_len].copy_from_slice(shortened(name));
        let mut state = self.state.lock();
        if state.samples.len() == SAMPLES_MAX {
            state.samples.pop_front();
        }
        state.samples.push_back(sample);
        self.adapt(&mut state, at, [requests / chance, bytes / chance]);
    }

    /// Adds to the load, and sets the chances for it.
    fn adapt(&self, state: &mut State, now: Instant, added: [f64; 2]) {
        let age = now - *state.second.get_or_insert(now);
        if age >= SECOND {
            state.previous_load = if age < 2 * SECOND { state.load } else { [0.0; 2] };
            state.second = Some(now);
            state.load = [0.0; 2];
        }
        let parts = [(&self.request_chance, REQUESTS_PER_SAMPLE_MAX), (&self.byte_chance, BYTES_PER_SAMPLE_MAX)];
        for (n, (chance, per_sample_max)) in parts.into_iter().enumerate() {
            state.load[n] += added[n];
            let per_sample = state.load[n].max(state.previous_load[n]) / SAMPLES_PER_SECOND;
            chance.store((CERTAIN as f64 / per_sample.clamp(1.0, per_sample_max)) as u64, Relaxed);
        }
    }

    pub(super) fn window(&self, now: Instant) -> SampleWindow {
        let mut state = self.state.lock();
        // When the load has fallen, the next sample may be far away.
        self.adapt(&mut state, now, [0.0; 2]);
        let oldest = state.samples.front().filter(|_| state.samples.len() == SAMPLES_MAX);
        let span = oldest.map_or(WINDOW, |oldest| (now - oldest.at).clamp(Duration::from_millis(1), WINDOW));
        let samples = state.samples.iter().filter(|sample| now - sample.at <= span).cloned().collect();
        SampleWindow { samples, seconds: span.as_secs_f64() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_counts_for_the_prefix_of_all_its_keys() {
        let cases = [
            ("a/", "a0", "a/"),
            ("a/17", "a0", "a/"),
            ("a/1", "a/5", "a/"),
            ("a/", "a1", "a"),
            ("a", "", ""),
            ("", "", ""),
        ];
        for (start, end, prefix) in cases {
            assert_eq!(
                common_prefix(KeyRange::decode(start.as_bytes(), end.as_bytes())),
                prefix.as_bytes(),
                "{start}..{end}"
            );
        }
    }
}
