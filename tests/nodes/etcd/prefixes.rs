//! Roles and prefixes limit transactions and leases.

use mainstay_client::{Client, Metadata, Tls, Write};
use mainstay_proto::etcd::kv_client::KvClient;
use mainstay_proto::etcd::lease_client::LeaseClient;
use mainstay_proto::etcd::request_op::Request;
use mainstay_proto::etcd::{
    LeaseKeepAliveRequest, LeaseLeasesRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, PutRequest, TxnRequest,
};
use tonic::transport::{Certificate, Channel, ClientTlsConfig};

use super::txn::{changed_at, delete, fails, ops, put, then};
use super::{enable, prefix, url};
use crate::support::{Cluster, Scratch};

const DENIED: &str = "permission denied";

fn with<T>(token: &str, message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.metadata_mut().insert("token", token.parse().unwrap());
    request
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_part_of_a_transaction_and_no_lease_reaches_other_keys() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::with_tls(&scratch, 1);
    enable(&mut cluster.nodes[0]);
    cluster.start();
    let admin = cluster.client();
    let token = async |role| {
        admin.create_user(role, role, &[b"app/".to_vec()], false).await.unwrap();
        admin.create_token(role).await.unwrap().token
    };
    let writer = token("read-write").await;
    let reader = token("read-only").await;
    let ca = Certificate::from_pem(std::fs::read(scratch.join("certs/ca.crt")).unwrap());
    let endpoint = Channel::from_shared(url(&cluster.nodes[0])).unwrap();
    let channel = endpoint
        .tls_config(ClientTlsConfig::new().ca_certificate(ca).domain_name("node.mainstay.internal"))
        .unwrap()
        .connect_lazy();
    let mut kv = KvClient::new(channel.clone());

    let own = then([Request::RequestPut(put("app/1", ""))]);
    kv.txn(with(&writer, own.clone())).await.unwrap();
    kv.txn(with(&reader, then([Request::RequestRange(prefix("app/"))]))).await.unwrap();
    fails(kv.txn(with(&reader, own)).await, DENIED);
    for other in [
        Request::RequestPut(put("secret", "")),
        Request::RequestDeleteRange(delete("app")),
        Request::RequestRange(prefix("secret")),
        Request::RequestTxn(TxnRequest { compare: changed_at("secret", 0), ..Default::default() }),
    ] {
        let nested = TxnRequest { failure: ops([other]), ..Default::default() };
        fails(kv.txn(with(&writer, then([Request::RequestTxn(nested)]))).await, DENIED);
    }

    admin.ensure_lease(7, std::time::Duration::from_secs(600)).await.unwrap();
    admin.write(Write::new().rewrite("secret", "", None, &Metadata { lease: 7, fields: Vec::new() })).await.unwrap();
    let mut leases = LeaseClient::new(channel.clone());
    fails(leases.lease_revoke(with(&writer, LeaseRevokeRequest { id: 7 })).await, DENIED);
    fails(leases.lease_time_to_live(with(&writer, LeaseTimeToLiveRequest { id: 7, keys: true })).await, DENIED);
    fails(leases.lease_leases(with(&writer, LeaseLeasesRequest {})).await, DENIED);
    let attach = |lease| PutRequest { lease, ..put("app/2", "") };
    fails(kv.put(with(&writer, attach(7))).await, DENIED);
    let renewed = async |id| {
        let requests = with(&writer, futures::stream::iter([LeaseKeepAliveRequest { id }]));
        leases.clone().lease_keep_alive(requests).await?.get_mut().message().await
    };
    fails(renewed(7).await, DENIED);
    let native = Client::builder().endpoints(cluster.endpoints()).token(&writer);
    let native = native.tls(Tls::from_ca_file(scratch.join("certs/ca.crt")).unwrap()).connect().unwrap();
    let attached =
        native.write(Write::new().rewrite("app/2", "", None, &Metadata { lease: 7, fields: Vec::new() })).await;
    assert_eq!(attached.unwrap_err().code(), "PERMISSION_DENIED");
    assert_eq!(
        native.ensure_lease(7, std::time::Duration::from_secs(600)).await.unwrap_err().code(),
        "PERMISSION_DENIED"
    );
    // A lease with only keys of this user is open to it.
    admin.ensure_lease(8, std::time::Duration::from_secs(600)).await.unwrap();
    kv.put(with(&writer, attach(8))).await.unwrap();
    assert_eq!(renewed(8).await.unwrap().unwrap().ttl, 600);

    let mut grpc = tonic::client::Grpc::new(channel);
    grpc.ready().await.unwrap();
    let path = "/etcdserverpb.KV/New".parse().unwrap();
    let codec = tonic_prost::ProstCodec::<(), ()>::default();
    assert_eq!(grpc.unary(with(&writer, ()), path, codec).await.unwrap_err().code(), tonic::Code::Unimplemented);
    assert!(admin.get("secret").await.unwrap().is_some());
}
