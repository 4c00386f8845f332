//! How a simulated cluster follows and compares with another one, and removes its markers.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use super::cluster::{Change, Conflict, Ids, Item, Key, Link, Lsn, Record, Value, conflicts_of};
use super::rules::Rule;
use super::world::{KEYS, Op, World};
use crate::links::decide::{Action, Decision, Side, is_marker_needed};
use crate::links::merge::{Seen, Until};
use crate::service::stamps::item::Stamp;

/// What a cluster has taken from the records and the page of one message.
#[derive(Default)]
struct Received {
    /// The keys that go into the next record, with their state in the other cluster.
    theirs: BTreeMap<Key, Option<Item>>,
    /// The states that the record has instead of those of this cluster.
    resent: BTreeMap<Key, Option<Item>>,
    has_losers: bool,
    conflicts: BTreeSet<Conflict>,
}

impl World {
    /// Merges the state that another cluster has of a key.
    fn merge(&mut self, d: usize, (key, theirs, last): &Change, seen: &Seen) -> Option<Decision<Value>> {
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
        let (my_times, their_times) = (known.of(&[*key]), seen.of(&[*key]));
        let sides = (Side { item: mine.as_ref(), seen: &my_times }, Side { item: theirs.as_ref(), seen: &their_times });
        let decision = rules.decide(cluster.commit, sides.0, sides.1, cluster.leased.contains(key))?;
        if self.trace && (decision.action != Action::Keep || !decision.losers.is_empty()) {
            println!("{:7} cluster {d}, key {key}: {mine:?} and {theirs:?} become {decision:?}", self.now);
        }
        if decision.action == Action::Store {
            let merged = decision.merged.clone();
            let stamp = |item: &Option<Item>| item.as_ref().map_or(Stamp::default(), |item| item.stamp);
            if let Some(last) = last.filter(|_| stamp(&merged) != stamp(&mine)) {
                cluster.last.insert(*key, last);
            }
            if cluster.leased.remove(key) && merged.as_ref().is_none_or(Item::is_marker) {
                self.violation = Some(format!("cluster {d} has lost its lock {key} to a delete"));
            }
            let can_have_parts = |item: &Item| item.expiry.is_none() && item.value.is_none_or(|value| !value.is_text);
            if merged.as_ref().is_some_and(|item| !item.parts.is_empty() && !can_have_parts(item)) {
                self.violation = Some(format!("cluster {d} adds increments to {merged:?}"));
            }
            cluster.items.remove(key);
            cluster.items.extend(merged.map(|item| (*key, item)));
        }
        Some(decision)
    }

    /// Merges a change, and notes what the next record needs of it.
    fn take(&mut self, d: usize, change: &Change, seen: &Seen, received: &mut Received) {
        let (key, theirs, _) = change;
        let Some(Decision { merged, losers, action }) = self.merge(d, change, seen) else { return };
        if action == Action::Store {
            received.resent.remove(key);
            received.theirs.insert(*key, theirs.clone());
        } else if action == Action::Resend && self.rules.has(Rule::WinnerIsSent) {
            received.resent.insert(*key, merged);
        }
        received.has_losers |= !losers.is_empty();
        received.conflicts.extend(losers.iter().flat_map(|loser| conflicts_of(*key, loser)));
    }

    /// Cluster `d` reads up to `count` records of cluster `s`, and compares a part of the data if it has to.
    pub(super) fn follow(&mut self, d: usize, s: usize, count: usize) {
        let (rules, here, source) = (self.rules, self.clusters[d].origin, &self.clusters[s]);
        let Some(mut link) = self.clusters[d].links[s].clone() else { return };
        if self.cut.contains(&(d.min(s), d.max(s))) {
            return;
        }
        let (origin, mut received) = (source.origin, Received::default());
        if rules.has(Rule::PositionNamesTimeline) && link.timeline != origin || link.at < source.released {
            // The log does not reach back far enough.
            link = Link { timeline: origin, at: source.lsn, must_report: true, ..Link::default() };
            received.conflicts.extend(&source.conflicts);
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

        for (lsn, record) in records {
            // What was copied from here need not come back.
            let back = record.copied_from == Some((d, here));
            let reached = |key: &Key| *key < link.reached || !rules.has(Rule::OtherKeysAreSkipped);
            for change in record.changes.iter().filter(|(key, ..)| !back && reached(key)) {
                self.take(d, change, &record.seen, &mut received);
            }
            received.conflicts.extend(record.conflicts.iter().filter(|_| rules.has(Rule::ConflictsAreCopied)));
            (link.at, link.seen) = (lsn, record.seen.clone());
            let waits = |item: &Item| item.is_marker() || item.expiry.is_some();
            link.must_report |= record.changes.iter().any(|(_, item, _)| item.as_ref().is_some_and(waits));
            self.learn(d, &link, &record.seen, &record.knows);
        }
        if let Some(page) = link.page.take_if(|page| link.at >= page.lsn || !rules.has(Rule::PagesInOrder)) {
            let (end, seen) = ((link.reached + 2).min(KEYS), page.with_own(&page.logged.0));
            for key in link.reached..end {
                self.take(d, &(key, page.items.get(&key).cloned(), page.last.get(&key).copied()), &seen, &mut received);
            }
            (link.reached, link.seen, link.must_report) = (end, seen, true);
            self.learn(d, &link, &link.seen, &page.knows);
        }
        if link.reached < KEYS && link.page.is_none() {
            link.page = Some(Rc::new(self.clusters[s].clone()));
        }
        self.store_copies(d, s, link, received);
    }

    /// Appends what cluster `d` has copied from cluster `s`, unless that changes nothing.
    fn store_copies(&mut self, d: usize, s: usize, link: Link, received: Received) {
        let Received { theirs, resent, has_losers, mut conflicts } = received;
        let (rules, origin) = (self.rules, self.clusters[s].origin);
        let (must_report, cluster) = (link.must_report, &mut self.clusters[d]);
        cluster.links[s] = Some(link);
        // The other cluster needs the result of a conflict, even if it is the same there.
        let same = theirs.iter().all(|(key, item)| cluster.items.get(key) == item.as_ref());
        let copied_from = (same && (!has_losers || !rules.has(Rule::WinnerIsSent))).then_some((s, origin));
        conflicts.retain(|conflict| !cluster.conflicts.contains(conflict) && rules.has(Rule::LoserIsKept));
        if !theirs.is_empty() || !resent.is_empty() || !conflicts.is_empty() || must_report {
            let keys: BTreeSet<Key> = theirs.into_keys().filter(|key| !resent.contains_key(key)).collect();
            let changes = resent.into_iter().map(|(key, item)| (key, item, cluster.last.get(&key).copied())).collect();
            let text = format!("cluster {d} copies keys {keys:?} from {s}, conflicts {conflicts:?}");
            cluster.append(&keys, true, Record { changes, copied_from, conflicts, ..Record::default() });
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
        let compared = |link: &Link| match rules.has(Rule::MarkerWaitsForComparison) {
            true => Until::Key(vec![link.reached]),
            false => Until::End,
        };
        let links: Vec<_> = cluster.links.iter().flatten().map(|link| (compared(link), link.seen.clone())).collect();
        let before = cluster.items.len();
        let needed = |key, item: &Item| {
            !item.has_ended(cluster.commit)
                || cluster.leased.contains(&key)
                || rules.has(Rule::MarkerWaits) && is_marker_needed(&links, &[key], item.stamp)
        };
        cluster.items.retain(|key, item| needed(*key, item));
        if cluster.items.len() < before {
            cluster.append(&BTreeSet::new(), true, Record::default());
        }
    }
}
