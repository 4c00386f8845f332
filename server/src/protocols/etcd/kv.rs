//! The service `KV`.

use mainstay_proto::etcd::kv_server::Kv;
use mainstay_proto::etcd::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
    RangeRequest, RangeResponse, TxnRequest, TxnResponse,
};
use tonic::{Request, Response, Status};

use super::Etcd;
use super::guard::caller;
use crate::metrics;

#[tonic::async_trait]
impl Kv for Etcd {
    async fn range(&self, request: Request<RangeRequest>) -> Result<Response<RangeResponse>, Status> {
        let caller = caller(&request)?;
        let request = request.into_inner();
        let kind = if request.range_end.is_empty() { metrics::Request::Get } else { metrics::Request::Scan };
        self.counted(kind, self.read_range(&caller, request)).await
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let caller = caller(&request)?;
        self.counted(metrics::Request::Write, self.put_key(&caller, request.into_inner())).await
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        let caller = caller(&request)?;
        self.counted(metrics::Request::Write, self.delete_keys(&caller, request.into_inner())).await
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        let caller = caller(&request)?;
        self.counted(metrics::Request::Write, self.execute(&caller, request.into_inner())).await
    }

    async fn compact(&self, request: Request<CompactionRequest>) -> Result<Response<CompactionResponse>, Status> {
        let caller = caller(&request)?;
        self.counted(metrics::Request::Write, self.compact_to(&caller, request.get_ref().revision)).await
    }
}
