//! What a simulation does with the tasks and workers of a process, and what it reports as a failure.

use std::sync::atomic::{AtomicU32, Ordering};

use mainstay_engine::exec::{Progress, Wake, Worker, WorkerThread};
use tokio::time::sleep;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

struct Counter(Arc<AtomicU32>);

impl Worker for Counter {
    fn step(&mut self) -> Progress {
        self.0.fetch_add(1, Ordering::Relaxed);
        Progress::Idle
    }
}

#[test]
fn a_worker_waits_for_the_disk_and_pauses_and_ends_with_its_process() {
    let story = async {
        let process = Process::new("p", || ());
        let wake = Wake::new();
        let steps = Arc::default();
        let own = wake.clone();
        let counter = Counter(Arc::clone(&steps));
        let worker = process.spawn(async { WorkerThread::spawn("counter", own, counter) }).await.unwrap().unwrap();
        let mut seen = Vec::new();
        let changes: [fn(&Process); 6] =
            [Process::pause, Process::resume, |p| p.stall_disk(SECOND * 3 / 2), |_| (), Process::kill, Process::resume];
        sleep(SECOND).await;
        for change in changes {
            let before = steps.load(Ordering::Relaxed);
            change(&process);
            wake.wake();
            sleep(SECOND).await;
            seen.push(steps.load(Ordering::Relaxed) > before);
        }
        drop(worker);
        (seen, Arc::strong_count(&steps))
    };
    assert_eq!(run(1, story), Ok((vec![false, true, false, true, false, false], 1)));
}

fn failure_of(task: impl Future<Output = ()> + Send + 'static) -> String {
    let story = async {
        Process::new("p", || ()).spawn(task);
        std::future::pending::<()>().await;
    };
    run(1, story).unwrap_err()
}

#[test]
fn a_panic_that_nobody_waits_for_and_an_endless_wait_or_loop_are_failures() {
    assert_eq!(failure_of(async { drop(crate::spawn_blocking(|| panic!("why"))) }), "0.000 s, p: why");
    assert_eq!(failure_of(async {}), "the story never ends");
    let busy = std::future::poll_fn(|cx| {
        cx.waker().wake_by_ref();
        std::task::Poll::Pending
    });
    assert_eq!(failure_of(busy), "0.000 s, p: a task loops without waiting");
}

#[test]
#[cfg(tokio_unstable)]
fn a_task_that_a_kill_would_miss_is_a_failure() {
    let why = failure_of(async { drop(tokio::spawn(async {})) });
    assert!(why.contains("sim/tests.rs") && why.contains("would outlive its process"), "{why}");
}
