//! Sends the requests of Kubernetes to three nodes of Mainstay and to three of etcd, which take turns. Then fills one node
//! with more keys than its memory holds.
//!
//! `cargo bench -p mainstay-benches --bench etcd -- [speed|memory] [--quick] [--json FILE]`

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, ensure};
use futures::{StreamExt, stream};
use mainstay_benches::load::{Args, Rate, repeat, value};
use mainstay_benches::peers::Etcd;
use mainstay_benches::{Nodes, binary, figure};
use mainstay_proto::etcd::auth_client::AuthClient;
use mainstay_proto::etcd::compare::{CompareTarget, TargetUnion};
use mainstay_proto::etcd::kv_client::KvClient;
use mainstay_proto::etcd::request_op::Request;
use mainstay_proto::etcd::watch_client::WatchClient;
use mainstay_proto::etcd::watch_request::RequestUnion;
use mainstay_proto::etcd::{
    AuthStatusRequest, Compare, KeyValue, PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest,
    WatchRequest,
};
use prost::bytes::Bytes;
use tokio::task::JoinSet;
use tonic::transport::Channel;

const OBJECT_BYTES: usize = 1024;
const WATCHES: u64 = 100;
const PAGE: i64 = 500;
/// Number of times that a round reads each object, and lists all of them.
const READS: u64 = 3;
/// The names and units of the results of [`round`].
const WORKLOADS: [(&str, &str); 5] =
    [("create", "op/s"), ("update", "op/s"), ("get", "op/s"), ("list", "objects/s"), ("watch", "events/s")];

#[tokio::main(worker_threads = 2)]
async fn main() -> anyhow::Result<()> {
    let args = Args::parse(&["speed", "memory"])?;
    let binary = binary()?;
    if args.wants("speed") {
        speed(&args, &binary).await?;
    }
    if args.wants("memory") {
        memory(&args, &binary).await?;
    }
    Ok(())
}

async fn speed(args: &Args, binary: &Path) -> anyhow::Result<()> {
    let rounds = if args.quick { 1 } else { 3 };
    let objects = if args.quick { 1000 } else { 10_000 };
    let (etcd, etcd_url) = Etcd::start().await?.context("etcd is not in PATH; install it")?;
    let (mainstay, url) = Nodes::with_etcd_port(binary, 3).await?;
    println!("{objects} objects of 1 KiB, three nodes, 64 tasks that share a connection to the primary");
    let mut empty = Vec::new();
    let mut results = [Vec::new(), Vec::new()];
    for kind in (0..rounds).map(Kind) {
        // Mainstay's answer to this call is a constant, so it shows the cost of gRPC alone.
        let auth = AuthClient::new(Etcd::connect(&url)?.0);
        let calls = repeat(&auth, READS * objects, |mut auth, _| async move {
            auth.auth_status(AuthStatusRequest {}).await?;
            Ok(())
        });
        empty.push(Rate::of(&mainstay, READS * objects, calls).await?);
        results[0].push(round(&mainstay, &url, kind, objects).await.context("Mainstay")?);
        results[1].push(round(&etcd, &etcd_url, kind, objects).await.context("etcd")?);
    }
    let report = |workload: &str, system, rate: Rate, unit, ratio| {
        figure(args.json.as_deref(), &format!("etcd-{workload}"), system, rate.per_second, unit, ratio)?;
        figure(args.json.as_deref(), &format!("etcd-{workload}-cpu"), system, rate.processor_us, "us", None)
    };
    report("empty", "mainstay", Rate::median(&empty), "op/s", None)?;
    for (i, (workload, unit)) in WORKLOADS.into_iter().enumerate() {
        let [own, other] =
            results.each_ref().map(|rounds| Rate::median(&rounds.iter().map(|r| r[i]).collect::<Vec<_>>()));
        report(workload, "mainstay", own, unit, Some(own.per_second / other.per_second))?;
        report(workload, "etcd", other, unit, None)?;
    }
    Ok(())
}

/// A kind of object. Each round has its own.
#[derive(Clone, Copy)]
struct Kind(u32);

impl Kind {
    fn key(self, number: u64) -> Bytes {
        format!("/registry/kind{}/default/{:016x}", self.0, number.wrapping_mul(0x9e37_79b9_7f4a_7c15)).into()
    }

    fn all(self) -> RangeRequest {
        let [key, range_end] = ['/', '0'].map(|last| format!("/registry/kind{}{last}", self.0).into());
        RangeRequest { key, range_end, ..RangeRequest::default() }
    }
}

async fn round(nodes: &Nodes, url: &str, kind: Kind, objects: u64) -> anyhow::Result<[Rate; 5]> {
    let kv = KvClient::new(Etcd::connect(url)?.0);
    let create = Rate::of(nodes, objects, repeat(&kv, objects, move |kv, n| write(kv, kind.key(n), 0, n))).await?;

    let created = Arc::new(list(kv.clone(), kind, objects).await?);
    let updates = repeat(&kv, objects, move |kv, n| {
        // A prime step visits every object once, and not in the order of the keys.
        let old = &created[(n * 7919 % objects) as usize];
        write(kv, old.key.clone(), old.mod_revision, objects + n)
    });
    let update = Rate::of(nodes, objects, updates).await?;

    let reads = READS * objects;
    let get = Rate::of(nodes, reads, repeat(&kv, reads, move |kv, n| get(kv, kind.key(n % objects)))).await?;
    let lists = async {
        for _ in 0..READS {
            list(kv.clone(), kind, objects).await?;
        }
        Ok(())
    };
    let list = Rate::of(nodes, reads, lists).await?;

    let changes = objects / 4;
    let watchers = watch(url, kind, changes).await?;
    let delivered = async {
        repeat(&kv, changes, move |kv, n| write(kv, kind.key(objects + n), 0, n)).await?;
        watchers.join_all().await.into_iter().collect()
    };
    Ok([create, update, get, list, Rate::of(nodes, WATCHES * changes, delivered).await?])
}

fn put(key: Bytes, value: Vec<u8>) -> RequestOp {
    RequestOp { request: Some(Request::RequestPut(PutRequest { key, value: value.into(), ..PutRequest::default() })) }
}

/// Updates an object that has this revision, or creates it if the revision is 0.
async fn write(mut kv: KvClient<Channel>, key: Bytes, revision: i64, content: u64) -> anyhow::Result<()> {
    let compare = Compare {
        key: key.clone(),
        target: CompareTarget::Mod.into(),
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..Compare::default()
    };
    let read = Request::RequestRange(RangeRequest { key: key.clone(), ..RangeRequest::default() });
    let failure = if revision == 0 { Vec::new() } else { vec![RequestOp { request: Some(read) }] };
    let txn = TxnRequest { compare: vec![compare], success: vec![put(key, value(content, OBJECT_BYTES))], failure };
    ensure!(kv.txn(txn).await?.into_inner().succeeded, "the object has another revision");
    Ok(())
}

async fn get(mut kv: KvClient<Channel>, key: Bytes) -> anyhow::Result<()> {
    let found = kv.range(RangeRequest { key, limit: 1, ..RangeRequest::default() }).await?.into_inner();
    ensure!(found.kvs.len() == 1, "the object is missing");
    Ok(())
}

/// Reads all objects in pages, at the revision of the first page.
async fn list(mut kv: KvClient<Channel>, kind: Kind, objects: u64) -> anyhow::Result<Vec<KeyValue>> {
    let mut request = RangeRequest { limit: PAGE, ..kind.all() };
    let mut found = Vec::new();
    loop {
        let page = kv.range(request.clone()).await?.into_inner();
        if request.revision == 0 {
            request.revision = page.header.context("no header")?.revision;
        }
        request.key = [&*page.kvs.last().context("an empty page")?.key, &[0]].concat().into();
        found.extend(page.kvs);
        if page.count <= PAGE {
            ensure!(found.len() as u64 == objects, "the list has {} objects", found.len());
            return Ok(found);
        }
    }
}

/// Starts the watches, each with its own connection as in an apiserver, and with a task that receives `changes` events.
async fn watch(url: &str, kind: Kind, changes: u64) -> anyhow::Result<JoinSet<anyhow::Result<()>>> {
    let mut tasks = JoinSet::new();
    for _ in 0..WATCHES {
        let RangeRequest { key, range_end, .. } = kind.all();
        let create = WatchCreateRequest { key, range_end, prev_kv: true, ..WatchCreateRequest::default() };
        let requests = stream::iter([WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }]);
        let mut client = WatchClient::new(Etcd::connect(url)?.0).max_decoding_message_size(usize::MAX);
        let mut responses = client.watch(requests.chain(stream::pending())).await?.into_inner();
        ensure!(responses.message().await?.is_some_and(|r| r.created && !r.canceled), "the watch was refused");
        tasks.spawn(async move {
            let mut received = 0;
            while received < changes {
                let response = responses.message().await?.filter(|r| !r.canceled).context("the watch has ended")?;
                received += response.events.len() as u64;
            }
            Ok(())
        });
    }
    Ok(tasks)
}

async fn memory(args: &Args, binary: &Path) -> anyhow::Result<()> {
    const STEPS: u32 = 5;
    const BATCH: u64 = 100;
    let keys: u64 = if args.quick { 5000 } else { 1_000_000 };
    let file = args.json.as_deref();
    let (node, url) = Nodes::with_etcd_port(binary, 1).await?;
    let kv = KvClient::new(Etcd::connect(&url)?.0);
    let peak = |when: &str| figure(file, "etcd-peak-memory", when, (node.most_memory()? >> 20) as f64, "MiB", None);
    println!("one node with the default memory limit, values of 128 bytes, {BATCH} puts in a transaction");
    for kind in (1..=STEPS).map(Kind) {
        let fill = repeat(&kv, keys / BATCH, move |mut kv, n| async move {
            let success = (n * BATCH..(n + 1) * BATCH).map(|n| put(kind.key(n), value(n, 128))).collect();
            kv.txn(TxnRequest { success, ..TxnRequest::default() }).await?;
            Ok(())
        });
        let when = format!("{} keys", u64::from(kind.0) * keys);
        figure(file, "etcd-fill", &when, Rate::of(&node, keys, fill).await?.per_second, "keys/s", None)?;
        peak(&when)?;
    }
    for kind in (1..=STEPS).map(Kind) {
        let count = kv.clone().range(RangeRequest { count_only: true, ..kind.all() }).await?.into_inner().count;
        ensure!(count.cast_unsigned() == keys, "{count} of {keys} keys are stored");
        repeat(&kv, keys / 50, move |kv, n| get(kv, kind.key(50 * n))).await?;
    }
    peak("after counts and reads")?;
    ensure!(node.most_memory()? <= 512 << 20, "the node has used more than 512 MiB");
    Ok(())
}
