//! What protects the etcd port: TLS, users, and the limits of requests. Also what clients see after a restore.

use mainstay_proto::etcd::auth_client::AuthClient;
use mainstay_proto::etcd::kv_client::KvClient;
use mainstay_proto::etcd::maintenance_client::MaintenanceClient;
use mainstay_proto::etcd::request_op::Request as Op;
use mainstay_proto::etcd::{
    AuthenticateRequest, CompactionRequest, DefragmentRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use tonic::transport::{Certificate, Channel, ClientTlsConfig};
use tonic::{Request, Status};

use super::{bytes, channel, cluster, enable, prefix, url};
use crate::support::{Cluster, Scratch, check_refusal, mainstay, succeed};

/// Starts a node with TLS and the user `app`, who may use `app/`. Returns a token of this user.
async fn secured(scratch: &Scratch) -> (Cluster, String) {
    let mut cluster = Cluster::with_tls(scratch, 1);
    enable(cluster.node(1));
    cluster.node(1).args.extend(["--repository".to_owned(), scratch.bucket()]);
    cluster.start();
    cluster.client().create_user("app", "read-write", &[b"app/".to_vec()], false).await.unwrap();
    let token = cluster.client().create_token("app").await.unwrap().token;
    (cluster, token)
}

fn connect(scratch: &Scratch, cluster: &Cluster) -> Channel {
    let ca = Certificate::from_pem(std::fs::read(scratch.join("certs/ca.crt")).unwrap());
    let tls = ClientTlsConfig::new().ca_certificate(ca).domain_name(mainstay_client::Tls::NODE_NAME);
    Channel::from_shared(url(&cluster.nodes[0])).unwrap().tls_config(tls).unwrap().connect_lazy()
}

fn with<T>(token: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("token", token.parse().unwrap());
    request
}

fn put(key: &str) -> PutRequest {
    PutRequest { key: bytes(key), ..Default::default() }
}

#[track_caller]
fn fails<T: std::fmt::Debug>(answer: Result<T, Status>, text: &str) {
    assert_eq!(answer.unwrap_err().message(), format!("etcdserver: {text}"));
}

#[tokio::test]
async fn a_token_is_the_password_and_allows_only_the_keys_of_its_user() {
    let scratch = Scratch::new();
    let (cluster, token) = secured(&scratch).await;
    let channel = connect(&scratch, &cluster);
    let mut auth = AuthClient::new(channel.clone());
    let login = |name: &str, password: &str| AuthenticateRequest { name: name.into(), password: password.into() };
    for wrong in [login("app", "guess"), login("root", &token), login("", "")] {
        fails(auth.authenticate(wrong).await, "authentication failed, invalid user ID or password");
    }
    fails(auth.authenticate(login("app", &"x".repeat(5000))).await, "request is too large");
    let token = auth.authenticate(login("app", &token)).await.unwrap().into_inner().token;

    let mut kv = KvClient::new(channel.clone());
    fails(kv.range(prefix("app/")).await, "user name is empty");
    fails(kv.range(with("guess", prefix("app/"))).await, "invalid auth token");
    kv.put(with(&token, put("app/1"))).await.unwrap();
    assert_eq!(kv.range(with(&token, prefix("app/"))).await.unwrap().get_ref().count, 1);
    for range in [prefix("app"), RangeRequest { range_end: bytes("\0"), ..prefix("app/") }] {
        fails(kv.range(with(&token, range)).await, "permission denied");
    }
    fails(kv.put(with(&token, put("other"))).await, "permission denied");
    fails(kv.compact(with(&token, CompactionRequest::default())).await, "permission denied");
    fails(MaintenanceClient::new(channel).defragment(with(&token, DefragmentRequest {})).await, "permission denied");

    cluster.client().create_user("app", "read-only", &[], true).await.unwrap();
    let success = vec![RequestOp { request: Some(Op::RequestPut(put("app/1"))) }];
    fails(kv.txn(with(&token, TxnRequest { success, ..Default::default() })).await, "permission denied");
    let audit = std::fs::read_to_string(cluster.nodes[0].data.join("audit.jsonl")).unwrap();
    assert!(audit.contains("Auth/Authenticate") && !audit.contains(&token), "{audit}");
}

#[tokio::test]
async fn a_restore_compacts_all_earlier_revisions_and_suspends_the_users() {
    let scratch = Scratch::new();
    let (mut cluster, token) = secured(&scratch).await;
    let admin = scratch.join("certs/admin.crt").display().to_string();
    let endpoints = cluster.endpoint_list();
    let run = |args: &[&str]| succeed(&[args, &["--endpoints", &endpoints, "--tls-cert", &admin]].concat());
    run(&["backup", "create"]);
    let kept = cluster.client().put("app/kept", "v").await.unwrap().lsn;
    run(&["put", "app/undone", "v", "--ack", "archived"]);
    cluster.node(1).kill();
    cluster.node(1).data = scratch.join("restored");
    let data = cluster.node(1).data.display().to_string();
    let out = mainstay(&["restore", "--repository", &scratch.bucket(), "--data", &data, "--to-lsn", &kept.to_string()]);
    let said = String::from_utf8([out.stdout, out.stderr].concat()).unwrap();
    assert!(out.status.success() && said.contains("mainstay user confirm"), "{said}");
    cluster.start();

    let mut kv = KvClient::new(connect(&scratch, &cluster));
    fails(kv.range(with(&token, prefix("app/"))).await, "invalid auth token");
    run(&["user", "confirm", "--yes"]);
    let at = |revision: i64| with(&token, RangeRequest { revision, ..prefix("app/") });
    let now = kv.range(at(0)).await.unwrap().into_inner();
    assert_eq!(now.kvs.iter().map(|kv| kv.mod_revision).collect::<Vec<_>>(), [kept as i64]);
    assert_eq!(kv.range(at(now.header.unwrap().revision)).await.unwrap().get_ref().kvs, now.kvs);
    for revision in [kept, kept + 1, kept + 1000] {
        fails(kv.range(at(revision as i64)).await, "mvcc: required revision has been compacted");
    }
}

#[tokio::test]
async fn requests_that_would_need_too_much_memory_or_stack_are_refused() {
    let scratch = Scratch::new();
    let cluster = cluster(&scratch, 1);
    let mut kv = KvClient::new(channel(&cluster.nodes[0]));
    let nest =
        |inner| TxnRequest { success: vec![RequestOp { request: Some(Op::RequestTxn(inner)) }], ..Default::default() };
    // After decoding, the error would be "too many operations".
    let many = TxnRequest { success: vec![RequestOp::default(); 100_000], ..Default::default() };
    fails(kv.txn(nest(many)).await, "request is too large");
    let nested = |depth| (0..depth).fold(TxnRequest::default(), |inner, _| nest(inner));
    assert!(kv.txn(nested(100)).await.unwrap_err().message().contains("recursion limit"));
    kv.txn(nested(3)).await.unwrap();
}

#[test]
fn the_port_is_public_only_with_tls_or_on_request() {
    let out = mainstay(&["config", "print", "--etcd-listen", "0.0.0.0"]);
    check_refusal(&out, "a public port", 2, &["listen.etcd", "--insecure"]);
    assert!(succeed(&["config", "print", "--etcd-listen", "127.0.0.1"]).contains("127.0.0.1:2379"));
}
