//! What must hold after all links work again. The ledger has every acknowledged write, and the write that it replaced.

use std::collections::BTreeSet;

use super::cluster::{Id, Lost, Lsn, shown};
use super::world::{DAY, KEYS, LOCK, MIXED, NUMBERS, Op, PLAIN, World, Write};

impl World {
    /// Repairs everything, and lets the clusters exchange what they have. Returns false if that does not end.
    fn settle(&mut self) -> bool {
        self.cut.clear();
        self.now += 10 * DAY;
        let mut quiet = 0;
        for _ in 0..100 {
            self.link();
            let before: Vec<Lsn> = self.clusters.iter().map(|c| c.lsn).collect();
            for d in 0..self.clusters.len() {
                self.clean(d);
                (0..self.clusters.len()).for_each(|s| self.follow(d, s, 1000));
            }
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
            if let (MIXED, Lost::Increments(last)) = (*key, lost) {
                explained.push((first.1, first.0..=*last));
            }
        }
        for (id, write) in writes().filter(|(id, write)| matches!(write.op, Op::Add(_)) && survived.contains(id)) {
            let is_explained =
                explained.iter().any(|(origin, times)| *origin == write.stamp.1 && times.contains(&write.stamp.0));
            let is_replaced = || writes().any(|(_, other)| !matches!(other.op, Op::Add(_)) && other.knew.contains(id));
            if !is_explained && !is_replaced() && !self.two_restored {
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
            return Err("a marker or an expired value is never removed".into());
        }
        let survived: BTreeSet<Id> = self.clusters.iter().flat_map(|c| c.knows.iter()).collect();
        self.check_increments(&survived)?;
        let conflicts = self.clusters.iter().flat_map(|c| &c.conflicts);
        let conflicts: BTreeSet<Id> =
            conflicts.filter_map(|(.., lost)| if let Lost::Value(id) = lost { Some(*id) } else { None }).collect();
        for key in 0..KEYS {
            let all: Vec<_> = self.clusters.iter().map(|c| c.items.get(&key).and_then(shown)).collect();
            let found = all[0];
            if all.iter().any(|v| *v != found) {
                return Err(format!("key {key} differs: {all:?}"));
            }
            let writes = || survived.iter().copied().filter(|id| self.ledger[*id].key == key);
            let sum = writes().map(|id| if let Op::Add(by) = self.ledger[id].op { by } else { 0 }).sum::<i64>();
            if NUMBERS.contains(&key) && sum != found.unwrap_or(0) {
                return Err(format!("number {key} is {found:?} instead of {sum}"));
            }
            let Some(last) = writes().max_by_key(|id| self.ledger[*id].stamp).filter(|_| PLAIN.contains(&key)) else {
                continue;
            };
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
            // A value that a client has replaced or deleted must not return.
            let now = self.clusters[0].items.get(&key).and_then(|item| item.value);
            let replaced = closure(writes().filter_map(|id| self.ledger[id].over).collect());
            if let Some(now) = now.filter(|now| replaced.contains(&now.id)) {
                return Err(format!("a deleted key came back: key {key} has write {}", now.id));
            }
            // If clocks differ, a later write can have a lower stamp. A second restore, or one while a link is
            // missing, can bring back a write that the last writer did not know.
            let excused = now.is_some_and(|now| now.id > last || self.often_restored);
            if found != expected && !excused {
                return Err(format!("the last write is missing: key {key} has {found:?} instead of {expected:?}"));
            }
            // Every other value has expired, was replaced by a write whose writer knew it, or is a listed conflict.
            let mut explained: BTreeSet<Id> = conflicts.clone();
            explained.extend(writes().filter(|id| self.ledger[*id].op != Op::Put(None)));
            explained.extend(self.clusters.iter().filter_map(|c| c.items.get(&key)?.value).map(|value| value.id));
            let explained = closure(explained);
            if let Some(id) = writes().find(|id| !explained.contains(id) && !self.two_restored) {
                return Err(format!("write {id} of key {key} was lost silently; the last one is {last}"));
            }
        }
        Ok(())
    }
}
