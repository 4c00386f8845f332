//! Keeps a call open from the primary to each linked cluster, and gives its messages to a [`Puller`].
//!
//! Only the primary of the other cluster answers, so a link tries its addresses in turn.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt, stream};
use mainstay_proto::v1::follow_request::Request;
use mainstay_proto::v1::{FollowReport, FollowRequest, FollowResponse, FollowStart, KeyDigests};
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::Streaming;

use super::dial::{add_primary, dial, failure, more_telling, no_answer};
use crate::links::{LinkManager, Puller};
use crate::service::{Code, Failure, RetryClass};

/// Time between two rounds over the addresses of a cluster. It is longer if the cluster has refused the link.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
const REFUSED_PAUSE: Duration = Duration::from_secs(1);
/// A new link reports no failure for this long, because the joining cluster stores its side a moment after the inviting one.
const JOIN_TIME: Duration = Duration::from_secs(5);
/// Maximum time until a node accepts a call.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time between two reports. They keep the call alive while the other cluster's pings wait behind a large message.
const REPORT_EVERY: Duration = Duration::from_millis(500);
/// Maximum time in which nothing arrives. A broken connection is noticed earlier, but a node may hang on its disk.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// Pulls from all linked clusters whenever this node is the primary, until `end` is canceled.
pub async fn follow_links(links: Arc<LinkManager>, end: CancellationToken) {
    tokio::select! {
        () = end.cancelled() => {}
        () = links.watch_links() => {}
        () = links.while_primary(|| follow_all(&links)) => {}
    }
}

async fn follow_all(links: &Arc<LinkManager>) {
    let mut known = links.stored_links();
    let mut tasks = BTreeMap::new();
    loop {
        let ids: Vec<u64> = known.borrow_and_update().links.iter().map(|link| link.id).collect();
        tasks.retain(|id, _| ids.contains(id));
        for id in ids {
            tasks.entry(id).or_insert_with(|| AbortOnDropHandle::new(tokio::spawn(follow(links.clone(), id))));
        }
        if known.changed().await.is_err() {
            return;
        }
    }
}

/// Follows one cluster. Never ends.
async fn follow(links: Arc<LinkManager>, id: u64) {
    links.note_link_down(id, String::new());
    let mut puller = loop {
        match links.puller(id).await {
            Ok(puller) => break puller,
            Err(_) => sleep(RETRY_PAUSE).await,
        }
    };
    let name = puller.link().cluster().name;
    let mut last = String::new();
    let began = Instant::now();
    loop {
        let mut addresses = puller.link().contact.addresses.clone();
        let first = addresses.iter().position(|address| *address == last).unwrap_or(0);
        addresses.rotate_left(first);
        let mut tried = 0;
        let mut worst = None;
        while let Some(address) = addresses.get(tried).cloned() {
            let ended = match Call::open(&mut puller, &address).await {
                Ok(call) => {
                    tracing::info!(link = name, address, "reading from a linked cluster");
                    last.clone_from(&address);
                    call.pull(&mut puller).await
                }
                Err(failure) => {
                    add_primary(&mut addresses, &puller.link().contact, &failure);
                    worst = Some(more_telling(worst, failure));
                    tried += 1;
                    continue;
                }
            };
            worst = ended.err();
            break;
        }
        if worst.is_some() && puller.is_new() && began.elapsed() < JOIN_TIME {
            sleep(RETRY_PAUSE).await;
        } else if let Some(failure) = worst {
            if links.note_link_down(id, failure.message.clone()) {
                tracing::warn!(link = name, error = %failure, "cannot read from a linked cluster; trying again");
            }
            let is_lasting = failure.class == RetryClass::NeverRetry || failure.code == Code::DiskFull;
            sleep(if is_lasting { REFUSED_PAUSE } else { RETRY_PAUSE }).await;
        }
    }
}

/// Returns the requests of a call. They end when the senders are dropped.
fn requests(
    start: FollowStart,
    reports: watch::Receiver<FollowReport>,
    digests: mpsc::Receiver<KeyDigests>,
) -> impl Stream<Item = FollowRequest> {
    let next = |(mut reports, mut digests): (watch::Receiver<FollowReport>, mpsc::Receiver<KeyDigests>)| async {
        let request = tokio::select! {
            digests = digests.recv() => Request::Digests(digests?),
            changed = timeout(REPORT_EVERY, reports.changed()) => {
                changed.unwrap_or(Ok(())).ok()?;
                Request::Report(*reports.borrow_and_update())
            }
        };
        Some((request, (reports, digests)))
    };
    let all = stream::iter([Request::Start(start)]).chain(stream::unfold((reports, digests), next));
    all.map(|request| FollowRequest { request: Some(request) })
}

/// A call that the other cluster has accepted.
struct Call<'a> {
    address: &'a str,
    report: watch::Sender<FollowReport>,
    digests: mpsc::Sender<KeyDigests>,
    progress: Arc<Notify>,
    messages: Streaming<FollowResponse>,
    first: Option<FollowResponse>,
}

impl<'a> Call<'a> {
    async fn open(puller: &mut Puller, address: &'a str) -> Result<Self, Failure> {
        let report = watch::Sender::default();
        let (digests, questions) = mpsc::channel(1);
        let mut request = tonic::Request::new(requests(puller.begin_call()?, report.subscribe(), questions));
        let progress = Arc::new(Notify::new());
        let link = puller.link();
        let token = format!("Bearer {}", link.token).parse().map_err(|_| Failure::bad("the token is malformed"))?;
        request.metadata_mut().insert("authorization", token);
        let opened =
            timeout(CALL_TIMEOUT, dial(address, &link.contact.ca, Arc::clone(&progress))?.follow(request)).await;
        let messages = opened.map_err(|_| no_answer(address))?.map_err(|s| failure(address, &s))?.into_inner();
        let mut call = Self { address, report, digests, progress, messages, first: None };
        call.first = Some(call.next().await?);
        Ok(call)
    }

    async fn next(&mut self) -> Result<FollowResponse, Failure> {
        if let Some(first) = self.first.take() {
            return Ok(first);
        }
        let address = self.address;
        let silence = async { while timeout(SILENCE_MAX, self.progress.notified()).await.is_ok() {} };
        let message = tokio::select! {
            biased;
            message = self.messages.message() => message,
            () = silence => return Err(no_answer(address)),
        };
        let ended = || Failure::not_ready(format!("{address} has ended the call"));
        message.map_err(|status| failure(address, &status))?.ok_or_else(ended)
    }

    /// Pulls until the call fails, or the puller needs a new one.
    async fn pull(mut self, puller: &mut Puller) -> Result<(), Failure> {
        let name = puller.link().cluster().name;
        loop {
            let has_room = puller.has_room();
            let message = tokio::select! {
                biased;
                report = puller.committed() => {
                    let report = report?;
                    self.report.send_if_modified(|last| std::mem::replace(last, report) != report);
                    continue;
                }
                message = self.next(), if has_room => message?,
            };
            let was_comparing = puller.is_comparing();
            if message.restart {
                tracing::info!(link = name, "comparing all keys with a linked cluster");
            }
            if !puller.merge_message(message).await? {
                return Ok(());
            }
            if was_comparing && !puller.is_comparing() {
                tracing::info!(link = name, "compared all keys with a linked cluster");
            }
            if let Some(digests) = puller.next_digests()? {
                self.digests.try_send(digests).map_err(|_| no_answer(self.address))?;
            }
        }
    }
}
