//! The load. Requests are sent when they are due, however many are still waiting, and their latency counts from then.

use std::collections::BTreeSet;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use super::data::{key, value};
use crate::peers::Store;

/// Time between two puts of the shared client, and between two of its gets.
const INTERVAL: Duration = Duration::from_millis(1);
/// Time between two puts of the light client, and two plain syncs. The odd length keeps them out of step with the rest.
const LIGHT_INTERVAL: Duration = Duration::from_micros(20_137);

/// The kind of operation that is timed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Put,
    Get,
    /// A put of the second client.
    LightPut,
    /// A write of one block with `fdatasync`, on the disk of the nodes.
    Sync,
}

pub(super) struct Sample {
    pub(super) kind: Kind,
    pub(super) due: Instant,
    pub(super) took: Duration,
    pub(super) error: Option<anyhow::Error>,
}

#[derive(Default)]
struct Shared {
    samples: Mutex<Vec<Sample>>,
    /// The numbers of the keys that were put.
    acknowledged: Mutex<Vec<u64>>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl Shared {
    fn record(&self, kind: Kind, due: Instant, result: anyhow::Result<()>) {
        let took = due.elapsed();
        self.samples.lock().push(Sample { kind, due, took, error: result.err() });
    }

    /// Calls `tick` at a fixed rate. It has a thread, because the timers of the runtime would add up to a millisecond.
    fn every(self: &Arc<Self>, interval: Duration, mut tick: impl FnMut(&Arc<Self>, Instant) + Send + 'static) {
        let this = Arc::clone(self);
        self.tasks.spawn_blocking(move || {
            let mut due = Instant::now();
            while !this.stop.is_cancelled() {
                tick(&this, due);
                due += interval;
                std::thread::sleep(due.saturating_duration_since(Instant::now()));
            }
        });
    }

    /// Gets one of the `imported` keys, or puts a new one.
    fn send(self: &Arc<Self>, client: &impl Store, kind: Kind, due: Instant, imported: u64) {
        let this = Arc::clone(self);
        let client = client.clone();
        let request = async move {
            let result = if kind == Kind::Get {
                client.get(key(fastrand::u64(..imported))).await
            } else {
                let number = fastrand::u64(imported..);
                client.put(key(number), value(number)).await.map(|()| this.acknowledged.lock().push(number))
            };
            this.record(kind, due, result);
        };
        self.tasks.spawn(request);
    }
}

/// A running load. It ends on drop.
pub(super) struct Load(Arc<Shared>, DropGuard);

impl Load {
    pub(super) async fn start(busy: impl Store, light: impl Store, imported: u64, dir: &Path) -> anyhow::Result<Self> {
        // Both connect first.
        tokio::try_join!(busy.get(key(0)), light.get(key(0)))?;
        let shared = Arc::<Shared>::default();
        let file = tempfile::tempfile_in(dir)?;
        shared.every(INTERVAL, move |shared, due| {
            shared.send(&busy, Kind::Put, due, imported);
            shared.send(&busy, Kind::Get, due, imported);
        });
        shared.every(LIGHT_INTERVAL, move |shared, due| shared.send(&light, Kind::LightPut, due, imported));
        let mut last_began = Instant::now();
        shared.every(LIGHT_INTERVAL, move |shared, due| {
            // As in a group commit, a sync serves all that were due when it began.
            let mut synced = Ok(());
            if due > last_began {
                last_began = Instant::now();
                synced = file.write_all_at(&[1; 4096], 0).and_then(|()| file.sync_data());
            }
            shared.record(Kind::Sync, due, synced.map_err(Into::into));
        });
        let stop = shared.stop.clone().drop_guard();
        Ok(Self(shared, stop))
    }

    /// Returns the numbers of the keys that were put so far.
    pub(super) fn acknowledged(&self) -> BTreeSet<u64> {
        let numbers = self.0.acknowledged.lock().clone();
        numbers.into_iter().collect()
    }

    /// Waits for the open requests, which end with the timeouts of their clients. Returns all samples.
    pub(super) async fn stop(self) -> Vec<Sample> {
        drop(self.1);
        self.0.tasks.close();
        self.0.tasks.wait().await;
        std::mem::take(&mut self.0.samples.lock())
    }
}
