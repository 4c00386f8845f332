//! The kinds of values that settings have. Each function returns a [`ValueSyntax`], which parses such a value and prints it.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use indicatif::BinaryBytes;
use mainstay_engine::TimelineId;
use mainstay_replication::rule::Part;
use mainstay_status::format::file::expand_home;
use mainstay_status::format::size::parse_bytes;
use mainstay_status::format::time;

use super::hook::HIDDEN;
use super::{ConfigError, ConfigLayers, parse_loss};

pub(super) const KIB: u64 = 1 << 10;
pub(super) const MIB: u64 = 1 << 20;
pub(super) const GIB: u64 = 1 << 30;
pub(super) const TIB: u64 = 1 << 40;

type Parse<T> = dyn Fn(&str) -> Result<T, String>;

/// Converts between a value and its text. In both directions, an empty text means that the key is not set.
pub(super) struct ValueSyntax<T> {
    parse: Box<Parse<T>>,
    print: Box<dyn Fn(&T) -> String>,
}

impl<T> ValueSyntax<T> {
    fn new(parse: impl Fn(&str) -> Result<T, String> + 'static, print: impl Fn(&T) -> String + 'static) -> Self {
        Self { parse: Box::new(parse), print: Box::new(print) }
    }

    pub(super) fn read(&self, layers: &ConfigLayers, key: &str) -> Result<T, ConfigError> {
        (self.parse)(layers.text(key)).map_err(|what| layers.invalid(key, what))
    }

    /// Returns the text of a value, if it is set.
    pub(super) fn print(&self, value: &T) -> Option<String> {
        Some((self.print)(value)).filter(|text| !text.is_empty())
    }
}

/// A value that may be missing.
pub(super) fn optional<T: 'static>(ValueSyntax { parse, print }: ValueSyntax<T>) -> ValueSyntax<Option<T>> {
    ValueSyntax::new(
        move |text| if text.is_empty() { Ok(None) } else { parse(text).map(Some) },
        move |value| value.as_ref().map(&print).unwrap_or_default(),
    )
}

/// A value that may be missing, or be turned off with a word. That overrides a value which the cluster has stored.
pub(super) fn unless<T: 'static>(word: &'static str, syntax: ValueSyntax<T>) -> ValueSyntax<Option<T>> {
    let ValueSyntax { parse, print } = optional(syntax);
    ValueSyntax { parse: Box::new(move |text| parse(if text == word { "" } else { text })), print }
}

/// A value with its own parser, printed with `Display`.
pub(super) fn parsed_by<T: Display + 'static>(parse: impl Fn(&str) -> Result<T, String> + 'static) -> ValueSyntax<T> {
    ValueSyntax::new(parse, T::to_string)
}

/// A value that `FromStr` parses and `Display` prints.
pub(super) fn plain<T: FromStr<Err: Display> + Display + 'static>() -> ValueSyntax<T> {
    parsed_by(from_str)
}

/// A role that callers without a user can have.
pub(super) fn role() -> ValueSyntax<String> {
    parsed_by(|text| match text {
        "admin" | "read-write" | "read-only" | "backup" | "monitor" => Ok(text.to_owned()),
        _ => Err("expected admin, read-write, read-only, backup or monitor".to_owned()),
    })
}

/// A value that is never printed.
pub(super) fn secret<T: FromStr<Err: Display> + 'static>() -> ValueSyntax<T> {
    ValueSyntax::new(from_str, |_| HIDDEN.to_owned())
}

fn from_str<T: FromStr<Err: Display>>(text: &str) -> Result<T, String> {
    text.parse().map_err(|e: T::Err| e.to_string())
}

pub(super) fn number<T: TryFrom<u64> + Display + 'static>(range: RangeInclusive<u64>) -> ValueSyntax<T> {
    parsed_by(move |text| {
        let n: u64 = from_str(text)?;
        T::try_from(n).ok().filter(|_| range.contains(&n)).ok_or_else(|| match *range.end() {
            u64::MAX => format!("must be at least {}", range.start()),
            end => format!("must be {} to {end}", range.start()),
        })
    })
}

pub(super) fn bytes(range: RangeInclusive<u64>) -> ValueSyntax<u64> {
    parsed_by(move |text| bytes_in(&range, text))
}

/// Bytes per second, or 0 for no limit. A lower rate than the minimum would let the receiver give up between two parts.
pub(super) fn transfer_rate() -> ValueSyntax<u64> {
    parsed_by(|text| match bytes_in(&(0..=TIB), text)? {
        1..1_000_000 => Err("must be at least 1MB, or 0 for no limit".into()),
        rate => Ok(rate),
    })
}

fn bytes_in(range: &RangeInclusive<u64>, text: &str) -> Result<u64, String> {
    let n = parse_bytes(text)?;
    if range.contains(&n) {
        return Ok(n);
    }
    let from = *range.start();
    let to = *range.end();
    Err(format!("must be {from} ({}) to {to} ({}) bytes", BinaryBytes(from), BinaryBytes(to)))
}

pub(super) fn duration() -> ValueSyntax<Duration> {
    ValueSyntax::new(time::parse_duration, |duration| time::duration(*duration))
}

/// A duration that may be zero.
pub(super) fn duration_or_zero() -> ValueSyntax<Duration> {
    ValueSyntax::new(time::parse_duration_or_zero, |duration| time::duration(*duration))
}

/// A number of seconds, or a duration.
pub(super) fn seconds(range: RangeInclusive<u64>) -> ValueSyntax<u64> {
    parsed_by(move |text| time::parse_units(text, Duration::from_secs(1), range.clone()))
}

/// A number of milliseconds, or a duration.
pub(super) fn millis(range: RangeInclusive<u64>) -> ValueSyntax<u64> {
    parsed_by(move |text| time::parse_units(text, Duration::from_millis(1), range.clone()))
}

/// Parses the ID of a timeline.
pub fn parse_timeline(text: &str) -> Result<TimelineId, String> {
    let id = if text.len() == 16 { u64::from_str_radix(text, 16).ok() } else { None };
    id.map(TimelineId).ok_or_else(|| "expected 16 hexadecimal digits, as shown by `mainstay backup list`".to_owned())
}

pub(super) fn path() -> ValueSyntax<PathBuf> {
    ValueSyntax::new(|text| Ok(expand_home(text)), |path| path.display().to_string())
}

/// `IP:PORT`.
pub(super) fn address() -> ValueSyntax<SocketAddr> {
    parsed_by(parse_address)
}

/// `IP:PORT`, or only `IP` for the usual port of a protocol.
pub(super) fn address_or_ip(port: u16) -> ValueSyntax<SocketAddr> {
    parsed_by(move |text| text.parse().map(|ip| SocketAddr::new(ip, port)).or_else(|_| parse_address(text)))
}

fn parse_address(text: &str) -> Result<SocketAddr, String> {
    text.parse().map_err(|e| format!("{e} (expected IP:PORT)"))
}

/// `HOST:PORT,HOST:PORT`.
pub(super) fn host_list() -> ValueSyntax<Vec<String>> {
    let parse = |item: &str| {
        if is_host_and_port(item) { Ok(item.to_owned()) } else { Err(format!("{item:?} must have the form HOST:PORT")) }
    };
    ValueSyntax::<Vec<String>>::new(move |list| items(list).map(parse).collect(), |hosts| hosts.join(","))
}

/// `1=HOST:PORT,2=HOST:PORT`.
pub(super) fn peer_list() -> ValueSyntax<BTreeMap<u64, String>> {
    ValueSyntax::new(parse_peers, |peers| {
        peers.iter().map(|(id, at)| format!("{id}={at}")).collect::<Vec<_>>().join(",")
    })
}

fn parse_peers(list: &str) -> Result<BTreeMap<u64, String>, String> {
    let mut peers = BTreeMap::new();
    for item in items(list) {
        let peer = item.split_once('=').and_then(|(id, address)| Some((id.trim().parse().ok()?, address.trim())));
        let Some((id, address)) = peer.filter(|(id, address)| *id > 0 && is_host_and_port(address)) else {
            return Err(format!("{item:?} must have the form ID=HOST:PORT"));
        };
        if peers.insert(id, address.to_owned()).is_some() {
            return Err(format!("node {id} is listed twice"));
        }
    }
    let mut addresses: Vec<_> = peers.values().collect();
    addresses.sort_unstable();
    if let Some([duplicate, _]) = addresses.windows(2).find(|pair| pair.first() == pair.last()) {
        return Err(format!("{duplicate} is the address of two nodes"));
    }
    Ok(peers)
}

fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty())
}

fn is_host_and_port(text: &str) -> bool {
    text.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port > 0))
}

pub(super) fn zone_name() -> ValueSyntax<String> {
    parsed_by(|zone| {
        if zone.len() > 63 || !zone.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b)) {
            return Err("expected at most 63 letters, digits, '-', '_' or '.', like eu-west-1b".into());
        }
        Ok(zone.to_owned())
    })
}

pub(super) fn part() -> ValueSyntax<Part> {
    let parse = |text: &str| {
        let kinds = [Part::Voter, Part::Witness, Part::Learner, Part::Spare];
        let kind = kinds.into_iter().find(|kind| kind.as_str() == text);
        kind.ok_or_else(|| "expected voter, witness, learner or spare".to_owned())
    };
    ValueSyntax::new(parse, |kind| kind.as_str().to_owned())
}

pub(super) fn loss_policy() -> ValueSyntax<bool> {
    ValueSyntax::new(parse_loss, |accepts_loss| if *accepts_loss { "auto" } else { "never" }.to_owned())
}

pub(super) fn repository_url() -> ValueSyntax<String> {
    let parse = |text: &str| match mainstay_backup::repository::check_url(text) {
        Ok(()) => Ok(text.to_owned()),
        Err(mainstay_backup::Error::Url { what, .. }) => Err(what),
        Err(other) => Err(other.to_string()),
    };
    ValueSyntax::new(parse, |url| without_secrets(url))
}

/// Removes user, password and query from a URL. Returns other text unchanged.
pub(super) fn without_secrets(text: &str) -> String {
    let Some((scheme, rest)) = text.split_once("://") else { return text.to_owned() };
    // A secret key can contain slashes, so a parser of URLs does not find its end.
    let authority = rest.split(['/', '?']).next().unwrap_or_default();
    // In Azure, a container comes before the `@`.
    let has_user = authority.contains(':') || (scheme != "az" && authority.contains('@'));
    let rest = rest.rsplit_once('@').filter(|_| has_user).map_or(rest, |(_, rest)| rest);
    format!("{scheme}://{}", rest.split('?').next().unwrap_or_default())
}
