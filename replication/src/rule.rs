//! The commit rule: which nodes must have a record on disk before it is committed, and which votes prove that no
//! committed record is missing.
//!
//! Both questions use one predicate, [`CommitRule::commits`], so that they cannot disagree \[I6\]. A node is identified by its
//! disk: after a disk was replaced or wiped, the node is a different member and its old promises do not count.

use std::fmt;
use std::str::FromStr;

use crate::policy::{MaxLag, Policy};

/// Number of a node in its cluster. The operator chooses it; it is unique and above 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(pub u64);

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// Random number of a data directory, created with it. Never 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DiskId(pub u64);

impl fmt::Display for DiskId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// Maximum number of voters in a cluster.
pub const VOTERS_MAX: usize = 9;
/// Maximum number of members, voters included.
pub const MEMBERS_MAX: usize = 16;

/// When a write is committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Mode {
    /// Durable on every in-sync replica.
    Sync,
    /// Durable on a majority of the voters with data.
    Quorum,
    /// Durable on the primary and any `k` replicas.
    SemiSync {
        /// Replicas besides the primary.
        k: u8,
    },
    /// Durable on the primary. With `max_lag`, that is only enough for the acknowledgement: see [`CommitRule::commit_mode`].
    Async,
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Mode::Sync => f.write_str("sync"),
            Mode::Quorum => f.write_str("quorum"),
            Mode::SemiSync { k } => write!(f, "semi-sync:{k}"),
            Mode::Async => f.write_str("async"),
        }
    }
}

/// A string that names no commit mode.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown mode {0:?}; use sync, quorum, semi-sync:K (K replicas besides the primary) or async")]
pub struct UnknownMode(pub String);

impl FromStr for Mode {
    type Err = UnknownMode;

    fn from_str(s: &str) -> Result<Self, UnknownMode> {
        match s {
            "sync" => Ok(Mode::Sync),
            "quorum" => Ok(Mode::Quorum),
            "async" => Ok(Mode::Async),
            _ => match s.strip_prefix("semi-sync:").and_then(|k| k.parse::<u8>().ok()) {
                Some(k) if k >= 1 && usize::from(k) < VOTERS_MAX => Ok(Mode::SemiSync { k }),
                _ => Err(UnknownMode(s.to_owned())),
            },
        }
    }
}

/// The kind of a member, which decides whether it votes and whether it stores data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Part {
    /// Votes, and holds the data.
    Voter,
    /// Votes, and stores no data (R28).
    Witness,
    /// Receives the log, but neither votes nor counts for a commit (R29).
    Learner,
    /// A learner that becomes a voter once it has caught up.
    Joining,
    /// A learner that takes the vote of a voter that has been gone for a while.
    Spare,
}

impl Part {
    /// The name that `status` shows.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Part::Voter => "voter",
            Part::Witness => "witness",
            Part::Learner => "learner",
            Part::Joining => "joining",
            Part::Spare => "spare",
        }
    }

    /// Whether the member votes.
    #[must_use]
    pub const fn votes(self) -> bool {
        matches!(self, Part::Voter | Part::Witness)
    }

    /// Whether the member receives the log.
    #[must_use]
    pub const fn has_data(self) -> bool {
        !matches!(self, Part::Witness)
    }
}

/// One node of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Member {
    /// The ID of the member's node.
    pub node: NodeId,
    /// The disk that holds the member's vote and data.
    pub disk: DiskId,
    /// Whether the member is a voter, a witness, a learner or a spare.
    pub part: Part,
    /// Whether mode `sync` waits for this member.
    pub in_sync: bool,
    /// Address at which the other nodes reach this member.
    pub addr: String,
    /// Address at which this member answers clients.
    pub client_addr: String,
    /// The building or region of this member, or empty if it is not known.
    pub zone: String,
}

impl Member {
    /// Whether this member is a voter with data in the in-sync set.
    pub(crate) fn is_in_sync(&self) -> bool {
        self.part == Part::Voter && self.in_sync
    }
}

/// Whether two zones are known to differ. A node without a zone may be in any of them.
#[must_use]
pub fn are_apart(zone: &str, other: &str) -> bool {
    !zone.is_empty() && !other.is_empty() && zone != other
}

/// A set of members, as bits over their index in [`CommitRule::members`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct MemberSet(u16);

impl MemberSet {
    /// Number of members in the set.
    #[must_use]
    pub const fn len(self) -> usize {
        self.0.count_ones() as usize
    }

    /// Whether the set is empty.
    #[must_use]
    pub const fn is_empty(self) -> bool {
        self.0 == 0
    }

    const fn contains_all(self, other: MemberSet) -> bool {
        self.0 & other.0 == other.0
    }

    const fn and(self, other: MemberSet) -> MemberSet {
        MemberSet(self.0 & other.0)
    }
}

/// Who the members are and when their acknowledgements commit a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommitRule {
    /// The commit mode.
    pub mode: Mode,
    /// Mode `sync`: minimum number of copies of an acknowledged write.
    pub min_in_sync: u8,
    /// The primary's disk.
    pub primary: DiskId,
    /// All members, sorted by node id.
    pub members: Vec<Member>,
    /// What the cluster may decide without an operator.
    pub policy: Policy,
}

/// The part of a rule that says how many copies a write needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Copies {
    /// The commit mode.
    pub mode: Mode,
    /// Mode `sync`: minimum number of copies of an acknowledged write.
    pub min_in_sync: u8,
}

impl Copies {
    /// Lowers the number as far as necessary for this many voters with data.
    #[must_use]
    pub fn within(self, nodes: usize) -> Self {
        let nodes = u8::try_from(nodes).unwrap_or(u8::MAX);
        let mode = match self.mode {
            Mode::SemiSync { .. } if nodes <= 1 => Mode::Quorum,
            Mode::SemiSync { k } => Mode::SemiSync { k: k.min(nodes - 1) },
            mode => mode,
        };
        Self { mode, min_in_sync: self.min_in_sync.min(nodes) }
    }
}

/// A rule that cannot work.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RuleError {
    /// No or too many voters, too many members, or one node twice.
    #[error("a cluster has 1 to {VOTERS_MAX} voters and at most {MEMBERS_MAX} members, each named once")]
    Members,
    /// The mode needs more copies than there are nodes with data.
    #[error("mode {mode} needs {needs} nodes with data, the cluster has {has}")]
    TooFew {
        /// The requested commit mode.
        mode: Mode,
        /// Number of nodes with data that the mode needs.
        needs: usize,
        /// Number of voters with data in the cluster.
        has: usize,
    },
}

impl CommitRule {
    /// Checks that the rule can commit anything at all.
    ///
    /// # Errors
    /// See [`RuleError`].
    pub fn check(&self) -> Result<(), RuleError> {
        let voters = self.voters().len();
        let ascending = self.members.windows(2).all(|m| m[0].node < m[1].node);
        if voters == 0 || voters > VOTERS_MAX || self.members.len() > MEMBERS_MAX || !ascending {
            return Err(RuleError::Members);
        }
        let needs = match self.commit_mode() {
            Mode::SemiSync { k } => usize::from(k) + 1,
            Mode::Sync => usize::from(self.min_in_sync).max(1),
            Mode::Quorum | Mode::Async => 1,
        };
        let has = self.data().len();
        if needs > has { Err(RuleError::TooFew { mode: self.mode, needs, has }) } else { Ok(()) }
    }

    /// How many copies a write needs.
    #[must_use]
    pub const fn copies(&self) -> Copies {
        Copies { mode: self.mode, min_in_sync: self.min_in_sync }
    }

    /// The oldest format of a cluster that can store this rule.
    #[must_use]
    pub fn needed_format(&self) -> u32 {
        let is_new = |m: &Member| !m.zone.is_empty() || m.part == Part::Spare;
        if self.policy != Policy::default() || self.members.iter().any(is_new) { 2 } else { 1 }
    }

    /// How far acknowledgements may be ahead of the commits; `None` if they never are.
    #[must_use]
    pub fn max_lag(&self) -> Option<MaxLag> {
        self.policy.max_lag.filter(|_| self.mode == Mode::Async)
    }

    /// The mode by which records are committed. With `max_lag`, the primary acknowledges them earlier, so a commit means that
    /// every later primary has the record. Of two data nodes, one may leave by a stored decision, as in mode `sync`.
    #[must_use]
    pub fn commit_mode(&self) -> Mode {
        match self.max_lag() {
            None => self.mode,
            Some(_) if self.data().len() == 2 => Mode::Sync,
            Some(_) => Mode::Quorum,
        }
    }

    /// The member on this disk.
    #[must_use]
    pub fn member(&self, disk: DiskId) -> Option<&Member> {
        self.members.iter().find(|m| m.disk == disk)
    }

    /// The member with this node id.
    #[must_use]
    pub fn by_node(&self, node: NodeId) -> Option<&Member> {
        self.members.iter().find(|m| m.node == node)
    }

    /// Returns a changed copy.
    #[must_use]
    pub fn with(&self, change: impl FnOnce(&mut Self)) -> Self {
        let mut new = self.clone();
        change(&mut new);
        new
    }

    pub(crate) fn set_in_sync(&mut self, disk: DiskId, in_sync: bool) {
        self.members.iter_mut().filter(|m| m.disk == disk).for_each(|m| m.in_sync = in_sync);
    }

    /// Gives a member another part. Of the parts, only a voter with data belongs to the in-sync set.
    pub(crate) fn set_part(&mut self, disk: DiskId, part: Part) {
        for member in self.members.iter_mut().filter(|m| m.disk == disk) {
            member.part = part;
            member.in_sync = part == Part::Voter;
        }
    }

    fn select(&self, which: impl Fn(&Member) -> bool) -> MemberSet {
        let bit = |(i, m)| if which(m) { 1u16 << i } else { 0 };
        MemberSet((0..16).zip(&self.members).map(bit).fold(0, |set, bit| set | bit))
    }

    /// The set of the members on these disks. Other disks are ignored.
    #[must_use]
    pub fn set(&self, contains: impl Fn(DiskId) -> bool) -> MemberSet {
        self.select(|m| contains(m.disk))
    }

    /// All voters, witnesses included.
    #[must_use]
    pub fn voters(&self) -> MemberSet {
        self.select(|m| matches!(m.part, Part::Voter | Part::Witness))
    }

    /// The voters with data.
    #[must_use]
    pub fn data(&self) -> MemberSet {
        self.select(|m| m.part == Part::Voter)
    }

    /// The voters that mode `sync` waits for.
    #[must_use]
    pub fn in_sync(&self) -> MemberSet {
        self.select(Member::is_in_sync)
    }

    /// Whether `nodes` contains a majority of the voters.
    #[must_use]
    pub fn is_majority(&self, nodes: MemberSet) -> bool {
        nodes.and(self.voters()).len() * 2 > self.voters().len()
    }

    /// Whether `nodes` contains a majority of the voters with data.
    #[must_use]
    pub fn is_majority_of_data(&self, nodes: MemberSet) -> bool {
        nodes.and(self.data()).len() * 2 > self.data().len()
    }

    /// Whether a record that is durable on exactly these nodes is committed \[I6\]. More nodes never undo a commit.
    #[must_use]
    pub fn commits(&self, durable: MemberSet) -> bool {
        self.commits_with(durable, self.set(|d| d == self.primary), self.in_sync())
    }

    /// Whether these nodes commit once one of them leads, and the others have left the in-sync set (R12).
    pub(crate) fn has_enough_copies(&self, nodes: MemberSet) -> bool {
        self.commits_with(nodes, MemberSet::default(), MemberSet::default())
    }

    fn commits_with(&self, durable: MemberSet, primary: MemberSet, in_sync: MemberSet) -> bool {
        let durable = durable.and(self.data());
        let on_primary = || durable.contains_all(primary) && !durable.is_empty();
        match self.commit_mode() {
            Mode::Sync => durable.contains_all(in_sync) && durable.len() >= usize::from(self.min_in_sync).max(1),
            Mode::Quorum => self.is_majority_of_data(durable),
            Mode::SemiSync { k } => on_primary() && durable.len() > usize::from(k),
            Mode::Async => on_primary(),
        }
    }

    /// Whether the other nodes could not commit anything among themselves. Then every committed record is on one of
    /// `nodes` (R4). `nodes` must leave out the voters that cannot vouch for their log.
    #[must_use]
    pub fn is_blocked_by(&self, nodes: MemberSet) -> bool {
        !self.commits(MemberSet(!nodes.0))
    }

    /// Whether answers from `nodes` prove that no other node leads: every election needs a node that answered.
    #[must_use]
    pub fn proves_leadership(&self, nodes: MemberSet) -> bool {
        self.is_majority(nodes) || self.commits(nodes)
    }

    /// Whether writes currently have fewer copies than the mode intends.
    #[must_use]
    pub fn is_degraded(&self) -> bool {
        self.commit_mode() == Mode::Sync && self.in_sync() != self.data()
    }

    /// The zones of the voters, sorted.
    #[must_use]
    pub fn zones(&self) -> Vec<&str> {
        let voters = self.members.iter().filter(|m| matches!(m.part, Part::Voter | Part::Witness));
        let mut zones: Vec<_> = voters.map(|m| m.zone.as_str()).filter(|zone| !zone.is_empty()).collect();
        zones.sort_unstable();
        zones.dedup();
        zones
    }

    /// Whether a primary among these nodes can confirm this rule and commit with them alone.
    #[must_use]
    pub fn works_with(&self, up: MemberSet) -> bool {
        self.is_majority(up) && self.has_enough_copies(up)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn rule(mode: Mode, data: u64, witnesses: u64) -> CommitRule {
        let member = |n| Member {
            node: NodeId(n),
            disk: DiskId(n),
            part: if n <= data { Part::Voter } else { Part::Witness },
            in_sync: true,
            addr: String::new(),
            client_addr: String::new(),
            zone: String::new(),
        };
        CommitRule {
            mode,
            min_in_sync: 1,
            primary: DiskId(1),
            members: (1..=data + witnesses).map(member).collect(),
            policy: Policy::default(),
        }
    }

    fn modes(n: u8) -> Vec<Mode> {
        let mut all = vec![Mode::Sync, Mode::Quorum, Mode::Async];
        all.extend((1..n).map(|k| Mode::SemiSync { k }));
        all
    }

    /// Calls `check` for every size, mode, primary and in-sync set that contains the primary.
    fn for_all_rules(n_max: u8, mut check: impl FnMut(&CommitRule, u16)) {
        for n in 1..=n_max {
            for mode in modes(n) {
                for primary in 1..=u64::from(n) {
                    let sets = if mode == Mode::Sync { 1..1u16 << n } else { (1 << n) - 1..1 << n };
                    for in_sync in sets.filter(|s| s & 1 << (primary - 1) != 0) {
                        let mut rule = CommitRule { primary: DiskId(primary), ..rule(mode, n.into(), 0) };
                        rule.members.iter_mut().enumerate().for_each(|(i, m)| m.in_sync = in_sync & 1 << i != 0);
                        check(&rule, 1 << n);
                    }
                }
            }
        }
    }

    #[test]
    fn more_copies_never_undo_a_commit() {
        for_all_rules(6, |rule, sets| {
            for s in (0..sets).filter(|s| rule.commits(MemberSet(*s))) {
                for more in (0..rule.members.len()).map(|i| 1 << i) {
                    assert!(rule.commits(MemberSet(s | more)), "{rule:?} {s:b} {more:b}");
                }
            }
        });
    }

    /// \[I6\]: blocking votes intersect every set that could commit, so one of them has every committed record.
    #[test]
    fn blocking_votes_meet_every_committing_set_and_no_others_do() {
        for_all_rules(6, |rule, sets| {
            for votes in 1..sets {
                let meets_all = (0..sets).filter(|s| rule.commits(MemberSet(*s))).all(|s| s & votes != 0);
                assert_eq!(rule.is_blocked_by(MemberSet(votes)), meets_all, "{rule:?} votes {votes:b}");
            }
        });
    }

    #[test]
    fn semi_sync_needs_all_but_k_votes_when_the_primary_is_gone() {
        let r = rule(Mode::SemiSync { k: 1 }, 3, 0);
        assert!(!r.is_blocked_by(r.set(|d| d == DiskId(2))));
        assert!(r.is_blocked_by(r.set(|d| d != DiskId(1))));
    }

    #[test]
    fn a_witness_votes_but_holds_no_copy() {
        let r = rule(Mode::Sync, 2, 1);
        assert!(r.is_majority(r.set(|d| d != DiskId(1))));
        assert!(!r.commits(r.set(|d| d == DiskId(3))));
    }

    #[test]
    fn rules_that_cannot_commit_are_rejected() {
        assert!(rule(Mode::Quorum, 3, 0).check().is_ok());
        assert_eq!(rule(Mode::Quorum, 10, 0).check(), Err(RuleError::Members));
        assert!(matches!(rule(Mode::SemiSync { k: 2 }, 2, 1).check(), Err(RuleError::TooFew { needs: 3, has: 2, .. })));
        let twice =
            CommitRule { members: vec![rule(Mode::Async, 1, 0).members[0].clone(); 2], ..rule(Mode::Async, 1, 0) };
        assert_eq!(twice.check(), Err(RuleError::Members));
    }

    #[test]
    fn modes_read_back() {
        for mode in modes(9) {
            assert_eq!(mode.to_string().parse::<Mode>(), Ok(mode));
        }
        assert!("semi-sync:0".parse::<Mode>().is_err() && "semi-sync:9".parse::<Mode>().is_err());
    }
}
