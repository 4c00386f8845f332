//! Fake nodes: gRPC servers that react to each call as the test says.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mainstay_client::Client;
use mainstay_proto::v1;
use mainstay_proto::v1::admin_server::{Admin, AdminServer};
use mainstay_proto::v1::kv_server::{Kv, KvServer};
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{Notify, watch};
use tokio_stream::wrappers::TcpListenerStream;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::transport::Server;
use tonic::{Code, Request, Response, Status};

type BoxStream<T> = std::pin::Pin<Box<dyn futures::Stream<Item = Result<T, Status>> + Send>>;

#[derive(Clone, Debug)]
pub(crate) enum Act {
    Serve,
    /// Fails with NOT_PRIMARY and names the primary: address, epoch.
    Refuse(String, u64),
    /// Fails with NOT_READY.
    NotReady,
    /// Fails with NOT_READY. Writes fail only after this many milliseconds.
    Late(u64),
    /// Serves writes after this many milliseconds.
    Slow(u64),
    /// Scans find nothing.
    Empty,
    /// Never answers.
    Hang,
    /// Fails with this gRPC code, error code and class.
    Fail(Code, &'static str, &'static str),
}

#[derive(Debug)]
pub(crate) struct Script {
    act: Mutex<Act>,
    /// Reactions to the next calls. After them, `act` applies.
    pub(crate) first: Mutex<Vec<Act>>,
    writes: AtomicU64,
    /// Session and sequence of each write.
    pub(crate) ids: Mutex<Vec<(u64, u64)>>,
    /// The number of unanswered attempts that each write has named.
    pub(crate) unanswered: Mutex<Vec<u32>>,
    pub(crate) reads: AtomicU64,
    /// Whether each read and scan had to wait for the outcome of all writes.
    pub(crate) settled: Mutex<Vec<bool>>,
    pub(crate) watched_from: Mutex<Vec<u64>>,
    /// The leases that were not revoked.
    pub(crate) leases: Mutex<BTreeSet<u64>>,
    /// The header that names the cluster and the timeline.
    pub(crate) cluster: Mutex<Option<&'static str>>,
    /// The linked clusters, whether the links have caught up, and how often a client has asked for that.
    pub(crate) links: Mutex<(Vec<String>, bool, u64)>,
    /// The other members that the node names as the primary.
    pub(crate) members: Mutex<Vec<String>>,
    /// The conditions of all writes.
    pub(crate) conditions: Mutex<Vec<v1::Condition>>,
    pub(crate) arrived: Notify,
    pub(crate) status: watch::Sender<v1::StatusResponse>,
}

impl Script {
    /// Adds the name of the cluster to an answer.
    fn name(&self, answer: &mut MetadataMap) {
        if let Some(cluster) = *self.cluster.lock().unwrap() {
            answer.insert("mainstay-cluster", MetadataValue::from_static(cluster));
        }
    }

    /// Rejects calls for another cluster.
    fn check(&self, call: Request<()>) -> Result<Request<()>, Status> {
        let named = call.metadata().get("mainstay-cluster").map(|c| c.to_str().unwrap());
        if named.is_none() || named == *self.cluster.lock().unwrap() {
            return Ok(call);
        }
        let detail =
            v1::ErrorDetail { code: "WRONG_CLUSTER".into(), class: "not_executed".into(), ..Default::default() };
        let details = detail.encode_to_vec().into();
        let mut status = Status::with_details(Code::FailedPrecondition, "another cluster", details);
        self.name(status.metadata_mut());
        Err(status)
    }

    fn act(&self) -> Result<bool, Status> {
        let act = self.first.lock().unwrap().pop().unwrap_or_else(|| self.act.lock().unwrap().clone());
        let refuse = |code: &str, primary: String, epoch| {
            let class = "not_executed".to_owned();
            let detail = v1::ErrorDetail { code: code.to_owned(), class, primary, epoch, ..Default::default() };
            Status::with_details(Code::Unavailable, "refused", detail.encode_to_vec().into())
        };
        match act {
            Act::Serve | Act::Slow(_) | Act::Empty => Ok(true),
            Act::Hang => Ok(false),
            Act::Refuse(primary, epoch) => Err(refuse("NOT_PRIMARY", primary, epoch)),
            Act::NotReady | Act::Late(_) => Err(refuse("NOT_READY", String::new(), 0)),
            Act::Fail(grpc, code, class) => {
                let detail = v1::ErrorDetail { code: code.into(), class: class.into(), ..Default::default() };
                Err(Status::with_details(grpc, "failed", detail.encode_to_vec().into()))
            }
        }
    }
}

#[derive(Clone)]
struct FakeApi(Arc<Script>);

impl FakeApi {
    async fn reply(&self, request: v1::Request) -> v1::reply::Reply {
        let done = match request.request.unwrap() {
            v1::request::Request::Write(w) => {
                self.write(Request::new(w)).await.map(|r| v1::reply::Reply::Write(r.into_inner()))
            }
            v1::request::Request::Get(g) => {
                self.get(Request::new(g)).await.map(|r| v1::reply::Reply::Get(r.into_inner()))
            }
        };
        done.unwrap_or_else(|status| {
            let detail = v1::ErrorDetail::decode(status.details()).unwrap();
            v1::reply::Reply::Error(v1::ErrorDetail { message: status.message().to_owned(), ..detail })
        })
    }
}

#[tonic::async_trait]
impl Kv for FakeApi {
    type PipelineStream = BoxStream<v1::Replies>;
    type ScanStream = BoxStream<v1::ScanPage>;
    type WatchStream = BoxStream<v1::WatchEvent>;

    async fn write(&self, r: Request<v1::WriteRequest>) -> Result<Response<v1::WriteResponse>, Status> {
        let r = r.into_inner();
        self.0.ids.lock().unwrap().push((r.session, r.sequence));
        self.0.unanswered.lock().unwrap().push(r.unanswered);
        self.0.conditions.lock().unwrap().extend(r.conditions);
        let n = self.0.writes.fetch_add(1, SeqCst) + 1;
        self.0.arrived.notify_one();
        let late = if let Act::Late(ms) | Act::Slow(ms) = *self.0.act.lock().unwrap() { ms } else { 0 };
        tokio::time::sleep(Duration::from_millis(late)).await;
        if !self.0.act()? {
            std::future::pending::<()>().await;
        }
        Ok(Response::new(v1::WriteResponse { epoch: 1, lsn: n, level: "committed".into(), ..Default::default() }))
    }

    async fn history(&self, _: Request<v1::HistoryRequest>) -> Result<Response<v1::HistoryResponse>, Status> {
        Err(Status::unimplemented("history"))
    }

    async fn usage(&self, _: Request<v1::UsageRequest>) -> Result<Response<v1::UsageResponse>, Status> {
        Err(Status::unimplemented("usage"))
    }

    async fn grant_lease(&self, r: Request<v1::GrantLeaseRequest>) -> Result<Response<v1::Lease>, Status> {
        let mut leases = self.0.leases.lock().unwrap();
        let id = leases.last().copied().unwrap_or_default() + 1;
        leases.insert(id);
        Ok(Response::new(v1::Lease { id, ttl_ms: r.into_inner().ttl_ms }))
    }

    async fn keep_lease_alive(&self, r: Request<v1::KeepLeaseAliveRequest>) -> Result<Response<v1::Lease>, Status> {
        self.0.act()?;
        Ok(Response::new(v1::Lease { id: r.into_inner().id, ttl_ms: 0 }))
    }

    async fn revoke_lease(
        &self,
        r: Request<v1::RevokeLeaseRequest>,
    ) -> Result<Response<v1::RevokeLeaseResponse>, Status> {
        self.0.leases.lock().unwrap().remove(&r.into_inner().id);
        Ok(Response::new(v1::RevokeLeaseResponse {}))
    }

    /// Executes each request in a task of its own, and sends each reply in a message of its own.
    async fn pipeline(
        &self,
        r: Request<tonic::Streaming<v1::Requests>>,
    ) -> Result<Response<Self::PipelineStream>, Status> {
        let api = self.clone();
        let mut requests = r.into_inner();
        let (tx, rx) = tokio::sync::mpsc::channel(64);
        tokio::spawn(async move {
            while let Ok(Some(message)) = requests.message().await {
                for request in message.requests {
                    let api = api.clone();
                    let tx = tx.clone();
                    tokio::spawn(async move {
                        let reply = v1::Reply { number: request.number, reply: Some(api.reply(request).await) };
                        let _ = tx.send(Ok(v1::Replies { replies: vec![reply] })).await;
                    });
                }
            }
        });
        let mut replies: Response<Self::PipelineStream> =
            Response::new(Box::pin(tokio_stream::wrappers::ReceiverStream::new(rx)));
        self.0.name(replies.metadata_mut());
        Ok(replies)
    }

    async fn find_primary(
        &self,
        r: Request<v1::FindPrimaryRequest>,
    ) -> Result<Response<v1::FindPrimaryResponse>, Status> {
        let after = r.into_inner().after_epoch;
        let mut status = self.0.status.subscribe();
        let knows = |s: &v1::StatusResponse| s.role == "primary" || (s.epoch > after && !s.primary_addr.is_empty());
        let found = tokio::time::timeout(Duration::from_millis(500), status.wait_for(knows)).await;
        let answer = found.map_or_else(
            |_| v1::FindPrimaryResponse::default(),
            |s| {
                let s = s.unwrap();
                let is_primary = s.role == "primary";
                let epoch = s.epoch;
                let primary_addr = s.primary_addr.clone();
                let mut links = self.0.links.lock().unwrap();
                links.2 += 1;
                let (linked_clusters, links_caught_up, _) = links.clone();
                v1::FindPrimaryResponse {
                    is_primary,
                    epoch,
                    primary_addr,
                    member_addrs: self.0.members.lock().unwrap().clone(),
                    linked_clusters,
                    links_caught_up,
                    ..Default::default()
                }
            },
        );
        let mut answer = Response::new(answer);
        self.0.name(answer.metadata_mut());
        Ok(answer)
    }

    async fn get(&self, r: Request<v1::GetRequest>) -> Result<Response<v1::GetResponse>, Status> {
        let r = r.into_inner();
        self.0.settled.lock().unwrap().push(r.settled);
        self.0.reads.fetch_add(1, SeqCst);
        self.0.arrived.notify_one();
        if !self.0.act()? {
            std::future::pending::<()>().await;
        }
        let found = r.keys.into_iter().map(|key| v1::KeyValue { key, ..Default::default() }).collect();
        Ok(Response::new(v1::GetResponse { found, lsn: 1, epoch: 1, age_ms: Some(7), time_us: 0 }))
    }

    /// Sends three pages with two entries each. With `Act::Hang`, the stream breaks before the third page.
    async fn scan(&self, r: Request<v1::ScanRequest>) -> Result<Response<Self::ScanStream>, Status> {
        self.0.settled.lock().unwrap().push(r.into_inner().settled);
        let whole = self.0.act()?;
        let is_empty = matches!(*self.0.act.lock().unwrap(), Act::Empty);
        let pages = (0..if is_empty { 1 } else { 3u8 }).map(move |p| {
            if is_empty {
                return Ok(v1::ScanPage { entries: Vec::new(), lsn: 9 });
            }
            if p == 2 && !whole {
                return Err(Status::unavailable("the node goes away"));
            }
            let entry = |i: u8| v1::KeyValue {
                key: vec![p * 2 + i].into(),
                value: b"v"[..].into(),
                version: 1,
                ..Default::default()
            };
            Ok(v1::ScanPage { entries: vec![entry(0), entry(1)], lsn: 9 })
        });
        let mut pages: Response<Self::ScanStream> = Response::new(Box::pin(futures::stream::iter(pages)));
        self.0.name(pages.metadata_mut());
        Ok(pages)
    }

    /// Sends changes up to the last requested LSN. The next change has LSN 4. With `Act::Hang`, the stream breaks after
    /// three changes.
    async fn watch(&self, r: Request<v1::WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let whole = self.0.act()?;
        let r = r.into_inner();
        self.0.watched_from.lock().unwrap().push(r.from_lsn);
        let from = if r.from_lsn == 0 { 4 } else { r.from_lsn };
        let broken = (!whole).then(|| Err(Status::unavailable("the node goes away")));
        let end = if whole { r.to_lsn + 1 } else { from + 3 };
        let delete = v1::Operation { op: Some(v1::operation::Op::Delete(v1::Delete { key: b"k"[..].into() })) };
        let start = v1::WatchEvent { lsn: from - 1, ..Default::default() };
        let changes = (from..end).map(|lsn| v1::WatchEvent {
            lsn,
            epoch: 1,
            operations: vec![delete.clone()],
            commit_ts_us: 1,
            ..Default::default()
        });
        let events = std::iter::once(start).chain(changes).map(Ok).chain(broken);
        Ok(Response::new(Box::pin(futures::stream::iter(events.collect::<Vec<_>>()))))
    }
}

#[tonic::async_trait]
impl Admin for FakeApi {
    type CreateBackupStream = BoxStream<v1::CreateBackupProgress>;
    type ListLostWritesStream = BoxStream<v1::LostWrites>;
    type ReadLostWritesStream = BoxStream<v1::WatchEvent>;

    async fn status(&self, _: Request<v1::StatusRequest>) -> Result<Response<v1::StatusResponse>, Status> {
        Ok(Response::new(self.0.status.borrow().clone()))
    }

    async fn diagnose(&self, _: Request<v1::DiagnoseRequest>) -> Result<Response<v1::DiagnoseResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn traffic(&self, _: Request<v1::TrafficRequest>) -> Result<Response<v1::TrafficResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn record_drill(
        &self,
        _: Request<v1::RecordDrillRequest>,
    ) -> Result<Response<v1::RecordDrillResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn promote(&self, _: Request<v1::PromoteRequest>) -> Result<Response<v1::PromoteResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn create_backup(
        &self,
        _: Request<v1::CreateBackupRequest>,
    ) -> Result<Response<Self::CreateBackupStream>, Status> {
        Err(Status::unimplemented(""))
    }

    type ScrubStream = BoxStream<v1::ScrubProgress>;

    async fn list_damage(&self, _: Request<v1::ListDamageRequest>) -> Result<Response<v1::ListDamageResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn scrub(&self, _: Request<v1::ScrubRequest>) -> Result<Response<Self::ScrubStream>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn repair_table(
        &self,
        _: Request<tonic::Streaming<v1::RepairTableRequest>>,
    ) -> Result<Response<v1::RepairTableResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn follow_successor(
        &self,
        _: Request<v1::FollowSuccessorRequest>,
    ) -> Result<Response<v1::FollowSuccessorResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn correct_time(
        &self,
        _: Request<v1::CorrectTimeRequest>,
    ) -> Result<Response<v1::CorrectTimeResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn drop_history(
        &self,
        _: Request<v1::DropHistoryRequest>,
    ) -> Result<Response<v1::DropHistoryResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn turn_off_backups(
        &self,
        _: Request<v1::TurnOffBackupsRequest>,
    ) -> Result<Response<v1::TurnOffBackupsResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn switch_over(&self, _: Request<v1::SwitchOverRequest>) -> Result<Response<v1::SwitchOverResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn change_cluster(
        &self,
        _: Request<v1::ChangeClusterRequest>,
    ) -> Result<Response<v1::ChangeClusterResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn list_lost_writes(
        &self,
        _: Request<v1::ListLostWritesRequest>,
    ) -> Result<Response<Self::ListLostWritesStream>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn read_lost_writes(
        &self,
        _: Request<v1::ReadLostWritesRequest>,
    ) -> Result<Response<Self::ReadLostWritesStream>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn wait_archived(
        &self,
        _: Request<v1::WaitArchivedRequest>,
    ) -> Result<Response<v1::WaitArchivedResponse>, Status> {
        Err(Status::unimplemented(""))
    }
}

/// A fake node. It has its own runtime, so that it can die with all its connections.
pub(crate) struct Fake {
    pub(crate) addr: String,
    pub(crate) script: Arc<Script>,
    runtime: Option<tokio::runtime::Runtime>,
}

impl Fake {
    pub(crate) fn start(role: &str, epoch: u64, act: Act) -> Self {
        Self::start_at("127.0.0.1:0", role, epoch, act)
    }

    pub(crate) fn start_at(addr: &str, role: &str, epoch: u64, act: Act) -> Self {
        Self::start_with(Server::builder(), addr, role, epoch, act)
    }

    pub(crate) fn start_with(mut server: Server, addr: &str, role: &str, epoch: u64, act: Act) -> Self {
        let status = v1::StatusResponse { role: role.into(), epoch, ..Default::default() };
        let script = Arc::new(Script {
            act: Mutex::new(act),
            first: Mutex::default(),
            writes: AtomicU64::new(0),
            ids: Mutex::default(),
            unanswered: Mutex::default(),
            reads: AtomicU64::new(0),
            settled: Mutex::default(),
            watched_from: Mutex::default(),
            leases: Mutex::default(),
            cluster: Mutex::default(),
            links: Mutex::default(),
            members: Mutex::default(),
            conditions: Mutex::default(),
            arrived: Notify::new(),
            status: watch::Sender::new(status),
        });
        let listener = std::net::TcpListener::bind(addr).unwrap();
        listener.set_nonblocking(true).unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let api = FakeApi(Arc::clone(&script));
        runtime.spawn(async move {
            let incoming = TcpListenerStream::new(tokio::net::TcpListener::from_std(listener).unwrap());
            let script = Arc::clone(&api.0);
            let kv = KvServer::with_interceptor(api.clone(), move |call| script.check(call));
            let router = server.add_service(kv).add_service(AdminServer::new(api));
            router.serve_with_incoming(incoming).await.unwrap();
        });
        Self { addr, script, runtime: Some(runtime) }
    }

    pub(crate) fn set(&self, act: Act) {
        *self.script.act.lock().unwrap() = act;
    }

    pub(crate) fn lead(&self, epoch: u64) {
        self.script.status.send_modify(|s| (s.role, s.epoch) = ("primary".into(), epoch));
    }

    pub(crate) fn writes(&self) -> u64 {
        self.script.writes.load(SeqCst)
    }

    /// Starts a connection to this node that the test can watch and damage.
    pub(crate) fn wire(&self) -> Wire {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let wire = Wire {
            addr: listener.local_addr().unwrap().to_string(),
            open: Arc::default(),
            opened: Arc::default(),
            damages: Arc::default(),
        };
        let to = self.addr.clone();
        let shared = wire.clone();
        self.runtime.as_ref().unwrap().spawn(async move {
            let listener = tokio::net::TcpListener::from_std(listener).unwrap();
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(shared.clone().forward(client, to.clone()));
            }
        });
        wire
    }

    pub(crate) fn die(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl Drop for Fake {
    fn drop(&mut self) {
        self.die();
    }
}

/// A port that forwards connections to a node.
#[derive(Clone)]
pub(crate) struct Wire {
    pub(crate) addr: String,
    /// Number of connections that are open now.
    pub(crate) open: Arc<AtomicU64>,
    /// Number of all connections.
    pub(crate) opened: Arc<AtomicU64>,
    /// Whether to change a bit of everything that the node sends.
    pub(crate) damages: Arc<AtomicBool>,
}

impl Wire {
    async fn forward(self, client: TcpStream, to: String) {
        self.open.fetch_add(1, SeqCst);
        self.opened.fetch_add(1, SeqCst);
        let mut node = TcpStream::connect(to).await.unwrap();
        let (mut from_client, mut to_client) = client.into_split();
        let (mut from_node, mut to_node) = node.split();
        let answers = async {
            let mut bytes = vec![0; 1 << 16];
            while let Ok(n @ 1..) = from_node.read(&mut bytes).await {
                bytes[n - 1] ^= u8::from(self.damages.load(SeqCst));
                if to_client.write_all(&bytes[..n]).await.is_err() {
                    break;
                }
            }
        };
        tokio::select! {
            _ = tokio::io::copy(&mut from_client, &mut to_node) => {}
            () = answers => {}
        }
        self.open.fetch_sub(1, SeqCst);
    }
}

/// Returns an address where no node is listening.
pub(crate) fn unused_addr() -> String {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap();
    // An open connection keeps the system from giving the port to the node of another test.
    std::mem::forget((std::net::TcpStream::connect(addr).unwrap(), listener.accept().unwrap()));
    addr.to_string()
}

pub(crate) fn client(endpoints: &[&str], timeout_ms: u64) -> Client {
    let builder = Client::builder().endpoints(endpoints.iter().copied());
    builder.timeout(Duration::from_millis(timeout_ms)).connect().unwrap()
}
