//! A random story: a cluster goes through faults under load. Afterwards it must accept writes, and all members must catch up.
//! Then it gets faults that do not end, and must still fail over if its primary promises that.

use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::Lsn;
use mainstay_tasks::sim::{self, chance};

use super::faults::{FAULTS, Fault, MODES, bounded, inject, one_of, some_node, some_sync_time};
use super::ledger::CoverageCounts;
use super::ms;
use super::world::World;
use crate::core::ForcedPromotion;
use crate::rule::{CommitRule, Member, Mode, NodeId, Part};
use crate::survival::AvailabilityImpact;

/// How long a cluster may need after its faults. A new disk waits 10 s before it replaces a lost one.
const RECOVERY_TIMEOUT: Duration = ms(30_000);

/// How long a primary may need to learn of a slow disk or a cut connection.
const NOTICE_TIME: Duration = ms(12_000);

#[derive(Debug)]
pub(super) struct Outcome {
    pub(super) time: Duration,
    pub(super) seen: CoverageCounts,
    /// A hash of the trace, and one of each disk.
    #[expect(dead_code, reason = "another process compares the printed text")]
    hashes: (u64, Vec<u64>),
}

/// Plays the story of this seed. Returns the first violation.
pub(super) fn play(seed: u64) -> Result<Outcome, String> {
    sim::run(seed, async {
        let w = create().await;
        let load = w.outside.spawn(Arc::clone(&w).load(ms(one_of(&[60, 150, 150, 1500]))));
        go_through_faults(&w).await;
        load.abort();
        tracing::info!("the faults have ended");
        let is_writable = w.writes_within(3, RECOVERY_TIMEOUT).await;
        let is_whole = is_writable && w.within(RECOVERY_TIMEOUT, || w.members()).await.is_some();
        match needed_lost_disks(&w).filter(|_| !is_whole) {
            Some(destroyed) => promote_without(&w, destroyed).await,
            None => assert!(is_writable, "writes do not succeed after the faults{}", w.describe()),
        }
        w.settle().await;
        let is_clean = || w.members()?.iter().all(|driver| w.incoming_tables(driver.me().0).is_empty()).then_some(());
        w.until("the removal of unneeded tables", is_clean).await;
        if chance(50) {
            add_lasting_faults(&w);
            if chance(30) {
                w.outside.spawn(Arc::clone(&w).load(ms(500)));
            }
            tokio::time::sleep(NOTICE_TIME).await;
            demand_promised_failover(&w).await;
        }
        let disks = w.nodes().map(|n| w.fs(n).hash()).collect();
        Outcome { time: sim::now(), seen: w.ledger.lock().seen, hashes: (sim::trace(), disks) }
    })
}

async fn create() -> Arc<World> {
    let (voters, witnesses) = one_of(&[(1, 0), (2, 0), (2, 1), (2, 1), (3, 0), (3, 0), (3, 0), (3, 0), (4, 1), (5, 0)]);
    let parts = [vec![Part::Voter; voters], vec![Part::Witness; witnesses]].concat();
    let (mode, min_in_sync) = if voters == 1 { (Mode::Quorum, 1) } else { (one_of(&MODES), 1 + u8::from(chance(20))) };
    tracing::info!("{parts:?} in mode {mode}, with min_in_sync {min_in_sync}");
    let w = World::new(&parts, mode, min_in_sync);
    for n in w.nodes() {
        w.machine(n).settings.read_leases = chance(80);
        w.machine(n).settings.options.has_log_limit = chance(50);
        w.machine(n).settings.options.table_bytes = one_of(&[256, 8 << 10]);
        w.machine(n).disk_latency = ms(one_of(&[1, 3, 10, 30]));
        w.start(n);
    }
    w.network.lock().latency = ms(one_of(&[0, 0, 5, 20]));
    if chance(20) {
        w.writes(1).await;
        let change = bounded();
        w.ask(w.primary().unwrap(), async move |driver| driver.change(change).await).await;
    }
    if chance(25) {
        w.writes(1).await;
        w.start(w.add(one_of(&[Part::Learner, Part::Spare])));
    }
    w
}

/// Each story has only some kinds of faults, so that those meet each other more often.
async fn go_through_faults(w: &Arc<World>) {
    let outage = one_of(&[Fault::PowerOff, Fault::TornWrite, Fault::CutOff, Fault::CutOneWay]);
    let kinds: Vec<_> = (0..2 + sim::below(8)).map(|_| one_of(&FAULTS)).chain([outage]).collect();
    let longest_gap = ms(one_of(&[600, 2000, 4000]));
    let end = sim::now() + ms(5000) + sim::time_up_to(ms(20_000));
    let mut faults = Vec::new();
    while sim::now() < end {
        faults.push(w.outside.spawn(inject(Arc::clone(w), one_of(&kinds))));
        sim::delay(longest_gap).await;
    }
    futures::future::join_all(faults).await;
    w.nodes().for_each(|n| w.cancel_crashes(n));
}

fn add_lasting_faults(w: &World) {
    let percent = one_of(&[0, 40, 100]);
    let common = chance(70).then(some_sync_time);
    for n in w.nodes().filter(|_| chance(percent)) {
        let time = common.unwrap_or_else(some_sync_time);
        tracing::info!("LASTING: the syncs of node {n} take {time:?}");
        w.set_sync_time(n, time);
    }
    for _ in 0..sim::below(4) {
        let a = some_node(w);
        let b = some_node(w);
        let cuts = &[(a, b), (b, a)][..one_of(&[1, 2])];
        tracing::info!("LASTING: cuts {cuts:?}");
        w.network.lock().cuts.extend(cuts);
    }
}

/// Ends the primary, sometimes with another node, if it says that writes would resume.
async fn demand_promised_failover(w: &Arc<World>) {
    let Some((primary, survival)) = w.primary().and_then(|n| Some((n, w.driver(n)?.survival()?))) else { return };
    let lost = [primary, if chance(25) { some_node(w) } else { primary }];
    if survival.if_lost(|m| lost.contains(&m.node.0)).availability == AvailabilityImpact::Stop {
        return;
    }
    // Some replicas get this write, so that the logs differ.
    drop(w.write(primary));
    sim::delay(ms(10)).await;
    lost.into_iter().for_each(|n| if chance(50) { w.kill(n) } else { w.cut_power(n) });
    assert!(w.writes_within(3, RECOVERY_TIMEOUT).await, "the promised failover does not happen{}", w.describe());
    w.ledger.lock().seen.promised_failovers += 1;
}

/// Returns the members whose disks the story has destroyed, if an election needs their votes (R4, R27).
fn needed_lost_disks(w: &World) -> Option<Vec<NodeId>> {
    let promises: Vec<_> = w.nodes().filter_map(|n| Some(w.driver(n)?.promise())).collect();
    let newest = promises.iter().filter_map(|p| p.configuration.as_ref()).max_by_key(|c| c.stored())?;
    let is_lost = |m: &&Member| w.machine(m.node.0).has_lost_disk && promises.iter().all(|p| p.disk != m.disk);
    let lost: Vec<_> = newest.all_members().filter(is_lost).collect();
    let is_left = |disk| lost.iter().all(|m| m.disk != disk);
    let can_elect = |rule: &CommitRule| {
        let needs_primary = rule.max_lag().is_some() && !rule.policy.accepts_loss;
        let left = rule.set(is_left);
        rule.is_majority(left) && rule.is_blocked_by(left) && (is_left(rule.primary) || !needs_primary)
    };
    (!newest.active().all(can_elect)).then(|| lost.iter().map(|m| m.node).collect())
}

/// An operator declares these nodes destroyed, and lets them join again.
async fn promote_without(w: &Arc<World>, destroyed: Vec<NodeId>) {
    // A primary can outlast its majority, but cannot change the members then.
    if let Some(primary) = w.primary() {
        w.kill(primary);
        w.start(primary);
        w.until("a start", || w.driver(primary)).await;
    }
    w.ledger.lock().accepts_loss = true;
    w.ledger.lock().seen.forced += 1;
    destroyed.iter().for_each(|node| w.lose_disk(node.0));
    for n in w.nodes() {
        let force = ForcedPromotion { accept_loss: true, destroyed: destroyed.clone(), decides: false };
        let promoted = w.ask(n, async move |driver| driver.force(force, Lsn::ZERO).await).await;
        tracing::info!("promoting node {n} without {destroyed:?}: {promoted:?}");
        if promoted == Some(Ok(())) {
            break;
        }
    }
    destroyed.iter().for_each(|node| w.start(node.0));
    w.writes(3).await;
}
