//! The settings of the hook: what a node runs or calls, and for which events.
//!
//! A command or a URL often contains a secret, so no text from here may show any part of it.

use std::fmt;
use std::str::FromStr;

use url::Url;

use crate::events::{Event, Kind, Level};

/// What is shown instead of the command or the URL.
pub(super) const HIDDEN: &str = "(hidden)";

/// What a node does with an event.
#[derive(Clone, PartialEq, Eq)]
pub enum Hook {
    /// Runs a command with the shell.
    Command(String),
    /// Sends a POST.
    Url(Url),
}

impl fmt::Debug for Hook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(HIDDEN)
    }
}

impl FromStr for Hook {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_scheme = |s: &str| !s.is_empty() && s.chars().all(|c| c.is_ascii_alphanumeric());
        match text.split_once("://").map(|(scheme, _)| scheme.to_lowercase()).filter(|s| is_scheme(s)).as_deref() {
            _ if text == HIDDEN => Err("`mainstay config print` hides this value; write the command or the URL".into()),
            Some("http" | "https") => Url::parse(text).map(Self::Url).map_err(|e| format!("the URL is invalid: {e}")),
            Some(_) => Err("a URL must start with http:// or https://".into()),
            None if text.contains('\0') => Err("a command cannot contain a zero byte".into()),
            None => Ok(Self::Command(text.to_owned())),
        }
    }
}

/// The events that the hook gets: names of events, and levels. A level includes the more urgent ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventFilter(Vec<String>);

const LEVELS: [Level; 3] = [Level::Info, Level::Warning, Level::Error];

impl EventFilter {
    /// Whether the hook gets an event. It never gets its own failures, which could repeat without end.
    #[must_use]
    pub fn contains(&self, event: &Event) -> bool {
        let is_listed = |name: &str| self.0.iter().any(|listed| listed == name);
        let has_level = LEVELS.iter().any(|level| *level <= event.level && is_listed(level.as_str()));
        event.event != Kind::HookFailed.as_str() && (has_level || is_listed(&event.event))
    }
}

impl FromStr for EventFilter {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let kinds = Kind::ALL.iter().filter(|kind| **kind != Kind::HookFailed).map(|kind| kind.as_str());
        let known: Vec<_> = kinds.chain(LEVELS.map(Level::as_str)).collect();
        let check = |name: &str| {
            if known.contains(&name) {
                return Ok(name.to_owned());
            }
            let nearest = known.iter().find(|k| strsim::levenshtein(k, name) <= 2);
            let hint = nearest.map_or_else(String::new, |k| format!("; did you mean `{k}`?"));
            Err(format!("{name:?} is neither an event for the hook nor info, warning or error{hint}"))
        };
        text.split(',').map(str::trim).map(check).collect::<Result<_, _>>().map(Self)
    }
}

impl fmt::Display for EventFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.join(","))
    }
}
