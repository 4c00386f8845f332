//! The event log of this node.
//!
//! [`EventLog::emit`] logs an event and keeps it, for `mainstay events` and the console. Call it where something changes: nothing
//! here removes repetitions. The last `EVENTS_MAX` events of a node survive a restart, in the data directory.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mainstay_engine::Env;
use mainstay_engine::fs::OpenMode;
pub(crate) use mainstay_status::events::{Event, EventDetails, HandOverCause, Kind, Level};
use mainstay_tasks::spawn_blocking;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, broadcast};
use tokio_util::sync::CancellationToken;

/// Number of events that a node keeps.
const EVENTS_MAX: usize = 1_000;
/// Maximum number of range deletes in a full event log. Clients must not push out the other events.
const RANGE_DELETES_MAX: usize = 200;
/// Maximum number of events that wait for the hook.
pub const WAITING_MAX: usize = 256;
/// Maximum length of an event's text in bytes. Longer texts are cut.
const TEXT_BYTES_MAX: usize = 1_000;
/// Maximum size of the file that is read at the start.
const FILE_BYTES_MAX: u64 = 4 << 20;
const FILE: &str = "events.jsonl";

#[derive(Debug)]
struct Journal {
    env: Env,
    node: u64,
    path: PathBuf,
    events: Mutex<VecDeque<Event>>,
    changed: Notify,
}

/// The event log of a node. Cheap to clone.
#[derive(Clone, Debug)]
pub struct EventLog(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    journal: OnceLock<Arc<Journal>>,
    /// The newest events, for the hook. A receiver that is too slow misses the oldest.
    new: broadcast::Sender<Event>,
    counts: [AtomicU64; Kind::ALL.len()],
    deferred: Mutex<Option<DeferredEvent>>,
}

/// See [`EventLog::emit_before_next`].
#[derive(Debug)]
struct DeferredEvent {
    kind: Kind,
    text: &'static str,
}

impl Default for EventLog {
    fn default() -> Self {
        let counts = [const { AtomicU64::new(0) }; Kind::ALL.len()];
        let new = broadcast::Sender::new(WAITING_MAX);
        Self(Arc::new(Shared { journal: OnceLock::new(), new, counts, deferred: Mutex::default() }))
    }
}

impl EventLog {
    /// Returns the events of this node from now on.
    #[must_use]
    pub fn subscribe(&self) -> broadcast::Receiver<Event> {
        self.0.new.subscribe()
    }

    /// Returns how often each kind of event has happened since the node was started.
    pub fn counts(&self) -> impl Iterator<Item = (Kind, u64)> {
        Kind::ALL.iter().zip(&self.0.counts).map(|(kind, n)| (*kind, n.load(Ordering::Relaxed)))
    }

    /// Logs an event and keeps it. `text` is a sentence for the operator; it must not contain keys or values.
    ///
    /// This never waits, so it can be called from any code of the server.
    pub fn emit(&self, kind: Kind, text: impl Into<String>) {
        self.emit_with(kind, text, EventDetails::default());
    }

    /// Emits an event that ends a time in which clients could not write. See [`Self::emit`].
    pub fn emit_after(&self, kind: Kind, text: impl Into<String>, interrupted: Duration) {
        let interrupted_ms = u64::try_from(interrupted.as_micros().div_ceil(1000)).ok();
        self.emit_with(kind, text, EventDetails { interrupted_ms, ..EventDetails::default() });
    }

    /// Emits an event with fields for programs. See [`Self::emit`].
    pub fn emit_with(&self, kind: Kind, text: impl Into<String>, details: EventDetails) {
        // The lock keeps the event of another thread from overtaking the deferred one.
        let mut deferred = self.0.deferred.lock();
        if let Some(first) = deferred.take() {
            self.record(first.kind, first.text, EventDetails::default());
        }
        drop(deferred);
        self.record(kind, &text.into(), details);
    }

    /// Emits an event just before the next one. If none follows, the data directory stays unchanged.
    pub(crate) fn emit_before_next(&self, kind: Kind, text: &'static str) {
        *self.0.deferred.lock() = Some(DeferredEvent { kind, text });
    }

    fn record(&self, kind: Kind, text: &str, details: EventDetails) {
        let mut text = mainstay_status::format::escape::line(text);
        let event = kind.as_str();
        let end = (0..=TEXT_BYTES_MAX.min(text.len())).rev().find(|end| text.is_char_boundary(*end));
        text.truncate(end.unwrap_or(0));
        match kind.level() {
            Level::Info => tracing::info!(event, "{text}"),
            Level::Warning => tracing::warn!(event, "{text}"),
            Level::Error => tracing::error!(event, "{text}"),
        }
        if let Some(count) = self.0.counts.get(kind as usize) {
            count.fetch_add(1, Ordering::Relaxed);
        }
        if let Some(journal) = self.0.journal.get() {
            journal.add(kind, text, details, &self.0.new);
        }
    }

    /// Returns the events of this node since `since_us`, oldest first.
    #[must_use]
    pub fn since(&self, since_us: u64) -> Vec<Event> {
        let Some(journal) = self.0.journal.get() else { return Vec::new() };
        journal.events().iter().filter(|e| e.time_us >= since_us).cloned().collect()
    }

    /// Reads the earlier events of this node. From now on, [`Self::emit`] keeps events.
    pub fn open(&self, env: &Env, dir: &Path, node: u64) {
        let path = dir.join(FILE);
        let earlier = read(env, &path);
        let journal = Journal {
            env: env.clone(),
            node,
            path,
            events: Mutex::new(VecDeque::from(earlier)),
            changed: Notify::new(),
        };
        // A node that finds its data damaged opens it a second time.
        let _ = self.0.journal.set(Arc::new(journal));
    }

    /// Stores new events in the data directory until `end` is canceled.
    pub async fn store(self, end: CancellationToken) {
        let Some(journal) = self.0.journal.get() else { return };
        loop {
            let ended = tokio::select! {
                () = journal.changed.notified() => false,
                () = end.cancelled() => true,
            };
            let journal = Arc::clone(journal);
            let written = spawn_blocking(move || journal.write()).await;
            if let Ok(Err(e)) = written {
                // The events stay in memory. The next event tries again.
                tracing::debug!(error = %e, "cannot store events");
            }
            if ended {
                return;
            }
        }
    }
}

/// Returns the events in a file. Skips lines that are damaged: losing an event must not keep a node from starting.
fn read(env: &Env, path: &Path) -> Vec<Event> {
    let bytes = || {
        let file = env.fs.open(path, OpenMode::Read)?;
        let mut bytes = vec![0; usize::try_from(file.len()?.min(FILE_BYTES_MAX)).unwrap_or(0)];
        let mut at = 0;
        while let Some(rest) = bytes.get_mut(at..).filter(|rest| !rest.is_empty()) {
            match file.read_at(rest, at as u64)? {
                0 => break,
                n => at += n,
            }
        }
        std::io::Result::Ok(bytes)
    };
    let bytes = bytes().unwrap_or_default();
    let mut events: Vec<Event> = bytes.split(|b| *b == b'\n').filter_map(Event::parse).collect();
    events.drain(..events.len().saturating_sub(EVENTS_MAX));
    events
}

impl Journal {
    fn events(&self) -> MutexGuard<'_, VecDeque<Event>> {
        self.events.lock()
    }

    fn add(&self, kind: Kind, text: String, details: EventDetails, new: &broadcast::Sender<Event>) {
        let time_us = self.env.clock.wall().0;
        let event =
            Event { time_us, node: self.node, event: kind.as_str().to_owned(), level: kind.level(), text, details };
        let mut events = self.events();
        let is_range_delete = |e: &Event| e.event == Kind::RangeDeleted.as_str();
        if events.len() >= EVENTS_MAX {
            let are_too_many = events.iter().filter(|e| is_range_delete(e)).count() > RANGE_DELETES_MAX;
            let oldest = events.iter().position(|e| !are_too_many || is_range_delete(e));
            events.remove(oldest.unwrap_or(0));
        }
        // Without a hook, nobody receives it.
        let _ = new.send(event.clone());
        events.push_back(event);
        drop(events);
        self.changed.notify_one();
    }

    /// Replaces the file. Events are rare and the file is small, so this is simpler than appending.
    fn write(&self) -> std::io::Result<()> {
        let mut bytes = Vec::new();
        for event in self.events().iter() {
            serde_json::to_writer(&mut bytes, event)?;
            bytes.push(b'\n');
        }
        let fs = &self.env.fs;
        let new = self.path.with_extension("tmp");
        if fs.exists(&new)? {
            fs.remove_file(&new)?;
        }
        let file = fs.open(&new, OpenMode::CreateNew)?;
        file.write_all_at(&bytes, 0)?;
        file.sync_data()?;
        fs.rename(&new, &self.path)
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "these tests use real files")]
mod tests {
    use super::*;

    #[test]
    fn a_journal_keeps_the_last_events_and_skips_damaged_lines() {
        let dir = tempfile::tempdir().unwrap();
        let journal = Journal {
            env: Env::real(),
            node: 7,
            path: dir.path().join(FILE),
            events: Mutex::default(),
            changed: Notify::new(),
        };
        let new = broadcast::Sender::new(1);
        for n in 0..EVENTS_MAX + 2 {
            journal.add(Kind::NodeLost, format!("event {n}"), EventDetails::default(), &new);
        }
        journal.write().unwrap();
        journal.write().unwrap();
        let events = read(&journal.env, &journal.path);
        assert_eq!(events, Vec::from(journal.events().clone()));
        assert_eq!((events.len(), events[0].text.as_str(), events[0].node), (EVENTS_MAX, "event 2", 7));
        let file = journal.env.fs.open(&journal.path, OpenMode::Write).unwrap();
        file.write_all_at(b"\xff\xff", 0).unwrap();
        assert_eq!(read(&journal.env, &journal.path).len(), EVENTS_MAX - 1);
        assert!(read(&journal.env, &dir.path().join("missing")).is_empty());
        (0..EVENTS_MAX).for_each(|_| journal.add(Kind::RangeDeleted, String::new(), EventDetails::default(), &new));
        let others = journal.events().iter().filter(|e| e.event == "node_lost").count();
        assert_eq!(others, EVENTS_MAX - RANGE_DELETES_MAX - 1);
    }
}
