//! The services `Lock` and `Election`, for clients that do not build them from transactions and watches.

mod queue;

use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt, future, stream};
use mainstay_engine::{KeyRange, Lsn};
use mainstay_proto::etcd::request_op::Request as Operation;
use mainstay_proto::etcd::v3electionpb::election_server::Election;
use mainstay_proto::etcd::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest, ProclaimResponse,
    ResignRequest, ResignResponse,
};
use mainstay_proto::etcd::v3lockpb::lock_server::Lock;
use mainstay_proto::etcd::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use mainstay_proto::etcd::{PutRequest, RangeRequest};
use tonic::{Request, Response, Status};

use super::EtcdApi;
use super::error::status;
use super::guard::caller;
use super::keys::revision;
use super::txn::unconditional;
use crate::access::Caller;

type Answer<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Lock for EtcdApi {
    async fn lock(&self, request: Request<LockRequest>) -> Answer<LockResponse> {
        let caller = caller(&request)?;
        let LockRequest { name, lease } = request.into_inner();
        let queue::Acquired { header, place } = self.acquire(&caller, name, lease, bytes::Bytes::new()).await?;
        Ok(Response::new(LockResponse { header, key: place.key }))
    }

    async fn unlock(&self, request: Request<UnlockRequest>) -> Answer<UnlockResponse> {
        let done = self.execute(&caller(&request)?, unconditional([queue::delete(&request.get_ref().key)])).await?;
        Ok(Response::new(UnlockResponse { header: done.header }))
    }
}

fn required(leader: Option<LeaderKey>) -> Result<LeaderKey, Status> {
    leader.ok_or_else(|| Status::unknown("\"leader\" field must be provided"))
}

async fn read_leader(etcd: EtcdApi, caller: Caller, first: RangeRequest) -> Result<LeaderResponse, Status> {
    let mut found = etcd.read_range(&caller, first).await?;
    Ok(LeaderResponse { header: found.header, kv: found.kvs.pop() })
}

#[tonic::async_trait]
impl Election for EtcdApi {
    type ObserveStream = BoxStream<'static, Result<LeaderResponse, Status>>;

    async fn campaign(&self, request: Request<CampaignRequest>) -> Answer<CampaignResponse> {
        let caller = caller(&request)?;
        let CampaignRequest { name, lease, value } = request.into_inner();
        let queue::Acquired { header, place } = self.acquire(&caller, name, lease, value).await?;
        Ok(Response::new(CampaignResponse { header, leader: Some(place) }))
    }

    async fn proclaim(&self, request: Request<ProclaimRequest>) -> Answer<ProclaimResponse> {
        let caller = caller(&request)?;
        let ProclaimRequest { leader, value } = request.into_inner();
        let place = required(leader)?;
        let put = PutRequest { key: place.key.clone(), value, ignore_lease: true, ..PutRequest::default() };
        let done = self.execute(&caller, queue::while_queued(&place, Operation::RequestPut(put))).await?;
        if !done.succeeded {
            return Err(Status::unknown("election: not leader"));
        }
        Ok(Response::new(ProclaimResponse { header: done.header }))
    }

    async fn leader(&self, request: Request<LeaderRequest>) -> Answer<LeaderResponse> {
        let found = read_leader(self.clone(), caller(&request)?, queue::first(&request.get_ref().name)).await?;
        if found.kv.is_none() {
            return Err(Status::unknown("election: no leader"));
        }
        Ok(Response::new(found))
    }

    async fn observe(&self, request: Request<LeaderRequest>) -> Answer<Self::ObserveStream> {
        let caller = caller(&request)?;
        // Every node serves this from its own data, like a watch.
        let first = RangeRequest { serializable: true, ..queue::first(&request.get_ref().name) };
        let current = read_leader(self.clone(), caller.clone(), first.clone()).await?;
        let changes = self
            .service()
            .watch(queue::after(current.header), Lsn::ZERO, KeyRange::prefix(&first.key))
            .map_err(status)?;
        let changes = changes.map_err(status).try_filter(|change| future::ready(!change.operations.is_empty()));
        let etcd = self.clone();
        let later = changes.and_then(move |change| {
            read_leader(etcd.clone(), caller.clone(), RangeRequest { revision: revision(change.lsn), ..first.clone() })
        });
        let mut sent = None;
        let leaders = stream::iter([Ok(current)]).chain(later).try_filter(move |found| {
            let now = found.kv.as_ref().map(|kv| (kv.key.to_vec(), kv.mod_revision));
            let before = std::mem::replace(&mut sent, now);
            future::ready(sent.is_some() && sent != before)
        });
        let end = self.end.clone();
        Ok(Response::new(leaders.take_until(end.cancelled_owned()).boxed()))
    }

    async fn resign(&self, request: Request<ResignRequest>) -> Answer<ResignResponse> {
        let caller = caller(&request)?;
        let place = required(request.into_inner().leader)?;
        let done = self.execute(&caller, queue::while_queued(&place, queue::delete(&place.key))).await?;
        Ok(Response::new(ResignResponse { header: done.header }))
    }
}
