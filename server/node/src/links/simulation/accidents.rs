//! How a simulated cluster forgets: by a restore, or by an accident of which nobody tells it.

use std::collections::{BTreeMap, BTreeSet};

use super::cluster::{Cluster, Id, Ids, Item, Key, Link, Lsn, Record};
use super::rules::Rule;
use super::world::{KEYS, OLD, Op, PLAIN, World, Write};
use crate::service::stamps::item::{OriginId, Stamp};

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Accident {
    /// The disks are rolled back to a snapshot, and the nodes start.
    Disks,
    /// The machines are rolled back together with their memory, so nothing starts.
    Memory,
    /// The time of the cluster jumps ahead by more than any time to live.
    Clock,
    /// An old version writes without stamps and tombstones.
    Unstamped,
}

/// The accidents of a world, chosen by its seed.
pub(super) const ACCIDENTS: [&[Accident]; 8] = {
    use Accident::{Clock, Disks, Memory, Unstamped};
    [&[], &[Disks], &[Memory], &[Clock], &[Unstamped], &[], &[Disks, Clock], &[Disks, Memory, Clock, Unstamped]]
};

/// What has happened in a world. Only the checks use it, to tell a violation from a limit that the manual names.
#[derive(Default)]
pub(super) struct History {
    /// Whether a cluster was restored or rolled back.
    pub(super) restored: bool,
    /// Whether a cluster that had links has given up its data to join again.
    pub(super) rejoined: bool,
    /// Whether a restore or rollback happened for the second time, or while a link was missing.
    pub(super) often_restored: bool,
    /// Whether a cluster was restored or rolled back while another such cluster was still behind.
    pub(super) two_restored: bool,
    /// What a restored or rolled-back cluster still has to read: the cluster, another one, and the LSN there.
    behind: Vec<(usize, usize, Lsn)>,
    /// The clusters that have ever forgotten something.
    pub(super) forgot: BTreeSet<usize>,
    /// The clusters that had no link to another one when that removed a tombstone.
    pub(super) left_out: BTreeSet<usize>,
    /// For each cluster, the writes that it has had since it joined.
    pub(super) held: BTreeMap<usize, Ids>,
    /// Writes that their cluster has forgotten without drawing a new origin.
    pub(super) abandoned: Ids,
    /// Whether a cluster may claim to have seen writes that it has forgotten.
    pub(super) false_claims: bool,
    /// Numbers that got an increment from an origin which had forgotten its last one or a later time, or that got an
    /// abandoned one back from a backup.
    pub(super) split: BTreeSet<Key>,
    /// Values that arrived after their own cluster had replaced them.
    pub(super) outdated: Ids,
    /// Origins to which a reader has proved that they have forgotten something.
    pub(super) noticed: BTreeSet<OriginId>,
}

impl History {
    /// Notes an increment of the number `old`.
    pub(super) fn note_increment(&mut self, ledger: &[Write], key: Key, old: &Item, stamp: Stamp) {
        let own = || ledger.iter().filter(|write| write.stamp.origin == stamp.origin);
        let last = old.parts.get(&stamp.origin).map(|part| part.last);
        let before = own().rfind(|write| write.key == key);
        let has_forgotten = before.is_some_and(|w| Some(w.stamp.time) != last) || own().any(|w| w.stamp > stamp);
        if has_forgotten && !self.noticed.contains(&stamp.origin) {
            self.split.insert(key);
        }
    }
}

impl World {
    pub(super) fn accident(&mut self, c: usize) {
        match self.accidents[self.rng.below(self.accidents.len())] {
            Accident::Disks if self.rng.one_in(4) => self.start(c),
            Accident::Disks if self.rng.one_in(4) => {
                // Two clusters at once, and the others no longer have the log that these need.
                self.set_back(c, true);
                self.set_back((c + 1) % self.clusters.len(), true);
                self.clusters.iter_mut().for_each(Cluster::release_log);
            }
            Accident::Disks => self.set_back(c, true),
            Accident::Memory => self.set_back(c, false),
            Accident::Clock => self.clusters[c].commit = self.clusters[c].commit.max(self.now + self.skew[c]) + 1000,
            Accident::Unstamped => self.write_unstamped(c),
        }
    }

    /// A version that does not know links puts or deletes a key. Then the cluster is upgraded.
    fn write_unstamped(&mut self, c: usize) {
        let key = self.rng.below(PLAIN.end.into()) as Key;
        let is_delete = self.clusters[c].items.get(&key).is_some_and(|item| !item.is_tombstone()) && self.rng.one_in(3);
        self.write(c, &[(key, if is_delete { Op::Delete } else { Op::Put(None) })]);
        // With its stamp, a put ends as an ordinary write. Nothing shows that a key was deleted.
        if self.clusters[c].stamps && (is_delete || !self.rules.has(Rule::UnstampedGetsStamp)) {
            let cluster = &mut self.clusters[c];
            cluster.log.remove(&cluster.lsn);
            cluster.lsn -= 1;
            if let Some(item) = cluster.items.remove(&key).filter(|_| !is_delete) {
                cluster.items.insert(key, Item { stamp: Stamp { time: OLD.time, origin: cluster.old_origin }, ..item });
            }
            cluster.append(&BTreeSet::from([key]), false, Record::default());
            self.history.forgot.insert(c);
            self.history.false_claims = true;
            self.note(|| format!("cluster {c}: this write has no stamp"));
        }
    }

    /// Gives a cluster a new origin. Of the old one, it has seen what it has written.
    pub(super) fn renew(&mut self, c: usize) {
        self.origins += 1;
        let cluster = &mut self.clusters[c];
        cluster.seen = cluster.with_own(&cluster.seen);
        cluster.origin = self.origins;
        cluster.own = 0;
        cluster.append(&BTreeSet::new(), true, Record::default());
        self.note(|| format!("cluster {c} has origin {}", self.origins));
    }

    /// The nodes of a cluster start from their disks. They cannot know whether those were rolled back.
    fn start(&mut self, c: usize) {
        self.clusters[c].crash();
        let cluster = &self.clusters[c];
        let confirms = |s: usize| {
            let other = &self.clusters[s];
            let next = Stamp { time: cluster.own + 1, origin: cluster.origin };
            let is_in_log = |link: &Link| link.at >= cluster.released && !cluster.has_forgotten(link);
            !self.is_cut(c, s)
                && other.links[c].as_ref().is_some_and(is_in_log)
                && !other.seen.writes.of(&[0]).covers(next)
        };
        let is_confirmed = (0..self.clusters.len()).filter(|s| cluster.links[*s].is_some()).all(confirms);
        if self.rules.has(Rule::StartRenewsOrigin) && !is_confirmed {
            self.renew(c);
        }
    }

    /// Takes a backup or a snapshot.
    pub(super) fn back_up(&mut self, c: usize) {
        let mut backup = self.clusters[c].clone();
        backup.crash();
        self.backups.push((c, backup));
    }

    /// Chooses an earlier state of a cluster, and notes that the cluster goes back to it.
    fn go_back(&mut self, c: usize) -> Option<Cluster> {
        let of: Vec<_> = self.backups.iter().filter(|(of, _)| *of == c).map(|(_, backup)| backup).collect();
        let backup = (*of.get(self.rng.below(of.len().max(1)))?).clone();
        let is_link_missing = self.is_link_missing();
        let clusters = &self.clusters;
        let history = &mut self.history;
        history.behind.retain(|(d, s, lsn)| {
            let link = clusters[*d].links[*s].as_ref();
            *d != c && link.is_some_and(|l| l.reached < KEYS || l.at < *lsn)
        });
        history.two_restored |= !history.behind.is_empty();
        let linked = (0..clusters.len()).filter(|s| backup.links[*s].is_some());
        history.behind.extend(linked.map(|s| (c, s, clusters[s].lsn)));
        history.often_restored |= history.restored || is_link_missing;
        history.restored = true;
        history.forgot.insert(c);
        for id in history.abandoned.iter().filter(|id| backup.knows.contains(*id)) {
            history.false_claims = true;
            if !clusters.iter().enumerate().any(|(other, cluster)| other != c && cluster.knows.contains(id)) {
                history.split.insert(self.ledger[id].key);
            }
        }
        Some(backup)
    }

    /// Puts an earlier state in the place of a cluster.
    fn replace(&mut self, c: usize, earlier: Cluster) {
        self.clusters[c] = earlier;
        for s in 0..self.clusters.len() {
            // Links that are newer than this state, or were removed since.
            if self.clusters[c].links[s].is_some() != self.clusters[s].links[c].is_some() {
                self.unlink(c, s);
            }
            self.clusters[s].links[c].iter_mut().for_each(|link| link.page = None);
        }
    }

    /// Rolls a cluster back to a snapshot. It keeps its timeline and its log up to there.
    fn set_back(&mut self, c: usize, starts: bool) {
        let Some(earlier) = self.go_back(c) else { return };
        let origin = earlier.origin;
        self.note(|| format!("cluster {c} is rolled back to LSN {}, origin {origin}, starts: {starts}", earlier.lsn));
        self.replace(c, earlier);
        self.history.noticed.remove(&origin);
        if starts {
            self.start(c);
        }
        let cluster = &self.clusters[c];
        if cluster.origin == origin {
            let is_forgotten = |id: &Id| self.ledger[*id].stamp.origin == origin && !cluster.knows.contains(*id);
            (0..self.ledger.len()).filter(is_forgotten).for_each(|id| self.history.abandoned.insert(id));
            // Without a link, a cluster that has these writes is not asked.
            self.history.false_claims |= !starts || self.is_link_missing();
        }
    }

    /// Replaces the data of a cluster with a backup.
    pub(super) fn restore(&mut self, c: usize) {
        let Some(mut new) = self.go_back(c) else { return };
        new.lsn += 1_000_000;
        new.released = new.lsn;
        new.log.clear();
        if self.rules.has(Rule::NewOrigin) {
            new.seen = new.with_own(&new.seen);
            self.origins += 1;
            new.origin = self.origins;
            new.timeline = self.origins;
            new.own = 0;
        }
        new.links.iter_mut().flatten().for_each(|l| l.must_report = true);
        new.logged = (new.seen.clone(), new.links.clone());
        self.replace(c, new);
        self.note(|| format!("cluster {c} is restored, origin {}", self.clusters[c].origin));
    }
}
