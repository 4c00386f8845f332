//! Draws stories, and prefers those with pairs of features and events that have not been tried yet. A finding ends its
//! story and hides what would have followed, so events that often lead to one become rare.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use fastrand::Rng;

use crate::catalog::{CHANGES_OF_PRIMARY, EVENTS, Event, FEATURES, LASTING, MODES, NAMES};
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
    /// The number of events that meet the node of the last release, before it is upgraded.
    old_events: usize,
}

impl Draft {
    /// The pairs of the events whose lines have all had an effect.
    fn pairs(&self, happened: impl Fn(usize) -> bool) -> BTreeSet<Pair> {
        let among = |events: &[(&'static str, Range<usize>)]| -> Vec<_> {
            events.iter().filter(|(_, lines)| lines.clone().all(&happened)).map(|(name, _)| *name).collect()
        };
        let mut pairs = pairs(&self.features, &among(&self.events));
        let with_old = among(&self.events[..self.old_events]);
        pairs.retain(|(first, event)| *first != "old-node" || with_old.contains(event));
        pairs
    }
}

fn pairs(features: &[&'static str], events: &[&'static str]) -> BTreeSet<Pair> {
    let with = |event: &'static str| {
        features.iter().chain(events.iter().filter(move |other| **other < event)).map(move |x| (*x, event))
    };
    events.iter().copied().flat_map(with).collect()
}

fn is_async(features: &[&str]) -> bool {
    features.contains(&"async") || features.contains(&"bounded")
}

#[derive(Debug)]
pub(crate) struct Search {
    rng: Rng,
    /// The features that this machine lacks.
    missing: Vec<&'static str>,
    tried: BTreeSet<Pair>,
    /// For each event, the share of its recent stories that have kept all promises.
    harmless: BTreeMap<&'static str, f64>,
}

impl Search {
    pub(crate) fn new(seed: u64, missing: Vec<&'static str>) -> Self {
        Self { rng: Rng::with_seed(seed), missing, tried: BTreeSet::new(), harmless: BTreeMap::new() }
    }

    pub(crate) fn next(&mut self) -> Option<Draft> {
        let drafts: Vec<_> = (0..CANDIDATES).map(|_| self.draw()).collect();
        // Otherwise the largest setups would always win.
        let gain = |draft: &Draft| {
            let new = 1 + draft.pairs(|_| true).difference(&self.tried).count();
            let chance = draft.events.iter().filter_map(|(name, _)| self.harmless.get(name)).fold(1.0, |a, b| b.min(a));
            chance * new as f64 / (draft.features.len() + 6) as f64
        };
        drafts.into_iter().max_by(|a, b| gain(a).total_cmp(&gain(b)))
    }

    /// Counts a story that was judged. `happened` ends before the line with a finding.
    pub(crate) fn count(&mut self, draft: &Draft, happened: &[bool], has_passed: bool) {
        self.tried.extend(draft.pairs(|line| happened.get(line) == Some(&true)));
        let begun: Vec<_> = draft.events.iter().filter(|(_, lines)| lines.start <= happened.len()).collect();
        let is_cut_short = happened.len() < draft.story.0.len();
        for (name, _) in begun.iter().rev().take(if is_cut_short { 1 } else { usize::MAX }) {
            let share = self.harmless.entry(name).or_insert(1.0);
            *share = *share * 0.7 + if has_passed { 0.3 } else { 0.0 };
        }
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
        let mode = MODES.get(self.rng.usize(..=MODES.len()));
        let mut features = Vec::new();
        for feature in FEATURES {
            let is_wanted = match feature.name {
                name if MODES.contains(&name) => mode == Some(&name),
                // All nodes must agree on them.
                "plain-users" if features.contains(&"tls") => false,
                // Only with a lag do these modes differ from the others.
                "lines" if is_async(&features) => true,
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
        let mut draft = Draft { story: Story::default(), features, events: Vec::new(), old_events: 0 };
        self.add(&mut draft.story, &text);
        let has = |need: &&str| match *need {
            "faketime" => !self.missing.contains(need),
            "audits" => ["test-restores", "short-timers"].iter().any(|name| draft.features.contains(name)),
            _ => draft.features.contains(need),
        };
        let possible: Vec<_> = EVENTS.iter().filter(|event| event.needs.iter().all(has)).collect();
        let mut is_old = draft.features.contains(&"old-node");
        for (event, is_met_by_next) in self.draw_events(&possible, is_async(&draft.features)) {
            // The other clusters have one node, and no further features.
            let is_elsewhere = event.needs.iter().all(|need| *need == "links") && self.rng.u8(..4) == 0;
            let name = NAMES[if is_elsewhere { count - 1 } else { 0 }];
            draft.old_events += usize::from(is_old);
            is_old &= event.name != "upgrade";
            let first = draft.story.0.len();
            self.add(&mut draft.story, &event.lines.replace('@', name));
            draft.events.push((event.name, first..draft.story.0.len()));
            let pause = if is_met_by_next { "" } else { "{|write @ 20|write @ 20|wait 2s|heal @|heal @; settle @}" };
            self.add(&mut draft.story, &pause.replace('@', name));
        }
        draft
    }

    /// Returns events, each with whether the next one follows at once. A change of primary often meets what still goes on.
    fn draw_events(&mut self, possible: &[&'static Event], is_async: bool) -> Vec<(&'static Event, bool)> {
        let count = self.rng.usize(3..=6);
        let mut events = Vec::<(&Event, bool)>::new();
        while events.len() < count {
            let among: &[&str] = match events.last_mut() {
                None if is_async && self.rng.bool() => &["slow", "narrow"],
                Some((last, is_met)) if LASTING.contains(&last.name) && self.rng.bool() => {
                    *is_met = true;
                    &CHANGES_OF_PRIMARY
                }
                _ => &[],
            };
            let wanted: Vec<_> = possible.iter().filter(|e| among.is_empty() || among.contains(&e.name)).collect();
            events.extend(self.rng.choice(wanted).map(|event| (*event, false)));
        }
        events
    }

    fn add(&mut self, story: &mut Story, template: &str) {
        story.0.extend(self.choose(template).split(';').map(Line::parse).filter(|line| !line.0.is_empty()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hundred_and_twenty_stories_have_most_pairs_and_no_missing_feature() {
        let mut search = Search::new(1, vec!["small-disks"]);
        for _ in 0..120 {
            let draft = search.next().unwrap();
            let text = draft.story.to_string();
            assert!(!text.contains(['{', '@', '|']) && !text.contains("fill"), "{text}");
            search.count(&draft, &vec![true; draft.story.0.len()], true);
        }
        let (tried, all) = search.share();
        assert!(tried * 100 >= all * 80 && tried <= all, "{tried} of {all}");
    }

    #[test]
    fn an_event_that_always_breaks_a_promise_becomes_rare() {
        let mut search = Search::new(1, Vec::new());
        let mut found = 0;
        for _ in 0..100 {
            let draft = search.next().unwrap();
            let end = draft.story.0.iter().position(|line| line.verb() == "undo");
            found += usize::from(end.is_some());
            search.count(&draft, &vec![true; end.unwrap_or(draft.story.0.len())], end.is_none());
        }
        assert!((1..8).contains(&found), "{found}");
    }
}
