//! Names of the objects in a repository.
//!
//! The name of a log object contains its timeline, epoch and LSN range, so that a listing is enough to find gaps. The last
//! LSN comes first: a listing that starts at an LSN then shows exactly the objects that contain it or later records. The
//! first release wrote the first LSN first, and such names stay valid. Numbers have a fixed width, so that listings are in
//! numeric order.

use std::collections::BTreeSet;
use std::fmt;

use data_encoding::HEXLOWER;
use mainstay_engine::{Epoch, Lsn, TimelineId};
use object_store::path::Path;
use ulid::Ulid;

use crate::plural::counted_as;

/// BLAKE3 hash of an object's content.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ContentHash(pub [u8; 32]);

impl ContentHash {
    /// Returns the hash of `bytes`.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        Self(*blake3::hash(bytes).as_bytes())
    }

    /// Returns its first eight bytes, for sets of millions of hashes.
    pub(crate) const fn start(self) -> u64 {
        let [a, b, c, d, e, f, g, h, ..] = self.0;
        u64::from_be_bytes([a, b, c, d, e, f, g, h])
    }

    /// Parses 64 lower-case hexadecimal digits.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        Some(Self(hex_bytes(text)?))
    }
}

impl fmt::Display for ContentHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        HEXLOWER.encode_write(&self.0, f)
    }
}

impl fmt::Debug for ContentHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ContentHash({self})")
    }
}

/// Parses `2 * N` lower-case hexadecimal digits.
pub(crate) fn hex_bytes<const N: usize>(text: &str) -> Option<[u8; N]> {
    let mut out = [0; N];
    // Listings parse millions of names, so this does not allocate.
    (text.len() == 2 * N && HEXLOWER.decode_mut(text.as_bytes(), &mut out).is_ok()).then_some(out)
}

fn hex_u64(text: &str) -> Option<u64> {
    hex_bytes::<8>(text).map(u64::from_be_bytes)
}

/// The name of a restore point: 1 to 40 letters, digits, `-`, `_` and `.`. The first character is a letter or a digit.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PointName([u8; POINT_NAME_MAX]);

pub(crate) const POINT_NAME_MAX: usize = 40;

impl PointName {
    /// Parses a name. Returns `None` if it is not allowed.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let is_allowed = |b: u8| b.is_ascii_alphanumeric() || b"-_.".contains(&b);
        let mut name = [0; POINT_NAME_MAX];
        name.get_mut(..text.len())?.copy_from_slice(text.as_bytes());
        let starts_well = text.bytes().next().is_some_and(|b| b.is_ascii_alphanumeric());
        (starts_well && text.bytes().all(is_allowed)).then_some(Self(name))
    }
}

impl fmt::Display for PointName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().take_while(|b| **b != 0).try_for_each(|b| write!(f, "{}", char::from(*b)))
    }
}

impl fmt::Debug for PointName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PointName({self})")
    }
}

/// The name of a log object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WalName {
    /// Timeline of all its records.
    pub timeline: TimelineId,
    /// Epoch of all its records.
    pub epoch: Epoch,
    /// LSN of its first record.
    pub first: Lsn,
    /// LSN of its last record.
    pub last: Lsn,
    /// Whether the first LSN comes first in the name, as the first release wrote it.
    is_first_lsn_first: bool,
}

impl WalName {
    /// Returns the name of a new object.
    #[must_use]
    pub const fn new(timeline: TimelineId, epoch: Epoch, first: Lsn, last: Lsn) -> Self {
        Self { timeline, epoch, first, last, is_first_lsn_first: false }
    }

    /// Whether both names stand for the same records.
    #[must_use]
    pub fn has_records_of(&self, other: &Self) -> bool {
        Self { is_first_lsn_first: other.is_first_lsn_first, ..*self } == *other
    }

    fn parse(timeline: &str, epoch: &str, range: &str) -> Option<Self> {
        let (left, right) = range.strip_suffix(".wal")?.split_once('-')?;
        let left = Lsn(hex_u64(left)?);
        let right = Lsn(hex_u64(right)?);
        let name = Self {
            timeline: TimelineId(hex_u64(timeline)?),
            epoch: Epoch(hex_u64(epoch)?),
            first: left.min(right),
            last: left.max(right),
            is_first_lsn_first: left < right,
        };
        (name.first > Lsn::ZERO).then_some(name)
    }
}

impl fmt::Display for WalName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut lsns = [self.last.0, self.first.0];
        if self.is_first_lsn_first {
            lsns.reverse();
        }
        let [left, right] = lsns;
        write!(f, "wal/{}/{:016x}/{left:016x}-{right:016x}.wal", self.timeline, self.epoch.0)
    }
}

/// Number of fences in one directory. A reader finds the newest one with two short listings, however many there are.
const FENCES_PER_GROUP: u64 = 256;

/// Returns what the names of a fence and its records begin with.
fn fence_stem(number: u64) -> String {
    format!("owner/{:014x}/{number:016x}", number / FENCES_PER_GROUP)
}

/// Number of entries in one directory of the inventory. The first one of each directory repeats all that came before, so
/// this is also the most entries that a reader needs.
pub(crate) const ENTRIES_PER_GROUP: u64 = 64;
/// Begins the name of a restore point that keeps the tables of an instant restore.
pub(crate) const INSTANT_POINT: &str = "instant-";

/// The name of an object with data, which is too large to be read regularly.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum DataName {
    /// A log object.
    Wal(WalName),
    /// A table file.
    Table(ContentHash),
    /// The engine's manifest of a base backup.
    Manifest(ContentHash),
}

impl DataName {
    /// Returns `None` for all other objects.
    pub(crate) const fn of(name: ObjectName) -> Option<Self> {
        match name {
            ObjectName::Wal(name) => Some(Self::Wal(name)),
            ObjectName::Table(hash) => Some(Self::Table(hash)),
            ObjectName::Manifest(hash) => Some(Self::Manifest(hash)),
            _ => None,
        }
    }

    pub(crate) const fn object(self) -> ObjectName {
        match self {
            Self::Wal(name) => ObjectName::Wal(name),
            Self::Table(hash) => ObjectName::Table(hash),
            Self::Manifest(hash) => ObjectName::Manifest(hash),
        }
    }
}

/// The name of any object in a repository.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ObjectName {
    /// The document that names the repository's cluster.
    Repo,
    /// The data keys of an encrypted repository.
    Keys(u64),
    /// Says that the data needs a program which reads this format of a cluster. Never deleted.
    DataFormat(u32),
    /// The document that says how a timeline began.
    Timeline(TimelineId),
    /// The start of an epoch on a timeline. Never deleted.
    Epoch(TimelineId, Epoch),
    /// A gap in the archive of a timeline that was accepted: the first and the last missing record. Never deleted.
    Gap(TimelineId, Lsn, Lsn),
    /// The fence with this number. Never deleted.
    Fence(u64),
    /// The record of the owner with this fence, and its version. Never deleted.
    Owner(u64, u64),
    /// Says that the writer of this fence will not become the owner.
    Withdrawal(u64),
    /// Says that the first timeline has the owner, and that clients have written to the second one nevertheless.
    Split(TimelineId, TimelineId),
    /// A log object.
    Wal(WalName),
    /// A table file.
    Table(ContentHash),
    /// The engine's manifest of a base backup.
    Manifest(ContentHash),
    /// The document of a base backup.
    Base(Ulid),
    /// A restore point.
    Point(PointName),
    /// A marker that something uses the repository.
    Pin(Ulid),
    /// Says that a pin which cannot be deleted has ended.
    PinEnd(Ulid),
    /// A test object.
    Probe(Ulid),
    /// A version of the record of a recovery. Never deleted.
    Recovery(ContentHash),
    /// The history of the objectives that was uploaded at this time, in microseconds since the Unix epoch.
    Objectives(u64),
    /// The entry of the inventory with this number. Never deleted.
    Inventory(u64),
    /// A report of a damaged object, with the time at which the store had received that object, or zero if it was missing.
    Damage(DataName, u64),
}

impl fmt::Display for ObjectName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ObjectName::Repo => f.write_str("repo.json"),
            ObjectName::Keys(n) => write!(f, "keys/{n:016x}"),
            ObjectName::DataFormat(n) => write!(f, "format/{n}.json"),
            ObjectName::Timeline(t) => write!(f, "timeline/{t}.json"),
            ObjectName::Epoch(t, e) => write!(f, "fence/{t}/{:016x}.json", e.0),
            ObjectName::Gap(t, first, last) => write!(f, "gap/{t}/{:016x}-{:016x}.json", first.0, last.0),
            ObjectName::Fence(n) => write!(f, "{}.json", fence_stem(*n)),
            ObjectName::Owner(n, version) => write!(f, "{}-{version:016x}.json", fence_stem(*n)),
            ObjectName::Withdrawal(n) => write!(f, "{}.withdrawn", fence_stem(*n)),
            ObjectName::Split(owned, fenced) => write!(f, "split/{owned}/{fenced}"),
            ObjectName::Wal(w) => w.fmt(f),
            ObjectName::Table(h) => write!(f, "sst/{:02x}/{h}.table", h.0[0]),
            ObjectName::Manifest(h) => write!(f, "manifest/{h}"),
            ObjectName::Base(id) => write!(f, "base/{id}.json"),
            ObjectName::Point(name) => write!(f, "point/{name}.json"),
            ObjectName::Pin(id) => write!(f, "pin/{id}.json"),
            ObjectName::PinEnd(id) => write!(f, "pin/{id}.end"),
            ObjectName::Probe(id) => write!(f, "probe/{id}"),
            ObjectName::Recovery(h) => write!(f, "recovery/{h}.json"),
            ObjectName::Objectives(us) => write!(f, "objectives/{us:016x}.json"),
            ObjectName::Inventory(n) => write!(f, "inventory/{:015x}/{n:016x}.json", n / ENTRIES_PER_GROUP),
            ObjectName::Damage(name, us) => {
                write!(f, "damage/{}.{us:016x}", name.object().to_string().replace('/', "_"))
            }
        }
    }
}

impl ObjectName {
    /// Parses a name. Returns `None` if it is not the exact spelling of a name.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let parts: Vec<&str> = text.splitn(5, '/').collect();
        let name = match *parts.as_slice() {
            ["repo.json"] => ObjectName::Repo,
            ["keys", n] => ObjectName::Keys(hex_u64(n)?),
            ["format", n] => ObjectName::DataFormat(n.strip_suffix(".json")?.parse().ok()?),
            ["timeline", t] => ObjectName::Timeline(TimelineId(hex_u64(t.strip_suffix(".json")?)?)),
            ["fence", t, e] => ObjectName::Epoch(TimelineId(hex_u64(t)?), Epoch(hex_u64(e.strip_suffix(".json")?)?)),
            ["gap", t, range] => {
                let (first, last) = range.strip_suffix(".json")?.split_once('-')?;
                ObjectName::Gap(TimelineId(hex_u64(t)?), Lsn(hex_u64(first)?), Lsn(hex_u64(last)?))
            }
            ["owner", _, name] => match name.split_at_checked(16)? {
                (n, ".json") => ObjectName::Fence(hex_u64(n)?),
                (n, ".withdrawn") => ObjectName::Withdrawal(hex_u64(n)?),
                (n, version) => ObjectName::Owner(hex_u64(n)?, hex_u64(version.get(1..17)?)?),
            },
            ["split", owned, fenced] => ObjectName::Split(TimelineId(hex_u64(owned)?), TimelineId(hex_u64(fenced)?)),
            ["wal", t, e, range] => ObjectName::Wal(WalName::parse(t, e, range)?),
            ["sst", _, hash] => ObjectName::Table(ContentHash::parse(hash.strip_suffix(".table")?)?),
            ["manifest", hash] => ObjectName::Manifest(ContentHash::parse(hash)?),
            ["base", id] => ObjectName::Base(Ulid::from_string(id.strip_suffix(".json")?).ok()?),
            ["point", name] => ObjectName::Point(PointName::parse(name.strip_suffix(".json")?)?),
            ["pin", name] => match name.split_once('.')? {
                (id, "end") => ObjectName::PinEnd(Ulid::from_string(id).ok()?),
                (id, _) => ObjectName::Pin(Ulid::from_string(id).ok()?),
            },
            ["probe", id] => ObjectName::Probe(Ulid::from_string(id).ok()?),
            ["recovery", hash] => ObjectName::Recovery(ContentHash::parse(hash.strip_suffix(".json")?)?),
            ["objectives", us] => ObjectName::Objectives(hex_u64(us.strip_suffix(".json")?)?),
            ["inventory", _, n] => ObjectName::Inventory(hex_u64(n.strip_suffix(".json")?)?),
            ["damage", report] if !report.starts_with("damage") => {
                let (object, us) = report.rsplit_once('.')?;
                ObjectName::Damage(DataName::of(Self::parse(&object.replace('_', "/"))?)?, hex_u64(us)?)
            }
            _ => return None,
        };
        // Reject other spellings, such as lower-case ULIDs and a directory that does not match the hash.
        (name.to_string() == text).then_some(name)
    }

    /// Returns the name as a path in the object store.
    #[must_use]
    pub fn path(&self) -> Path {
        Path::from(self.to_string())
    }
}

/// A group of objects that can be listed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListingScope {
    /// The data keys.
    Keys,
    /// The documents of all timelines.
    Timelines,
    /// The epochs of all timelines.
    Epochs,
    /// The epochs of one timeline.
    EpochsOf(TimelineId),
    /// One directory of fences, with the records of their owners.
    Owners(u64),
    /// The fenced timelines that clients have written to while this one had the owner.
    SplitsOf(TimelineId),
    /// The accepted gaps of all timelines.
    Gaps,
    /// The log objects of one epoch of a timeline.
    Wal(TimelineId, Epoch),
    /// The log objects of all epochs of a timeline.
    Log(TimelineId),
    /// The documents of all base backups.
    Bases,
    /// All tables.
    Tables,
    /// The manifests of all base backups.
    Manifests,
    /// All restore points.
    Points,
    /// All pins.
    Pins,
    /// Test objects.
    Probes,
    /// The records of all recoveries.
    Recoveries,
    /// The history of the objectives.
    Objectives,
    /// One directory of the inventory.
    Inventory(u64),
    /// The reports of damaged objects.
    Damage,
}

impl ListingScope {
    /// Returns the directory of the group.
    #[must_use]
    pub fn path(&self) -> Path {
        Path::from(match self {
            ListingScope::Keys => "keys".to_owned(),
            ListingScope::Timelines => "timeline".to_owned(),
            ListingScope::Epochs => "fence".to_owned(),
            ListingScope::EpochsOf(t) => format!("fence/{t}"),
            ListingScope::Owners(group) => format!("owner/{group:014x}"),
            ListingScope::SplitsOf(t) => format!("split/{t}"),
            ListingScope::Gaps => "gap".to_owned(),
            ListingScope::Wal(t, e) => format!("wal/{t}/{:016x}", e.0),
            ListingScope::Log(t) => format!("wal/{t}"),
            ListingScope::Bases => "base".to_owned(),
            ListingScope::Tables => "sst".to_owned(),
            ListingScope::Manifests => "manifest".to_owned(),
            ListingScope::Points => "point".to_owned(),
            ListingScope::Pins => "pin".to_owned(),
            ListingScope::Probes => "probe".to_owned(),
            ListingScope::Recoveries => "recovery".to_owned(),
            ListingScope::Objectives => "objectives".to_owned(),
            ListingScope::Inventory(group) => format!("inventory/{group:015x}"),
            ListingScope::Damage => "damage".to_owned(),
        })
    }
}

/// Maximum number of unknown names to remember.
const UNKNOWN_MAX: usize = 1_000;
/// Number of unknown names that a message contains.
const UNKNOWN_SHOWN: usize = 3;

/// Whether a file manager or a file system has left this name, which is relative to the root of the repository. No release may use one.
fn is_foreign(name: &str) -> bool {
    let is_known = |part: &str| ["Thumbs.db", "desktop.ini"].iter().any(|known| part.eq_ignore_ascii_case(known));
    name.split('/').any(|part| part.starts_with('.') || is_known(part))
}

/// Names of objects that this program does not understand, although a newer one may have written them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnknownNames(BTreeSet<String>);

impl UnknownNames {
    /// Whether there are none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(String::as_str)
    }

    pub(crate) fn insert(&mut self, name: &str) {
        if self.0.len() < UNKNOWN_MAX && !is_foreign(name) {
            self.0.insert(name.to_owned());
        }
    }

    pub(crate) fn extend(&mut self, more: &Self) {
        more.iter().for_each(|name| self.insert(name));
    }
}

/// Says how many there are, with some examples.
impl fmt::Display for UnknownNames {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let more = if self.0.len() < UNKNOWN_MAX { "" } else { " or more" };
        let shown = self.iter().take(UNKNOWN_SHOWN).map(|name| format!("{name:?}")).collect::<Vec<_>>().join(", ");
        let dots = if self.0.len() > UNKNOWN_SHOWN { ", …" } else { "" };
        let objects = counted_as(format!("{}{more}", self.0.len()), "object has a name", "objects have names");
        write!(f, "{objects} that this program does not understand: {shown}{dots}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn any_name() -> impl Strategy<Value = ObjectName> {
        let hash = any::<[u8; 32]>().prop_map(ContentHash);
        prop_oneof![
            Just(ObjectName::Repo),
            any::<u64>().prop_map(ObjectName::Keys),
            any::<u64>().prop_map(ObjectName::Fence),
            any::<u64>().prop_map(ObjectName::Withdrawal),
            any::<(u64, u64)>().prop_map(|(n, version)| ObjectName::Owner(n, version)),
            any::<(u64, u64)>().prop_map(|(a, b)| ObjectName::Split(TimelineId(a), TimelineId(b))),
            any::<u64>().prop_map(|t| ObjectName::Timeline(TimelineId(t))),
            any::<(u64, u64)>().prop_map(|(t, e)| ObjectName::Epoch(TimelineId(t), Epoch(e))),
            any::<[u64; 3]>().prop_map(|[t, first, last]| ObjectName::Gap(TimelineId(t), Lsn(first), Lsn(last))),
            (any::<u64>(), any::<u64>(), 1..u64::MAX, any::<u32>(), any::<bool>()).prop_map(|(t, e, first, n, old)| {
                let last = Lsn(first.saturating_add(u64::from(n)));
                let name = WalName::new(TimelineId(t), Epoch(e), Lsn(first), last);
                ObjectName::Wal(WalName { is_first_lsn_first: old && name.first < last, ..name })
            }),
            hash.clone().prop_map(ObjectName::Table),
            hash.clone().prop_map(ObjectName::Recovery),
            any::<u64>().prop_map(ObjectName::Objectives),
            any::<u64>().prop_map(ObjectName::Inventory),
            (hash.clone(), any::<u64>()).prop_map(|(hash, us)| ObjectName::Damage(DataName::Table(hash), us)),
            hash.prop_map(ObjectName::Manifest),
            any::<u128>().prop_map(|u| ObjectName::Base(Ulid(u))),
            "[a-zA-Z0-9][a-zA-Z0-9._-]{0,39}".prop_map(|n| ObjectName::Point(PointName::parse(&n).unwrap())),
            any::<u128>().prop_map(|u| ObjectName::Pin(Ulid(u))),
            any::<u128>().prop_map(|u| ObjectName::Probe(Ulid(u))),
        ]
    }

    proptest! {
        #[test]
        fn every_name_parses_back(name in any_name()) {
            prop_assert_eq!(ObjectName::parse(&name.to_string()), Some(name));
            prop_assert_eq!(name.path().to_string(), name.to_string());
        }

        #[test]
        fn a_parsed_name_prints_as_the_same_text(text in "(repo|keys|timeline|fence|gap|wal|sst|base|probe|manifest|point|pin)?[/a-f0-9A-Z.-]{0,60}(json|wal|table)?") {
            if let Some(name) = ObjectName::parse(&text) {
                prop_assert_eq!(name.to_string(), text);
            }
        }

        #[test]
        fn a_changed_byte_never_parses_as_the_same_name(name in any_name(), at: prop::sample::Index, byte in 0u8..128) {
            let mut text = name.to_string().into_bytes();
            let i = at.index(text.len());
            prop_assume!(text[i] != byte);
            text[i] = byte;
            let text = String::from_utf8(text).unwrap();
            prop_assert_ne!(ObjectName::parse(&text), Some(name));
        }
    }

    #[test]
    fn a_listing_is_in_order_of_lsn() {
        let name = |first, last| WalName::new(TimelineId(1), Epoch(1), Lsn(first), Lsn(last));
        let mut texts: Vec<_> =
            [name(0x100, 0x1ff), name(2, 0xff), name(1, 1)].iter().map(ToString::to_string).collect();
        texts.sort();
        assert!(texts[0].ends_with("/0000000000000001-0000000000000001.wal"), "{texts:?}");
        assert!(texts[2].ends_with("/00000000000001ff-0000000000000100.wal"), "{texts:?}");
    }

    #[test]
    fn the_two_lsns_can_have_any_order() {
        let parse = |range| ObjectName::parse(&format!("wal/0000000000000001/0000000000000001/{range}.wal"));
        let Some(ObjectName::Wal(new)) = parse("0000000000000005-0000000000000004") else { panic!("not parsed") };
        let Some(ObjectName::Wal(old)) = parse("0000000000000004-0000000000000005") else { panic!("not parsed") };
        assert_eq!((old.first, old.last), (Lsn(4), Lsn(5)));
        assert!(new != old && new.has_records_of(&old) && old.has_records_of(&new));
        assert_eq!(parse("0000000000000000-0000000000000005"), None);
    }
}
