//! The thread and the runtime of the backups. The program may have no runtime, or one that must not block.

use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::SyncSender;
use std::thread::JoinHandle;
use std::time::Duration;

use mainstay_engine::db::WriteGate;
use mainstay_engine::store::Store;
use tokio::runtime::Runtime;
use tokio_util::sync::CancellationToken;

use super::CheckedOptions;
use super::status::{ProblemSource, SharedState};
use super::writer::BackupWorker;
use crate::catalog::base::BaseInfo;
use crate::error::Result;
use crate::owner::{Claimant, Verdict};

/// Maximum time for which closing the database uploads the rest.
pub(super) const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time for which closing waits for a file access that hangs, after the uploads.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// The runtime of the backups. Async code must neither use nor drop it, so it lives only on this module's threads.
pub(super) struct OwnRuntime(Option<Runtime>);

impl OwnRuntime {
    pub(super) fn new(dir: &Path) -> mainstay_engine::Result<Self> {
        let built = tokio::runtime::Builder::new_current_thread().thread_name("backups").enable_all().build();
        Ok(Self(Some(built.map_err(no_thread(dir))?)))
    }

    #[expect(clippy::expect_used, reason = "only `drop` takes the runtime")]
    pub(super) fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        self.0.as_ref().expect("there is a runtime").block_on(Box::pin(work))
    }
}

impl Drop for OwnRuntime {
    fn drop(&mut self) {
        self.0.take().into_iter().for_each(|runtime| runtime.shutdown_timeout(SHUTDOWN_TIMEOUT));
    }
}

fn no_thread(dir: &Path) -> impl FnOnce(std::io::Error) -> mainstay_engine::Error {
    move |e| mainstay_engine::Error::io("start a thread for", dir, e)
}

/// Runs work that needs an [`OwnRuntime`], and waits for it.
pub(super) fn on_own_thread<T: Send>(dir: &Path, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name("backups".to_owned()).spawn_scoped(scope, work);
        thread.map_err(no_thread(dir))?.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// What the backups get if they have opened the database.
#[derive(Debug)]
pub(super) struct OpenResult {
    pub(super) claimant: Claimant,
    pub(super) gate: Arc<WriteGate>,
    /// The base backup that the database was just restored from.
    pub(super) base: Option<BaseInfo>,
    /// The warnings of the restore, if there was one.
    pub(super) warnings: Vec<String>,
    /// Whether the database was opened without a response from the repository.
    pub(super) is_alone: bool,
    /// Gets the result of the first claim that no other writer contests.
    pub(super) first_verdict: SyncSender<Verdict>,
}

/// The database drops this handle when it closes.
pub(super) struct BackupThread {
    closing: CancellationToken,
    thread: Option<JoinHandle<()>>,
}

/// What the opening of a database passes on to its thread.
pub(super) struct OpenedWith {
    pub(super) runtime: OwnRuntime,
    pub(super) result: OpenResult,
}

impl BackupThread {
    /// Starts the thread. It reuses the runtime in `opened`, which owns the connections of the repository.
    #[expect(clippy::disallowed_methods, reason = "see the module")]
    pub(super) fn start(
        store: &Arc<Store>,
        options: CheckedOptions,
        shared: Arc<SharedState>,
        opened: Option<OpenedWith>,
    ) -> mainstay_engine::Result<Self> {
        let closing = CancellationToken::new();
        let dir = store.dir().to_owned();
        let (runtime, opened) = opened.map(|opened| (opened.runtime, opened.result)).unzip();
        let alone = format!("nothing is backed up: {} is out of reach", options.repository.url());
        let worker = BackupWorker::new(store, options, Arc::clone(&shared), closing.clone());
        let closed = closing.clone();
        if let Some(OpenResult { warnings, is_alone, .. }) = &opened {
            shared.report(ProblemSource::Ownership, is_alone.then_some(alone));
            shared.report(
                ProblemSource::Restore,
                (!warnings.is_empty()).then(|| format!("restored with a warning: {}", warnings.join("; "))),
            );
        }
        let (report, started) = std::sync::mpsc::sync_channel(1);
        let run = move || {
            let runtime = match runtime.map_or_else(|| OwnRuntime::new(&dir), Ok) {
                Ok(runtime) => runtime,
                Err(e) => return drop(report.send(e)),
            };
            drop(report);
            runtime.block_on(async {
                let too_late = async {
                    closed.cancelled().await;
                    tokio::time::sleep(CLOSE_TIMEOUT).await;
                };
                tokio::select! {
                    () = Box::pin(worker.run(opened)) => {}
                    () = too_late => {}
                }
            });
            drop(runtime);
            shared.close();
        };
        let thread =
            std::thread::Builder::new().name("backups".to_owned()).spawn(run).map_err(no_thread(store.dir()))?;
        let running = Self { closing, thread: Some(thread) };
        started.recv().map_or(Ok(running), Err)
    }
}

impl Drop for BackupThread {
    fn drop(&mut self) {
        self.closing.cancel();
        // A panic has been printed already.
        let _ = self.thread.take().map(JoinHandle::join);
    }
}
