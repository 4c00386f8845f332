//! The cluster's configuration: who its members are and when a write is committed.
//!
//! It is stored with the votes of every voter, so that collecting votes also finds the newest configuration. Its ID
//! orders configurations; a node never goes back to a lower one.

use mainstay_engine::Epoch;
use mainstay_engine::codec::{Cursor, Malformed, put_slice, put_varint};

use crate::policy::Policy;
use crate::rule::{CommitRule, DiskId, MEMBERS_MAX, Member, Mode, NodeId, Part};

/// The newest format of a cluster that this release reads. Whatever the release before cannot read belongs to a new format, and
/// may be written only when [`Configuration::format`] has reached it.
pub const NEWEST_FORMAT: u32 = 2;
/// Maximum size of an encoded configuration in bytes.
pub const CONFIGURATION_BYTES_MAX: usize = 256 << 10;
/// Maximum number of earlier rules that an unconfirmed configuration can list.
const PREDECESSORS_MAX: usize = 16;

/// Orders the configurations of a cluster: first by the epoch that proposed it, then by version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConfigurationId {
    /// The epoch whose primary proposed the configuration.
    pub epoch: Epoch,
    /// Counts the proposals of the epoch's primary, from 0.
    pub version: u32,
}

/// Identifies the configuration that a node has on disk. A confirmed one is newer than a pending one with the same ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StoredConfiguration {
    /// Orders the configuration among those of the cluster.
    pub id: ConfigurationId,
    /// Whether the node has stored that the configuration is confirmed.
    pub is_confirmed: bool,
}

/// The members and the commit rule of a cluster, as each node stores them with its vote.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Configuration {
    /// Orders this configuration among those of the cluster.
    pub id: ConfigurationId,
    /// The format that every member reads.
    pub format: u32,
    /// Members and commit mode.
    pub rule: CommitRule,
    /// Rules that may still be in force while this configuration is not confirmed.
    pub predecessors: Vec<CommitRule>,
    /// Whether it is known that every later election finds this configuration.
    pub confirmed: bool,
}

impl Configuration {
    /// The first configuration of a new cluster. Epoch 0 has no primary: the first election follows.
    #[must_use]
    pub fn first(rule: CommitRule) -> Self {
        Self {
            id: ConfigurationId::default(),
            format: rule.needed_format(),
            rule,
            predecessors: Vec::new(),
            confirmed: true,
        }
    }

    /// The rules that an election has to satisfy.
    pub fn active(&self) -> impl Iterator<Item = &CommitRule> {
        let predecessors = if self.confirmed { &[][..] } else { &self.predecessors };
        std::iter::once(&self.rule).chain(predecessors)
    }

    /// What a node reports once it has this configuration on disk.
    #[must_use]
    pub const fn stored(&self) -> StoredConfiguration {
        StoredConfiguration { id: self.id, is_confirmed: self.confirmed }
    }

    /// All members, also those that only a predecessor names.
    pub fn all_members(&self) -> impl Iterator<Item = &Member> {
        let own = &self.rule;
        let earlier = self.active().skip(1).flat_map(|r| &r.members).filter(|m| own.member(m.disk).is_none());
        own.members.iter().chain(earlier)
    }

    /// Appends the encoded configuration to `out`. In format 1 it has no field for the format, as in the releases that know no
    /// other one.
    pub fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.id.epoch.0);
        put_varint(out, self.id.version.into());
        let names_format = self.format > 1;
        out.push(u8::from(self.confirmed) | u8::from(names_format) << 1);
        if names_format {
            put_varint(out, self.format.into());
        }
        encode_rule(&self.rule, self.format, out);
        put_varint(out, self.predecessors.len() as u64);
        self.predecessors.iter().for_each(|rule| encode_rule(rule, self.format, out));
    }

    /// Reads a configuration.
    ///
    /// # Errors
    /// Bytes that are not one, or a newer format.
    pub fn decode(c: &mut Cursor<'_>) -> Result<Self, Malformed> {
        Self::decode_up_to(NEWEST_FORMAT, c)
    }

    fn decode_up_to(newest: u32, c: &mut Cursor<'_>) -> Result<Self, Malformed> {
        let bad = Malformed("configuration");
        let id = ConfigurationId { epoch: Epoch(c.varint()?), version: u32::try_from(c.varint()?).map_err(|_| bad)? };
        let flags = c.u8()?;
        let confirmed = flags & 1 == 1;
        let format = match flags {
            0 | 1 => 1,
            2 | 3 => u32::try_from(c.varint()?).map_err(|_| bad)?,
            _ => return Err(bad),
        };
        if format > newest {
            return Err(Malformed("configuration, written by a newer version"));
        }
        let rule = decode_rule(c, format)?;
        let count = usize::try_from(c.varint()?).ok().filter(|n| *n <= PREDECESSORS_MAX).ok_or(bad)?;
        let predecessors = (0..count).map(|_| decode_rule(c, format)).collect::<Result<_, _>>()?;
        Ok(Self { id, format, rule, predecessors, confirmed })
    }
}

/// Adds a rule to the predecessors of a new configuration, unless an equal one is there. Returns false when there are
/// too many; the configuration must not be used then.
#[must_use]
pub(crate) fn add_predecessor(rules: &mut Vec<CommitRule>, rule: &CommitRule) -> bool {
    let mut rule = rule.clone();
    if matches!(rule.mode, Mode::Quorum | Mode::Sync) {
        // These rules do not depend on the primary. Without it more of them are equal.
        rule.primary = DiskId(0);
    }
    if rules.contains(&rule) {
        return true;
    }
    rules.push(rule);
    rules.len() <= PREDECESSORS_MAX
}

pub(crate) fn flag(c: &mut Cursor<'_>) -> Result<bool, Malformed> {
    match c.u8()? {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(Malformed("flag")),
    }
}

fn encode_rule(rule: &CommitRule, format: u32, out: &mut Vec<u8>) {
    let (mode, k) = match rule.mode {
        Mode::Sync => (0, 0),
        Mode::Quorum => (1, 0),
        Mode::SemiSync { k } => (2, k),
        Mode::Async => (3, 0),
    };
    out.extend([mode, k, rule.min_in_sync]);
    out.extend(rule.primary.0.to_le_bytes());
    put_varint(out, rule.members.len() as u64);
    for m in &rule.members {
        put_varint(out, m.node.0);
        out.extend(m.disk.0.to_le_bytes());
        let part = match m.part {
            Part::Voter => 0,
            Part::Witness => 1,
            Part::Learner => 2,
            Part::Joining => 3,
            Part::Spare => 4,
        };
        out.extend([part, m.in_sync.into()]);
        put_slice(out, m.addr.as_bytes());
        put_slice(out, m.client_addr.as_bytes());
        if format > 1 {
            put_slice(out, m.zone.as_bytes());
        }
    }
    if format > 1 {
        rule.policy.encode(out);
    }
}

fn decode_rule(c: &mut Cursor<'_>, format: u32) -> Result<CommitRule, Malformed> {
    let mode = match (c.u8()?, c.u8()?) {
        (0, 0) => Mode::Sync,
        (1, 0) => Mode::Quorum,
        (2, k) if k > 0 => Mode::SemiSync { k },
        (3, 0) => Mode::Async,
        _ => return Err(Malformed("commit mode")),
    };
    let min_in_sync = c.u8()?;
    let primary = DiskId(c.u64()?);
    let count = usize::try_from(c.varint()?).ok().filter(|n| *n <= MEMBERS_MAX).ok_or(Malformed("members"))?;
    let members = (0..count).map(|_| decode_member(c, format)).collect::<Result<_, _>>()?;
    let policy = if format > 1 { Policy::decode(c)? } else { Policy::default() };
    let rule = CommitRule { mode, min_in_sync, primary, members, policy };
    rule.check().map(|()| rule).map_err(|_| Malformed("commit rule"))
}

fn decode_member(c: &mut Cursor<'_>, format: u32) -> Result<Member, Malformed> {
    let node = NodeId(c.varint()?);
    let disk = DiskId(c.u64()?);
    let part = match c.u8()? {
        0 => Part::Voter,
        1 => Part::Witness,
        2 => Part::Learner,
        3 => Part::Joining,
        4 if format > 1 => Part::Spare,
        _ => return Err(Malformed("part of a member")),
    };
    let in_sync = flag(c)?;
    let addr = text(c)?;
    let client_addr = text(c)?;
    let zone = if format > 1 { text(c)? } else { String::new() };
    Ok(Member { node, disk, part, in_sync, addr, client_addr, zone })
}

pub(crate) fn text(c: &mut Cursor<'_>) -> Result<String, Malformed> {
    String::from_utf8(c.slice(256)?.to_vec()).map_err(|_| Malformed("address or zone"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_configuration_reads_back_and_a_cut_one_is_refused() {
        let member = |n, part| Member {
            node: NodeId(n),
            disk: DiskId(n * 1000),
            part,
            in_sync: n == 1,
            addr: format!("host-{n}:7401"),
            client_addr: format!("host-{n}:7400"),
            zone: format!("zone-{n}"),
        };
        let members = vec![member(1, Part::Voter), member(2, Part::Witness), member(7, Part::Joining)];
        let rule =
            CommitRule { mode: Mode::Sync, min_in_sync: 1, primary: DiskId(1000), members, policy: Policy::default() };
        let id = ConfigurationId { epoch: Epoch(9), version: 3 };
        let mut configuration =
            Configuration { id, format: 2, rule: rule.clone(), predecessors: Vec::new(), confirmed: false };
        let others =
            [rule.clone(), CommitRule { primary: DiskId(5), ..rule.clone() }, CommitRule { mode: Mode::Async, ..rule }];
        assert!(others.iter().all(|rule| add_predecessor(&mut configuration.predecessors, rule)));
        assert_eq!(configuration.predecessors.len(), 2, "mode sync does not depend on the primary");
        let mut bytes = Vec::new();
        configuration.encode(&mut bytes);
        assert!(bytes.len() < CONFIGURATION_BYTES_MAX);
        let mut c = Cursor::new(&bytes);
        assert_eq!(Configuration::decode(&mut c), Ok(configuration));
        assert!(c.is_empty());
        for cut in 0..bytes.len() {
            assert!(Configuration::decode(&mut Cursor::new(&bytes[..cut])).is_err(), "cut at {cut}");
        }
    }

    /// The releases that know only format 1 refuse every other byte.
    #[test]
    fn a_configuration_in_format_1_has_the_bytes_of_the_first_release_that_stored_one() {
        let member = Member {
            node: NodeId(1),
            disk: DiskId(2),
            part: Part::Voter,
            in_sync: true,
            addr: "a".into(),
            client_addr: "b".into(),
            zone: String::new(),
        };
        let rule = CommitRule {
            mode: Mode::Quorum,
            min_in_sync: 1,
            primary: DiskId(2),
            members: vec![member],
            policy: Policy::default(),
        };
        let mut configuration = Configuration::first(rule);
        let encoded = |c: &Configuration| {
            let mut bytes = Vec::new();
            c.encode(&mut bytes);
            bytes
        };
        let disk = [2, 0, 0, 0, 0, 0, 0, 0];
        let first = [&[0, 0, 1, 1, 0, 1][..], &disk, &[1, 1], &disk, &[0, 1, 1, b'a', 1, b'b', 0]].concat();
        assert_eq!(encoded(&configuration), first);
        configuration.format = 2;
        let bytes = encoded(&configuration);
        assert_eq!(Configuration::decode_up_to(2, &mut Cursor::new(&bytes)), Ok(configuration));
        let refused = Configuration::decode_up_to(1, &mut Cursor::new(&bytes)).unwrap_err();
        assert!(refused.to_string().contains("newer version"), "{refused}");
    }
}
