//! What hostile requests can use of a node's memory.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use bytes::{Buf, BufMut};
use mainstay_client::Client;
use mainstay_proto::v1;
use prost::encoding::{DecodeContext, WireType};
use prost::{DecodeError, Message};
use tonic::Code;

use crate::support::web::http;
use crate::support::{Scratch, TestNode};

/// Number of empty parts. They need 4 MiB in a message.
const PARTS: usize = 2 << 20;
/// The memory of a node without data, and what a few large requests may need.
const MIB_MAX: u64 = 300;

fn started(scratch: &Scratch) -> TestNode {
    let mut node = TestNode::new(scratch, 1, &[]);
    node.start();
    node
}

/// A message that is encoded already. A client that encodes millions of parts answers no ping meanwhile.
struct Encoded(Vec<u8>);

impl Message for Encoded {
    fn encode_raw(&self, out: &mut impl BufMut) {
        out.put_slice(&self.0);
    }

    fn merge_field(&mut self, _: u32, _: WireType, _: &mut impl Buf, _: DecodeContext) -> Result<(), DecodeError> {
        unreachable!("it is only sent")
    }

    fn encoded_len(&self) -> usize {
        self.0.len()
    }

    fn clear(&mut self) {
        self.0.clear();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn a_message_with_millions_of_empty_parts_is_refused() {
    let scratch = Scratch::new();
    let node = started(&scratch);
    let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{}", node.client)).unwrap();
    let grpc = tonic::client::Grpc::new(endpoint.connect().await.unwrap());
    let send = async |method: &str, part: &[u8], parts: usize| {
        let mut grpc = grpc.clone();
        let path = format!("/mainstay.v1.Kv/{method}").parse().unwrap();
        grpc.ready().await.unwrap();
        let codec = tonic_prost::ProstCodec::<Encoded, v1::Replies>::default();
        let response = grpc.server_streaming(tonic::Request::new(Encoded(part.repeat(parts))), path, codec).await;
        response.map(tonic::Response::into_inner)
    };
    let request = v1::Requests { requests: vec![v1::Request::default()] }.encode_to_vec();
    for (method, part) in [
        ("Write", v1::WriteRequest { conditions: vec![Default::default()], ..Default::default() }.encode_to_vec()),
        ("Write", v1::WriteRequest { operations: vec![Default::default()], ..Default::default() }.encode_to_vec()),
        ("Get", v1::GetRequest { keys: vec![Default::default()], ..Default::default() }.encode_to_vec()),
        ("Pipeline", request.clone()),
    ] {
        let status = async { send(method, &part, PARTS).await?.message().await }.await.unwrap_err();
        let detail = v1::ErrorDetail::decode(status.details()).unwrap_or_default();
        assert_eq!((status.code(), detail.code.as_str()), (Code::InvalidArgument, "LIMIT"), "{status:?}");
    }
    // This message is small enough. Every request gets a reply.
    let mut replies = send("Pipeline", &request, 200_000).await.unwrap();
    let mut left = 200_000;
    while let Some(message) = replies.message().await.unwrap() {
        left -= message.replies.len();
    }
    assert_eq!(left, 0);
    assert!(node.peak_mib() < MIB_MAX, "{} MiB", node.peak_mib());
    Client::connect([node.client.clone()]).unwrap().put("k", "v").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn unfinished_uploads_share_a_limit() {
    let scratch = Scratch::new();
    let node = started(&scratch);
    let part = vec![7; 15 << 20];
    let mut uploads: Vec<TcpStream> = Vec::new();
    for n in 0..40 {
        let mut upload = TcpStream::connect(http(&node)).unwrap();
        upload.set_write_timeout(Some(Duration::from_secs(10))).unwrap();
        upload.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        let length = part.len() + 1;
        let head = format!("PUT /v1/kv/k{n} HTTP/1.1\r\nhost: {}\r\ncontent-length: {length}\r\n\r\n", http(&node));
        upload.write_all(head.as_bytes()).unwrap();
        upload.write_all(&part).unwrap();
        uploads.push(upload);
    }
    assert!(node.peak_mib() < MIB_MAX, "{} MiB", node.peak_mib());
    // The oldest one was given up, and the newest one can still finish.
    for (upload, status) in [(0, "503"), (39, "204")] {
        let upload = &mut uploads[upload];
        if status == "204" {
            upload.write_all(b"!").unwrap();
        }
        let mut answer = [0; 12];
        upload.read_exact(&mut answer).unwrap();
        assert_eq!(String::from_utf8_lossy(&answer), format!("HTTP/1.1 {status}"));
    }
}
