//! The service `Cluster`. Clients replace their endpoints with the addresses in its answer.

use mainstay_proto::etcd::cluster_server::Cluster;
use mainstay_proto::etcd::{Member, MemberListRequest, MemberListResponse};
use mainstay_proto::typed::Part;
use mainstay_proto::v1;
use tonic::{Request, Response, Status};

use super::EtcdApi;
use super::error::Error;

#[tonic::async_trait]
impl Cluster for EtcdApi {
    async fn member_list(&self, _: Request<MemberListRequest>) -> Result<Response<MemberListResponse>, Status> {
        let status = self.node.report().await;
        if status.members.is_empty() {
            return Err(Error::NoLeader.into());
        }
        let scheme = if self.node.tls.is_some() { "https" } else { "http" };
        let book = &self.node.addresses;
        let me = status.node_id;
        let urls = status.members.iter().map(|m| async move {
            if m.node_id == me { book.own().url("etcd") } else { book.of(&m.peer_addr).await.url("etcd") }
        });
        let urls = futures::future::join_all(urls).await;
        let member = |(m, url): (&v1::Member, Option<String>)| Member {
            id: m.node_id,
            name: format!("node{}", m.node_id),
            peer_ur_ls: vec![format!("{scheme}://{}", m.peer_addr)],
            client_ur_ls: url.into_iter().collect(),
            is_learner: is_learner(m),
        };
        Ok(Response::new(MemberListResponse {
            header: self.header_now(),
            members: status.members.iter().zip(urls).map(member).collect(),
        }))
    }
}

/// Whether a member has no vote.
pub(super) fn is_learner(member: &v1::Member) -> bool {
    matches!(member.part(), Part::Learner | Part::Spare | Part::Joining)
}
