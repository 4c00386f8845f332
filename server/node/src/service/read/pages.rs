//! Reads a scan in pages, on a thread of its own unless the scan is short.
//!
//! Between two pages, the scan waits for its client or for memory. It then keeps its view and its position, but no large value and no
//! permit to read one. So all that a slow client holds is counted in [`Service::streams`].

use std::time::Duration;

use mainstay_engine::batch::Keyspace;
use mainstay_engine::tree::{Scan, View};
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use super::{Entry, EntryArena, ON_WORKER, ReadOptions, ScanPage, ScanRange, entry};
use crate::service::traffic::RequestTrace;
use crate::service::{Failure, Service};

/// Maximum time that a scan waits until the client takes a page.
const PAGE_TIMEOUT: Duration = Duration::from_secs(60);
/// Size from which a page is sent, in bytes of keys and values. Larger entries wait while slow clients need much memory.
const PAGE_BYTES: usize = 64 << 10;

type Page = Result<ScanPage, Failure>;

/// Why a page takes no further entry.
#[derive(Debug, PartialEq, Eq)]
enum PageEnd {
    EndOfScan,
    Size,
    /// The last entry of the page is large.
    LargeEntry,
    /// There is no memory for the next entry, which has this key and size. The scan is beyond it.
    Memory(Vec<u8>, usize),
}

struct PageReader<'a> {
    service: &'a Service,
    scan: Scan,
    keys_only: bool,
    /// Number of entries that the limit still allows.
    left: u64,
    arena: EntryArena,
}

impl<'a> PageReader<'a> {
    fn new(service: &'a Service, view: &View, range: &ScanRange) -> Self {
        Self {
            service,
            scan: view.scan(Keyspace::USER, range.keys.borrowed(), range.reverse),
            keys_only: range.keys_only,
            left: if range.limit == 0 { u64::MAX } else { range.limit },
            arena: EntryArena::default(),
        }
    }

    fn fill(&mut self, page: &mut Vec<Entry>) -> Result<PageEnd, Failure> {
        let streams = &self.service.streams;
        let mut bytes = 0;
        while self.left > 0
            && let Some(found) = self.scan.next_entry().map_err(Failure::of_read)?
        {
            self.left -= 1;
            let size = found.key.len() + found.envelope.len() + 32;
            let is_large = size > PAGE_BYTES && !self.keys_only;
            if is_large && streams.are_too_many() {
                return Ok(PageEnd::Memory(found.key.to_vec(), size));
            }
            page.push(entry(streams, &mut self.arena, found.key, found.lsn, found.envelope, self.keys_only)?);
            bytes += size;
            if bytes >= PAGE_BYTES && self.left > 0 {
                return Ok(if is_large { PageEnd::LargeEntry } else { PageEnd::Size });
            }
        }
        Ok(PageEnd::EndOfScan)
    }
}

/// Returns a whole scan if it is in memory and fits into one page. Waking a thread would take longer than reading it.
pub(super) fn short_scan(service: &Service, view: &View, range: &ScanRange, trace: &RequestTrace) -> Option<ScanPage> {
    let _timer = trace.timer();
    let mut entries = Vec::new();
    let read = ON_WORKER.run(|| {
        let mut reader = PageReader::new(service, view, range);
        reader.fill(&mut entries).map(|end| (end, reader.scan.passed_over()))
    });
    // The thread meets any failure again, and handles it.
    let Ok(Ok((PageEnd::EndOfScan, passed_over))) = read else { return None };
    count_page(trace, &entries, passed_over);
    Some(ScanPage { entries, lsn: view.lsn() })
}

fn count_page(trace: &RequestTrace, page: &[Entry], passed_over: u64) {
    trace.examined(passed_over + page.len() as u64);
    trace.returned_page(page.len(), page.iter().map(|entry| entry.key.len() + entry.value.len()).sum());
}

/// Sends the entries of a range until the client ends the scan. If its first page meets an overdue value, it starts once more.
pub(super) fn scan_into(
    service: &Service,
    view: &View,
    range: &ScanRange,
    at: ReadOptions,
    trace: &RequestTrace,
    pages: &mpsc::Sender<Page>,
) -> Result<(), Failure> {
    match send_pages(service, view, range, at, trace, pages) {
        Err(failure) if failure.is_overdue => {
            let view = Handle::current().block_on(service.view_of_range(range, at))?;
            send_pages(service, &view, range, at, trace, pages)
        }
        result => result,
    }
}

fn send_pages(
    service: &Service,
    view: &View,
    range: &ScanRange,
    at: ReadOptions,
    trace: &RequestTrace,
    pages: &mpsc::Sender<Page>,
) -> Result<(), Failure> {
    let mut reader = PageReader::new(service, view, range);
    let limit = reader.left;
    let send = |entries| {
        let page = ScanPage { entries, lsn: view.lsn() };
        wait_for_room(pages, PAGE_TIMEOUT).map(|room| _ = room.map(|room| room.send(Ok(page))))
    };
    let mut is_pinned = at.lsn.is_some();
    let mut end = PageEnd::Size;
    while end != PageEnd::EndOfScan && !pages.is_closed() {
        // A small page is read while the client takes the one before it, but a large one only afterward.
        if end != PageEnd::Size && wait_for_room(pages, PAGE_TIMEOUT)?.is_none() {
            break;
        }
        let mut page = Vec::new();
        let passed_over = reader.scan.passed_over();
        end = if let PageEnd::Memory(key, bytes) = end {
            page.extend(get_with_memory(service, view, &key, bytes, trace, pages)?);
            PageEnd::LargeEntry
        } else {
            let _timer = trace.timer();
            let filled = service.large_reads.run(|| reader.fill(&mut page).inspect(|_| reader.scan.pause()));
            if filled.as_ref().is_err_and(|failure| failure.is_overdue) {
                Handle::current().block_on(service.until_read_may_restart(is_pinned))?;
            }
            filled?
        };
        count_page(trace, &page, reader.scan.passed_over() - passed_over);
        // The client needs the position of the scan, also if it finds nothing.
        if !page.is_empty() || reader.left == limit {
            send(page)?;
            is_pinned = true;
        }
    }
    Ok(())
}

/// Waits until a page can be sent, or fails after `timeout`. Returns `None` if the client has ended the scan.
fn wait_for_room(pages: &mpsc::Sender<Page>, timeout: Duration) -> Result<Option<mpsc::Permit<'_, Page>>, Failure> {
    Handle::current().block_on(tokio::time::timeout(timeout, pages.reserve())).map(Result::ok).map_err(|_| {
        Failure::limit_exceeded(format!("the client has not read from this scan for {} seconds", timeout.as_secs()))
    })
}

/// Reserves the memory for a large entry, and then reads it. Returns `None` if the client has ended the scan.
fn get_with_memory(
    service: &Service,
    view: &View,
    key: &[u8],
    bytes: usize,
    trace: &RequestTrace,
    pages: &mpsc::Sender<Page>,
) -> Result<Option<Entry>, Failure> {
    let reserved = Handle::current().block_on(async {
        tokio::select! {
            reserved = service.streams.reserve(bytes) => Some(reserved),
            () = pages.closed() => None,
        }
    });
    let Some(_reserved) = reserved else { return Ok(None) };
    let _timer = trace.timer();
    let copy = |lsn, envelope: &[u8]| entry(&service.streams, &mut EntryArena::default(), key, lsn, envelope, false);
    let found = service.large_reads.run(|| view.get_with(Keyspace::USER, key, copy)).map_err(Failure::of_read)?;
    debug_assert!(found.is_some(), "a view never changes");
    found.transpose()
}

#[cfg(test)]
mod tests {
    use mainstay_engine::KeyRange;
    use mainstay_tasks::spawn_blocking;
    use tokio::time::Instant;

    use super::*;
    use crate::metrics::RequestKind;
    use crate::service::Operation;
    use crate::service::testing::{COLD_KEYS, TestService, soon, until_held};
    use crate::service::traffic::RequestSender;

    #[tokio::test]
    async fn a_scan_ends_if_its_client_takes_no_pages() {
        let (pages, client) = mpsc::channel(1);
        let longest = Duration::from_secs(3600);
        let sending = spawn_blocking(move || {
            wait_for_room(&pages, longest)
                .unwrap()
                .unwrap()
                .send(Ok(ScanPage { entries: Vec::new(), lsn: Default::default() }));
            assert_eq!(wait_for_room(&pages, Duration::from_millis(1)).unwrap_err().code, crate::codes::Code::Limit);
            drop(client);
            assert!(wait_for_room(&pages, longest).unwrap().is_none());
        });
        sending.await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_scan_is_complete_and_counted_once_on_either_side_of_a_page() {
        let node = TestService::start().await;
        let value = vec![7; PAGE_BYTES / 4];
        let keys = [b"x1", b"x2", b"x3", b"x4", b"x5", b"x6"];
        node.write(keys.map(|key| Operation::Put(key, &value, None))).await.unwrap().unwrap();
        for limit in 1..=keys.len() {
            let range = ScanRange { limit: limit as u64, ..ScanRange::of(KeyRange::starting_at(b"x".to_vec())) };
            let mut pages = node.service.scan(Default::default(), range, ReadOptions::default()).await.unwrap();
            assert!(limit > 4 || pages.is_closed(), "a scan of one page needs no thread");
            let mut found = Vec::new();
            while let Some(page) = pages.recv().await {
                found.extend(page.unwrap().entries.into_iter().map(|entry| entry.key));
            }
            assert_eq!(found, keys[..limit].iter().map(|key| &key[..]).collect::<Vec<_>>());
            let counted: u64 = node.service.metrics().durations(RequestKind::Scan).buckets.iter().sum();
            assert_eq!(counted, limit as u64);
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_scan_is_timed_while_it_waits_for_the_disk_and_not_while_it_waits_for_its_reader() {
        const DISK: Duration = Duration::from_millis(50);
        let node = TestService::start().await;
        let large = vec![7; PAGE_BYTES];
        let keys = ["x1", "x2", "x3", "x4"];
        let puts = keys.map(|key| Operation::Put(key.as_bytes(), &large, None));
        node.write(puts.into_iter().chain([Operation::Delete(b"gone")])).await.unwrap().unwrap();
        let stall = node.fs.stall_reads();
        let began = Instant::now();
        let origin = RequestSender { user: "export".into(), address: None };
        let mut pages =
            node.service.scan(origin, ScanRange::of(KeyRange::all()), ReadOptions::default()).await.unwrap();
        until_held(&stall, 1).await;
        tokio::time::sleep(DISK).await;
        drop(stall);
        // The first page ends with a large entry, so the scan then waits until it is taken.
        let traffic = async || node.service.report_traffic(Default::default(), 0).await.unwrap();
        while !traffic().await.busiest.iter().any(|all| all.rates.unwrap().read_bytes * 10.0 > PAGE_BYTES as f64) {
            assert!(began.elapsed() < PAGE_TIMEOUT);
        }
        tokio::time::sleep(4 * DISK).await;
        while pages.recv().await.is_some() {}
        let took = Duration::from_micros(node.service.metrics().durations(RequestKind::Scan).total_us);
        assert!(DISK <= took && took <= began.elapsed() - 3 * DISK, "{took:?} of {:?}", began.elapsed());
        let slow = traffic().await.slow_requests.remove(0);
        assert_eq!((&*slow.user, &*slow.operation, slow.duration_us), ("export", "scan", took.as_micros() as u64));
        assert_eq!((slow.returned, slow.skipped), (COLD_KEYS + 5, 1));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn scans_that_wait_for_memory_hold_up_no_other_and_keep_their_view() {
        let node = TestService::start().await;
        let large = vec![7; 300 << 10];
        let all = [(b"x1", &[1][..]), (b"x2", &large), (b"x3", &large), (b"x4", &[4])];
        node.write(all.map(|(key, value)| Operation::Put(key, value, None))).await.unwrap().unwrap();
        let others = node.service.streams.count(1 << 30);
        let mut scans = Vec::new();
        for (reverse, limit) in [(false, 9), (true, 9), (false, 2), (true, 3)] {
            let range = ScanRange { reverse, limit, ..ScanRange::of(KeyRange::starting_at(b"x".to_vec())) };
            let mut pages = node.service.scan(Default::default(), range, ReadOptions::default()).await.unwrap();
            let first = soon("the small entry", pages.recv()).await.unwrap().unwrap().entries;
            assert_eq!(first.len(), 1);
            scans.push((first, pages, reverse, limit));
        }
        node.write([Operation::DeleteRange(KeyRange::between(b"x", b"y"))]).await.unwrap().unwrap();
        drop(others);
        for (mut found, mut pages, reverse, limit) in scans {
            while let Some(page) = pages.recv().await {
                found.extend(page.unwrap().entries);
            }
            let mut expected = all.map(|(key, value)| (&key[..], value));
            reverse.then(|| expected.reverse());
            assert!(found.iter().map(|e| (&*e.key, &*e.value)).eq(expected.into_iter().take(limit as usize)));
        }
    }
}
