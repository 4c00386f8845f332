//! The gRPC service `mainstay.v1.Links`, and the calls that a primary makes to linked clusters.

mod dial;
mod follow;
mod join;

use futures::StreamExt;
use mainstay_proto::v1;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

use super::guard;
use super::native::{noted, status};
use crate::access::{AccountManager, Action};
use crate::admin::Node;
use crate::service::{Code, Failure, RetryClass};
pub use follow::follow_links;

/// Maximum size of a message between clusters. The largest record must fit, with a stamp for each of its keys.
const MESSAGE_BYTES_MAX: usize = 32 << 20;
/// The call that redeems an invitation. Its caller has no token yet.
pub const ACCEPT: &str = "/mainstay.v1.Links/Accept";
/// Maximum size of a request that redeems an invitation. It contains the certificates of a CA.
pub const ACCEPT_BYTES_MAX: usize = 32 << 10;

/// Implements `mainstay.v1.Links`.
#[derive(Clone, Debug)]
pub struct LinksApi {
    /// The node.
    pub node: Node,
    /// The users. Each link has one.
    pub accounts: AccountManager,
    /// Canceled when the node stops.
    pub end: CancellationToken,
}

type Answer<T> = Result<Response<T>, Status>;

fn answer<T>(result: Result<T, Failure>) -> Answer<T> {
    result.map(Response::new).map_err(status)
}

#[tonic::async_trait]
impl v1::links_server::Links for LinksApi {
    type FollowStream = futures::stream::BoxStream<'static, Result<v1::FollowResponse, Status>>;

    async fn invite(&self, request: Request<v1::InviteRequest>) -> Answer<v1::Invitation> {
        answer(self.create_invitation(request.into_inner()).await)
    }

    async fn join(&self, request: Request<v1::JoinLinkRequest>) -> Answer<v1::JoinLinkResponse> {
        let request = noted(request, |r| if r.replace { "replace".into() } else { String::new() })?;
        // If the caller stops waiting, the two clusters must still get the same link.
        let api = self.clone();
        let joined = tokio::spawn(async move { api.join_group(request).await }).await;
        answer(
            joined.unwrap_or_else(|_| {
                Err(Failure::new(Code::Stopped, RetryClass::Indeterminate, "the node is stopping"))
            }),
        )
    }

    async fn list_links(&self, _: Request<v1::ListLinksRequest>) -> Answer<v1::ListLinksResponse> {
        answer(self.node.list_links().await)
    }

    async fn remove_link(&self, request: Request<v1::RemoveLinkRequest>) -> Answer<v1::RemoveLinkResponse> {
        let name = noted(request, |r| format!("link {:?}", r.name))?.name;
        self.node.links.remove_link(&name).await.map_err(status)?;
        answer(self.delete_user(&name).await.map(|()| v1::RemoveLinkResponse {}))
    }

    async fn compare_link(&self, request: Request<v1::CompareLinkRequest>) -> Answer<v1::CompareLinkResponse> {
        let name = noted(request, |r| format!("link {:?}", r.name))?.name;
        answer(self.node.links.compare_link(&name).await.map(|()| v1::CompareLinkResponse {}))
    }

    async fn list_conflicts(&self, request: Request<v1::ListConflictsRequest>) -> Answer<v1::ListConflictsResponse> {
        let r = request.into_inner();
        answer(self.node.links.list_conflicts(r.prefix, r.from).await)
    }

    async fn take_conflict(&self, request: Request<v1::TakeConflictRequest>) -> Answer<v1::TakeConflictResponse> {
        let r = noted(request, |r| format!("conflict {:?}", r.id))?;
        answer(self.node.links.take_conflict(&r.id, r.force).await)
    }

    async fn accept(&self, request: Request<v1::AcceptRequest>) -> Answer<v1::AcceptResponse> {
        answer(self.redeem(request.into_inner()).await)
    }

    async fn follow(&self, request: Request<Streaming<v1::FollowRequest>>) -> Answer<Self::FollowStream> {
        let caller = guard::caller(request.extensions()).map_err(status)?;
        self.node.check_may_serve_links().await.map_err(status)?;
        let requests = tokio_stream::StreamExt::map_while(request.into_inner(), |r| r.ok()?.request);
        let (tx, rx) = mpsc::channel(2);
        let links = self.node.links.clone();
        let end = self.end.clone();
        tokio::spawn(async move {
            let served = tokio::select! {
                served = links.serve_link(requests, &tx, || caller.authorize(Action::Follow, [])) => served,
                () = end.cancelled() => Ok(()),
            };
            if let Err(failure) = served {
                let _ = tx.send(Err(failure)).await;
            }
        });
        let checks_users = Some(self.node.checks_users);
        let complete = move |message| v1::FollowResponse { checks_users, ..message };
        Ok(Response::new(ReceiverStream::new(rx).map(move |message| message.map(complete).map_err(status)).boxed()))
    }
}
