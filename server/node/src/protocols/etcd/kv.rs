//! The service `KV`.

use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use mainstay_proto::etcd::kv_server::Kv;
use mainstay_proto::etcd::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
    RangeRequest, RangeResponse, RangeStreamResponse, TxnRequest, TxnResponse,
};
use tonic::{Request, Response, Status};

use super::EtcdApi;
use super::guard::caller;
use super::large::{DeliveryMode, has_parts};
use super::range::{RangeAnswer, traced};

#[tonic::async_trait]
impl Kv for EtcdApi {
    type RangeStreamStream = BoxStream<'static, Result<RangeStreamResponse, Status>>;

    async fn range(&self, request: Request<RangeRequest>) -> Result<Response<RangeResponse>, Status> {
        let caller = caller(&request)?;
        let delivery = DeliveryMode::of(request.extensions(), request.metadata().as_ref());
        let request = request.into_inner();
        let trace = self.trace_range(&caller, &request);
        let RangeAnswer { response, large } =
            traced(&trace, self.answer_range(&caller, request, delivery, &trace)).await?;
        let mut response = Response::new(response);
        if let Some(large) = large {
            response.extensions_mut().insert(large);
        }
        Ok(response)
    }

    async fn range_stream(&self, request: Request<RangeRequest>) -> Result<Response<Self::RangeStreamStream>, Status> {
        let caller = caller(&request)?;
        let delivery = DeliveryMode::of(request.extensions(), request.metadata().as_ref());
        let request = request.into_inner();
        if !has_parts(&request) {
            return Err(Status::unimplemented("mainstay: RangeStream returns keys only in ascending order"));
        }
        let trace = self.trace_range(&caller, &request);
        let parts = traced(&trace, self.stream_range(&caller, request, delivery, &trace)).await?;
        let message = |part| RangeStreamResponse { range_response: Some(part) };
        Ok(Response::new(parts.into_stream().map_ok(message).boxed()))
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let caller = caller(&request)?;
        self.counted(self.put_key(&caller, request.into_inner())).await
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        let caller = caller(&request)?;
        self.counted(self.delete_keys(&caller, request.into_inner())).await
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        let caller = caller(&request)?;
        self.counted(self.execute(&caller, request.into_inner())).await
    }

    async fn compact(&self, request: Request<CompactionRequest>) -> Result<Response<CompactionResponse>, Status> {
        let caller = caller(&request)?;
        self.counted(self.compact_to(&caller, request.get_ref().revision)).await
    }
}
