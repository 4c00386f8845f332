//! Messages between nodes have a checksum.

use mainstay_proto::v1;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Code, Request};

use crate::support::{Scratch, TestNode};

/// A request without content, but with a checksum.
#[derive(Clone, PartialEq, prost::Message)]
struct Checked {
    #[prost(fixed32, optional, tag = "2047")]
    checksum: Option<u32>,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_refuses_a_changed_message_and_one_without_a_checksum() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &[]);
    node.start();
    let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{}", node.peer)).unwrap();
    let mut peer = tonic::client::Grpc::new(endpoint.connect().await.unwrap());
    for (checksum, code) in [(Some(0), Code::Ok), (Some(1), Code::DataLoss), (None, Code::DataLoss)] {
        peer.ready().await.unwrap();
        let path = PathAndQuery::from_static("/mainstay.v1.Peer/Identify");
        let codec = tonic_prost::ProstCodec::<Checked, v1::Identity>::default();
        let answer = peer.unary(Request::new(Checked { checksum }), path, codec).await;
        assert_eq!(answer.as_ref().map_or_else(tonic::Status::code, |_| Code::Ok), code);
        assert!(answer.is_err() || answer.is_ok_and(|a| a.into_inner().node_id == 1));
    }
}
