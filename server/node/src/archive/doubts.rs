//! Accounts for the writes that an election may have lost, because they were acknowledged before their commit \[I16\].
//!
//! Only the old primary has such writes, so the archive proves nothing about them. If they could have been older than the RPO, the next
//! primary stores a [`FailoverDoubt`] before it archives its epoch. It then asks the nodes that may have been the old primary what they
//! have truncated.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use mainstay_backup::evidence::objectives::notes::FailoverDoubt;
use mainstay_backup::upload::archive::Election;
use mainstay_engine::inspect::{TailCheck, cut_tails};
use mainstay_engine::store::Store;
use mainstay_engine::{CommitTs, Epoch};
use mainstay_proto::v1;
use mainstay_replication::driver::{Driver, RoleName, kept_data};
use mainstay_replication::rule::{DiskId, Part};
use mainstay_tasks::blocking;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::evidence::cluster_us;
use crate::host::Host;
use crate::service::{AckHistory, is_client_write};

/// Maximum number of doubts that a primary tries to settle \[I12\]. Older ones stay open.
const OPEN_MAX: usize = 16;
/// Time between two checks whether the awaited nodes have returned. It doubles whenever one of them does not answer.
const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(60);
const ASK_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns what this node cannot rule out about the writes that an election has lost.
pub(super) fn doubt_about(
    election: Election,
    driver: &Driver,
    store: &Store,
    acks: &AckHistory,
) -> Option<FailoverDoubt> {
    let Election { kept, epoch, began } = election;
    let role = driver.role().borrow().clone();
    let is_own = role.role == RoleName::Primary && role.epoch == epoch;
    // Otherwise, a primary in between may have left no record.
    let is_direct = is_own && kept.epoch.0 + 1 == epoch.0;
    let cluster = driver.cluster();
    let members = cluster.configuration.iter().flat_map(|configuration| configuration.all_members());
    let voters: Vec<_> = members.filter(|member| member.part == Part::Voter).map(|member| member.disk.0).collect();
    // A node that succeeds itself keeps its whole log.
    if voters.len() < 2 || is_direct && acks.has_led(kept.epoch) {
        return None;
    }
    let predecessor = driver.predecessor().filter(|_| is_own);
    // An idle primary writes few records, but this node knows until when it had all of them.
    let has_all = predecessor.is_some_and(|old| old.durable <= kept.lsn);
    let followed_us = driver.followed_until().filter(|_| has_all).map(|at| cluster_us(store, at));
    Some(FailoverDoubt {
        began_us: began.0,
        kept_us: kept.ts.0,
        oldest_us: followed_us.unwrap_or(0).max(kept.ts.0),
        awaited: predecessor.filter(|_| is_direct).map_or(voters, |old| vec![old.primary.disk.0]),
    })
}

/// The doubts that this node has to settle as the primary, and what it has lost itself.
#[derive(Debug, Default)]
pub(super) struct Doubts {
    open: watch::Sender<Vec<FailoverDoubt>>,
    own: Mutex<Option<OwnAnswer>>,
}

/// What this node answers a primary that asks what it has lost.
#[derive(Debug)]
struct OwnAnswer {
    /// The newest epoch that the answer covers.
    epoch: Epoch,
    tails: v1::LostTails,
}

impl Doubts {
    /// Adds a doubt to those that [`Doubts::settle`] works on, unless no node is awaited.
    pub(super) fn add(&self, doubt: FailoverDoubt) {
        self.open.send_if_modified(|open| {
            let is_new = !doubt.awaited.is_empty() && open.iter().all(|known| known.began_us != doubt.began_us);
            open.extend(is_new.then_some(doubt));
            open.drain(..open.len().saturating_sub(OPEN_MAX));
            is_new
        });
    }

    pub(super) fn lost_tails(&self) -> Option<v1::LostTails> {
        self.own.lock().as_ref().map(|own| own.tails.clone())
    }

    /// Reads what this node has lost, if an epoch has begun since the last call.
    pub(super) async fn read_lost_tails(&self, driver: &Driver, store: &Arc<Store>, acks: &Arc<AckHistory>) {
        // A node saves its tail before it appends a record of the next epoch.
        let applied = store.tree().applied();
        if self.own.lock().as_ref().is_some_and(|own| own.epoch == applied.epoch) {
            return;
        }
        let store = Arc::clone(store);
        let acks = Arc::clone(acks);
        let disk = driver.promise().disk;
        if let Ok(tails) = blocking(move || lost_tails(&store, &acks, disk, applied.ts)).await {
            *self.own.lock() = Some(OwnAnswer { epoch: applied.epoch, tails });
        }
    }

    /// Asks the awaited nodes once they have all returned, and passes each result to `settled`. Runs until the future is dropped.
    pub(super) async fn settle(&self, host: &Host, driver: &Driver, settled: impl Fn(FailoverDoubt)) {
        let mut changes = self.open.subscribe();
        let mut pause = PAUSE_MIN;
        while let Ok(open) = changes.wait_for(|open| !open.is_empty()).await.map(|open| open.clone()) {
            for doubt in open {
                let Some(addresses) = awaited_addresses(driver, &doubt) else { continue };
                let answers = join_all(addresses.iter().map(|addr| self.ask(host, addr.as_deref()))).await;
                let Some(result) = narrow(&doubt, &answers.into_iter().flatten().collect::<Vec<_>>()) else {
                    pause = (pause * 2).min(PAUSE_MAX);
                    continue;
                };
                settled(result);
                self.open.send_modify(|open| open.retain(|other| other.began_us != doubt.began_us));
            }
            if timeout(pause, changes.changed()).await.is_ok() {
                pause = PAUSE_MIN;
                sleep(pause).await;
            }
        }
    }

    /// Returns the answer of the node at an address, or that of this node.
    async fn ask(&self, host: &Host, addr: Option<&str>) -> Option<v1::LostTails> {
        let Some(addr) = addr else { return self.lost_tails() };
        timeout(ASK_TIMEOUT, host.peers.diagnose(addr)).await.ok()?.ok()?.lost_tails
    }
}

/// Returns the address of each awaited node if they have all caught up. This node needs none.
fn awaited_addresses(driver: &Driver, doubt: &FailoverDoubt) -> Option<Vec<Option<String>>> {
    let cluster = driver.cluster();
    let address = |disk: &u64| match cluster.configuration.as_ref()?.rule.member(DiskId(*disk))? {
        member if member.node == driver.me() => Some(None),
        member => cluster.caught_up.contains(&member.node).then(|| Some(member.client_addr.clone())),
    };
    doubt.awaited.iter().map(address).collect()
}

/// Returns the doubt that remains after these answers, or `None` if an awaited node has not accounted for the election.
fn narrow(doubt: &FailoverDoubt, answers: &[v1::LostTails]) -> Option<FailoverDoubt> {
    let mut oldest_us = doubt.began_us;
    for disk in &doubt.awaited {
        let answer = answers.iter().find(|answer| answer.disk == *disk)?;
        if !(answer.after_us < doubt.began_us && doubt.began_us <= answer.until_us) {
            return None;
        }
        // Older writes were lost in an earlier election.
        oldest_us = answer.oldest_writes_us.iter().copied().filter(|us| *us >= doubt.kept_us).fold(oldest_us, u64::min);
    }
    Some(FailoverDoubt { oldest_us, awaited: Vec::new(), ..*doubt })
}

/// Reads the records that this node has truncated. Blocks.
fn lost_tails(
    store: &Store,
    acks: &AckHistory,
    disk: DiskId,
    until: CommitTs,
) -> mainstay_engine::Result<v1::LostTails> {
    let fs = &*store.env().fs;
    // A node that has kept all its old data aside could not tell which of its records were lost.
    let after_us = kept_data(store)?.into_iter().map(|kept| kept.at.0).max().unwrap_or(0);
    let mut answer = v1::LostTails { disk: disk.0, after_us, until_us: until.0, oldest_writes_us: Vec::new() };
    for tail in cut_tails(fs, store.dir())? {
        let mut oldest_us = None;
        let TailCheck { finding: damage, .. } = tail.check_each(fs, |record| {
            if oldest_us.is_none() && is_client_write(record) && acks.may_have_acknowledged(record.position()) {
                oldest_us = Some(record.header.ts.0);
            }
        })?;
        answer.oldest_writes_us.extend(oldest_us);
        // A damaged tail may have had an earlier write, so this answer accounts for no election [I16].
        if damage.is_some() {
            answer.after_us = until.0;
        }
    }
    Ok(answer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_doubt_ends_only_when_each_awaited_disk_has_accounted_for_the_election() {
        let doubt = FailoverDoubt { kept_us: 10, oldest_us: 10, began_us: 50, awaited: vec![1, 2] };
        let clean = |disk| v1::LostTails { disk, after_us: 0, until_us: 50, oldest_writes_us: Vec::new() };
        for (what, second, oldest_us) in [
            ("nothing is lost", clean(2), Some(50)),
            ("a lost write", v1::LostTails { oldest_writes_us: vec![30, 20], ..clean(2) }, Some(20)),
            ("those of other elections", v1::LostTails { oldest_writes_us: vec![9, 51], ..clean(2) }, Some(50)),
            ("a new disk", clean(3), None),
            ("a node that has not truncated yet", v1::LostTails { until_us: 49, ..clean(2) }, None),
            ("a node that cannot tell", v1::LostTails { after_us: 50, ..clean(2) }, None),
        ] {
            assert_eq!(narrow(&doubt, &[clean(1), second]).map(|rest| rest.oldest_us), oldest_us, "{what}");
        }
    }
}
