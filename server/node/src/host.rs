//! The world around a node. The shell gives it the real one, and a simulation one that follows a seed.
//!
//! A node takes the wall time and random numbers only from here, which `clippy.toml` enforces. Its timers are those of Tokio.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::stream::BoxStream;
use mainstay_backup::{Key, Repository};
use mainstay_engine::{ClusterId, Env, TimelineId};
use mainstay_proto::v1;
use mainstay_replication::core::{LogEnd, Timeouts};
use mainstay_replication::driver::{Driver, RoleName};
use mainstay_replication::rule::{DiskId, NodeId};

use crate::events::EventLog;

/// What a node runs on. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Host {
    /// The disk, the clock and the random numbers.
    pub env: Env,
    /// Calls the other nodes.
    pub peers: Arc<dyn PeerClient>,
    /// Opens the repositories.
    pub buckets: Arc<dyn RepositoryOpener>,
    /// The event log of the node.
    pub events: EventLog,
}

impl Host {
    /// The wall time in microseconds since the Unix epoch.
    #[must_use]
    pub fn now_us(&self) -> u64 {
        self.env.clock.wall().0
    }
}

/// Opens repositories, without connecting to them.
pub trait RepositoryOpener: Debug + Send + Sync {
    /// Opens the first repository.
    ///
    /// # Errors
    /// The URL is invalid.
    fn open(&self, url: &str, key: Option<Key>) -> mainstay_backup::Result<Repository>;

    /// Opens the copy, which can have other credentials.
    ///
    /// # Errors
    /// The URL is invalid.
    fn open_copy(&self, url: &str, key: Option<Key>) -> mainstay_backup::Result<Repository> {
        self.open(url, key)
    }

    /// Whether a thread may block until a repository answers, as it does when it reads a table there.
    fn allows_blocking(&self) -> bool {
        true
    }
}

/// Opens object stores and directories, with the credentials in the environment.
#[derive(Debug)]
pub(crate) struct RealRepositoryOpener;

#[expect(clippy::disallowed_methods, reason = "this is the host")]
impl RepositoryOpener for RealRepositoryOpener {
    fn open(&self, url: &str, key: Option<Key>) -> mainstay_backup::Result<Repository> {
        Repository::open_with(url, key)
    }

    fn open_copy(&self, url: &str, key: Option<Key>) -> mainstay_backup::Result<Repository> {
        Repository::open_copy(url, key)
    }
}

/// The `events_since_us` of a request for a diagnosis without events. The protocol has no flag for that, and no event is this late.
pub(crate) const NO_EVENTS: u64 = u64::MAX;

/// The progress of a base backup. The last message is its result.
pub type BackupProgress = BoxStream<'static, anyhow::Result<v1::CreateBackupProgress>>;

/// The calls to other nodes that are not part of replication.
#[async_trait]
pub trait PeerClient: Debug + Send + Sync {
    /// Asks the node with this peer address for its identity.
    async fn identify(&self, addr: &str, timeout: Duration) -> Result<PeerIdentity, IdentifyError>;

    /// Tells the node with this peer address that this one stops. The caller limits the time.
    async fn announce_stop(&self, addr: &str, notice: StopNotice) -> anyhow::Result<StopAnswer>;

    /// Asks the node with this client address for its diagnosis, without events.
    async fn diagnose(&self, addr: &str) -> anyhow::Result<v1::DiagnoseResponse>;

    /// Lets the node with this client address take a base backup.
    async fn create_backup(&self, addr: &str) -> anyhow::Result<BackupProgress>;
}

/// What a node that stops tells the other members.
#[derive(Clone, Copy, Debug)]
pub struct StopNotice {
    /// The timeline of its data.
    pub timeline: TimelineId,
    /// The end of its log.
    pub last: LogEnd,
    /// The last epoch that it has led, and the last LSN that may have been acknowledged by then.
    pub acknowledged: Option<LogEnd>,
}

/// What a member answers to a [`StopNotice`].
#[derive(Clone, Copy, Debug, Default)]
pub struct StopAnswer {
    /// Whether the member is the primary, does not stop, and has the log of the node that stops.
    pub keeps_log: bool,
    /// As [`StopNotice::acknowledged`], if the member no longer acknowledges writes.
    pub acknowledged: Option<LogEnd>,
}

/// The identity of the node at an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerIdentity {
    /// The node's ID.
    pub node: NodeId,
    /// The cluster that the node's data belongs to, or 0 if it has no data.
    pub cluster: ClusterId,
    /// Whether the node is this process.
    pub is_self: bool,
    /// The timeline of the node's data.
    pub timeline: TimelineId,
    /// The disks of all members of the node's cluster. Empty while the node belongs to none.
    pub disks: Vec<DiskId>,
    /// Whether the node is the primary, and enough nodes have followed it a moment ago.
    pub leads: bool,
    /// Whether the node lets no other node join, because it does not know its own address.
    pub refuses_joiners: bool,
}

impl PeerIdentity {
    /// Returns what a node says about itself to another one.
    pub(crate) fn of(driver: &Driver) -> Self {
        let identity = driver.identity();
        let is_primary = driver.role().borrow().role == RoleName::Primary;
        Self {
            node: driver.me(),
            cluster: identity.cluster,
            is_self: false,
            timeline: identity.timeline,
            disks: driver.cluster().configuration.iter().flat_map(|c| c.all_members()).map(|m| m.disk).collect(),
            leads: is_primary && driver.was_followed_within(2 * Timeouts::SITE.read_lease),
            refuses_joiners: false,
        }
    }
}

/// Why the identity of a node is not known. The text continues a sentence that begins with the address.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IdentifyError {
    /// Nothing answers at the address.
    #[error("does not answer")]
    Silent,
    /// A server answers that does not know the peer protocol.
    #[error("is not the port for peers of a node (--peer-listen, 7401 by default)")]
    OtherPort,
    /// TLS failed for this reason.
    #[error("accepts no secure connection: {0}")]
    Insecure(String),
}
