//! Draws stories, and prefers those with pairs of features and events that have not been tried yet.

use std::collections::BTreeSet;
use std::ops::Range;

use fastrand::Rng;

use crate::catalog::{EVENTS, Event, FEATURES, MODES, NAMES, NEED_UPGRADE};
use crate::story::{Line, Story};

/// Number of stories of which the one with the most new pairs is played.
const CANDIDATES: usize = 30;

type Pair = (&'static str, &'static str);

/// A story with what it is made of.
#[derive(Debug)]
pub(crate) struct Draft {
    pub(crate) story: Story,
    features: Vec<&'static str>,
    /// Each event with its lines.
    events: Vec<(&'static str, Range<usize>)>,
}

impl Draft {
    /// The pairs of the events whose last line has had an effect.
    fn pairs(&self, happened: impl Fn(usize) -> bool) -> BTreeSet<Pair> {
        let events: Vec<_> =
            self.events.iter().filter(|(_, lines)| lines.clone().all(&happened)).map(|(name, _)| *name).collect();
        pairs(&self.features, &events)
    }
}

fn pairs(features: &[&'static str], events: &[&'static str]) -> BTreeSet<Pair> {
    let with = |event: &'static str| {
        features.iter().chain(events.iter().filter(move |other| **other < event)).map(move |x| (*x, event))
    };
    events.iter().copied().flat_map(with).collect()
}

/// The state of a search.
#[derive(Debug)]
pub(crate) struct Search {
    rng: Rng,
    /// The features that this machine and this binary lack.
    missing: Vec<&'static str>,
    tried: BTreeSet<Pair>,
}

impl Search {
    pub(crate) fn new(seed: u64, missing: Vec<&'static str>) -> Self {
        Self { rng: Rng::with_seed(seed), missing, tried: BTreeSet::new() }
    }

    pub(crate) fn next(&mut self) -> Option<Draft> {
        let drafts: Vec<_> = (0..CANDIDATES).map(|_| self.draw()).collect();
        // Otherwise the largest setups would always win.
        let gain =
            |draft: &Draft| draft.pairs(|_| true).difference(&self.tried).count() * 100 / (draft.features.len() + 6);
        drafts.into_iter().max_by_key(gain)
    }

    /// Counts a story that was judged.
    pub(crate) fn count(&mut self, draft: &Draft, happened: &[bool]) {
        self.tried.extend(draft.pairs(|line| happened.get(line) == Some(&true)));
    }

    /// Returns how many pairs were tried, and how many there are.
    pub(crate) fn share(&self) -> (usize, usize) {
        let features: Vec<_> = FEATURES.iter().map(|f| f.name).filter(|name| !self.missing.contains(name)).collect();
        let is_possible = |event: &&Event| event.needs.iter().all(|need| !self.missing.contains(need));
        let events: Vec<_> = EVENTS.iter().filter(is_possible).map(|event| event.name).collect();
        (self.tried.len(), pairs(&features, &events).len())
    }

    /// Replaces each `{a|b}` with one of its parts.
    fn choose(&mut self, template: &str) -> String {
        let mut parts = template.split(['{', '}']);
        let mut out = String::new();
        while let Some(fixed) = parts.next() {
            out += fixed;
            out += parts
                .next()
                .and_then(|choices| self.rng.choice(choices.split('|').collect::<Vec<_>>()))
                .unwrap_or_default();
        }
        out
    }

    fn draw_features(&mut self) -> Vec<&'static str> {
        let (mode, mut features) = (MODES.get(self.rng.usize(..=MODES.len())), Vec::new());
        for feature in FEATURES {
            let is_wanted = match feature.name {
                name if MODES.contains(&name) => mode == Some(&name),
                // Many other features and events need these.
                "replicas" | "repository" => self.rng.u8(..4) > 0,
                _ => self.rng.bool(),
            };
            if is_wanted
                && !self.missing.contains(&feature.name)
                && feature.needs.iter().all(|need| features.contains(need))
            {
                features.push(feature.name);
            }
        }
        features
    }

    fn draw(&mut self) -> Draft {
        let features = self.draw_features();
        let words: Vec<_> = FEATURES.iter().filter(|f| features.contains(&f.name)).map(|f| f.words).collect();
        let count = if features.contains(&"links") { 2 + usize::from(self.rng.u8(..4) == 0) } else { 1 };
        let mut text = format!("cluster {} {};", NAMES[0], words.join(" "));
        for (i, name) in NAMES.iter().enumerate().take(count).skip(1) {
            text += &format!("cluster {name} {};", if features.contains(&"tls") { "tls" } else { "" });
            NAMES.iter().take(i).for_each(|other| text += &format!("link {other} {name} {{|direct}};"));
        }
        NAMES.iter().take(count).for_each(|name| text += &format!("write {name} 30; {{load {name}|load {name}|}};"));
        let mut draft = Draft { story: Story::default(), features, events: Vec::new() };
        self.add(&mut draft.story, &text);
        let has = |need: &&str| draft.features.contains(need) || *need == "faketime" && !self.missing.contains(need);
        let possible: Vec<_> = EVENTS.iter().filter(|event| event.needs.iter().all(has)).collect();
        let mut is_old = draft.features.contains(&"old-node");
        for _ in 0..self.rng.usize(3..=6) {
            let event = possible[self.rng.usize(..possible.len())];
            // The other clusters have one node, and no further features.
            let is_elsewhere = event.needs.iter().all(|need| *need == "links") && self.rng.u8(..4) == 0;
            let name = NAMES[if is_elsewhere { count - 1 } else { 0 }];
            if is_old && NEED_UPGRADE.contains(&event.name) {
                self.add(&mut draft.story, "upgrade eu.1; settle eu");
            }
            is_old &= event.name != "upgrade" && !NEED_UPGRADE.contains(&event.name);
            let first = draft.story.0.len();
            self.add(&mut draft.story, &event.lines.replace('@', name));
            draft.events.push((event.name, first..draft.story.0.len()));
            self.add(&mut draft.story, &"{|write @ 20|write @ 20|wait 2s|heal @|heal @; settle @}".replace('@', name));
        }
        draft
    }

    fn add(&mut self, story: &mut Story, template: &str) {
        story.0.extend(self.choose(template).split(';').map(Line::parse).filter(|line| !line.0.is_empty()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn eighty_stories_have_most_pairs_and_no_missing_feature() {
        let mut search = Search::new(1, vec!["small-disks"]);
        for _ in 0..80 {
            let draft = search.next().unwrap();
            let text = draft.story.to_string();
            assert!(!text.contains(['{', '@', '|']) && !text.contains("fill"), "{text}");
            search.count(&draft, &vec![true; draft.story.0.len()]);
        }
        let (tried, all) = search.share();
        assert!(tried * 100 >= all * 80 && tried <= all, "{tried} of {all}");
    }
}
