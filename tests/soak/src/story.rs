//! A story: the setup and the events of one run, as lines of words. `tests/soak/README.md` describes the language.

use std::fmt;
use std::time::Duration;

use anyhow::Context;

/// The lines of a story, without comments.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Story(pub(crate) Vec<Line>);

/// A verb, its target, and further words.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Line(pub(crate) Vec<String>);

impl Story {
    pub(crate) fn parse(text: &str) -> Self {
        let lines = text.lines().filter_map(|line| line.split('#').next()).map(Line::parse);
        Self(lines.filter(|line| !line.0.is_empty()).collect())
    }

    /// Returns the stories that have one step or one feature less. The later steps come first.
    pub(crate) fn shorter(&self) -> Vec<Self> {
        let mut all = Vec::new();
        for (i, line) in self.0.iter().enumerate().rev() {
            let mut without = self.clone();
            without.0.remove(i);
            if line.verb() != "cluster" {
                all.push(without);
                continue;
            }
            if i > 0 {
                without.0.retain(|other| !other.names(line.cluster()));
                all.push(without);
            }
            for feature in 2..line.0.len() {
                let mut without = self.clone();
                without.0[i].0.remove(feature);
                all.push(without);
            }
        }
        all
    }
}

impl Line {
    pub(crate) fn parse(text: &str) -> Self {
        Self(text.split_whitespace().map(str::to_owned).collect())
    }

    pub(crate) fn word(&self, i: usize) -> &str {
        self.0.get(i).map_or("", String::as_str)
    }

    pub(crate) fn verb(&self) -> &str {
        self.word(0)
    }

    /// The `eu` of the target `eu.primary`.
    pub(crate) fn cluster(&self) -> &str {
        self.word(1).split('.').next().unwrap_or_default()
    }

    /// The `primary` of the target `eu.primary`.
    pub(crate) fn part(&self) -> &str {
        self.word(1).split_once('.').map_or("", |(_, part)| part)
    }

    /// The words after the target.
    pub(crate) fn rest(&self) -> &[String] {
        self.0.get(2..).unwrap_or_default()
    }

    /// The value of `name=value` among the words after the target. A name alone has an empty value.
    pub(crate) fn option(&self, name: &str) -> Option<&str> {
        self.rest().iter().find_map(|word| match word.split_once('=') {
            Some((key, value)) => (key == name).then_some(value),
            None => (word == name).then_some(""),
        })
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.option(name).is_some()
    }

    pub(crate) fn duration(&self, i: usize) -> anyhow::Result<Duration> {
        parse_duration(self.word(i))
    }

    fn names(&self, cluster: &str) -> bool {
        self.cluster() == cluster || self.rest().iter().any(|word| word == cluster)
    }
}

pub(crate) fn parse_duration(text: &str) -> anyhow::Result<Duration> {
    let duration = text.parse::<jiff::SignedDuration>().ok().and_then(|d| Duration::try_from(d).ok());
    duration.with_context(|| format!("{text:?} is no duration such as 300ms, 5s or 30m"))
}

impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.join(" "))
    }
}

impl fmt::Display for Story {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|line| writeln!(f, "{line}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shorter_story_lacks_a_step_a_feature_or_a_cluster_with_its_steps() {
        let story = Story::parse("# why\ncluster eu tls\ncluster us\nlink eu us\nkill us.1 # now\n");
        let shorter: Vec<_> = story.shorter().iter().map(|s| s.to_string().replace('\n', ";")).collect();
        let expected = [
            "cluster eu tls;cluster us;link eu us;",
            "cluster eu tls;cluster us;kill us.1;",
            "cluster eu tls;",
            "cluster eu;cluster us;link eu us;kill us.1;",
        ];
        assert_eq!(shorter, expected);
    }
}
