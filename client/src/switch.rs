//! Decides which of its two clusters a client with a fallback uses.
//!
//! A task asks the primary of the cluster in use twice a second. The client changes only to a cluster that has a primary
//! and is linked to the other one, so that a wrong address never mixes the data of unrelated clusters.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mainstay_proto::v1::kv_client::KvClient;
use mainstay_proto::v1::{FindPrimaryRequest, FindPrimaryResponse};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::attempt::answer;
use crate::client::Client;
use crate::cluster::WRONG_CLUSTER;
use crate::error::{Error, ErrorClass, Result};
use crate::fallback::Side;
use crate::route::SILENCE;

/// Time between two polls of a primary that answers.
const ASK_EVERY: Duration = Duration::from_millis(500);
/// Minimum time that a cluster gets to answer.
const ANSWER_TIME_MIN: Duration = Duration::from_secs(1);

/// When a client with a [fallback](crate::Builder::fallback) changes its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Switching {
    /// Time without a primary after which the client leaves a cluster. At least one second.
    pub leave_after: Duration,
    /// Time for which the first cluster must have a primary before the client returns. Its links must have caught up, too.
    pub return_after: Duration,
}

impl Default for Switching {
    fn default() -> Self {
        Self { leave_after: Duration::from_secs(3), return_after: Duration::from_secs(30) }
    }
}

/// The time between two changes of the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ActivePeriod {
    pub(crate) number: u64,
    pub(crate) side: Side,
}

#[derive(Clone, Copy, Debug, Default)]
struct State {
    period: ActivePeriod,
    /// For each cluster: the number of the period that began when it was last lost.
    lost: [u64; 2],
}

#[derive(Debug)]
pub(crate) struct ClusterSwitch {
    clients: [Client; 2],
    times: Switching,
    state: watch::Sender<State>,
    /// Changes whenever the task has found a primary in the cluster in use, or has tried to leave it.
    checks: watch::Sender<()>,
    /// Why the client cannot leave a cluster that has no primary.
    obstacle: Mutex<Option<Error>>,
}

impl ClusterSwitch {
    pub(crate) fn new(first: Client, fallback: Client, times: Switching) -> Self {
        Self {
            clients: [first, fallback],
            times: Switching { leave_after: times.leave_after.max(ANSWER_TIME_MIN), ..times },
            state: watch::Sender::default(),
            checks: watch::Sender::default(),
            obstacle: Mutex::default(),
        }
    }

    pub(crate) const fn client(&self, side: Side) -> &Client {
        &self.clients[side as usize]
    }

    pub(crate) fn period(&self) -> ActivePeriod {
        self.state.borrow().period
    }

    /// Waits until the client has left the cluster of a period.
    pub(crate) async fn ended(&self, period: ActivePeriod) {
        let _ = self.state.subscribe().wait_for(|state| state.period != period).await;
    }

    /// Waits until the client has left the cluster of a period because it had no primary. If the client only returns to the
    /// first cluster, calls in progress can finish at the fallback.
    pub(crate) async fn lost(&self, period: ActivePeriod) {
        let _ = self.state.subscribe().wait_for(|state| state.lost[period.side as usize] > period.number).await;
    }

    /// Waits until it is decided whether the client stays at the cluster of a period.
    pub(crate) async fn checked(&self, period: ActivePeriod) {
        let mut checks = self.checks.subscribe();
        tokio::select! {
            _ = checks.changed() => {}
            () = self.ended(period) => {}
        }
    }

    fn obstacle(&self) -> MutexGuard<'_, Option<Error>> {
        self.obstacle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds to the error of a call why the other cluster is not used.
    pub(crate) fn with_obstacle(&self, error: Error) -> Error {
        match &*self.obstacle() {
            Some(why) => error.with_note(&format!("the other cluster cannot be used: {why}")),
            None => error,
        }
    }

    /// Checks that both clusters let this client in, and are linked.
    pub(crate) async fn check(&self) -> Result<()> {
        let [first, fallback] = &self.clients;
        tokio::try_join!(first.lsn_at(0), fallback.lsn_at(0))?;
        self.usable(Side::Fallback).await.map(drop)
    }

    /// Watches the clusters until the task is dropped.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            let side = self.period().side;
            let is_lost = tokio::select! {
                () = self.until_lost(side) => true,
                () = self.until_first_is_back(), if side == Side::Fallback => false,
            };
            self.state.send_modify(|state| {
                state.period = ActivePeriod { number: state.period.number + 1, side: side.other() };
                if is_lost {
                    state.lost[side as usize] = state.period.number;
                }
            });
            *self.obstacle() = None;
        }
    }

    /// Returns when a cluster has had no primary for too long, and the other one can be used.
    async fn until_lost(&self, side: Side) {
        loop {
            let mut obstacle = None;
            if ask_primary(self.client(side), self.times.leave_after).await.is_none() {
                let Err(why) = self.usable(side.other()).await else { return };
                obstacle = Some(why);
            }
            let is_up = obstacle.is_none();
            *self.obstacle() = obstacle;
            self.checks.send_replace(());
            if is_up {
                tokio::time::sleep(ASK_EVERY).await;
            }
        }
    }

    /// Returns when the first cluster has been up for long enough, and has the writes of the fallback.
    async fn until_first_is_back(&self) {
        let mut up_since = None;
        loop {
            match self.usable(Side::First).await {
                Ok(primary) => {
                    let up = up_since.get_or_insert_with(Instant::now).elapsed();
                    if primary.links_caught_up && up >= self.times.return_after {
                        return;
                    }
                }
                Err(_) => up_since = None,
            }
            tokio::time::sleep(ASK_EVERY).await;
        }
    }

    /// Returns the answer of a cluster's primary, if the cluster is linked to the other one.
    async fn usable(&self, side: Side) -> Result<FindPrimaryResponse> {
        let client = self.client(side);
        let primary = ask_primary(client, self.times.leave_after).await.ok_or_else(|| client.route().no_primary())?;
        let is_linked = match self.client(side.other()).route().cluster().id() {
            Some(other) => primary.linked_clusters.contains(&other),
            // The program has started while the other cluster was down.
            None => !primary.linked_clusters.is_empty(),
        };
        if !is_linked {
            let [here, there] = [side, side.other()].map(|side| self.client(side).endpoints().join(", "));
            let text = format!("the cluster at {here} has no link to the one at {there}");
            return Err(Error::new(ErrorClass::NotExecuted, WRONG_CLUSTER, text));
        }
        Ok(primary)
    }
}

/// Returns the answer of a cluster's primary, or `None` if no primary answers in time.
async fn ask_primary(client: &Client, time: Duration) -> Option<FindPrimaryResponse> {
    let route = client.route();
    let ask = async {
        loop {
            let primary = route.primary(0).await;
            let mut kv = KvClient::new(route.pipeline(&primary.addr).ok()?.channel.clone());
            let found = tokio::select! {
                found = kv.find_primary(FindPrimaryRequest::default()) => found,
                () = route.superseded(primary.rank) => continue,
            };
            let error = match found {
                Ok(found) if found.get_ref().is_primary => return Some(found.into_inner()),
                Ok(_) => route.no_primary(),
                Err(status) => {
                    route.cluster().learn(&primary.addr, &status);
                    Error::from_status(&primary.addr, &status, false)
                }
            };
            route.failed(&primary, &error);
            tokio::time::sleep(SILENCE).await;
        }
    };
    answer(Instant::now() + time, ask).await.flatten()
}
