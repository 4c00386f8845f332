//! What a cluster may decide without an operator. It is a part of the configuration, so every new primary knows it.

use std::fmt;
use std::time::Duration;

use mainstay_engine::codec::{Cursor, Malformed, put_slice, put_varint};

use crate::rule::MEMBERS_MAX;

/// The default decides nothing, and is the only policy that format 1 can store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Policy {
    /// Mode `async`: the limit for acknowledged records that are not committed yet (R26).
    pub max_lag: Option<MaxLag>,
    /// Mode `async`: whether a replica may take over and lose up to `max_lag` (R27).
    pub accepts_loss: bool,

    /// How long a voter must be gone before a spare takes its vote (R30); `None`: the default time.
    pub spare_after: Option<Duration>,

    /// The zones in which the primary should run. Empty means any.
    pub preferred_zones: Vec<String>,
    /// How far the voters are from each other.
    pub distance: Distance,
}

/// A limit for the records that a failover can lose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MaxLag {
    /// The age of the oldest record that may be lost.
    Time(Duration),
    /// The size of the records that may be lost, in bytes.
    Bytes(u64),
}

impl fmt::Display for MaxLag {
    /// Writes the bound as `--max-lag` takes it.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            MaxLag::Time(time) if time.subsec_millis() == 0 => write!(f, "{}s", time.as_secs()),
            MaxLag::Time(time) => write!(f, "{}ms", time.as_millis()),
            MaxLag::Bytes(bytes) if bytes.is_multiple_of(1 << 20) => write!(f, "{}MiB", bytes >> 20),
            MaxLag::Bytes(bytes) if bytes.is_multiple_of(1 << 10) => write!(f, "{}KiB", bytes >> 10),
            MaxLag::Bytes(bytes) => write!(f, "{bytes}B"),
        }
    }
}

/// How far apart the voters are. It determines the heartbeat interval, the leases and the timeouts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Distance {
    /// One site.
    #[default]
    Site,
    /// One continent.
    Continent,
    /// The world.
    World,
}

impl Distance {
    /// The name that `status` shows.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Distance::Site => "site",
            Distance::Continent => "continent",
            Distance::World => "world",
        }
    }
}

impl Policy {
    /// Layout: `kind of max_lag u8 | its value | accepts_loss u8 | spare_after | count | count × zone | distance u8`. Numbers
    /// without a size are varints, times are milliseconds, and 0 means none.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let (kind, lag) = match self.max_lag {
            None => (0, 0),
            Some(MaxLag::Time(time)) => (1, millis(time)),
            Some(MaxLag::Bytes(bytes)) => (2, bytes),
        };
        out.push(kind);
        put_varint(out, lag);
        out.push(self.accepts_loss.into());
        put_varint(out, self.spare_after.map_or(0, millis));
        put_varint(out, self.preferred_zones.len() as u64);
        self.preferred_zones.iter().for_each(|zone| put_slice(out, zone.as_bytes()));
        out.push(self.distance as u8);
    }

    pub(crate) fn decode(c: &mut Cursor<'_>) -> Result<Self, Malformed> {
        let bad = Malformed("policy");
        let max_lag = match (c.u8()?, c.varint()?) {
            (0, 0) => None,
            (1, millis) => Some(MaxLag::Time(Duration::from_millis(millis))),
            (2, bytes) => Some(MaxLag::Bytes(bytes)),
            _ => return Err(bad),
        };
        let accepts_loss = crate::configuration::flag(c)?;
        let spare_after = Some(c.varint()?).filter(|millis| *millis > 0).map(Duration::from_millis);
        let count = usize::try_from(c.varint()?).ok().filter(|n| *n <= MEMBERS_MAX).ok_or(bad)?;
        let preferred_zones = (0..count).map(|_| crate::configuration::text(c)).collect::<Result<_, _>>()?;
        let distances = [Distance::Site, Distance::Continent, Distance::World];
        let distance = *distances.get(usize::from(c.u8()?)).ok_or(bad)?;
        Ok(Self { max_lag, accepts_loss, spare_after, preferred_zones, distance })
    }
}
