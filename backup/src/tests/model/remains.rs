//! What is left of a repository, and what can be proved with it. This uses only names, and none of the code that plans a restore.

use std::collections::BTreeMap;

use mainstay_engine::Epoch;

use super::world::{Moment, Timeline, World};
use crate::names::ObjectName;
use crate::repository::documents::{BaseDoc, Document};
use crate::testing::{FaultStore, contents, damage, remove, replace, touch};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Intact,
    Damaged,
    Lost,
}

pub(super) struct RemainingObjects {
    pub(super) objects: BTreeMap<ObjectName, State>,
    bases: Vec<BaseDoc>,
    sizes: Vec<(ObjectName, usize)>,
}

impl RemainingObjects {
    pub(super) async fn read(store: &FaultStore) -> Self {
        let mut bases = Vec::new();
        let mut sizes = Vec::new();
        for (name, bytes) in contents(store).await {
            let name = ObjectName::parse(&name).unwrap();
            sizes.push((name, bytes.len()));
            if let ObjectName::Base(_) = name {
                bases.push(BaseDoc::decode(&name, &bytes).unwrap());
            }
        }
        Self { objects: sizes.iter().map(|(name, _)| (*name, State::Intact)).collect(), bases, sizes }
    }

    /// Loses, empties or changes an object. Each kind has the same chance, and so do the newest objects of a kind and all others.
    pub(super) async fn harm(&mut self, world: &mut World, side: usize) {
        let kind = world.pick(&["wal", "wal", "wal", "sst", "manifest", "base", "fence", "fence", "timeline", "point"]);
        let kind = if world.below(100) == 0 { "repo" } else { kind };
        let all = self.sizes.iter().filter(|(name, _)| name.to_string().starts_with(kind) && self.is_intact(*name));
        let mut all: Vec<_> = all.copied().collect();
        all.sort_by_key(|(name, _)| match *name {
            ObjectName::Wal(name) => (name.epoch, name.last.0),
            ObjectName::Epoch(_, epoch) => (epoch, 0),
            _ => (Epoch(0), 0),
        });
        let Some(&newest) = all.last() else { return };
        let (name, bytes) = if world.below(3) == 0 { newest } else { world.pick(&all) };
        let store = &world.stores[side];
        let text = name.to_string();
        let how = world.pick(&["lost", "emptied", "changed"]);
        match how {
            "lost" => remove(store, &text).await,
            "emptied" => replace(store, &text, b"").await,
            _ => damage(store, &text, world.below(bytes)).await,
        }
        if world.below(2) == 0 {
            touch(store, &text);
        }
        self.objects.insert(name, if how == "lost" { State::Lost } else { State::Damaged });
        world.story.push(format!("{text} in repository {side} is {how}"));
    }

    pub(super) fn is_intact(&self, name: ObjectName) -> bool {
        self.objects.get(&name) == Some(&State::Intact)
    }

    pub(super) fn is_unharmed(&self) -> bool {
        self.objects.values().all(|state| *state == State::Intact)
    }

    /// Whether a log object in one of these states has a record.
    pub(super) fn has_log(&self, lines: &[Timeline], moment: &Moment, states: &[State]) -> bool {
        let timeline = lines[moment.owner].id;
        let lsn = moment.at.lsn;
        self.objects.iter().any(|(name, state)| match name {
            ObjectName::Wal(name) => {
                name.timeline == timeline && (name.first..=name.last).contains(&lsn) && states.contains(state)
            }
            _ => false,
        })
    }

    pub(super) fn has_record(&self, lines: &[Timeline], moment: &Moment) -> bool {
        self.has_log(lines, moment, &[State::Intact])
    }

    /// Returns the base backups of a moment whose documents are intact.
    pub(super) fn bases_at(&self, moment: &Moment) -> impl Iterator<Item = &BaseDoc> {
        self.bases.iter().filter(move |base| base.at == moment.at.into() && self.is_intact(ObjectName::Base(base.id)))
    }

    /// Whether the position of a record can be read.
    pub(super) fn shows(&self, lines: &[Timeline], moment: &Moment) -> bool {
        self.has_record(lines, moment) || self.bases_at(moment).next().is_some()
    }

    /// Whether a name or a document says that the repository had a record.
    pub(super) fn names(&self, lines: &[Timeline], moment: &Moment) -> bool {
        self.shows(lines, moment) || self.has_log(lines, moment, &[State::Damaged])
    }

    /// Whether anything is left of a timeline.
    pub(super) fn knows(&self, lines: &[Timeline], line: usize) -> bool {
        let Timeline { id, moments, first, .. } = &lines[line];
        let is_own = |name: &ObjectName| matches!(name, ObjectName::Timeline(t) | ObjectName::Epoch(t, _) if t == id);
        self.objects.iter().any(|(name, state)| is_own(name) && *state != State::Lost)
            || moments[*first..].iter().any(|moment| self.names(lines, moment))
    }

    /// Whether the repository says that a moment belongs to the history of a timeline.
    pub(super) fn links(&self, lines: &[Timeline], mut line: usize, index: usize) -> bool {
        while let Timeline { id, moments, first, parent: Some(parent), .. } = &lines[line]
            && index < *first
        {
            if !self.is_intact(ObjectName::Timeline(*id)) && !self.has_record(lines, &moments[*first]) {
                return false;
            }
            line = *parent;
        }
        true
    }

    /// Returns the oldest moment from which the intact log leads to the one at `index`. `None` stands before the first.
    pub(super) fn reach(&self, lines: &[Timeline], line: usize, index: usize) -> Option<usize> {
        lines[line].moments[..=index].iter().rposition(|moment| !self.has_record(lines, moment))
    }

    /// Whether the intact objects suffice to restore a moment.
    pub(super) fn suffice(&self, lines: &[Timeline], line: usize, index: usize) -> bool {
        let is_whole = |base: &BaseDoc| base.objects().all(|name| self.is_intact(name));
        let starts =
            |start: usize| self.links(lines, line, start) && self.bases_at(&lines[line].moments[start]).any(is_whole);
        let reach = self.reach(lines, line, index);
        let from_nothing = reach.is_none() && self.links(lines, line, 0);
        self.is_intact(ObjectName::Repo) && (from_nothing || (reach.unwrap_or(0)..=index).any(starts))
    }
}
