//! What happens to the simulated clusters: writes, crashes, wrong clocks, and links that come and go.

use std::collections::BTreeSet;
use std::ops::Range;

use super::accidents::{ACCIDENTS, Accident, History};
use super::cluster::{Cluster, Id, Ids, Item, Key, Link, Record, Value, shown};
use super::rules::{Rule, Rules};
use crate::links::version_vectors::{CausalContext, RangeVectors};
use crate::service::stamps::item::{LinkTime, OriginId, Stamp};

pub(super) const PLAIN: Range<Key> = 0..5;
/// Keys that are only incremented.
pub(super) const NUMBERS: Range<Key> = 5..7;
/// Puts of numbers and texts, with and without expiry, deletes and increments of the same key.
pub(super) const MIXED: Key = 7;
/// Puts with and without a lease, and deletes.
pub(super) const LOCK: Key = 8;
pub(super) const KEYS: Key = 9;
pub(super) const DAY: LinkTime = 100_000;
/// The stamp of values in a cluster that has never had a link.
pub(super) const OLD: Stamp = Stamp { time: 1, origin: 0 };

/// The clusters of a group are linked each to each.
pub(super) const GROUPS: [(&str, &[(usize, usize)]); 3] = [
    ("two clusters", &[(0, 1)]),
    ("three clusters", &[(0, 1), (0, 2), (1, 2)]),
    ("four clusters", &[(0, 1), (0, 2), (0, 3), (1, 2), (1, 3), (2, 3)]),
];

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Op {
    /// A put with an optional time to live.
    Put(Option<LinkTime>),
    PutText,
    PutLeased,
    Delete,
    Add(i64),
}

#[derive(Clone, Debug)]
pub(super) struct Write {
    pub(super) key: Key,
    pub(super) op: Op,
    pub(super) stamp: Stamp,
    pub(super) data: i64,
    pub(super) over: Option<Id>,
    /// The writes that its cluster had taken into account.
    pub(super) knew: Ids,
}

pub(super) struct Rng(u64);

impl Rng {
    pub(super) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    pub(super) fn below(&mut self, n: usize) -> usize {
        (self.next() % n as u64) as usize
    }

    pub(super) fn one_in(&mut self, n: usize) -> bool {
        self.below(n) == 0
    }

    pub(super) fn op(&mut self, key: Key) -> Op {
        let by = 1 + self.below(9) as i64;
        match self.below(10) {
            _ if NUMBERS.contains(&key) => Op::Add(by),
            0..=4 if key == MIXED => Op::Add(by),
            5 if key == MIXED => Op::PutText,
            6 if key == MIXED => Op::Put(Some(1 + self.below(200) as LinkTime)),
            7 if key == MIXED => Op::Delete,
            3..=7 if key == LOCK => Op::PutLeased,
            0..=2 => Op::Delete,
            3..=5 => Op::Put(Some(1 + self.below(200) as LinkTime)),
            _ => Op::Put(None),
        }
    }
}

pub(super) struct World {
    pub(super) rules: Rules,
    pub(super) rng: Rng,
    pub(super) now: LinkTime,
    /// How far the clock of each cluster is from the true time, plus a day.
    pub(super) skew: Vec<LinkTime>,
    pub(super) clusters: Vec<Cluster>,
    pub(super) pairs: &'static [(usize, usize)],
    pub(super) cut: BTreeSet<(usize, usize)>,
    pub(super) backups: Vec<(usize, Cluster)>,
    pub(super) origins: OriginId,
    pub(super) ledger: Vec<Write>,
    pub(super) history: History,
    pub(super) accidents: &'static [Accident],
    pub(super) harsh: bool,
    pub(super) trace: bool,
    /// What a check has found before the end.
    pub(super) violation: Option<String>,
}

impl World {
    /// Simulates the world of a seed. Returns what is wrong at its end.
    pub(super) fn run(seed: u64, rules: Rules, trace: bool) -> Result<(), String> {
        let topology = (seed % 3) as usize;
        let seed = seed / 3;
        let mut world = Self::new(seed, topology, rules, trace);
        // Some of the worlds with many restores last longer.
        let steps = 40 + world.rng.below(if seed % 4 == 2 { 900 } else { 300 });
        (0..steps).for_each(|_| world.step());
        world.verdict()
    }

    /// Creates clusters with some data, and without links.
    pub(super) fn new(seed: u64, topology: usize, rules: Rules, trace: bool) -> Self {
        let count = topology + 2;
        let pairs = GROUPS[topology].1;
        let mut rng = Rng(seed);
        let clusters = (0..count).map(|c| {
            let origin = c as OriginId + 1;
            let links = vec![None; count];
            let logged = (CausalContext::default(), vec![None; count]);
            Cluster { origin, timeline: origin, links, logged, lsn: 10, released: 10, ..Cluster::default() }
        });
        let clusters = clusters.collect();
        let skew = (0..count).map(|_| DAY - 30 + rng.below(60) as LinkTime).collect();
        let harsh = !seed.is_multiple_of(4);
        let accidents = if rules.allow_accidents() { ACCIDENTS[(seed / 4) as usize % ACCIDENTS.len()] } else { &[] };
        let mut world = Self {
            rules,
            rng,
            now: 100,
            skew,
            clusters,
            pairs,
            cut: BTreeSet::new(),
            backups: Vec::new(),
            origins: 100,
            ledger: Vec::new(),
            history: History::default(),
            accidents,
            harsh,
            trace,
            violation: None,
        };
        for _ in 0..20 {
            let c = world.rng.below(count);
            let key = world.rng.below(PLAIN.end.into()) as Key;
            let op = world.rng.op(key);
            world.write_old(c, key, op);
        }
        if !accidents.is_empty() && !world.rng.one_in(4) {
            // Most accidents hit a complete group.
            (0..4 * pairs.len()).for_each(|_| world.link());
        }
        world
    }

    pub(super) fn note(&self, text: impl FnOnce() -> String) {
        if self.trace {
            println!("{:7} {}", self.now, text());
        }
    }

    /// Returns the time for the stamps of the next record.
    pub(super) fn tick(&mut self, c: usize) -> LinkTime {
        let clock = self.now + self.skew[c];
        let cluster = &mut self.clusters[c];
        cluster.commit = clock.max(cluster.commit + 1);
        cluster.commit + cluster.ahead
    }

    /// A client writes to one cluster.
    pub(super) fn write(&mut self, c: usize, ops: &[(Key, Op)]) {
        let mut time = self.tick(c);
        let rules = self.rules;
        // Real times are too fine for a cluster that was rolled back to hit one of its forgotten stamps.
        while self.ledger.iter().any(|write| write.stamp == Stamp { time, origin: self.clusters[c].origin }) {
            time = self.tick(c);
        }
        let mut keys = BTreeSet::new();
        for (key, op) in ops {
            if !self.clusters[c].stamps {
                self.write_old(c, *key, *op);
                continue;
            }
            let id = self.ledger.len();
            let cluster = &mut self.clusters[c];
            let stamp = Stamp { time, origin: cluster.origin };
            let now = cluster.commit;
            let old = cluster.items.get(key).cloned().unwrap_or_default();
            let data = if *key == MIXED { (id % 10) as i64 } else { id as i64 };
            let value = |number| Some(Value { number, is_text: *op == Op::PutText, id });
            let mut item = Item { stamp, ..Item::default() };
            let mut last = id;
            match *op {
                Op::Put(ttl) => (item.value, item.expiry) = (value(data), ttl.map(|t| now + t)),
                Op::PutText => item.value = value(data),
                Op::PutLeased | Op::Delete => {}
                // The client gets an error.
                Op::Add(_) if old.value.is_some_and(|value| value.is_text) => continue,
                Op::Add(by) => {
                    self.history.note_increment(&self.ledger, *key, &old, stamp);
                    match old.clone().incremented(now, stamp, by).filter(|_| rules.has(Rule::NumbersHaveParts)) {
                        Some(added) => (item, last) = (added, cluster.last.get(key).copied().unwrap_or(id)),
                        None => (item.value, item.expiry) = (value(shown(&old).unwrap_or(0) + by), old.expiry),
                    }
                }
            }
            if *op == Op::PutLeased {
                cluster.leased.insert(*key);
            } else {
                cluster.leased.remove(key);
            }
            // An increment that has become a put is checked like one.
            let op = &if matches!(op, Op::Add(_)) && *key == MIXED && item.stamp == stamp {
                Op::Put(item.expiry)
            } else {
                *op
            };
            let over = cluster.last.get(key).copied();
            self.ledger.push(Write { key: *key, op: *op, stamp, data, over, knew: cluster.knows });
            cluster.items.insert(*key, item);
            cluster.last.insert(*key, last);
            cluster.knows.insert(id);
            cluster.own = cluster.own.max(time);
            self.history.held.entry(c).or_default().insert(id);
            keys.insert(*key);
            self.note(|| format!("cluster {c}: key {key} {op:?} is write {id}, {stamp:?}"));
        }
        self.clusters[c].append(&keys, false, Record::default());
        if !rules.has(Rule::DeleteLeavesTombstone) {
            self.clusters[c].items.retain(|_, item| !item.is_tombstone());
        }
    }

    /// A client writes to a cluster that has never had a link.
    fn write_old(&mut self, c: usize, key: Key, op: Op) {
        if !PLAIN.contains(&key) {
            return;
        }
        let id = self.ledger.len();
        let cluster = &mut self.clusters[c];
        let op = if op == Op::Delete { op } else { Op::Put(None) };
        let over = cluster.last.get(&key).copied();
        self.ledger.push(Write { key, op, stamp: OLD, data: id as i64, over, knew: cluster.knows });
        cluster.items.insert(
            key,
            Item { stamp: OLD, value: Some(Value { number: id as i64, is_text: false, id }), ..Item::default() },
        );
        cluster.last.insert(key, id);
        cluster.knows.insert(id);
        if op == Op::Delete {
            cluster.items.remove(&key);
        }
    }

    pub(super) fn is_cut(&self, a: usize, b: usize) -> bool {
        self.cut.contains(&(a.min(b), a.max(b)))
    }

    pub(super) fn is_link_missing(&self) -> bool {
        self.pairs.iter().any(|(a, b)| self.clusters[*a].links[*b].is_none())
    }

    /// Links two clusters that may be linked, unless both already have different partners.
    pub(super) fn link(&mut self) {
        let n = self.clusters.len();
        let mut group: Vec<usize> = (0..n).collect();
        for _ in 0..n {
            for (a, b) in self.pairs.iter().filter(|(a, b)| self.clusters[*a].links[*b].is_some()) {
                let low = group[*a].min(group[*b]);
                group[*a] = low;
                group[*b] = low;
            }
        }
        let fits = |(a, b): &&(usize, usize)| {
            let x = &self.clusters[*a];
            let y = &self.clusters[*b];
            x.links[*b].is_none() && (group[*a] == group[*b] || x.is_alone() || y.is_alone())
        };
        let pairs: Vec<_> = self.pairs.iter().filter(fits).copied().collect();
        if pairs.is_empty() {
            // Two groups cannot be linked. One of them gives up a cluster.
            if let Some(c) = (0..n).find(|c| group[*c] != group[0]) {
                (0..n).for_each(|other| self.unlink(c, other));
            }
            return;
        }
        let (a, b) = pairs[self.rng.below(pairs.len())];
        // `b` joins `a`, and loses its own data.
        let (a, b) = if self.clusters[b].is_alone() { (a, b) } else { (b, a) };
        let new = self.clusters[b].is_alone();
        if !std::mem::replace(&mut self.clusters[a].stamps, true) {
            // All values from before the first link get the same stamp. `a` does not have to write them again.
            self.origins += 1;
            let cluster = &mut self.clusters[a];
            cluster.old_origin = self.origins;
            cluster.seen.writes = RangeVectors::all_keys(self.origins, OLD.time);
            cluster.items.values_mut().for_each(|item| item.stamp = Stamp { time: OLD.time, origin: self.origins });
        }
        if new && self.rules.has(Rule::JoinWithoutData) {
            self.origins += 1;
            let links = vec![None; n];
            let logged = (CausalContext::default(), vec![None; n]);
            let Cluster { lsn, commit, stamps, .. } = self.clusters[b];
            self.history.rejoined |= stamps;
            let origin = self.origins;
            let timeline = self.origins;
            let old_origin = self.clusters[a].old_origin;
            let empty = Cluster { lsn, released: lsn, commit, links, logged, ..Cluster::default() };
            self.clusters[b] = Cluster { origin, timeline, old_origin, ..empty };
            self.history.held.remove(&b);
            // It may have been the only one to have what another cluster has forgotten.
            self.history.two_restored |= self.history.false_claims;
        }
        for (d, s) in [(b, a), (a, b)] {
            // Without a position, it starts with a comparison.
            let cluster = &mut self.clusters[d];
            cluster.stamps = true;
            cluster.links[s] = Some(Link::default());
            cluster.logged = (cluster.seen.clone(), cluster.links.clone());
        }
        // From a backup before it joined, a cluster would have to join again.
        self.backups.retain(|(of, _)| *of != b || !new);
        self.note(|| format!("cluster {b} is linked to {a}, new: {new}"));
    }

    pub(super) fn unlink(&mut self, a: usize, b: usize) {
        for (a, b) in [(a, b), (b, a)] {
            let cluster = &mut self.clusters[a];
            cluster.links[b] = None;
            cluster.logged.1[b] = None;
        }
        self.backups.retain(|(of, _)| *of != a && *of != b);
        self.note(|| format!("clusters {a} and {b} are not linked"));
    }

    fn step(&mut self) {
        self.now += 1 + self.rng.below(20) as LinkTime;
        if self.is_link_missing() && self.rng.one_in(15) {
            self.link();
        }
        let c = self.rng.below(self.clusters.len());
        let other = self.rng.below(self.clusters.len());
        if !self.accidents.is_empty() {
            match self.rng.below(if self.harsh { 60 } else { 100 }) {
                0..3 => return self.accident(c),
                3..5 => return self.back_up(c),
                // An accident needs links that have caught up to do harm.
                5..11 => return self.exchange(),
                _ => {}
            }
        }
        // Most worlds have more restores, and more comparisons that these interrupt.
        let disaster = self.harsh && self.rng.one_in(12);
        match if disaster { 94 + self.rng.below(4) } else { self.rng.below(100) } {
            0..35 => {
                let first = self.rng.below(KEYS.into()) as Key;
                let count = 1 + self.rng.below(2) * self.rng.below(2);
                let keys = (0..count as Key).map(|i| (first + i) % KEYS);
                let ops: Vec<_> = keys.map(|key| (key, self.rng.op(key))).collect();
                self.write(c, &ops);
            }
            35 if self.rules.allow_accidents() => self.check(c, other),
            35..80 => {
                let count = 1 + self.rng.below(6);
                self.follow(c, other, count);
            }
            80..86 => self.clean(c),
            86..89 if c != other => _ = self.cut.insert((c.min(other), c.max(other))),
            89..92 => self.cut.clear(),
            92..94 => self.clusters[c].crash(),
            94 => self.clusters[c].release_log(),
            95..97 => self.back_up(c),
            97 if self.harsh || self.rng.one_in(3) => self.restore(c),
            98 => {
                // Mostly small errors, sometimes a whole day.
                let error = if self.rng.one_in(4) { 2 * DAY } else { 60 };
                self.skew[c] = DAY - error / 2 + self.rng.below(error as usize) as LinkTime;
            }
            99 if self.rng.one_in(10) => {
                let (a, b) = self.pairs[self.rng.below(self.pairs.len())];
                self.unlink(a, b);
            }
            _ => {}
        }
    }
}
