//! Says what a restore to a target may give, and whether it may fail.

use mainstay_engine::{CommitTs, Position};

use super::remains::{RemainingObjects, State};
use super::world::{HOUR, Moment, SECOND, Timeline, World};
use crate::names::ObjectName;
use crate::{RestorePlan, Target};

#[derive(Debug, Default)]
pub(super) struct ExpectedRestore {
    /// The records at which the restore may end. If there are none, it must fail.
    pub(super) right: Vec<Position>,
    pub(super) must_succeed: bool,
    pub(super) must_warn: bool,
}

pub(super) struct Judge<'a> {
    pub(super) world: &'a World,
    pub(super) remains: &'a RemainingObjects,
    pub(super) is_copy: bool,
    /// Only these keys are restored.
    pub(super) prefix: Option<&'a str>,
}

/// Whether a restore without `--timeline` knows the newest timeline.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Newest {
    Is(usize),
    Ambiguous,
    /// The evidence for one or the other is lost, or the clocks of two timelines were late.
    Either,
}

impl Judge<'_> {
    fn lines(&self) -> &[Timeline] {
        &self.world.lines
    }

    fn moments(&self, line: usize) -> &[Moment] {
        &self.lines()[line].moments
    }

    fn known(&self) -> impl DoubleEndedIterator<Item = usize> {
        (0..self.lines().len()).filter(|line| self.remains.knows(self.lines(), *line))
    }

    fn at(&self, line: usize, index: usize) -> ExpectedRestore {
        let must_succeed = self.remains.suffice(self.lines(), line, index);
        ExpectedRestore { right: vec![self.moments(line)[index].at], must_succeed, must_warn: false }
    }

    /// Returns what is expected, or `None` if the newest timeline may be any.
    pub(super) fn expect(&self, target: Target<'_>, line: Option<usize>) -> Option<ExpectedRestore> {
        let newest = match (target, line.map_or_else(|| self.newest(), Newest::Is)) {
            (Target::Point(name), _) => return Some(self.point(name)),
            (_, Newest::Is(line)) => line,
            (_, Newest::Ambiguous) => return Some(ExpectedRestore::default()),
            (_, Newest::Either) => return None,
        };
        Some(match target {
            Target::Time(ts) if line.is_none() => self.time_in_all(newest, ts)?,
            Target::Time(ts) => self.time(newest, ts),
            Target::Lsn(lsn) => {
                let find = |line| Some((line, self.moments(line).iter().position(|m| m.at.lsn == lsn)?));
                let own = |(line, index): &(usize, usize)| *index >= self.lines()[*line].first;
                let found: Vec<_> = match line {
                    Some(line) => find(line).into_iter().collect(),
                    None => self.known().filter_map(find).filter(own).collect(),
                };
                match found[..] {
                    [] => ExpectedRestore::default(),
                    [(line, index)] => self.at(line, index),
                    _ if found.iter().all(|(l, i)| self.remains.names(self.lines(), &self.moments(*l)[*i])) => {
                        ExpectedRestore::default()
                    }
                    _ => return None,
                }
            }
            Target::Before(key) => self.before(newest, key, line.is_none()),
            Target::Latest | Target::Point(_) => self.latest(newest),
        })
    }

    fn newest(&self) -> Newest {
        let Some(newest) = self.known().next_back() else { return Newest::Ambiguous };
        let Timeline { moments, first, twin, clock_us, id, .. } = &self.lines()[newest];
        let older = || self.known().filter(|line| *line != newest).map(|line| &self.lines()[line]);
        let overlaps = !self.is_copy && older().any(|line| line.written_us > moments[*first].true_us);
        let is_tie = twin.is_some_and(|twin| self.remains.knows(self.lines(), twin));
        let seems_copied = !self.is_copy && *clock_us < -HOUR && older().any(|line| line.clock_us < -HOUR);
        // A copy may begin a timeline in a later epoch. Without any document or record, a damaged name has no place in the order.
        let has_no_place = |line: &Timeline| {
            self.remains.objects.get(&ObjectName::Timeline(line.id)) == Some(&State::Damaged)
                && !line.moments[line.first..].iter().any(|moment| self.remains.names(self.lines(), moment))
        };
        let has_doc = self.remains.is_intact(ObjectName::Timeline(*id));
        match overlaps || is_tie {
            _ if seems_copied || older().any(has_no_place) || (!has_doc && has_no_place(&self.lines()[newest])) => {
                Newest::Either
            }
            true if self.remains.is_unharmed() && !self.is_copy => Newest::Ambiguous,
            true => Newest::Either,
            false => Newest::Is(newest),
        }
    }

    /// Returns the last moment that the repository names, or the fork if it names none of this timeline.
    fn end(&self, line: usize) -> Option<usize> {
        let Timeline { moments, first, .. } = &self.lines()[line];
        let named = moments[*first..].iter().rposition(|moment| self.remains.names(self.lines(), moment));
        named.map(|index| first + index).or(first.checked_sub(1))
    }

    /// Returns the moments of a timeline with which an epoch begins that has a document.
    fn epoch_starts(&self, line: usize) -> impl DoubleEndedIterator<Item = usize> {
        let Timeline { id, moments, first, .. } = &self.lines()[line];
        (*first..moments.len()).filter(move |&index| {
            let epoch = moments[index].at.epoch;
            (index == *first || moments[index - 1].at.epoch < epoch)
                && self.remains.is_intact(ObjectName::Epoch(*id, epoch))
        })
    }

    fn latest(&self, line: usize) -> ExpectedRestore {
        let Some(end) = self.end(line) else { return ExpectedRestore::default() };
        let must_warn = end < self.lines()[line].first || self.epoch_starts(line).any(|start| start > end);
        ExpectedRestore { must_warn, ..self.at(line, end) }
    }

    fn time(&self, line: usize, ts: CommitTs) -> ExpectedRestore {
        let moments = self.moments(line);
        let Some(index) = moments.iter().rposition(|moment| moment.at.ts <= ts) else {
            return ExpectedRestore::default();
        };
        let is_proved = moments[index].at.ts == ts
            || moments.get(index + 1).is_some_and(|next| self.remains.shows(self.lines(), next));
        let expected = self.at(line, index);
        ExpectedRestore { must_succeed: expected.must_succeed && is_proved, ..expected }
    }

    fn time_in_all(&self, newest: usize, ts: CommitTs) -> Option<ExpectedRestore> {
        let mut spans = Vec::new();
        for line in self.known() {
            let Timeline { moments, first, clock_us, .. } = &self.lines()[line];
            let shown = (*first..moments.len()).rfind(|index| self.remains.shows(self.lines(), &moments[*index]));
            let before_epoch = self.epoch_starts(line).next_back().filter(|start| start > first).map(|start| start - 1);
            let last = shown.max(before_epoch).unwrap_or(*first);
            // Without the first record, only a document with a wrong time may say when a timeline began. The header of a changed
            // object may still be read, or not.
            let is_vague = !self.remains.has_record(self.lines(), &moments[*first])
                && (*clock_us != 0
                    || !self.remains.is_intact(ObjectName::Timeline(self.lines()[line].id))
                    || moments[*first].at.ts.0.cast_signed() != moments[*first].true_us);
            if is_vague || self.end(line) > Some(last) {
                return None;
            }
            spans.extend((moments[*first].at.ts <= ts).then_some((moments[last].at.ts, line, last)));
        }
        if spans.iter().filter(|(last, ..)| ts <= *last).count() > 1 {
            return Some(ExpectedRestore::default());
        }
        let in_newest = self.time(newest, ts);
        let Some(&(last_ts, line, last)) = spans.iter().max().filter(|(_, line, _)| *line != newest) else {
            return Some(in_newest);
        };
        let mut expected = self.time(line, ts.min(last_ts));
        if ts > last_ts {
            expected.must_succeed &=
                in_newest.must_succeed && self.remains.has_record(self.lines(), &self.moments(line)[last]);
        }
        Some(ExpectedRestore { must_warn: expected.right != in_newest.right, ..expected })
    }

    /// Whether a plan for a true time has the data of about that time, or says that the time may have been behind.
    pub(super) fn is_true_time(&self, line: usize, true_us: i64, plan: &RestorePlan) -> bool {
        let moments = self.moments(line);
        let landing = moments.iter().find(|moment| moment.at.lsn == plan.landing_lsn).unwrap();
        let is_near = |index: &usize| {
            moments[*index].true_us <= true_us + 120 * SECOND
                && moments.get(index + 1).is_none_or(|next| next.true_us > true_us - 120 * SECOND)
        };
        let is_right = (0..moments.len()).filter(is_near).any(|index| moments[index].data == landing.data);
        is_right || plan.time_offset_us.is_some_and(|us| us < 0)
    }

    fn point(&self, name: &str) -> ExpectedRestore {
        let Some(all) = self.world.points.get(name) else { return ExpectedRestore::default() };
        let is_point = |name: &ObjectName| matches!(name, ObjectName::Point(_));
        let has_all = self.remains.objects.iter().all(|(name, state)| !is_point(name) || *state == State::Intact);
        let meant = if self.is_copy { self.world.copied_points.get(name) } else { all.last() };
        let at = |&(line, index): &(usize, usize)| self.moments(line)[index].at;
        // The copy may have a later one, too. If it has lost that without a trace, an earlier one remains.
        let from = meant.filter(|_| has_all).and_then(|meant| all.iter().position(|point| point == meant));
        let must_succeed =
            meant.filter(|_| has_all && (!self.is_copy || all.len() == 1)).is_some_and(|&(line, index)| {
                self.remains.bases_at(&self.moments(line)[index]).next().is_some() && self.at(line, index).must_succeed
            });
        ExpectedRestore { right: all[from.unwrap_or(0)..].iter().map(at).collect(), must_succeed, must_warn: false }
    }

    fn before(&self, line: usize, key: &str, has_choice: bool) -> ExpectedRestore {
        let Some(end) = self.end(line) else { return ExpectedRestore::default() };
        let moments = &self.moments(line)[..=end];
        let last_change =
            |moments: &[Moment]| moments.windows(2).rposition(|m| m[0].data.get(key) != m[1].data.get(key));
        let removal = moments[1..].iter().rposition(|moment| {
            let is_under = |k: &&String| k.starts_with(key);
            moment.removed.iter().any(|k| is_under(&k)) || moment.deleted.iter().filter(is_under).count() > 1
        });
        // The user may mean a later delete under the prefix.
        let has_delete = |moment: &Moment| moment.deleted.iter().any(|deleted| deleted.starts_with(key));
        let is_refused = removal.is_some_and(|removal| moments[removal + 2..].iter().any(has_delete));
        let reach = self.remains.reach(self.lines(), line, end);
        let Some(before) = last_change(moments).or(removal.filter(|_| !is_refused)) else {
            return ExpectedRestore::default();
        };
        let mut expected = self.at(line, before);
        expected.must_succeed &= reach.is_none_or(|reach| reach <= before);
        // A key of which nothing can be restored counts as a prefix.
        let oldest = (0..=end).find(|index| Some(*index) >= reach && self.remains.suffice(self.lines(), line, *index));
        let is_no_key = |from: usize| moments[from..].iter().all(|moment| !moment.data.contains_key(key));
        // So does the wanted prefix, unless it has been a key since.
        let is_prefix =
            self.prefix == Some(key) && removal.is_some_and(|removal| removal > before && is_no_key(removal));
        if is_no_key(oldest.unwrap_or(end)) || is_prefix {
            expected.right.extend(removal.filter(|_| !is_refused).map(|index| moments[index].at));
            expected.must_succeed &= !is_refused;
        }
        let has_changed_later = |other: usize| {
            let others = self.moments(other);
            let first = self.lines()[other].first;
            let later = self.end(other).and_then(|end| Some((last_change(&others[..=end])?, end)));
            later.is_some_and(|(later, end)| {
                let is_own = later >= first && moments.get(later + 1).is_none_or(|m| m.at != others[later + 1].at);
                let continues = others.get(before + 1).is_some_and(|m| m.at == moments[before + 1].at);
                let is_found = self.remains.reach(self.lines(), other, end).is_none()
                    && self.remains.links(self.lines(), other, 0);
                is_own && continues && is_found && reach.is_none()
            })
        };
        expected.must_warn = has_choice && !is_prefix && self.known().any(has_changed_later);
        expected
    }
}
