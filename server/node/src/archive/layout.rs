//! Finds out what would delay the first write of this cluster after a restore: how many nodes start empty, which of them cannot read
//! the repository, and how fast they get their data.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join_all;
use mainstay_backup::evidence::prediction::{ClusterLayout, TransferRate};
use mainstay_backup::timers::scaled;
use mainstay_proto::v1;
use mainstay_replication::driver::Driver;
use mainstay_replication::rule::{Member, NodeId, Part};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::owner_session::OwnerSession;
use crate::config::REPOSITORY;
use crate::host::Host;

const ASK_INTERVAL: Duration = Duration::from_secs(30);
/// A new primary repeats its first question this often, until all voters have answered well. They may just have started, too.
const FIRST_ROUNDS: u32 = 15;
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const ASK_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether a node could read the repository if it started without data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum RepositoryAccess {
    Works,
    /// The node has not answered yet, or has reported a problem only once.
    #[default]
    Unknown,
    Lacking,
}

impl RepositoryAccess {
    /// Returns what is known after a further answer. `had_problem` is true if the previous answer has reported one.
    fn of(answer: &v1::DiagnoseResponse, had_problem: bool) -> Self {
        // An empty node has no stored settings, so it cannot inherit the repository.
        let has_own = answer.configuration.get(REPOSITORY).is_some_and(|url| !url.is_empty());
        match (has_own, has_problem(answer), had_problem) {
            (true, false, _) => Self::Works,
            // A replica still reports an outage of the repository for a moment after its end.
            (true, true, false) => Self::Unknown,
            (true, true, true) | (false, ..) => Self::Lacking,
        }
    }
}

fn has_problem(answer: &v1::DiagnoseResponse) -> bool {
    answer.status.as_ref().is_none_or(|status| !status.backup_problem.is_empty())
}

/// What this process has learned about the other voters as their primary.
#[derive(Debug)]
pub(super) struct KnownLayout {
    /// `replication.copy_rate`, if it is set.
    transfer_limit: Option<u64>,
    /// The last answer of each voter. A voter that is down would return with the same settings.
    access: Mutex<BTreeMap<NodeId, RepositoryAccess>>,
    /// Whether the first rounds of questions are over.
    has_asked: AtomicBool,
}

fn other_voters(driver: &Driver) -> Vec<Member> {
    let cluster = driver.cluster();
    let members = cluster.configuration.iter().flat_map(|configuration| &configuration.rule.members);
    members.filter(|member| member.part == Part::Voter && member.node != driver.me()).cloned().collect()
}

impl KnownLayout {
    pub(super) fn new(transfer_limit: u64) -> Self {
        let transfer_limit = Some(transfer_limit).filter(|limit| *limit > 0);
        Self { transfer_limit, access: Mutex::default(), has_asked: AtomicBool::new(false) }
    }

    /// Whether a voter of unknown access has had its time to answer.
    pub(super) fn has_asked(&self) -> bool {
        self.has_asked.load(Ordering::Relaxed)
    }

    /// Returns the layout if all voters of unknown access can read the repository, and the layout if none of them can.
    pub(super) fn best_and_worst(&self, driver: &Driver) -> [ClusterLayout; 2] {
        let cluster = driver.cluster();
        let members = cluster.configuration.iter().flat_map(|configuration| &configuration.rule.members);
        let nodes = members.filter(|member| member.part.votes()).count() as u64;
        let voters = other_voters(driver);
        let known = self.access.lock();
        let count = |access: RepositoryAccess| {
            voters.iter().filter(|voter| known.get(&voter.node).copied().unwrap_or_default() == access).count() as u64
        };
        let lacking = count(RepositoryAccess::Lacking);
        [lacking, lacking + count(RepositoryAccess::Unknown)].map(|without_repository| ClusterLayout {
            nodes,
            empty_nodes: voters.len() as u64,
            without_repository,
            rate: TransferRate::new(driver.transfer_rate(), self.transfer_limit),
        })
    }

    /// Asks the other voters whether they can read the repository, until the future is dropped.
    pub(super) async fn ask_voters(&self, host: &Host, driver: &Arc<Driver>, session: &OwnerSession) {
        let mut with_problem = Vec::new();
        for _ in 0..FIRST_ROUNDS {
            with_problem = self.ask_once(host, driver, session, &[]).await;
            let [best, worst] = self.best_and_worst(driver);
            if best == worst {
                break;
            }
            sleep(FIRST_PAUSE).await;
        }
        self.has_asked.store(true, Ordering::Relaxed);
        loop {
            sleep(scaled(ASK_INTERVAL)).await;
            with_problem = self.ask_once(host, driver, session, &with_problem).await;
        }
    }

    /// Asks each voter. Returns those that report a problem, which are the `earlier` ones of the next round.
    async fn ask_once(&self, host: &Host, driver: &Driver, session: &OwnerSession, earlier: &[NodeId]) -> Vec<NodeId> {
        let ask = async |voter: Member| {
            let answer = timeout(ASK_TIMEOUT, host.peers.diagnose(&voter.client_addr)).await.ok()?.ok()?;
            Some((voter.node, answer))
        };
        let answers = join_all(other_voters(driver).into_iter().map(ask)).await;
        // While the repository fails for the primary, too, the answers say nothing about the time after that outage.
        let is_failing = session.supervisor.status().last_error.is_some();
        let mut with_problem = Vec::new();
        for (node, answer) in answers.into_iter().flatten().filter(|_| !is_failing) {
            if has_problem(&answer) {
                with_problem.push(node);
            }
            let access = RepositoryAccess::of(&answer, earlier.contains(&node));
            let mut known = self.access.lock();
            let known = known.entry(node).or_default();
            // An answer that reports a problem must not make the prediction better.
            if !(access == RepositoryAccess::Unknown && *known == RepositoryAccess::Lacking) {
                *known = access;
            }
        }
        with_problem
    }
}
