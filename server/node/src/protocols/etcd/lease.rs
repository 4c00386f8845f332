//! The service `Lease`. Its leases are those of the native protocol, with the same bits as ID.

use std::time::Duration;

use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use mainstay_proto::etcd::lease_server::Lease;
use mainstay_proto::etcd::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest,
    LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
};
use tonic::{Request, Response, Status, Streaming};

use super::EtcdApi;
use super::error::{Error, status};
use super::guard::caller;
use crate::access::{Action, Caller, KeyScope};
use crate::service::LEASE_TTL_MAX;

/// A shorter time to live is raised to this many seconds, as in etcd.
const TTL_MIN: i64 = 2;

type Answer<T> = Result<Response<T>, Status>;

const fn seconds(time: Duration) -> i64 {
    time.as_secs().cast_signed()
}

impl EtcdApi {
    async fn keep_alive(self, caller: Caller, id: i64) -> Result<LeaseKeepAliveResponse, Status> {
        // Each request is checked again, so that the stream ends with the permission.
        caller.authorize(Action::Write, [KeyScope::Lease(id.cast_unsigned())]).map_err(status)?;
        let renewed = self.service().renew_lease(id.cast_unsigned()).await.map_err(status)?;
        // An ended lease is not an error, because the stream serves other leases, too.
        let ttl = renewed.result.map_or(0, |lease| seconds(lease.ttl));
        Ok(LeaseKeepAliveResponse { header: self.header(renewed.lsn), id, ttl })
    }
}

#[tonic::async_trait]
impl Lease for EtcdApi {
    type LeaseKeepAliveStream = BoxStream<'static, Result<LeaseKeepAliveResponse, Status>>;

    async fn lease_grant(&self, request: Request<LeaseGrantRequest>) -> Answer<LeaseGrantResponse> {
        let owner = caller(&request)?.lease_owner().map_err(status)?;
        let request = request.into_inner();
        let ttl = Duration::from_secs(request.ttl.max(TTL_MIN).cast_unsigned());
        if ttl > LEASE_TTL_MAX {
            return Err(Error::LeaseTtlTooLarge.into());
        }
        let granted = self.service().grant_lease(request.id.cast_unsigned(), ttl, owner).await.map_err(status)?;
        let id = granted.result.ok_or(Error::LeaseExists)?.id.cast_signed();
        let header = self.header(granted.lsn);
        Ok(Response::new(LeaseGrantResponse { header, id, ttl: seconds(ttl), error: String::new() }))
    }

    async fn lease_revoke(&self, request: Request<LeaseRevokeRequest>) -> Answer<LeaseRevokeResponse> {
        let id = request.get_ref().id.cast_unsigned();
        let existed = caller(&request)?.revoke_lease(self.service(), id).await.map_err(status)?;
        if !existed.result {
            return Err(Error::LeaseNotFound.into());
        }
        Ok(Response::new(LeaseRevokeResponse { header: self.header(existed.lsn) }))
    }

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> Answer<Self::LeaseKeepAliveStream> {
        let caller = caller(&request)?;
        let etcd = self.clone();
        let end = self.end.clone();
        let requests = request.into_inner().take_until(end.cancelled_owned());
        Ok(Response::new(requests.and_then(move |request| etcd.clone().keep_alive(caller.clone(), request.id)).boxed()))
    }

    async fn lease_time_to_live(&self, request: Request<LeaseTimeToLiveRequest>) -> Answer<LeaseTimeToLiveResponse> {
        let caller = caller(&request)?;
        let LeaseTimeToLiveRequest { id, keys } = request.into_inner();
        let found = self.service().lease_state(id.cast_unsigned(), keys).await.map_err(status)?;
        let mut response =
            LeaseTimeToLiveResponse { header: self.header(found.lsn), id, ttl: -1, ..Default::default() };
        if let Some(state) = found.result {
            caller.authorize(Action::Read, state.keys.iter().map(|key| KeyScope::Prefix(key))).map_err(status)?;
            response.ttl = seconds(state.remaining);
            response.granted_ttl = seconds(state.ttl);
            response.keys = state.keys.into_iter().map(Into::into).collect();
        }
        Ok(Response::new(response))
    }

    async fn lease_leases(&self, request: Request<LeaseLeasesRequest>) -> Answer<LeaseLeasesResponse> {
        // The list has the leases of all users.
        caller(&request)?.authorize(Action::Read, [KeyScope::Prefix(b"")]).map_err(status)?;
        let ids = self.service().lease_ids().await.map_err(status)?;
        let leases = ids.result.into_iter().map(|id| LeaseStatus { id: id.cast_signed() }).collect();
        Ok(Response::new(LeaseLeasesResponse { header: self.header(ids.lsn), leases }))
    }
}
