//! Keeps a call open from the primary to each linked cluster, and gives its messages to a [`Copier`].
//!
//! Only the primary of the other cluster answers, so a link tries its addresses in turn.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mainstay_proto::v1::follow_request::Request;
use mainstay_proto::v1::{FollowReport, FollowRequest, FollowResponse};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::Streaming;

use super::dial::{dial, failure, more_telling, no_answer};
use crate::links::{Copier, Links};
use crate::service::{Class, Code, Failure};

/// Time between two rounds over the addresses of a cluster. It is longer if the cluster has refused the link.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
const REFUSED_PAUSE: Duration = Duration::from_secs(1);
/// A new link reports no failure for this long, because the joining cluster stores its side a moment after the inviting one.
const JOIN_TIME: Duration = Duration::from_secs(5);
/// Maximum time until a node accepts a call.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time between two messages. A broken connection is noticed earlier, but a node may hang on its disk.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// Copies from all linked clusters whenever this node is the primary, until `end` is canceled.
pub async fn follow_links(links: Arc<Links>, end: CancellationToken) {
    tokio::select! {
        () = end.cancelled() => {}
        () = links.watch_links() => {}
        () = links.while_primary(|| follow_all(&links)) => {}
    }
}

async fn follow_all(links: &Arc<Links>) {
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
async fn follow(links: Arc<Links>, id: u64) {
    links.note_link_down(id, String::new());
    let mut copier = loop {
        match links.copier(id).await {
            Ok(copier) => break copier,
            Err(_) => sleep(RETRY_PAUSE).await,
        }
    };
    let name = copier.link().cluster().name;
    let (mut first, began) = (0, Instant::now());
    loop {
        let addresses = copier.link().contact.addresses.clone();
        let mut worst = None;
        for (number, address) in addresses.iter().enumerate().cycle().skip(first).take(addresses.len()) {
            let ended = match Call::open(&mut copier, address).await {
                Ok(call) => {
                    tracing::info!(link = name, address, "reading from a linked cluster");
                    first = number;
                    call.copy(&mut copier).await
                }
                Err(failure) => {
                    worst = Some(more_telling(worst, failure));
                    continue;
                }
            };
            worst = ended.err();
            break;
        }
        if worst.is_some() && copier.is_new() && began.elapsed() < JOIN_TIME {
            sleep(RETRY_PAUSE).await;
        } else if let Some(failure) = worst {
            if links.note_link_down(id, failure.message.clone()) {
                tracing::warn!(link = name, error = %failure, "cannot read from a linked cluster; trying again");
            }
            sleep(if failure.class == Class::NeverRetry { REFUSED_PAUSE } else { RETRY_PAUSE }).await;
        }
    }
}

/// A call that the other cluster has accepted.
struct Call<'a> {
    address: &'a str,
    requests: mpsc::Sender<FollowRequest>,
    messages: Streaming<FollowResponse>,
    first: Option<FollowResponse>,
}

impl<'a> Call<'a> {
    async fn open(copier: &mut Copier, address: &'a str) -> Result<Self, Failure> {
        let (requests, rx) = mpsc::channel(8);
        let _ = requests.try_send(FollowRequest { request: Some(Request::Start(copier.begin_call())) });
        let mut request = tonic::Request::new(ReceiverStream::new(rx));
        let link = copier.link();
        let token = format!("Bearer {}", link.token).parse().map_err(|_| Failure::bad("the token is malformed"))?;
        request.metadata_mut().insert("authorization", token);
        let opened = timeout(CALL_TIMEOUT, dial(address, &link.contact.ca)?.follow(request)).await;
        let messages = opened.map_err(|_| no_answer(address))?.map_err(|s| failure(address, &s))?.into_inner();
        let mut call = Self { address, requests, messages, first: None };
        call.first = Some(call.next().await?);
        Ok(call)
    }

    async fn next(&mut self) -> Result<FollowResponse, Failure> {
        if let Some(first) = self.first.take() {
            return Ok(first);
        }
        let address = self.address;
        let message = timeout(SILENCE_MAX, self.messages.message()).await.map_err(|_| no_answer(address))?;
        let ended = || Failure::new(Code::NotReady, Class::NotExecuted, format!("{address} has ended the call"));
        message.map_err(|status| failure(address, &status))?.ok_or_else(ended)
    }

    /// Copies until the call fails, or an operator asks for a comparison.
    async fn copy(mut self, copier: &mut Copier) -> Result<(), Failure> {
        let name = copier.link().cluster().name;
        let mut reported = FollowReport::default();
        loop {
            let has_room = copier.has_room();
            let message = tokio::select! {
                biased;
                report = copier.committed() => {
                    let report = report?;
                    // The other cluster may be waiting for this one to read, so do not wait for it. The next report replaces
                    // this one. One place stays free for a comparison.
                    if report != reported && self.requests.capacity() > 1 {
                        reported = report;
                        let _ = self.requests.try_send(FollowRequest { request: Some(Request::Report(report)) });
                    }
                    continue;
                }
                message = self.next(), if has_room => message?,
            };
            let was_comparing = copier.is_comparing();
            if message.restart {
                tracing::info!(link = name, "comparing all keys with a linked cluster");
            }
            copier.merge_message(message).await?;
            if was_comparing && !copier.is_comparing() {
                tracing::info!(link = name, "compared all keys with a linked cluster");
            }
            if copier.wants_comparison() {
                return Ok(());
            }
            if let Some(digests) = copier.next_digests()? {
                let request = FollowRequest { request: Some(Request::Digests(digests)) };
                self.requests.try_send(request).map_err(|_| no_answer(self.address))?;
            }
        }
    }
}
