//! What client libraries rely on, besides the results of single calls.

use mainstay_client::{Client, Scan, Tls};
use mainstay_proto::v1;
use mainstay_proto::v1::admin_client::AdminClient;
use mainstay_proto::v1::kv_client::KvClient;
use mainstay_proto::v1::users_client::UsersClient;
use prost::Message;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint};
use tonic::{Request, Response, Status};

use crate::support::web::{exchange, http};
use crate::support::{Cluster, Scratch, TestNode, check_refusal, json, kill_together, mainstay, succeed, until};

/// Returns the header of an HTTP answer about a key.
fn over_http(node: &TestNode) -> Option<String> {
    let (_, head, _) = exchange(&http(node), "GET", "/v1/kv/no-such-key", &[], b"");
    head.lines().find_map(|l| l.strip_prefix("mainstay-cluster: ").map(str::to_owned))
}

/// Waits until all running nodes have the same header. Returns it.
async fn shared(cluster: &Cluster) -> String {
    let all = async || cluster.nodes.iter().filter(|n| n.is_running()).map(over_http).collect::<Vec<_>>();
    let is_shared = |all: &Vec<Option<String>>| all[0].is_some() && all.iter().all(|h| *h == all[0]);
    until("the nodes to name the same cluster", all, is_shared).await.remove(0).unwrap()
}

/// Returns the cluster, the timeline and its start.
fn parts(header: &str) -> (&str, &str, u64) {
    let [cluster, timeline, start] = header.split('/').collect::<Vec<_>>()[..] else { panic!("{header}") };
    (cluster, timeline, start.parse().unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_header_changes_only_with_the_timeline() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 3, "async", &[]);
    cluster.start();
    let nodes = cluster.endpoint_list();
    cluster.settled().await;
    let first = shared(&cluster).await;
    succeed(&["cluster", "switchover", "--endpoints", &nodes]);
    cluster.settled().await;
    assert_eq!(shared(&cluster).await, first, "after a switchover");
    kill_together(&mut cluster.nodes);
    cluster.start();
    let lead = cluster.settled().await.node_id;
    assert_eq!(shared(&cluster).await, first, "after a restart of all nodes");

    cluster.node(lead).kill();
    let promote = ["cluster", "promote", "--accept-loss", "--yes", "--endpoints", &nodes];
    let _ = until("a forced failover", async || mainstay(&promote), |out| out.status.success()).await;
    let changed = until("a new timeline", async || shared(&cluster).await, |header| *header != first).await;
    let old = parts(&first);
    let new = parts(&changed);
    assert!(new.0 == old.0 && new.1 != old.1 && new.2 > old.2, "{first} {changed}");
}

/// A program lists keys, and then watches them from there.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_scan_tells_where_to_watch_from() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &[]);
    node.start();
    let client = Client::connect([&node.client]).unwrap();
    client.put("jobs/1", "old").await.unwrap();
    let before = client.delete("jobs/1").await.unwrap().lsn;
    for scan in [Scan::prefix("jobs/"), Scan::prefix("jobs/").limit(1).reverse()] {
        let mut jobs = client.scan(scan).await.unwrap();
        assert_eq!(jobs.next().await.unwrap(), None);
        assert!(jobs.lsn() >= before, "{}", jobs.lsn());
        let written = client.put("jobs/2", "new").await.unwrap().lsn;
        let mut changes = client.watch(jobs.lsn() + 1, "jobs/", 0).await.unwrap();
        assert_eq!(changes.next().await.unwrap().unwrap().lsn, written);
        client.delete("jobs/2").await.unwrap();
    }
}

async fn connect(node: &TestNode) -> Channel {
    Endpoint::from_shared(format!("http://{}", node.client)).unwrap().connect().await.unwrap()
}

/// Returns the header of an answer or an error.
fn over_grpc<T>(answer: &Result<Response<T>, Status>) -> Option<&str> {
    let metadata = answer.as_ref().map_or_else(Status::metadata, Response::metadata);
    Some(metadata.get("mainstay-cluster")?.to_str().unwrap())
}

/// Returns a request that names a cluster.
fn to<T>(cluster: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("mainstay-cluster", cluster.parse().unwrap());
    request
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_grpc_answer_has_the_header() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &[]);
    node.start();
    let expected = until("the header", async || over_http(&node), Option::is_some).await;
    let expected = expected.as_deref();
    let channel = connect(&node).await;
    let mut kv = KvClient::new(channel.clone());
    assert_eq!(over_grpc(&kv.find_primary(v1::FindPrimaryRequest::default()).await), expected);
    assert_eq!(over_grpc(&kv.get(v1::GetRequest::default()).await), expected);
    assert_eq!(over_grpc(&kv.scan(v1::ScanRequest::default()).await), expected);
    assert_eq!(over_grpc(&kv.watch(v1::WatchRequest::default()).await), expected);
    assert_eq!(over_grpc(&kv.pipeline(tokio_stream::pending()).await), expected);
    let refused = kv.write(v1::WriteRequest::default()).await;
    assert!(refused.is_err() && over_grpc(&refused) == expected, "{refused:?}");
    assert_eq!(over_grpc(&AdminClient::new(channel).status(v1::StatusRequest {}).await), expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_call_for_another_cluster_or_timeline_is_not_executed() {
    let scratch = Scratch::new();
    let mut node = TestNode::new(&scratch, 1, &[]);
    node.start();
    let own = until("the header", async || over_http(&node), Option::is_some).await.unwrap();
    let (cluster, timeline, start) = parts(&own);
    let channel = connect(&node).await;
    let mut kv = KvClient::new(channel.clone());
    let mut admin = AdminClient::new(channel.clone());
    let put = v1::Put { key: b"k"[..].into(), value: b"v"[..].into(), ..Default::default() };
    let operations = vec![v1::Operation { op: Some(v1::operation::Op::Put(put)) }];
    let write = v1::WriteRequest { operations, ..Default::default() };
    let mode = v1::ModeChange { mode: "async".into(), min_in_sync: 0 };
    let change = v1::ChangeClusterRequest { change: Some(v1::change_cluster_request::Change::Mode(mode)) };
    let others = [format!("0/{timeline}/{start}"), format!("{cluster}/0/{start}"), "x".to_owned()];
    for other in &others {
        let refused = [
            kv.write(to(other, write.clone())).await.map(drop_content),
            kv.find_primary(to(other, v1::FindPrimaryRequest::default())).await.map(drop_content),
            kv.pipeline(to(other, tokio_stream::pending())).await.map(drop_content),
            UsersClient::new(channel.clone()).list_users(to(other, v1::ListUsersRequest {})).await.map(drop_content),
            admin.change_cluster(to(other, change.clone())).await.map(drop_content),
        ];
        for answer in &refused {
            assert_eq!(over_grpc(answer), Some(own.as_str()), "{answer:?}");
            let detail = v1::ErrorDetail::decode(answer.as_ref().unwrap_err().details()).unwrap();
            assert_eq!((detail.code.as_str(), detail.class.as_str()), ("WRONG_CLUSTER", "not_executed"), "{answer:?}");
        }
        let (code, ..) = exchange(&http(&node), "PUT", "/v1/kv/k", &[&format!("mainstay-cluster: {other}")], b"v");
        assert_eq!(code, 409);
        // Operators choose a node by its address.
        admin.status(to(other, v1::StatusRequest {})).await.unwrap();
    }
    let get = v1::GetRequest { keys: vec![b"k"[..].into()], ..Default::default() };
    assert_eq!(kv.get(to(&own, get.clone())).await.unwrap().into_inner().found, []);
    // The start only orders timelines.
    kv.write(to(&format!("{own}0"), write)).await.unwrap();
    assert_eq!(kv.get(get).await.unwrap().into_inner().found.len(), 1);
}

fn drop_content<T>(answer: Response<T>) -> Response<()> {
    answer.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_with_addresses_of_two_clusters_uses_only_one() {
    let scratch = Scratch::new();
    let mut nodes = [1, 2].map(|id| TestNode::new(&scratch, id, &[]));
    nodes.iter_mut().for_each(TestNode::start);
    let client = Client::connect(nodes.each_ref().map(|n| n.client.clone())).unwrap();
    client.put("k", "v").await.unwrap();
    for _ in 0..20 {
        assert!(client.get("k").await.unwrap().is_some());
        assert!(client.get_stale("k").await.unwrap().entry.is_some());
    }
    let alone = nodes.each_ref().map(|n| Client::connect([&n.client]).unwrap());
    let found = [alone[0].get("k").await.unwrap(), alone[1].get("k").await.unwrap()];
    assert_eq!(found.iter().flatten().count(), 1, "{found:?}");
    let both = format!("{},{}", nodes[0].client, nodes[1].client);
    // A node that answers late is not compared.
    let get = async || mainstay(&["get", "k", "--endpoints", &both]);
    let refused = until("a comparison of both nodes", get, |out| out.status.code() == Some(1)).await;
    check_refusal(&refused, "two clusters", 1, &["belongs to cluster", &nodes[0].client, &nodes[1].client]);
    let status = async || json(&["status", "--endpoints", &both], &[3])["attention"].to_string();
    until("status to name both", status, |text| text.contains("belong to two clusters")).await;
    // If that cluster is down, the client does not continue with the other one.
    let used = found.iter().position(Option::is_some).unwrap();
    nodes[used].kill();
    let hasty = client.get_or_stale("k");
    let answer = tokio::time::timeout(std::time::Duration::from_secs(3), hasty).await;
    assert!(!matches!(answer, Ok(Ok(_))), "{answer:?}");
}

/// The witness names the primary of its own cluster, whose epoch is higher.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_witness_of_another_cluster_does_not_lead_a_client_astray() {
    let scratch = Scratch::new();
    let mut own = TestNode::new(&scratch, 7, &[]);
    own.start();
    let mut other = Cluster::new(&scratch, 3, "quorum", &[]);
    other.node(3).args.extend(["--part", "witness"].map(str::to_owned));
    let client = Client::connect([&own.client, &other.node(3).client]).unwrap();
    client.put("k", "own").await.unwrap();
    other.start();
    while other.settled().await.epoch < 3 {
        mainstay(&["cluster", "switchover", "--endpoints", &other.endpoint_list()]);
    }
    own.kill();
    let alone = tokio::time::timeout(std::time::Duration::from_secs(1), client.put("k", "own")).await;
    assert!(!matches!(alone, Ok(Ok(_))), "{alone:?}");
    own.start();
    let found = until("the own cluster", || client.get("k"), Result::is_ok).await;
    assert_eq!(found.unwrap().unwrap().value, b"own");
    assert_eq!(other.client().get("k").await.unwrap(), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_primary_names_the_other_members_with_data_only_to_its_users() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::with_tls(&scratch, 3);
    cluster.node(3).args.extend(["--part".to_owned(), "witness".to_owned()]);
    cluster.start();
    let admin = cluster.client();
    admin.create_user("app", "read-only", &[], false).await.unwrap();
    let token = admin.create_token("app").await.unwrap().token;
    let ca = Certificate::from_pem(std::fs::read(scratch.join("certs/ca.crt")).unwrap());
    let tls = ClientTlsConfig::new().domain_name(Tls::NODE_NAME).ca_certificate(ca);
    let ask = async |token: Option<&str>| {
        let primary = cluster.whole().await.node_id as usize;
        let endpoint = Endpoint::from_shared(format!("https://{}", cluster.nodes[primary - 1].client)).unwrap();
        let mut request = Request::new(v1::FindPrimaryRequest::default());
        if let Some(token) = token {
            request.metadata_mut().insert("authorization", format!("Bearer {token}").parse().unwrap());
        }
        let answer =
            KvClient::new(endpoint.tls_config(tls.clone()).unwrap().connect_lazy()).find_primary(request).await;
        (answer.unwrap().into_inner(), cluster.nodes[2 - primary].client.clone())
    };
    let (known, replica) = until("the primary", || ask(Some(&token)), |(answer, _)| answer.is_primary).await;
    assert_eq!(known.member_addrs, [replica]);
    let (anonymous, _) = until("the primary", || ask(None), |(answer, _)| answer.is_primary).await;
    assert_eq!(anonymous.member_addrs, [""; 0]);
}
