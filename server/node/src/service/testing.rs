//! The service of a single node on a simulated disk, whose reads a test can hold back.

use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::batch::Batch;
use mainstay_engine::fs::sim::{SimFs, Stall};
use mainstay_engine::store::Workers;
use mainstay_engine::watermark::Watermark;
use mainstay_engine::{CommitTs, Env, Options};
use mainstay_replication::core::{CoreOptions, Envelope};
use mainstay_replication::driver::{
    Ack, CheckpointPart, CheckpointRequest, Driver, DriverSettings, Hello, PrimaryMessage, RoleName, SenderInfo,
    Transport, TransportError,
};
use mainstay_replication::rule::NodeId;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{AdmissionRequest, Failure, Operation, ReadOptions, Service, Write, WriteOutcome, WriteSource, deadline};
use crate::config::{Config, ConfigLayers};
use crate::host::{
    BackupProgress, Host, IdentifyError, PeerClient, PeerIdentity, RealRepositoryOpener, StopAnswer, StopNotice,
};

const TIMEOUT: Duration = Duration::from_secs(60);
/// A key in the memtable.
pub(crate) const HOT: &str = "hot";
/// Number of keys that are only on the disk, each in a block of its own.
pub(crate) const COLD_KEYS: u64 = 100;

pub(crate) fn cold(number: u64) -> String {
    format!("cold/{number}")
}

/// Fails the test instead of waiting forever.
pub(crate) async fn soon<T>(what: &str, work: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, work).await.unwrap_or_else(|_| panic!("timed out waiting for {what}"))
}

/// Waits until this many reads are held back.
pub(crate) async fn until_held(stall: &Stall, reads: usize) {
    // Not with a timer, which needs a worker that is not blocked.
    let began = tokio::time::Instant::now();
    while (stall.waiting() as usize) < reads {
        assert!(began.elapsed() < TIMEOUT, "only {} of {reads} reads wait at the same time", stall.waiting());
        tokio::task::yield_now().await;
    }
}

#[derive(Debug)]
struct NoPeers;

type Messages<T> = mpsc::Receiver<Result<T, TransportError>>;

#[async_trait::async_trait]
impl Transport for NoPeers {
    fn send(&self, _: &str, _: Envelope, _: SenderInfo) {}

    async fn replicate(
        &self,
        _: &str,
        _: Hello,
    ) -> Result<(mpsc::Sender<Ack>, Messages<PrimaryMessage>), TransportError> {
        unreachable!("a single node follows no other")
    }

    async fn fetch_checkpoint(
        &self,
        _: &str,
        _: CheckpointRequest,
    ) -> Result<Messages<CheckpointPart>, TransportError> {
        unreachable!("a single node follows no other")
    }

    async fn is_refused(&self, _: &str, _: Duration) -> bool {
        false
    }
}

#[async_trait::async_trait]
impl PeerClient for NoPeers {
    async fn identify(&self, _: &str, _: Duration) -> Result<PeerIdentity, IdentifyError> {
        Err(IdentifyError::Silent)
    }

    async fn announce_stop(&self, _: &str, _: StopNotice) -> anyhow::Result<StopAnswer> {
        anyhow::bail!("there is no other node")
    }

    async fn diagnose(&self, _: &str) -> anyhow::Result<mainstay_proto::v1::DiagnoseResponse> {
        Err(IdentifyError::Silent.into())
    }

    async fn create_backup(&self, _: &str) -> anyhow::Result<BackupProgress> {
        Err(IdentifyError::Silent.into())
    }
}

/// A host that reaches no other node.
pub(crate) fn lone_host(env: Env) -> Host {
    Host { env, peers: Arc::new(NoPeers), buckets: Arc::new(RealRepositoryOpener), events: Default::default() }
}

pub(crate) struct TestService {
    pub(crate) service: Service,
    pub(crate) driver: Arc<Driver>,
    pub(crate) config: Config,
    pub(crate) host: Host,
    pub(crate) fs: Arc<SimFs>,
    _stop: DropGuard,
    pub(crate) workers: Option<Workers>,
}

impl TestService {
    /// Starts a primary that has the hot key and the cold ones.
    pub(crate) async fn start() -> Self {
        let fs = SimFs::new(1);
        // No task searches this data for users.
        let config = Config { users: Some(false), ..Config::without_data(&ConfigLayers::defaults()).unwrap() };
        // When the log switches to direct writes, it reads its last block. A test must not hold back that read.
        fs.set_direct(false);
        #[expect(clippy::disallowed_methods, reason = "only the disk is simulated")]
        let env = Env { fs: Arc::clone(&fs) as _, ..Env::real() };
        let start = CoreOptions {
            node: NodeId(1),
            addr: "node:1".into(),
            client_addr: "node:2".into(),
            zone: String::new(),
            contacts: Default::default(),
            part: config.part,
            join: false,
            rejoin: false,
            degrade_after: config.degrade_after,
            mode: config.mode,
            min_in_sync: config.min_in_sync,
            policy: Default::default(),
            seed: 1,
        };
        let options = Options { segment_bytes: 1 << 20, block_bytes: 256, ..Options::with_memory_limit(16 << 20) };
        let settings = DriverSettings {
            core_options: start,
            dir: "/data".into(),
            directory: 0,
            moved: false,
            read_leases: true,
            options,
            with_epoch: |_| None,
            table_source: None,
        };
        let driver = Driver::new(env.clone(), settings, Arc::new(NoPeers)).unwrap();
        let stop = CancellationToken::new();
        tokio::spawn(Arc::clone(&driver).run(stop.clone()));
        drop(soon("a primary", driver.role().wait_for(|view| view.role == RoleName::Primary)).await.unwrap());
        let workers = Some(driver.store().unwrap().start_workers().unwrap());
        let host = lone_host(env);
        let service = Service::new(&config, Arc::clone(&driver), Watermark::default(), host.events.clone());
        let this = Self { service, driver, config, host, fs, _stop: stop.drop_guard(), workers };
        this.put(Vec::from_iter((0..COLD_KEYS).map(cold))).await;
        this.driver.store().unwrap().tree().flush_all().unwrap();
        this.put(vec![HOT.to_owned()]).await;
        // This loads the index and the filter of the table.
        this.service.get(&[cold(0)], ReadOptions::default()).await.unwrap();
        this
    }

    /// Executes a write of a client in a task of its own.
    pub(crate) fn write<'a>(&self, operations: impl IntoIterator<Item = Operation<'a>>) -> JoinHandle<WriteOutcome> {
        let mut write = Write::new(Vec::new(), super::Ack::Committed, deadline(Some(TIMEOUT)), Default::default());
        operations.into_iter().for_each(|operation| write.add(operation, self.service.now()).unwrap());
        let service = self.service.clone();
        tokio::spawn(async move { service.write(write).await })
    }

    /// Returns what the metrics have counted, as sorted lines such as `get ok 2`.
    pub(crate) fn counted_requests(&self) -> Vec<String> {
        let text = self.service.metrics().text(&Default::default(), None, None, &self.host.events);
        let samples = text.lines().filter_map(|line| line.strip_prefix("mainstay_requests_total{operation=\""));
        let plain = |sample: &str| sample.replace("\",result=\"", " ").replace("\"}", "");
        let mut lines: Vec<_> = samples.filter(|sample| !sample.ends_with(" 0")).map(plain).collect();
        lines.sort();
        lines
    }

    /// Steps the clock of the cluster forward.
    pub(crate) fn skip_time(&self, skipped: Duration) {
        let store = self.driver.store().unwrap();
        store.set_time(CommitTs(store.time().0 + skipped.as_micros() as u64));
    }

    async fn put(&self, keys: Vec<String>) {
        let put = self.service.transact::<_, Failure>(
            AdmissionRequest::new(WriteSource::Client, 1, deadline(None)),
            |_, batch: &mut Batch| {
                Ok(keys.iter().try_for_each(|key| batch.put(key.as_bytes(), &[7; 300]).map(drop))?)
            },
        );
        put.await.unwrap();
    }
}
