//! A client that reads all keys once, and then follows their changes.

use std::sync::Arc;
use std::time::Duration;

use mainstay_client::{Client, ErrorClass, Operation};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::{Data, PREFIX, ProtocolClients, scan, text};

const RETRY_PAUSE: Duration = Duration::from_millis(300);

/// The keys as a watch has rebuilt them, and when it began.
type View = Arc<Mutex<Option<(Data, Instant)>>>;

pub(crate) struct Watcher {
    view: View,
    _task: AbortOnDropHandle<()>,
}

impl Watcher {
    pub(super) fn start(mut clients: watch::Receiver<Option<Arc<ProtocolClients>>>) -> Self {
        let view = View::default();
        let shared = Arc::clone(&view);
        let task = tokio::spawn(async move {
            loop {
                let current = clients.borrow_and_update().clone();
                if let Some(current) = current {
                    tokio::select! {
                        _ = follow(&current.native, &shared) => {}
                        _ = clients.changed() => {}
                    }
                }
                *shared.lock() = None;
                sleep(RETRY_PAUSE).await;
            }
        });
        Self { view, _task: AbortOnDropHandle::new(task) }
    }

    pub(crate) fn view(&self) -> Option<(Data, Instant)> {
        self.view.lock().clone()
    }
}

/// Returns only if the watch cannot continue.
async fn follow(client: &Client, view: &View) -> mainstay_client::Result<()> {
    let began = Instant::now();
    let (data, lsn) = scan(client).await?;
    let mut changes = client.watch(lsn + 1, PREFIX, 0).await?;
    *view.lock() = Some((data, began));
    loop {
        match changes.next().await {
            Ok(Some(change)) => {
                if let Some((data, _)) = &mut *view.lock() {
                    change.operations.into_iter().for_each(|operation| apply(data, operation));
                }
            }
            Ok(None) => return Ok(()),
            Err(e) if e.class() == ErrorClass::NeverRetry => return Err(e),
            Err(_) => sleep(RETRY_PAUSE).await,
        }
    }
}

fn apply(data: &mut Data, operation: Operation) {
    match operation {
        Operation::Put { key, value, .. } => drop(data.insert(text(&key), text(&value))),
        Operation::Delete { key } => drop(data.remove(&text(&key))),
        Operation::DeleteRange { start, end } => {
            data.retain(|key, _| key.as_bytes() < &start[..] || !end.is_empty() && key.as_bytes() >= &end[..]);
        }
    }
}
