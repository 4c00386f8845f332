//! How a simulated cluster follows and compares with another one, and removes its markers.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use super::cluster::{Change, Conflict, Ids, Item, Key, Link, Lsn, Record};
use super::rules::Rule;
use super::world::{KEYS, Op, World};
use crate::links::merge::{Seen, Until};
use crate::service::stamps::item::Stamp;

impl World {
    /// Merges the state that another cluster has of a key. Returns whether this changes anything, and the loser of a
    /// conflict.
    fn merge(&mut self, d: usize, (key, theirs, last): &Change, seen: &Seen) -> (bool, Option<Item>) {
        let (rules, mut theirs) = (self.rules, theirs.clone());
        if let (false, Some(theirs)) = (rules.has(Rule::CopyKeepsStamp), &mut theirs) {
            theirs.stamp = Stamp(self.tick(d), self.clusters[d].origin);
        }
        let cluster = &mut self.clusters[d];
        if let Some(theirs) = &theirs {
            if rules.has(Rule::StampsGrow) {
                cluster.raise_clock(theirs);
            }
            for (id, write) in self.ledger.iter().enumerate().filter(|(_, w)| w.key == *key) {
                let part = theirs.parts.get(&write.stamp.1).filter(|p| (p.first..=p.last).contains(&write.stamp.0));
                if part.is_some() && matches!(write.op, Op::Add(_)) || write.stamp == theirs.stamp {
                    cluster.knows.insert(id);
                }
            }
        }
        let mine = cluster.items.get(key).cloned();
        let known = cluster.with_own(&cluster.seen);
        let (merged, loser) =
            rules.merge(cluster.commit, mine.as_ref(), &known.of(&[*key]), theirs.as_ref(), &seen.of(&[*key]));
        let changed = merged != mine;
        if self.trace && (changed || loser.is_some()) {
            println!("{:7} cluster {d}, key {key}: {mine:?} and {theirs:?} become {merged:?}", self.now);
        }
        if changed {
            let stamp = |item: &Option<Item>| item.as_ref().map_or(Stamp::default(), |item| item.stamp);
            if let Some(last) = last.filter(|_| stamp(&merged) != stamp(&mine)) {
                cluster.last.insert(*key, last);
            }
            cluster.items.remove(key);
            cluster.items.extend(merged.map(|item| (*key, item)));
        }
        (changed, loser)
    }

    /// Cluster `d` reads up to `count` records of cluster `s`, and compares a part of the data if it has to.
    pub(super) fn follow(&mut self, d: usize, s: usize, count: usize) {
        let (rules, here, source) = (self.rules, self.clusters[d].origin, &self.clusters[s]);
        let Some(mut link) = self.clusters[d].links[s].clone() else { return };
        if self.cut.contains(&(d.min(s), d.max(s))) {
            return;
        }
        let (origin, mut conflicts) = (source.origin, BTreeSet::new());
        if rules.has(Rule::PositionNamesTimeline) && link.timeline != origin || link.at < source.released {
            // The log does not reach back far enough.
            link = Link { timeline: origin, at: source.lsn, must_report: true, ..Link::default() };
            conflicts.extend(&source.conflicts);
        }
        // A page comes in the order of the log.
        let end = link.page.as_ref().filter(|_| rules.has(Rule::PagesInOrder)).map_or(Lsn::MAX, |page| page.lsn);
        let records = source.log.range(link.at + 1..).take_while(|(lsn, _)| **lsn <= end).take(count);
        let records: Vec<_> = records.map(|(lsn, record)| (*lsn, Rc::clone(record))).collect();
        if !rules.has(Rule::OneRecord) && !records.is_empty() {
            // The position is stored first.
            let at = records.last().map_or(link.at, |(lsn, _)| *lsn);
            self.clusters[d].links[s] = Some(Link { at, ..link.clone() });
            self.clusters[d].append(&BTreeSet::new(), true, Record::default());
            if self.rng.one_in(20) {
                return;
            }
        }

        let (mut received, mut lost) = (BTreeMap::new(), Vec::new());
        let mut take = |world: &mut Self, change: &Change, seen: &Seen| {
            let (changed, loser) = world.merge(d, change, seen);
            if changed || loser.is_some() && rules.has(Rule::WinnerIsSent) {
                received.insert(change.0, change.1.clone());
            }
            lost.extend(loser.map(|item| (change.0, item.stamp, item.value.map(|value| value.id))));
        };
        for (lsn, record) in records {
            // What was copied from here need not come back.
            let back = record.copied_from == Some((d, here));
            let reached = |key: &Key| *key < link.reached || !rules.has(Rule::OtherKeysAreSkipped);
            for change in record.changes.iter().filter(|(key, ..)| !back && reached(key)) {
                take(self, change, &record.seen);
            }
            conflicts.extend(record.conflicts.iter().filter(|_| rules.has(Rule::ConflictsAreCopied)));
            (link.at, link.seen) = (lsn, record.seen.clone());
            let waits = |item: &Item| item.is_marker() || item.expiry.is_some();
            link.must_report |= record.changes.iter().any(|(_, item, _)| item.as_ref().is_some_and(waits));
            self.learn(d, &link, &record.seen, &record.knows);
        }
        if let Some(page) = link.page.take_if(|page| link.at >= page.lsn || !rules.has(Rule::PagesInOrder)) {
            let (end, seen) = ((link.reached + 2).min(KEYS), page.with_own(&page.logged.0));
            for key in link.reached..end {
                take(self, &(key, page.items.get(&key).cloned(), page.last.get(&key).copied()), &seen);
            }
            (link.reached, link.seen, link.must_report) = (end, seen, true);
            self.learn(d, &link, &link.seen, &page.knows);
        }
        if link.reached < KEYS && link.page.is_none() {
            link.page = Some(Rc::new(self.clusters[s].clone()));
        }
        self.store_copies(d, s, link, received, lost, conflicts);
    }

    /// Appends what cluster `d` has copied from cluster `s`, unless that changes nothing.
    fn store_copies(
        &mut self,
        d: usize,
        s: usize,
        link: Link,
        received: BTreeMap<Key, Option<Item>>,
        lost: Vec<Conflict>,
        mut conflicts: BTreeSet<Conflict>,
    ) {
        let (rules, origin) = (self.rules, self.clusters[s].origin);
        let (must_report, cluster) = (link.must_report, &mut self.clusters[d]);
        cluster.links[s] = Some(link);
        // The other cluster needs the result of a conflict, even if it is the same there.
        let same = received.iter().all(|(key, item)| cluster.items.get(key) == item.as_ref());
        let copied_from = (same && (lost.is_empty() || !rules.has(Rule::WinnerIsSent))).then_some((s, origin));
        conflicts.extend(lost.into_iter().filter(|(_, stamp, _)| *stamp != Stamp::default()));
        conflicts.retain(|conflict| !cluster.conflicts.contains(conflict) && rules.has(Rule::LoserIsKept));
        if !received.is_empty() || !conflicts.is_empty() || must_report {
            let keys: BTreeSet<Key> = received.into_keys().collect();
            let text = format!("cluster {d} copies keys {keys:?} from {s}, conflicts {conflicts:?}");
            cluster.append(&keys, true, Record { copied_from, conflicts, ..Record::default() });
            self.note(|| text);
        }
    }

    /// Adds what another cluster has seen, for the keys that the link has reached.
    fn learn(&mut self, d: usize, link: &Link, seen: &Seen, knows: &Ids) {
        let (rules, cluster) = (self.rules, &mut self.clusters[d]);
        if link.reached == KEYS || rules.has(Rule::ComparedKeysCount) {
            let is_partial = link.reached < KEYS && rules.has(Rule::OtherKeysDoNotCount);
            cluster.seen.extend(&if is_partial { Until::Key(vec![link.reached]) } else { Until::End }, seen);
        }
        let known = knows.iter().filter(|id| self.ledger[*id].key < link.reached);
        known.for_each(|id| cluster.knows.insert(id));
    }

    /// Removes markers and expired values that all linked clusters have seen.
    pub(super) fn clean(&mut self, c: usize) {
        self.tick(c);
        let (rules, cluster) = (self.rules, &mut self.clusters[c]);
        let (links, before) = (&cluster.links, cluster.items.len());
        let reached = |key, link: &Link| key < link.reached || !rules.has(Rule::MarkerWaitsForComparison);
        let seen = |key, stamp| links.iter().flatten().all(|l| reached(key, l) && l.seen.of(&[key]).covers(stamp));
        let needed = |key, item: &Item| {
            !item.has_ended(cluster.commit) || rules.has(Rule::MarkerWaits) && !seen(key, item.stamp)
        };
        cluster.items.retain(|key, item| needed(*key, item));
        if cluster.items.len() < before {
            cluster.append(&BTreeSet::new(), true, Record::default());
        }
    }
}
