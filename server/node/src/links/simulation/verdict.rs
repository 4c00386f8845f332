//! What must hold after all links work again. The ledger has every acknowledged write, and the write that it replaced.

use std::collections::BTreeSet;

use super::cluster::{Id, Item, Key, LostVersion, Lsn, Value, shown};
use super::rules::Rule;
use super::world::{DAY, KEYS, LOCK, MIXED, NUMBERS, OLD, Op, PLAIN, World, Write};
use crate::links::decide::MergeDecision;
use crate::service::stamps::item::Stamp;

impl World {
    /// Only a cluster that has forgotten something, or lacked a link, may remove a value by absence. It must list the value.
    pub(super) fn check_decision(
        &mut self,
        d: usize,
        key: Key,
        theirs: Option<&Item>,
        decision: &MergeDecision<Value>,
    ) {
        let cluster = &self.clusters[d];
        let history = &mut self.history;
        let merged = decision.merged.as_ref();
        if let Some(value) = merged.and_then(|item| item.value) {
            history.held.entry(d).or_default().insert(value.id);
        }
        if let Some(mine) = cluster.items.get(&key).filter(|mine| !mine.has_ended(cluster.commit))
            && let Some(Value { id, .. }) = mine.value
            && merged.into_iter().chain(theirs).all(|item| item.stamp < mine.stamp)
            && PLAIN.contains(&key)
            && (self.rules.has(Rule::AbsenceNeedsMissedDelete) || !self.accidents.is_empty())
        {
            let is_later = |(other, write): (Id, &Write)| write.key == key && (other > id || write.stamp > mine.stamp);
            let removes = format!("cluster {d} removes write {id} of key {key}");
            // Unlike a real cluster, a simulated one accepts writes while it is joining.
            let has_joined =
                cluster.seen.writes.of(&[key]).covers(Stamp { time: OLD.time, origin: cluster.old_origin });
            if has_joined && !history.forgot.contains(&d) && !history.left_out.contains(&d) {
                self.violation.get_or_insert(format!("healthy {removes} by absence"));
            } else if !decision.losers.contains(mine) && !self.ledger.iter().enumerate().any(is_later) {
                self.violation.get_or_insert(format!("{removes}, which nobody has replaced, and does not list it"));
            }
        }
    }

    /// Repairs everything, and lets the clusters exchange what they have. Returns false if that does not end.
    fn settle(&mut self) -> bool {
        self.cut.clear();
        self.now += 10 * DAY;
        let mut quiet = 0;
        for _ in 0..100 {
            self.link();
            let before: Vec<Lsn> = self.clusters.iter().map(|c| c.lsn).collect();
            self.exchange();
            quiet = if before.iter().zip(&self.clusters).all(|(lsn, c)| *lsn == c.lsn) { quiet + 1 } else { 0 };
            if quiet == 2 {
                return true;
            }
        }
        false
    }

    /// Each increment that meets puts and deletes still counts, was known to one of them, or is a listed conflict.
    fn check_increments(&self, survived: &BTreeSet<Id>) -> Result<(), String> {
        let writes = || self.ledger.iter().enumerate().filter(|(_, write)| write.key == MIXED);
        let parts = self.clusters[0].items.get(&MIXED).into_iter().flat_map(|item| &item.parts);
        let mut explained: Vec<_> = parts.map(|(origin, part)| (*origin, part.first..=part.last)).collect();
        for (key, first, lost) in self.clusters.iter().flat_map(|c| &c.conflicts) {
            if let (MIXED, LostVersion::Increments(last)) = (*key, lost) {
                explained.push((first.origin, first.time..=*last));
            }
        }
        for (id, write) in writes().filter(|(id, write)| matches!(write.op, Op::Add(_)) && survived.contains(id)) {
            let is_explained = explained
                .iter()
                .any(|(origin, times)| *origin == write.stamp.origin && times.contains(&write.stamp.time));
            let is_replaced = || writes().any(|(_, other)| !matches!(other.op, Op::Add(_)) && other.knew.contains(id));
            if !is_explained && !is_replaced() && !self.history.two_restored && !self.history.false_claims {
                return Err(format!("increment {id} was lost silently"));
            }
        }
        Ok(())
    }

    /// Returns what is wrong at the end.
    pub(super) fn verdict(&mut self) -> Result<(), String> {
        for _ in ["with the leases", "after their end"] {
            if !self.settle() {
                return Err("the clusters never stop sending".into());
            }
            for c in 0..self.clusters.len() {
                if self.clusters[c].leased.contains(&LOCK) {
                    self.write(c, &[(LOCK, Op::Delete)]);
                }
            }
        }
        self.violation.take().map_or(Ok(()), Err)?;
        if self.clusters.iter().any(|c| c.items.values().any(|item| item.has_ended(c.commit))) {
            return Err("a tombstone or an expired value is never removed".into());
        }
        let survived: BTreeSet<Id> = self.clusters.iter().flat_map(|c| c.knows.iter()).collect();
        self.check_increments(&survived)?;
        let conflicts = self.clusters.iter().flat_map(|c| &c.conflicts);
        let conflicts: BTreeSet<Id> = conflicts
            .filter_map(|(.., lost)| if let LostVersion::Value(id) = lost { Some(*id) } else { None })
            .collect();
        for key in 0..KEYS {
            let all: Vec<_> = self.clusters.iter().map(|c| c.items.get(&key).and_then(shown)).collect();
            let found = all[0];
            if all.iter().any(|v| *v != found) {
                return Err(format!("key {key} differs: {all:?}"));
            }
            let writes = || survived.iter().copied().filter(|id| self.ledger[*id].key == key);
            let sum = writes().map(|id| if let Op::Add(by) = self.ledger[id].op { by } else { 0 }).sum::<i64>();
            let is_split = self.history.false_claims && self.history.split.contains(&key);
            if NUMBERS.contains(&key) && sum != found.unwrap_or(0) && !is_split {
                return Err(format!("number {key} is {found:?} instead of {sum}"));
            }
        }
        PLAIN.into_iter().try_for_each(|key| self.check_values(key, &survived, &conflicts))
    }

    /// Checks a key that only gets puts and deletes.
    fn check_values(&self, key: Key, survived: &BTreeSet<Id>, conflicts: &BTreeSet<Id>) -> Result<(), String> {
        let history = &self.history;
        let found = self.clusters[0].items.get(&key).and_then(shown);
        let writes = || survived.iter().copied().filter(|id| self.ledger[*id].key == key);
        let Some(last) = writes().max_by_key(|id| self.ledger[*id].stamp) else { return Ok(()) };
        let Write { op, data, .. } = self.ledger[last];
        let expected = (op == Op::Put(None)).then_some(data);
        // Adds the writes that the writers of these knew.
        let closure = |mut explained: BTreeSet<Id>| {
            let mut open: Vec<Id> = explained.iter().copied().collect();
            while let Some(over) = open.pop().map(|id| self.ledger[id].over) {
                open.extend(over.filter(|id| explained.insert(*id)));
            }
            explained
        };
        let now = self.clusters[0].items.get(&key).and_then(|item| item.value);
        let replaced = closure(writes().filter_map(|id| self.ledger[id].over).collect());
        // After any accident, a value is still there, is listed, or was replaced by a later write.
        let is_lost = |id: &Id| {
            let write = &self.ledger[*id];
            let is_kept = now.is_some_and(|now| now.id == *id) || conflicts.contains(id) || replaced.contains(id);
            write.key == key && write.op == Op::Put(None) && write.stamp >= self.ledger[last].stamp && !is_kept
        };
        let healthy = history.held.iter().filter(|(c, _)| !history.forgot.contains(c));
        if let Some(id) = healthy.flat_map(|(_, held)| held.iter()).find(is_lost) {
            return Err(format!("write {id} of key {key}, which a healthy cluster had, was lost"));
        }
        // After a false claim, a cluster can count a write as seen that only another one has, until that forgets it, too.
        let is_forgotten_twice = history.two_restored || history.false_claims && history.often_restored;
        if is_lost(&last) && !is_forgotten_twice {
            return Err(format!("write {last} is the last one of key {key}, and was lost silently"));
        }
        if history.false_claims {
            // A deleted key can return, and a conflict can look like an ordinary overwrite.
            return Ok(());
        }
        // A value that a client has replaced or deleted must not return.
        if let Some(now) = now.filter(|now| replaced.contains(&now.id)) {
            return Err(format!("a deleted key came back: key {key} has write {}", now.id));
        }
        // If clocks differ, a later write can have a lower stamp. A second restore, or one while a link is
        // missing, can bring back a write that the last writer did not know.
        let excused = now.is_some_and(|now| now.id > last || history.often_restored);
        if found != expected && !excused {
            return Err(format!("the last write is missing: key {key} has {found:?} instead of {expected:?}"));
        }
        // Every other value has expired, was replaced by a write whose writer knew it, or is a listed conflict.
        let mut explained: BTreeSet<Id> = conflicts.clone();
        explained.extend(writes().filter(|id| self.ledger[*id].op != Op::Put(None)));
        explained.extend(self.clusters.iter().filter_map(|c| c.items.get(&key)?.value).map(|value| value.id));
        // The write that replaced a value may have been lost with the data of its cluster.
        explained.extend(history.outdated.iter().filter(|_| history.restored || history.rejoined));
        let explained = closure(explained);
        if let Some(id) = writes().find(|id| !explained.contains(id) && !history.two_restored) {
            return Err(format!("write {id} of key {key} was lost silently; the last one is {last}"));
        }
        Ok(())
    }
}
