//! Moving in from a real etcd, and what its clients see after an undo or an import.

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use mainstay_client::{Metadata, Write};
use mainstay_proto::etcd::kv_client::KvClient;
use mainstay_proto::etcd::lease_client::LeaseClient;
use mainstay_proto::etcd::{
    CompactionRequest, DeleteRangeRequest, KeyValue, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest,
    PutRequest, RangeRequest,
};
use tonic::transport::Channel;

use super::{RealEtcd, bytes, channel, cluster, enable, prefix, url};
use crate::support::{
    BINARY, Cluster, PATIENCE, Scratch, TestNode, check_refusal, free_port, json, mainstay, succeed, until,
};

const UNPREPARED: &[&str] = &["--reset-revisions"];

struct Api(Channel);

impl Api {
    fn of(etcd: &RealEtcd) -> Self {
        Self(Channel::from_shared(etcd.url.clone()).unwrap().connect_lazy())
    }

    fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.0.clone()).max_decoding_message_size(64 << 20)
    }

    async fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, lease: i64) -> i64 {
        let put = PutRequest { key: bytes(key), value: bytes(value), lease, ..PutRequest::default() };
        self.kv().put(put).await.unwrap().into_inner().header.unwrap().revision
    }

    async fn delete(&self, start: &str) -> i64 {
        let RangeRequest { key, range_end, .. } = prefix(start);
        let deleted = self.kv().delete_range(DeleteRangeRequest { key, range_end, prev_kv: false }).await;
        deleted.unwrap().into_inner().header.unwrap().revision
    }

    async fn grant(&self, id: i64, ttl: i64) {
        LeaseClient::new(self.0.clone()).lease_grant(LeaseGrantRequest { ttl, id }).await.unwrap();
    }

    async fn all(&self) -> Vec<KeyValue> {
        let all = RangeRequest { key: bytes("\0"), range_end: bytes("\0"), ..RangeRequest::default() };
        self.kv().range(all).await.unwrap().into_inner().kvs
    }

    /// Returns each key with the hash of its value, and its lease.
    async fn content(&self) -> Vec<String> {
        self.all().await.iter().map(|kv| format!("{:?} {} {}", kv.key, blake3::hash(&kv.value), kv.lease)).collect()
    }
}

/// An import that follows etcd.
struct Import {
    child: tokio::process::Child,
    log: PathBuf,
}

impl Import {
    async fn start(scratch: &Scratch, from: &str, cluster: &Cluster, flags: &[&str]) -> Self {
        let log = scratch.join("import.log");
        let mut command = tokio::process::Command::new(BINARY);
        command
            .args(["import", "--from", &from.replace("http:", "etcd:"), "-o", "json", "--timeout", "60s"])
            .args(flags);
        command.args(["--endpoints", &cluster.endpoint_list()]).kill_on_drop(true);
        let child = command.stdout(Stdio::piped()).stderr(std::fs::File::create(&log).unwrap()).spawn().unwrap();
        let import = Self { child, log };
        import.says("following etcd").await;
        import
    }

    async fn says(&self, text: &str) {
        until(text, || async { std::fs::read_to_string(&self.log).unwrap() }, |log| log.contains(text)).await;
    }

    fn signal(&self, name: &str) {
        assert!(Command::new("kill").args([name, &self.child.id().unwrap().to_string()]).status().unwrap().success());
    }

    async fn finish(self) -> serde_json::Value {
        self.signal("-INT");
        let out = tokio::time::timeout(PATIENCE, self.child.wait_with_output()).await.unwrap().unwrap();
        // A cluster without one of its nodes may cause a warning.
        assert!(matches!(out.status.code(), Some(0 | 3)), "{}", std::fs::read_to_string(&self.log).unwrap());
        serde_json::from_slice(&out.stdout).unwrap()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd 3.5"]
async fn a_prepared_cluster_continues_etcd_even_if_its_primary_dies() {
    let scratch = Scratch::new();
    let etcd = RealEtcd::start(&scratch);
    let old = Api::of(&etcd);
    futures::future::join_all((0..150).map(|n| old.put(format!("k/{n}"), n.to_string(), 0))).await;
    old.put(b"\0\xff", vec![0xfe; 1 << 20], 0).await;
    for id in [0xc, 0xa, 0xb] {
        old.grant(id, 200_000).await;
        old.put(format!("lock/{id:x}"), "", id).await;
    }
    let mut first = TestNode::new(&scratch, 1, &[]);
    let prepare = ["import", "--from", &etcd.url, "--prepare", first.data.to_str().unwrap()];
    succeed(&prepare);
    check_refusal(&mainstay(&prepare), "a directory with data", 1, &["not an empty directory"]);
    enable(&mut first);
    let mut cluster = Cluster { nodes: vec![first], certificate: None };
    for id in [2, 3] {
        enable(cluster.newcomer(&scratch, id, "voter"));
    }
    cluster.start();
    let primary = cluster.settled().await.node_id;

    let import = Import::start(&scratch, &etcd.url, &cluster, &[]).await;
    cluster.node(primary).kill();
    old.delete("k/1").await;
    LeaseClient::new(old.0.clone()).lease_revoke(LeaseRevokeRequest { id: 0xb }).await.unwrap();
    for id in [9, 8, -7] {
        old.grant(id, 3600).await;
    }
    old.put("lock/9", "", 9).await;
    old.put("lock/8", "", 8).await;
    let revision = old.put("k/2", "changed", 0).await;
    let done = import.finish().await;
    assert!(done["revision"] == revision && done["leases"] == 5 && done["revisions_continue"] == true, "{done}");

    let primary = cluster.primary().await.node_id;
    let new = Api(channel(cluster.node(primary)));
    assert_eq!(new.content().await, old.content().await);
    let mut all = new.all().await;
    all.sort_by_key(|kv| kv.create_revision);
    assert!(all[0].create_revision > revision);
    assert_eq!(all.iter().map(|kv| kv.lease).filter(|id| *id != 0).collect::<Vec<_>>(), [0xc, 0xa, 9, 8]);
    let gone = new.kv().range(RangeRequest { revision, ..prefix("k/") }).await.unwrap_err();
    assert!(gone.message().contains("compacted"), "{gone}");
    let again = mainstay(&["import", "--from", &etcd.url, "--once", "--endpoints", &cluster.endpoint_list()]);
    check_refusal(&again, "a second import", 1, &["--replace"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd 3.5"]
async fn changes_that_etcd_compacts_during_an_outage_are_not_lost() {
    use crate::support::proxy::{Fault, Proxy};

    let scratch = Scratch::new();
    let etcd = RealEtcd::start(&scratch);
    let old = Api::of(&etcd);
    for key in ["a", "b", "c", "d", "e"] {
        old.put(key, "1", 0).await;
    }
    let cluster = cluster(&scratch, 1);
    let proxy = Proxy::start(etcd.url.trim_start_matches("http://"));
    let import = Import::start(&scratch, &proxy.addr, &cluster, UNPREPARED).await;
    proxy.set(Fault::Reset);
    import.says("trying again").await;
    old.put("c", "2", 0).await;
    old.delete("a").await;
    let revision = old.delete("e").await;
    old.kv().compact(CompactionRequest { revision, physical: true }).await.unwrap();
    proxy.set(Fault::None);
    let done = import.finish().await;
    assert!(done["put"] == 6 && done["deleted"] == 2 && done["revisions_continue"] == false, "{done}");
    assert_eq!(Api(channel(&cluster.nodes[0])).content().await, old.content().await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd 3.5"]
async fn keys_return_if_their_lease_ended_while_the_import_was_suspended() {
    let scratch = Scratch::new();
    let etcd = RealEtcd::start(&scratch);
    let cluster = cluster(&scratch, 1);
    let old = Api::of(&etcd);
    let new = Api(channel(&cluster.nodes[0]));
    old.grant(7, 5).await;
    let renewals = futures::stream::unfold(tokio::time::interval(Duration::from_millis(200)), |mut ticks| async {
        ticks.tick().await;
        Some((LeaseKeepAliveRequest { id: 7 }, ticks))
    });
    let _owner = LeaseClient::new(old.0.clone()).lease_keep_alive(renewals).await.unwrap();
    old.put("service", "up", 7).await;
    let import = Import::start(&scratch, &etcd.url, &cluster, UNPREPARED).await;
    import.signal("-STOP");
    until("the copy of the lease to end", || new.all(), Vec::is_empty).await;
    import.signal("-CONT");
    until("the key to return", || async { new.content().await == old.content().await }, |same| *same).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd 3.5"]
async fn an_etcd_with_tls_and_users_replaces_the_keys() {
    let scratch = Scratch::new();
    let dir = scratch.join("certs").display().to_string();
    succeed(&["cert", "create-ca", "--dir", &dir]);
    succeed(&["cert", "create-node", "etcd", "--host", "127.0.0.1", "--dir", &dir]);
    succeed(&["cert", "create-client", "mover", "--dir", &dir]);
    let addr = format!("127.0.0.1:{}", free_port());
    let flags = |url: &str| {
        let files = [("cert", "etcd.crt"), ("key", "etcd.key"), ("trusted-ca", "ca.crt")];
        let files = files.map(|(flag, file)| format!("--{flag}-file={dir}/{file}"));
        [&files[..], &[format!("--listen-client-urls={url},https://{addr}")]].concat()
    };
    let etcd = RealEtcd::start_with(&scratch, flags);
    for command in ["put a 1", "user add root:secret", "auth enable"] {
        let flags = ["--endpoints", &etcd.url, "--command-timeout", "60s"];
        let out = Command::new("etcdctl").args(flags).args(command.split(' ')).output().unwrap();
        assert!(out.status.success(), "{out:?}");
    }
    let cluster = cluster(&scratch, 1);
    cluster.client().put("other", "1").await.unwrap();
    let endpoints = cluster.endpoint_list();
    let from = format!("etcd://127.0.0.1:{},{addr}", free_port());
    let flags = [
        format!("--from-ca={dir}/ca.crt"),
        format!("--from-cert={dir}/mover.crt"),
        format!("--from-key={dir}/mover.key"),
        "--from-user=root".to_owned(),
    ];
    let import = |flags: &[String], password: &str| {
        let args = ["import", "--from", &from, "--once", "--replace", "--endpoints", &endpoints, "--timeout", "60s"];
        Command::new(BINARY)
            .args(args)
            .args(UNPREPARED)
            .args(flags)
            .env("MAINSTAY_ETCD_PASSWORD", password)
            .output()
            .unwrap()
    };
    check_refusal(&import(&[], ""), "no TLS", 8, &["--from-ca"]);
    check_refusal(&import(&flags[..1], ""), "no certificate", 8, &["--from-cert"]);
    check_refusal(&import(&flags[..3], ""), "no user", 1, &["--from-user"]);
    check_refusal(&import(&flags, "wrong"), "a wrong password", 1, &["authentication failed"]);
    let out = import(&flags, "secret");
    assert!(out.status.success(), "{out:?}");
    assert_eq!(succeed(&["scan", "--endpoints", &endpoints]), "a\t1\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_of_several_rewrites_of_a_new_key_at_once_gives_it_a_version() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::new(&scratch, 1, "quorum", &[]);
    enable(cluster.node(1));
    cluster.start();
    let client = cluster.client();
    let write = (0..20).fold(Write::new(), |write, n| write.rewrite(format!("k{n}"), "v", None, &Metadata::default()));
    let written = futures::future::try_join_all((0..8).map(|_| client.write(write.clone()))).await.unwrap();
    let first = written.iter().map(|written| written.lsn.cast_signed()).min().unwrap();
    let all = Api(channel(&cluster.nodes[0])).all().await;
    assert_eq!(all.iter().map(|kv| (kv.create_revision, kv.version)).collect::<Vec<_>>(), [(first, 8); 20]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undo_and_import_write_as_a_client_of_etcd_would() {
    let scratch = Scratch::new();
    let bucket = scratch.bucket();
    let mut cluster = Cluster::new(&scratch, 1, "quorum", &["--repository", &bucket]);
    enable(cluster.node(1));
    cluster.start();
    let client = cluster.client();
    let api = Api(channel(&cluster.nodes[0]));
    let endpoints = cluster.endpoint_list();
    let run = |args: &[&str]| json(&[args, &["--endpoints", &endpoints, "--timeout", "60s"]].concat(), &[0]);
    let export = || succeed(&["export", "--endpoints", &endpoints]);
    api.grant(i64::MAX, 3600).await;
    api.grant(2, 3600).await;
    let created = api.put("a", "good", i64::MAX).await;
    let unknown_field = Metadata { lease: 0, fields: vec![200, 1, 42] };
    client.write(Write::new().rewrite("b", "good", None, &unknown_field)).await.unwrap();
    let without_c = export();
    assert!(without_c.contains(r#""metadata_base64":"yAEq""#), "{without_c}");
    let good = api.put("c", "good", 2).await.to_string();

    run(&["backup", "create"]);
    let data = scratch.join("restored").display().to_string();
    let restored = succeed(&["restore", "--repository", &bucket, "--data", &data, "--to-latest", "--prefix", ""]);
    assert_eq!(restored, export());
    let file = scratch.join("good.jsonl").display().to_string();
    std::fs::write(&file, restored).unwrap();
    client.revoke_id(2).await.unwrap();

    for (version, command) in [(3, &["undo", "--all", "--to", &good, "--yes"][..]), (5, &["import", &file])] {
        api.put("a", "good", 0).await;
        api.delete("b").await;
        assert_eq!(run(command)["lease_ended"], 1);
        assert_eq!(export(), without_c);
        let all = api.all().await;
        assert_eq!((all[0].create_revision, all[0].version, all[0].lease), (created, version, i64::MAX));
        assert_eq!((all[1].create_revision, all[1].version), (all[1].mod_revision, 1));
    }
    client.revoke_id(i64::MAX.unsigned_abs()).await.unwrap();
    assert_eq!(client.get("a").await.unwrap(), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_does_not_import_itself() {
    let scratch = Scratch::new();
    let cluster = cluster(&scratch, 1);
    let node = &cluster.nodes[0];
    let from = url(node);
    // On a slow machine, the status with the ID of the cluster can arrive too late.
    let import = async || mainstay(&["import", "--from", &from, "--once", "--endpoints", &node.client]);
    let out = until("the refusal", import, |out| out.status.code() == Some(1)).await;
    check_refusal(&out, "its own etcd port", 1, &["the same cluster"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_that_was_not_prepared_is_refused_unless_no_client_keeps_revisions() {
    let old = Scratch::new();
    let new = Scratch::new();
    let source = cluster(&old, 1);
    let target = cluster(&new, 1);
    Api(channel(&source.nodes[0])).put("k", "v", 0).await;
    let from = url(&source.nodes[0]);
    let node = &target.nodes[0];
    let import = ["import", "--from", &from, "--once"];
    let advice = ["not prepared", "--prepare", "--reset-revisions"];
    check_refusal(&node.run(&import), "a new cluster", 1, &advice);
    // A small lead is no protection, because etcd can overtake it during the import.
    for _ in 0..20 {
        target.client().delete("other").await.unwrap();
    }
    check_refusal(&node.run(&import), "a cluster that is a little ahead", 1, &advice);
    assert_eq!(node.run(&["scan"]).stdout, b"");
    succeed(&[&import[..], UNPREPARED, &["--endpoints", &node.client]].concat());
    assert_eq!(node.run(&["scan"]).stdout, b"k\tv\n");
}

#[test]
#[ignore = "needs etcd 3.5"]
fn the_backups_of_a_prepared_cluster_are_complete() {
    let scratch = Scratch::new();
    let etcd = RealEtcd::start(&scratch);
    let mut node = TestNode::new(&scratch, 1, &["--repository", &scratch.bucket()]);
    succeed(&["import", "--from", &etcd.url, "--prepare", node.data.to_str().unwrap()]);
    node.start();
    for command in [&["put", "a", "1", "--ack", "archived"][..], &["backup", "create"], &["backup", "verify"]] {
        succeed(&[command, &["--endpoints", &node.client, "--timeout", "60s"]].concat());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_from_mainstay_ends_although_the_last_record_is_a_lease() {
    let old = Scratch::new();
    let new = Scratch::new();
    let source = cluster(&old, 1);
    let target = cluster(&new, 1);
    let api = Api(channel(&source.nodes[0]));
    let mut import = Import::start(&new, &url(&source.nodes[0]), &target, UNPREPARED).await;
    api.put("k", "v", 0).await;
    api.grant(7, 600).await;
    let pid = import.child.id().unwrap().to_string();
    assert!(Command::new("kill").args(["-INT", &pid]).status().unwrap().success());
    assert!(tokio::time::timeout(PATIENCE, import.child.wait()).await.unwrap().unwrap().success());
    assert_eq!(Api(channel(&target.nodes[0])).content().await, api.content().await);
}
