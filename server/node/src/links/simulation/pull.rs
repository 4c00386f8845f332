//! How a simulated cluster follows and compares with another one, and removes its tombstones.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use mainstay_engine::KeyBound;

use super::cluster::{Change, Conflict, Ids, Item, Key, Link, Lsn, Record, Value, conflicts_of};
use super::rules::Rule;
use super::world::{KEYS, NUMBERS, Op, World};
use crate::links::decide::{KeyFacts, LinkKnowledge, MergeAction, MergeDecision, is_tombstone_needed, removal};
use crate::links::merge::KeyState;
use crate::links::version_vectors::{CausalContext, NO_KEYS, RangeVectors};
use crate::service::stamps::item::Stamp;

/// What a cluster has taken from the records and the page of one message.
#[derive(Default)]
struct Received {
    /// The keys that go into the next record, with their state in the other cluster.
    theirs: BTreeMap<Key, Option<Item>>,
    /// The states that the record has instead of those of this cluster.
    resent: BTreeMap<Key, Option<Item>>,
    goes_back: bool,
    conflicts: BTreeSet<Conflict>,
}

/// The keys for which a link follows the log.
fn reached(link: &Link) -> KeyBound {
    match link.reached {
        0 => NO_KEYS,
        KEYS => KeyBound::End,
        key => KeyBound::Key(vec![key]),
    }
}

impl World {
    /// Merges the state that another cluster has of a key.
    fn merge(
        &mut self,
        d: usize,
        change: &Change,
        seen: &CausalContext,
        is_replaced: bool,
    ) -> Option<MergeDecision<Value>> {
        let (key, theirs, last) = change;
        let rules = self.rules;
        let mut theirs = theirs.clone();
        if let (false, Some(theirs)) = (rules.has(Rule::PullKeepsStamp), &mut theirs) {
            theirs.stamp = Stamp { time: self.tick(d), origin: self.clusters[d].origin };
        }
        let cluster = &mut self.clusters[d];
        if let Some(theirs) = &theirs {
            if rules.has(Rule::StampsGrow) {
                cluster.raise_clock(theirs);
            }
            for (id, write) in self.ledger.iter().enumerate().filter(|(_, w)| w.key == *key) {
                let part =
                    theirs.parts.get(&write.stamp.origin).filter(|p| (p.first..=p.last).contains(&write.stamp.time));
                let is_in_part = part.is_some() && (self.history.false_claims || !self.history.abandoned.contains(id));
                let is_value = write.stamp == theirs.stamp && theirs.value.is_none_or(|value| value.id == id);
                if is_in_part && matches!(write.op, Op::Add(_)) || is_value {
                    cluster.knows.insert(id);
                }
            }
        }
        let mine = cluster.items.get(key).cloned();
        let known = cluster.with_own(&cluster.seen);
        let times = [&known.writes, &known.removed, &seen.writes, &seen.removed].map(|ranges| ranges.of(&[*key]));
        let here = KeyState { item: mine.as_ref(), seen: &times[0], removed: &times[1] };
        let there = KeyState { item: theirs.as_ref(), seen: &times[2], removed: &times[3] };
        let facts = KeyFacts { is_leased: cluster.leased.contains(key), is_replaced, ..KeyFacts::default() };
        let decision = rules.decide(cluster.commit, &here, &there, facts)?;
        if let Some(value) = theirs.as_ref().and_then(|item| item.value).filter(|_| is_replaced) {
            self.history.outdated.insert(value.id);
        }
        self.check_decision(d, *key, theirs.as_ref(), &decision);
        let cluster = &mut self.clusters[d];
        if self.trace && (decision.action != MergeAction::Keep || !decision.losers.is_empty()) {
            println!("{:7} cluster {d}, key {key}: {mine:?} and {theirs:?} become {decision:?}", self.now);
        }
        if decision.action == MergeAction::Store {
            let merged = decision.merged.clone();
            let stamp = |item: &Option<Item>| item.as_ref().map_or(Stamp::default(), |item| item.stamp);
            if let Some(last) = last.filter(|_| stamp(&merged) != stamp(&mine)) {
                cluster.last.insert(*key, last);
            }
            if cluster.leased.remove(key) && merged.as_ref().is_none_or(Item::is_tombstone) {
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
    fn take(&mut self, d: usize, change: &Change, seen: &CausalContext, is_replaced: bool, received: &mut Received) {
        let (key, theirs, _) = change;
        let Some(MergeDecision { merged, losers, action, must_send_back }) = self.merge(d, change, seen, is_replaced)
        else {
            return;
        };
        if action == MergeAction::Store {
            received.resent.remove(key);
            received.theirs.insert(*key, theirs.clone());
        } else if action == MergeAction::Resend {
            received.resent.insert(*key, merged);
        }
        received.goes_back |= must_send_back;
        received.conflicts.extend(losers.iter().flat_map(|loser| conflicts_of(*key, loser)));
    }

    /// Returns the link with which cluster `s` serves a reader. It starts a comparison unless the position is in the log.
    fn begin(&mut self, s: usize, link: Link, received: &mut Received) -> Link {
        let rules = self.rules;
        let source = &self.clusters[s];
        let is_named = rules.has(Rule::PositionNamesTimeline);
        let is_forked = is_named && rules.has(Rule::PositionHasHash) && source.has_forgotten(&link);
        if is_forked && link.seen.writes.of(&[0]).covers(Stamp { time: 0, origin: source.origin }) {
            // The reader knows the present origin, so the source has not noticed anything yet.
            self.history.noticed.insert(source.origin);
            if rules.has(Rule::ForkRenewsOrigin) {
                self.renew(s);
            }
        }
        let source = &self.clusters[s];
        let is_in_log = (source.released..=source.lsn).contains(&link.at);
        if is_named && link.timeline != source.timeline || !is_in_log || is_forked {
            received.conflicts.extend(&source.conflicts);
            return source.comparison();
        }
        link
    }

    /// Cluster `d` reads up to `count` records of cluster `s`, and compares a part of the data if it has to.
    pub(super) fn follow(&mut self, d: usize, s: usize, count: usize) {
        let rules = self.rules;
        let here = self.clusters[d].origin;
        let mut received = Received::default();
        let Some(link) = self.clusters[d].links[s].clone().filter(|_| !self.is_cut(d, s)) else { return };
        let mut link = self.begin(s, link, &mut received);
        let source = &self.clusters[s];
        // A page comes in the order of the log.
        let end = link.page.as_ref().filter(|_| rules.has(Rule::PagesInOrder)).map_or(Lsn::MAX, |page| page.lsn);
        let records = source.log.range(link.at + 1..).take_while(|(lsn, _)| **lsn <= end).take(count);
        let records: Vec<_> = records.map(|(lsn, record)| (*lsn, Rc::clone(record))).collect();
        if let Some((at, record)) = records.last().filter(|_| !rules.has(Rule::OneRecord)) {
            // The position is stored first.
            self.clusters[d].links[s] = Some(Link { at: *at, record: Some(Rc::clone(record)), ..link.clone() });
            self.clusters[d].append(&BTreeSet::new(), true, Record::default());
            if self.rng.one_in(20) {
                return;
            }
        }

        for (lsn, record) in records {
            let would_skip = |seen: &CausalContext| seen.would_skip(&reached(&link), &record.seen);
            let cluster = &self.clusters[d];
            if rules.has(Rule::MissedTombstonesAreCompared) && would_skip(&cluster.with_own(&cluster.seen)) {
                link = self.clusters[s].comparison();
                received.conflicts.extend(&self.clusters[s].conflicts);
                self.note(|| format!("cluster {d} has missed tombstones, and compares with {s}"));
                break;
            }
            // What was pulled from here need not come back.
            let back = record.pulled_from == Some((d, here));
            let reached = |key: &Key| *key < link.reached || !rules.has(Rule::OtherKeysAreSkipped);
            for change in record.changes.iter().filter(|(key, ..)| !back && reached(key)) {
                let stamp = |item: Option<&Item>| item.map(|item| item.stamp);
                let is_replaced = stamp(self.clusters[s].items.get(&change.0)) != stamp(change.1.as_ref());
                self.take(d, change, &record.seen, is_replaced, &mut received);
            }
            received.conflicts.extend(record.conflicts.iter().filter(|_| rules.has(Rule::ConflictsArePulled)));
            link.at = lsn;
            link.seen = record.seen.clone();
            link.record = Some(Rc::clone(&record));
            let waits = |item: &Item| item.is_tombstone() || item.expiry.is_some();
            link.must_report |= record.changes.iter().any(|(_, item, _)| item.as_ref().is_some_and(waits));
            self.learn(d, &link, &record.seen, &record.knows);
        }
        if let Some(page) = link.page.take_if(|page| link.at >= page.lsn || !rules.has(Rule::PagesInOrder)) {
            let end = (link.reached + 2).min(KEYS);
            let seen = page.with_own(&page.logged.0);
            for key in link.reached..end {
                self.take(d, &page.change(key), &seen, false, &mut received);
            }
            link.reached = end;
            link.seen = seen;
            link.must_report = true;
            self.learn(d, &link, &link.seen, &page.knows);
        }
        if link.reached < KEYS && link.page.is_none() {
            link.page = Some(Rc::new(self.clusters[s].clone()));
        }
        self.store_pulled(d, s, link, received);
    }

    /// An operator compares all keys while the link goes on following the log.
    pub(super) fn check(&mut self, d: usize, s: usize) {
        self.follow(d, s, 1000);
        let source = self.clusters[s].clone();
        let mut received = Received::default();
        let has_all = |link: &Link| link.reached == KEYS && link.at == source.lsn && !self.is_cut(d, s);
        let Some(link) = self.clusters[d].links[s].clone().filter(has_all) else { return };
        (0..KEYS).for_each(|key| self.take(d, &source.change(key), &link.seen, false, &mut received));
        self.store_pulled(d, s, link, received);
    }

    /// Appends what cluster `d` has pulled from cluster `s`, unless that changes nothing.
    fn store_pulled(&mut self, d: usize, s: usize, link: Link, received: Received) {
        let Received { theirs, resent, goes_back, mut conflicts } = received;
        let rules = self.rules;
        let origin = self.clusters[s].origin;
        let must_report = link.must_report;
        let cluster = &mut self.clusters[d];
        cluster.links[s] = Some(link);
        // The other cluster needs the result of a conflict, even if it is the same there.
        let same = theirs.iter().all(|(key, item)| cluster.items.get(key) == item.as_ref());
        let pulled_from = (same && !goes_back).then_some((s, origin));
        conflicts.retain(|conflict| !cluster.conflicts.contains(conflict) && rules.has(Rule::LoserIsKept));
        if !theirs.is_empty() || !resent.is_empty() || !conflicts.is_empty() || must_report {
            let keys: BTreeSet<Key> = theirs.into_keys().filter(|key| !resent.contains_key(key)).collect();
            let changes = resent.into_iter().map(|(key, item)| (key, item, cluster.last.get(&key).copied())).collect();
            let text = format!("cluster {d} pulls keys {keys:?} from {s}, conflicts {conflicts:?}");
            cluster.append(&keys, true, Record { changes, pulled_from, conflicts, ..Record::default() });
            self.note(|| text);
        }
    }

    /// Adds what another cluster has seen, for the keys that the link has reached.
    fn learn(&mut self, d: usize, link: &Link, seen: &CausalContext, knows: &Ids) {
        let rules = self.rules;
        let cluster = &mut self.clusters[d];
        if link.reached == KEYS || rules.has(Rule::ComparedKeysCount) {
            let end = if rules.has(Rule::OtherKeysDoNotCount) { reached(link) } else { KeyBound::End };
            cluster.seen.writes.extend(&end, &seen.writes);
        }
        if rules.has(Rule::RemovalsArePassedOn) {
            cluster.seen.removed.extend(&reached(link), &seen.removed);
        }
        // After a false claim, only an increment that has arrived counts as known.
        let counts = |key: Key| key < link.reached && !(self.history.false_claims && NUMBERS.contains(&key));
        let known = knows.without(&cluster.knows).iter().filter(|id| counts(self.ledger[*id].key));
        known.for_each(|id| cluster.knows.insert(id));
    }

    /// Replaces expired values with tombstones, and removes the tombstones that all linked clusters have seen.
    pub(super) fn clean(&mut self, c: usize) {
        self.tick(c);
        let rules = self.rules;
        let cluster = &mut self.clusters[c];
        let compared = |link: &Link| match rules.has(Rule::TombstoneWaitsForComparison) {
            true => reached(link),
            false => KeyBound::End,
        };
        let links = cluster
            .links
            .iter()
            .flatten()
            .map(|link| LinkKnowledge { compared: compared(link), seen: link.seen.writes.clone() });
        let links = Vec::from_iter(links);
        let now = cluster.commit;
        for item in cluster.items.values_mut().filter(|item| item.has_ended(now)) {
            *item = Item { stamp: item.stamp, ..Item::default() };
        }
        let is_needed = |key, item: &Item| {
            !item.is_tombstone()
                || cluster.leased.contains(&key)
                || rules.has(Rule::TombstoneWaits) && is_tombstone_needed(&links, &[key], item.stamp)
        };
        let unneeded = cluster.items.iter().filter(|(key, item)| !is_needed(**key, item));
        let unneeded: Vec<_> = unneeded.map(|(key, item)| (*key, item.stamp)).collect();
        let own = cluster.with_own(&cluster.seen).writes;
        for (key, stamp) in &unneeded {
            let removed = match rules.has(Rule::RemovalCountsForSeenKeys) {
                true => removal(&own, &links, *stamp),
                false => RangeVectors::all_keys(stamp.origin, stamp.time),
            };
            cluster.seen.removed.extend(&KeyBound::End, &removed);
            cluster.items.remove(key);
        }
        if !unneeded.is_empty() {
            cluster.append(&BTreeSet::new(), true, Record::default());
            let others = (0..cluster.links.len()).filter(|other| *other != c && cluster.links[*other].is_none());
            self.history.left_out.extend(others);
            self.note(|| format!("cluster {c} removes {unneeded:?}"));
        }
    }

    /// Each cluster removes what it can, and reads all that its links offer.
    pub(super) fn exchange(&mut self) {
        for d in 0..self.clusters.len() {
            self.clean(d);
            (0..self.clusters.len()).for_each(|s| self.follow(d, s, 1000));
        }
    }
}
