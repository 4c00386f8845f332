//! Random stories. Each is a few episodes, which begin and end with one cluster in service.

use std::sync::Arc;

use mainstay_backup::Target;
use mainstay_tasks::sim::{self, chance, delay};
use tokio::time::sleep;

use super::bucket::{Behavior, COPY, FIRST};
use super::commands::{LATEST, RestoreArgs, sees_other_cluster};
use super::ledger::SLACK_US;
use super::procedures::RTO;
use super::world::{EAST, WEST, World, now_us};
use super::{ms, pick, secs};
use crate::service::Ack;

const EPISODES_MAX: u64 = 3;
const MODES: [&str; 6] = ["quorum", "sync", "semi-sync:1", "async", "async never", "async auto"];

struct Story<'a> {
    w: &'a Arc<World>,
    /// The cluster in service. When an episode begins, its primary is the first one.
    nodes: Vec<u64>,
    /// The first repository of the cluster in service.
    url: String,
    /// No evidence has been lost since this time.
    evidence_us: u64,
    /// When the last episode began, or its recovery ended.
    recent_us: u64,
}

pub(super) async fn story(w: &Arc<World>) {
    let behavior = Behavior { latency: ms(pick(&[1, 30, 300])), failures: pick(&[0, 0, 2]), ..Behavior::default() };
    w.tell(format!("buckets take up to {:?}, and fail in {} % each way", behavior.latency, behavior.failures));
    [FIRST, COPY].into_iter().for_each(|url| *w.bucket(url).behavior.lock() = behavior);
    let disk_latency = ms(pick(&[2, 2, 40]));
    w.tell(format!("disks take up to {disk_latency:?}"));
    EAST.into_iter().chain(WEST).for_each(|n| w.machine(n).disk_latency = disk_latency);
    *w.local_acks.lock() = pick(&[0, 20]);
    w.tell(format!("{} % of the writes have the level local", w.local_acks.lock()));
    let choices = [&format!("copy.repository={COPY}"), "backup.schedule=every 2m", "backup.keep=1h"];
    let settings: Vec<_> = choices.into_iter().filter(|_| chance(40)).collect();
    let mut story =
        Story { w, nodes: EAST[..pick(&[1, 3])].to_vec(), url: FIRST.to_owned(), evidence_us: 0, recent_us: 0 };
    w.create(&story.nodes, &settings).await;
    for _ in 0..=sim::below(EPISODES_MAX) {
        story.nodes = w.until_healthy(&story.nodes).await;
        // A primary that dies in its first seconds loses evidence.
        let is_calm = chance(40);
        if is_calm {
            w.until_evidence(&story.nodes).await;
        }
        w.check_stored_verdicts(&story.url, story.recent_us).await;
        story.recent_us = now_us();
        story.evidence_us = now_us();
        story.set_mode(&MODES).await;
        story.work().await;
        Box::pin(story.episode()).await;
        w.check_status(&story.nodes).await;
        story.set_mode(&["quorum"]).await;
        w.rest();
        w.check(&story.nodes, story.recent_us).await;
        if is_calm {
            w.check_evidence(&story.nodes, story.evidence_us).await;
        }
    }
    w.report(&story.url, &[], 0).await;
}

impl Story<'_> {
    async fn episode(&mut self) {
        match (sim::below(15), self.nodes.len()) {
            (0 | 1, _) => self.lose_region().await,
            (2 | 3, _) => self.stop_all().await,
            (4, _) => self.change_bucket().await,
            (5, _) => self.lose_bucket().await,
            (6, _) => self.try_out().await,
            (7, _) => self.roll_back().await,
            (8, _) => self.restart().await,
            (9, _) => self.tend().await,
            (10..=12, _) => self.disturb().await,
            (_, 1) => self.set_disk_back().await,
            (_, _) => self.lose_majority().await,
        }
    }

    async fn set_mode(&self, choices: &[&'static str]) {
        if self.nodes.len() > 1 {
            self.w.set_mode(&self.nodes, pick(choices)).await;
        }
    }

    /// Lets clients write or rest, from now on and for a while.
    async fn work(&self) {
        if chance(25) {
            self.w.rest()
        } else {
            self.w.set_load(&self.nodes, ms(pick(&[500, 5000])))
        }
        delay(secs(pick(&[3, 40]))).await;
    }

    fn other_region(&self) -> Vec<u64> {
        (if EAST.contains(&self.nodes[0]) { WEST } else { EAST })[..pick(&[1, 1, 3])].to_vec()
    }

    fn shuffled(&self) -> Vec<u64> {
        let mut nodes = self.nodes.clone();
        nodes[usize::from(chance(50))..].sort_by_cached_key(|_| sim::below(u64::MAX));
        nodes
    }

    /// Waits until the cluster archives again after a time for which nothing may be known.
    async fn resume(&mut self) {
        self.w.archived(&self.nodes).await;
        self.evidence_us = now_us();
    }

    /// Restores in the other region. Returns the old nodes.
    async fn replace(&mut self, target: Target<'_>) -> Vec<u64> {
        let new = self.other_region();
        let failed_us = self.w.begin_outage().filter(|_| chance(70));
        self.w.rest();
        self.w.replace(&new, RestoreArgs { url: &self.url, target, failed_us, ..LATEST }, chance(70)).await;
        self.recent_us = now_us();
        std::mem::replace(&mut self.nodes, new)
    }

    async fn lose_region(&mut self) {
        let w = self.w;
        let goes_on = chance(50);
        let lost_at = sim::now();
        w.begin_outage();
        if goes_on {
            w.set_cut_off(&self.nodes, true)
        } else {
            w.cut_power(&self.nodes)
        }
        delay(secs(pick(&[3, 3, 30, 300]))).await;
        let old = self.replace(Target::Latest).await;
        let is_long = sim::now() - lost_at > RTO;
        self.work().await;
        if chance(25) {
            w.lose_disks(&old);
            return w.set_cut_off(&old, false);
        }
        if goes_on {
            w.set_cut_off(&old, false)
        } else {
            w.start(&old)
        }
        if goes_on && is_long {
            w.ledger.lock().out_of_reach_us = Some(self.recent_us);
        }
        w.until_status(&old, "false comfort: status of the old region", sees_other_cluster).await;
        let is_split = chance(30) && w.try_put(w.primary(&old).unwrap_or(old[0]), Ack::Committed).await.is_ok();
        delay(secs(20)).await;
        if chance(20) {
            w.tell("the operator prefers the old region");
            w.rest();
            w.begin_outage();
            w.stop(&std::mem::replace(&mut self.nodes, old)).await;
            w.promote(&self.nodes, &[], None).await;
            return self.resume().await;
        }
        w.stop(&old).await;
        if is_split {
            w.tell("a client has written to the old region");
            sleep(secs(60)).await;
            if sees_other_cluster(&w.status(&self.nodes).await) {
                w.promote(&self.nodes, &[], None).await;
            }
        }
    }

    /// A planned stop: for a moment, for a weekend, or for a move to the other region.
    async fn stop_all(&mut self) {
        if chance(50) {
            self.w.set_load(&self.nodes, ms(100));
            delay(secs(2)).await;
        }
        let is_clean = self.w.stop_cluster(&self.shuffled()).await;
        assert!(is_clean || self.nodes.len() > 1, "false alarm: a single node fails to stop");
        self.w.rest();
        if is_clean && chance(30) {
            return drop(self.replace(Target::Latest).await);
        }
        sleep(secs(pick(&[1, 60, 2 * 86_400]))).await;
        self.w.start(&self.nodes);
        self.resume().await;
    }

    async fn change_bucket(&mut self) {
        let w = self.w;
        let new = format!("s3://moved/{}", sim::now().as_secs());
        *w.bucket(&new).behavior.lock() = *w.bucket(&self.url).behavior.lock();
        if chance(70) {
            w.copy(&self.url, &new).await.expect("false alarm: backup copy");
        }
        delay(secs(90)).await;
        w.rest();
        w.archived(&self.nodes).await;
        w.stop_cluster(&self.shuffled()).await;
        w.tell(format!("the repository is now {new}"));
        w.set(&[EAST, WEST].concat(), &[&format!("archive.repository={new}")]);
        self.url = new;
        w.start(&self.nodes);
        self.resume().await;
    }

    async fn lose_bucket(&mut self) {
        let url = if chance(25) { COPY.to_owned() } else { self.url.clone() };
        self.w.set_down(&url, true);
        delay(secs(pick(&[10, 100]))).await;
        self.w.check_status(&self.nodes).await;
        if chance(40) {
            self.w.kill(&self.nodes[..1]);
            delay(secs(5)).await;
            self.w.start(&self.nodes);
            delay(secs(20)).await;
        }
        self.w.set_down(&url, false);
        self.resume().await;
    }

    /// Starts a trial with the files of production. The operator may forget `--new-cluster`.
    async fn try_out(&self) {
        let w = self.w;
        let trial = &self.other_region()[..1];
        w.restore(trial[0], RestoreArgs { url: &self.url, new_cluster: chance(50), ..LATEST }).await;
        w.form(trial);
        w.put(trial, Ack::Committed).await;
        delay(secs(120)).await;
        w.stop(trial).await;
    }

    async fn roll_back(&mut self) {
        let good = self.w.archived(&self.nodes).await;
        let at = self.w.ledger.lock().writes[good].at;
        self.work().await;
        self.w.begin_outage();
        self.w.kill(&self.nodes);
        self.replace(pick(&[Target::Lsn(at.lsn), Target::Time(at.ts)])).await;
    }

    /// Restarts one node, each in turn, or all at once.
    async fn restart(&mut self) {
        let w = self.w;
        let nodes = self.shuffled();
        // In mode async, the loss of a disk would need an operator.
        self.set_mode(&MODES[..3]).await;
        for group in nodes.chunks(pick(&[1, 1, 3])).take(pick(&[1, 3])) {
            match sim::below(4) {
                0 => w.kill(group),
                1 => w.cut_power(group),
                2 if group.len() < nodes.len() => w.lose_disks(group),
                _ => drop(w.stop(group).await),
            }
            delay(secs(10)).await;
            w.check_status(&nodes).await;
            w.start(group);
            w.until_healthy(&nodes).await;
        }
    }

    /// The primary hangs or loses its network, or its replicas hang.
    async fn disturb(&mut self) {
        let w = self.w;
        let (primary, replicas) = self.nodes.split_at(1);
        let time = secs(pick(&[3, 45, 100]));
        match sim::below(3) {
            0 => w.pause(primary, time).await,
            1 => w.pause(replicas, time).await,
            _ => {
                w.set_cut_off(primary, true);
                sleep(time).await;
                w.set_cut_off(primary, false);
            }
        }
        self.resume().await;
    }

    /// The routine of a healthy cluster.
    async fn tend(&self) {
        let w = self.w;
        w.create_backup(pick(&self.nodes)).await.expect("false alarm: backup create");
        if let [from, to, ..] = self.nodes[..] {
            w.switch_over(from, to).await.expect("false alarm: switchover");
        }
        // It may meet a base backup.
        let _ = w.prune(&self.url, "1h").await.inspect_err(|why| w.tell(why));
    }

    async fn set_disk_back(&mut self) {
        let w = self.w;
        let nodes = &self.nodes;
        let image = w.image(nodes[0]);
        self.work().await;
        w.archived(nodes).await;
        w.begin_outage();
        w.set_back(nodes[0], image);
        w.start(nodes);
        if chance(70) {
            w.set_down(&self.url, true);
            // Unless the copy shows that it is behind, it leads after a while.
            sleep(secs(15)).await;
            w.set_down(&self.url, false);
        }
        w.until_warned(nodes, &["rolled back"]).await;
        delay(secs(5)).await;
        w.promote(nodes, &[], None).await;
        // If the node has led meanwhile, it needs a base backup of its own, which a dead prune delays.
        let promoted_us = now_us();
        let base = || w.live(nodes[0])?.node.archive.sessions.bases().start().cloned();
        let own = RestoreArgs { url: &self.url, timeline: w.timeline(nodes[0]), ..LATEST };
        if w.within(secs(55), base).await.is_none() && w.try_restore(own).await.is_err() {
            w.until("a base backup", base).await;
            w.ledger.lock().unrestorable_us.push(promoted_us..now_us() + SLACK_US);
        }
        self.resume().await;
    }

    async fn lose_majority(&mut self) {
        let w = self.w;
        let nodes = self.shuffled();
        // In mode async, a surviving primary would need no promotion.
        if w.primary(&nodes) == Some(nodes[2]) {
            self.set_mode(&MODES[..3]).await;
        }
        let (lost, survivor) = nodes.split_at(2);
        let failed_us = w.begin_outage().filter(|_| chance(70));
        w.lose_disks(lost);
        sleep(secs(2) + sim::time_up_to(secs(20))).await;
        if !w.promote(survivor, lost, failed_us).await.lossy {
            w.ledger.lock().failed_us = None;
        }
        w.archived(survivor).await;
        w.start(lost);
    }
}
