//! Changes of the configuration by a sitting primary: members, commit mode, and the in-sync set.

use std::time::Duration;

use super::primary::Departure;
use super::{Core, Effect, Message, PeerId, REPLACE_AFTER, Recipient, Role, omits};
use crate::configuration::{Configuration, ConfigurationId, add_predecessor};
use crate::policy::MaxLag;
use crate::rule::{CommitRule, DiskId, Member, Mode, NodeId, Part};

/// Longest time that a member waits before it returns to the in-sync set (R13).
const RETURN_MAX: Duration = Duration::from_secs(600);
/// How long a departure from the in-sync set lengthens the member's wait before it may return.
const DEPARTURES_COUNT_FOR: Duration = Duration::from_secs(3600);

/// What an operator can change while the cluster runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConfigurationChange {
    /// Switches to another commit mode.
    Mode {
        /// The new commit mode.
        mode: Mode,
        /// Mode `sync`: minimum number of copies.
        min_in_sync: u8,
    },
    /// Switches to mode `async` with a bound on the writes that a failover can lose (R26, R27).
    Bounded {
        /// How far acknowledgements may be ahead of the commits.
        max_lag: MaxLag,
        /// Whether a replica may take over without an operator.
        accepts_loss: bool,
    },
    /// The zones in which the primary should run. Empty means any.
    PreferZones(Vec<String>),
    /// Removes a member from the cluster.
    Remove(NodeId),
    /// A learner or a spare that has caught up becomes a voter.
    AddVoter(NodeId),
    /// A member that has caught up becomes a voter, and another voter leaves.
    Replace {
        /// The voter that leaves.
        old: NodeId,
        /// The member that takes its vote.
        new: NodeId,
    },
    /// Sets the time after which a spare takes the vote of a voter that is gone.
    SpareAfter(Duration),
}

/// Why a request was refused, for the operator.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ChangeRefusal(pub String);

impl Core {
    pub(super) fn refuse(&mut self, why: impl Into<String>) {
        self.effects.push(Effect::Refused(ChangeRefusal(why.into())));
    }

    /// Proposes a change, unless it would drop the last in-sync member in another zone too early. A disaster may have cut the
    /// network, and destroy this zone next, together with all writes that have no copy elsewhere (R39).
    pub(super) fn propose(&mut self, change: impl FnOnce(&mut CommitRule)) -> Result<(), ChangeRefusal> {
        let Some(old) = self.configuration() else { return self.propose_in(1, change) };
        let new = old.rule.with(change);
        if self.degrade_delay(&old.rule, &new).is_some() {
            let why = "the primary waits for the last in-sync copy outside its zone (node.degrade_after)";
            return Err(ChangeRefusal(why.into()));
        }
        self.propose_in(old.format, |rule| *rule = new)
    }

    /// Proposes an operator's change, unless the nodes that answer now could not go on under the new rule. Such a change
    /// could not be confirmed, and writes would stop until the missing nodes return (R35).
    pub(super) fn propose_if_workable(&mut self, change: impl FnOnce(&mut CommitRule)) -> Result<(), ChangeRefusal> {
        let (Role::Primary(state), Some(old)) = (&self.role, self.rule()) else { return self.propose(change) };
        let new = old.with(change);
        let answers = |disk| {
            let heard = state.peers.get(&disk).and_then(|peer| peer.last_heard_at);
            disk == self.me.disk || heard.is_some_and(|at| self.facts.now.saturating_sub(at) < self.timeouts().timeout)
        };
        if new != *old && new.check().is_ok() && !new.works_with(new.set(answers)) {
            let silent = new.members.iter().filter(|m| m.part.votes() && !answers(m.disk));
            let silent = silent.map(|m| m.node.to_string()).collect::<Vec<_>>().join(",");
            return Err(ChangeRefusal(format!(
                "this change would stop the cluster, because these nodes do not answer: {silent}. Start them first, or remove \
                 them with `mainstay cluster remove`"
            )));
        }
        self.propose_in(self.configuration().map_or(1, |c| c.format), |rule| *rule = new)
    }

    /// Proposes the present rule with a change, unless that changes nothing.
    ///
    /// The old rule becomes a predecessor, which records must satisfy until the change is confirmed, because the next election may
    /// find either configuration (R10). A pending proposal is replaced, and passes on its predecessors: it may need a node that is
    /// gone, and must not block the change that removes this node (R11).
    pub(super) fn propose_in(
        &mut self,
        format: u32,
        change: impl FnOnce(&mut CommitRule),
    ) -> Result<(), ChangeRefusal> {
        let keeps_read_leases = omits!(self, OldReadLeases);
        let is_complete = self.is_change_complete();
        let (Role::Primary(state), Some(old)) = (&mut self.role, &self.promise.configuration) else {
            return Err(ChangeRefusal("this node is not the primary".into()));
        };
        let rule = old.rule.with(change);
        if rule == old.rule && format == old.format {
            return Ok(());
        }
        rule.check().map_err(|e| ChangeRefusal(e.to_string()))?;
        if rule.needed_format() > format {
            return Err(ChangeRefusal(
                "this needs the new release on all nodes; upgrade them, and start those that are down".into(),
            ));
        }
        let mut predecessors = if old.confirmed { Vec::new() } else { old.predecessors.clone() };
        if old.confirmed && !add_predecessor(&mut predecessors, &old.rule) {
            return Err(ChangeRefusal("too many unconfirmed configurations".into()));
        }
        let id = ConfigurationId { epoch: state.epoch, version: old.id.version + 1 };
        if rule.policy.distance != old.rule.policy.distance {
            state.change_timeouts(id, keeps_read_leases);
        }
        // A voter may hold a proposal that this one replaces.
        state.superseded =
            if is_complete { Some(Vec::new()) } else { state.superseded.take().filter(|_| old.confirmed) };
        self.promise.configuration = Some(Configuration { id, format, rule, predecessors, confirmed: false });
        state.heartbeat_at = self.facts.now;
        self.save();
        // A cluster of one has nobody to wait for.
        self.confirm_and_commit();
        Ok(())
    }

    /// Checks that members or the mode may change now. A change replaces an unconfirmed one, which may need a node that
    /// is gone.
    pub(super) fn may_change(&self) -> Result<(), ChangeRefusal> {
        match &self.role {
            Role::Primary(r) if r.hand_over.is_some() => Err(ChangeRefusal("the primary is handing over".into())),
            Role::Primary(_) => Ok(()),
            Role::Following | Role::Candidate(_) => Err(ChangeRefusal("this node is not the primary".into())),
        }
    }

    fn change_mode(
        &mut self,
        mode: Mode,
        min_in_sync: u8,
        max_lag: Option<MaxLag>,
        accepts_loss: bool,
    ) -> Result<(), ChangeRefusal> {
        let caught_up = self.caught_up();
        self.propose_if_workable(|rule| {
            let has_mode = rule.mode == mode && rule.min_in_sync == min_in_sync;
            let has_bound = rule.policy.max_lag == max_lag && rule.policy.accepts_loss == accepts_loss;
            if has_mode && has_bound {
                // Another in-sync set would make this a change, which is refused while too many nodes are silent (R35).
                return;
            }
            rule.mode = mode;
            rule.min_in_sync = min_in_sync;
            rule.policy.max_lag = max_lag;
            rule.policy.accepts_loss = accepts_loss;
            rule.members.iter_mut().for_each(|m| m.in_sync = caught_up.contains(&m.node));
        })
    }

    pub(super) fn on_change(&mut self, change: ConfigurationChange) {
        let changed = self.may_change().and_then(|()| match change {
            ConfigurationChange::Mode { mode, min_in_sync } => self.change_mode(mode, min_in_sync, None, false),
            ConfigurationChange::Bounded { max_lag, accepts_loss } => {
                self.change_mode(Mode::Async, 1, Some(max_lag), accepts_loss)
            }
            ConfigurationChange::PreferZones(zones) => self.prefer_zones(zones),
            ConfigurationChange::AddVoter(node) => self.add_voter(node),
            ConfigurationChange::Replace { old, new } => self.replace(old, new),
            ConfigurationChange::SpareAfter(time) => self.set_spare_after(time),
            ConfigurationChange::Remove(node) if node == self.me.node => {
                Err(ChangeRefusal("this node is the primary; hand over first (`mainstay cluster switchover`)".into()))
            }
            ConfigurationChange::Remove(node) => match self.rule().and_then(|r| r.by_node(node)) {
                Some(_) => self.propose_if_workable(|rule| rule.members.retain(|m| m.node != node)),
                None => Err(ChangeRefusal(format!("there is no node {node} in this cluster"))),
            },
        });
        if let Err(ChangeRefusal(why)) = changed {
            self.refuse(why);
        }
    }

    /// Answers a probe. A member that has moved to another address gets its entry changed.
    pub(super) fn on_probe(&mut self, from: PeerId, addr: String, client_addr: String) {
        let report = self.report(self.facts.last);
        self.send(addr.clone(), Some(from.disk), Message::Report(report));
        let known = self.rule().and_then(|r| r.member(from.disk));
        if known.is_some_and(|m| m.addr != addr || m.client_addr != client_addr) && self.may_change().is_ok() {
            let moved = |rule: &mut CommitRule| {
                for m in rule.members.iter_mut().filter(|m| m.disk == from.disk) {
                    m.addr = addr.clone();
                    m.client_addr = client_addr.clone();
                }
            };
            // The node asks again.
            let _ = self.propose(moved);
        }
    }

    /// Asks the members of a cluster to add this node. Only their primary can do that. `restored` is a node that is
    /// meant to replace that cluster, which a promotion would undo.
    pub(super) fn ask_to_join(&mut self, members: Vec<Recipient>, has_primary: bool, restored: Option<NodeId>) {
        let timeouts = self.timeouts();
        let part = if self.options.part == Part::Voter { Part::Joining } else { self.options.part };
        self.send_to_all(members, &Message::Join { part });
        if let Some(node) = restored.filter(|_| !has_primary) {
            self.refuse(format!(
                "this node is empty, and waits for node {node}, whose restored data cannot form a cluster while another node \
                 has old data"
            ));
        } else if !has_primary && self.pre_vote.time_without_primary(self.facts.now) >= 2 * timeouts.timeout {
            self.refuse(
                "this node is empty, and cannot vote before a primary has taken it in, but there is none; start the nodes \
                 that have data. If too many disks are gone forever, name their nodes in `mainstay cluster promote \
                 --accept-loss --destroyed`",
            );
        }
    }

    /// Handles a request to join from a new node, or from a known one with a new disk (R14).
    pub(super) fn on_join(&mut self, from: PeerId, addr: String, client_addr: String, part: Part) {
        let (Role::Primary(state), Some(rule)) = (&self.role, self.rule()) else { return };
        let known = rule.by_node(from.node).map(|m| m.disk);
        if known == Some(from.disk) || part == Part::Voter || self.may_change().is_err() {
            return;
        }
        let joined = if let Some(old) = known {
            // The old disk must have been silent for a while, or a node with a wrong ID would displace a running one.
            let heard = state.peers.get(&old).and_then(|p| p.last_heard_at).unwrap_or(state.since());
            if old == self.me.disk || self.facts.now.saturating_sub(heard) < REPLACE_AFTER {
                let why = format!(
                    "node {} of this cluster is running, or was until a moment ago; start this node with another \
                     --node-id, or wait {} s if it replaces that node",
                    from.node,
                    REPLACE_AFTER.as_secs()
                );
                return self.send(addr, Some(from.disk), Message::JoinRefused { why });
            }
            let part = rule.member(old).map_or(part, |m| self.part_with_new_disk(m.part, part));
            let in_sync = rule.commit_mode() != Mode::Sync;
            let node = from.node;
            let disk = from.disk;
            let addr = addr.clone();
            self.replace_disk(old, Member { node, disk, part, in_sync, addr, client_addr, zone: String::new() })
        } else {
            let member = Member {
                node: from.node,
                disk: from.disk,
                part,
                in_sync: false,
                addr: addr.clone(),
                client_addr,
                zone: String::new(),
            };
            self.propose(|rule| {
                rule.members.push(member);
                rule.members.sort_by_key(|m| m.node);
            })
        };
        if let Err(ChangeRefusal(why)) = joined {
            self.send(addr, Some(from.disk), Message::JoinRefused { why });
        }
    }

    /// Replaces the disk of a member. The new disk votes at once, because perhaps no write can be committed before it
    /// has caught up. If writes wait for the old disk as the last copy in another zone, they wait for the new one for the rest of
    /// that time. Otherwise, a wiped disk would end that wait early (R39).
    fn replace_disk(&mut self, old: DiskId, mut new: Member) -> Result<(), ChangeRefusal> {
        let replace = |rule: &mut CommitRule, new: &Member| {
            rule.members.iter_mut().filter(|m| m.disk == old).for_each(|m| m.clone_from(new))
        };
        let awaited =
            self.rule().and_then(|rule| rule.member(old)).filter(|_| !self.may_degrade(|rule| replace(rule, &new)));
        let stalled = awaited.map(|member| self.stalled_for(member));
        if let Some(member) = awaited {
            new.in_sync = true;
            new.zone = member.zone.clone();
        }
        self.propose(|rule| replace(rule, &new))?;
        if let Role::Primary(state) = &mut self.role {
            // What the old disk has acknowledged is no longer a copy.
            state.peers.remove(&old);
            if let Some(stalled) = stalled {
                let peer = state.peers.entry(new.disk).or_default();
                peer.last_heard_at = Some(self.facts.now);
                peer.last_progress_at = self.facts.now.saturating_sub(stalled);
            }
        }
        Ok(())
    }

    /// Gives a vote to new members, and updates the in-sync set. A new member must catch up first, because a voter that is far
    /// behind would delay commits (R14).
    pub(super) fn adjust_members(&mut self) {
        self.update_kept_up_since();
        let Some((state, configuration)) = self.leading() else { return };
        let rule = &configuration.rule;
        let may_change = configuration.confirmed && state.hand_over.is_none();
        let keeps_up = |d| state.peers.get(&d).is_some_and(|p| p.kept_up_since.is_some_and(|at| at < self.facts.now));
        let ready = |m: &&Member| m.part == Part::Joining && keeps_up(m.disk);
        if let Some(disk) = rule.members.iter().find(ready).map(|m| m.disk).filter(|_| may_change) {
            // If it is refused now, the next tick tries again.
            let _ = self.propose(|rule| rule.set_part(disk, Part::Voter));
            return;
        }
        if rule.commit_mode() == Mode::Sync {
            self.adjust_in_sync_set();
        }
    }

    /// Records which nodes have kept up with the commit LSN, and since when.
    fn update_kept_up_since(&mut self) {
        let timeouts = self.timeouts();
        let now = self.facts.now;
        let Role::Primary(state) = &mut self.role else { return };
        let own = state.durable;
        let since = state.since();
        let is_established = state.is_established;
        let samples = &mut state.commit_samples;
        if now.saturating_sub(samples.sampled_at) >= timeouts.read_lease {
            samples.older = samples.newer;
            samples.newer = state.commit;
            samples.sampled_at = now;
        }
        let needed = samples.older.max(state.epoch_start);
        for peer in state.peers.values_mut() {
            let is_here = peer.last_heard_at.is_some_and(|at| now.saturating_sub(at) < timeouts.timeout);
            if peer.durable >= own {
                // No record waits for it.
                peer.last_progress_at = now;
            }
            // While all records wait for a stuck disk, the commit LSN does not move on.
            let keeps_up = is_here && is_established && peer.durable >= needed && !peer.is_stuck(own, since, now);
            peer.kept_up_since = if keeps_up { peer.kept_up_since.or(Some(now)) } else { None };
        }
    }

    /// Decides to run with fewer copies, or with all again \[I7\]: removes silent and stuck nodes from the in-sync set, and
    /// takes them back when they have kept up again.
    fn adjust_in_sync_set(&mut self) {
        let now = self.facts.now;
        // If a proposal is refused now, the next tick tries again.
        if let Some(exchange) = self.next_departure() {
            let Role::Primary(state) = &mut self.role else { return };
            state.departures.retain(|departure| now.saturating_sub(departure.at) < DEPARTURES_COUNT_FOR);
            state.departures.push(Departure { disk: exchange.leaves, at: now });
            let _ = self.propose(|rule| exchange.apply(rule));
        } else if let Some(disk) = self.next_return() {
            let _ = self.propose(|rule| rule.set_in_sync(disk, true));
        }
    }

    /// Whether a member of the in-sync set is silent or stuck. Mode `sync` commits nothing until that member has left the set (R12).
    pub(super) fn holds_up_writes(&self, member: &Member) -> bool {
        let Role::Primary(state) = &self.role else { return false };
        let now = self.facts.now;
        let peer = state.peers.get(&member.disk).copied().unwrap_or_default();
        let is_silent = now.saturating_sub(peer.last_heard_at.unwrap_or(state.since())) >= self.timeouts().timeout;
        let is_stuck = peer.is_stuck(state.durable, state.since(), now);
        member.disk != self.me.disk && member.is_in_sync() && (is_silent || is_stuck)
    }

    /// Returns a member that leaves the in-sync set now, and its substitute if it needs one.
    fn next_departure(&self) -> Option<InSyncExchange> {
        let rule = self.rule()?;
        // A substitute skips the wait of a member that returns (R13), because no write can be committed meanwhile.
        let is_ready = |m: &&Member| m.part == Part::Voter && !m.in_sync && self.has_caught_up(m);
        let may_shrink = rule.in_sync().len() > usize::from(rule.min_in_sync).max(1);
        for gone in rule.members.iter().filter(|m| self.holds_up_writes(m)) {
            // The set needs a substitute if it would get too small, or lose its last copy in another zone too early (R39).
            let is_allowed = |exchange: &InSyncExchange| self.may_degrade(|rule| exchange.apply(rule));
            let alone = InSyncExchange { leaves: gone.disk, substitute: None };
            if may_shrink && is_allowed(&alone) {
                return Some(alone);
            }
            let mut ready: Vec<_> = rule.members.iter().filter(is_ready).collect();
            ready.sort_by_key(|m| !self.is_in_other_zone(m));
            let with = |m: &Member| InSyncExchange { substitute: Some(m.disk), ..alone };
            if let Some(exchange) = ready.into_iter().map(with).find(is_allowed) {
                return Some(exchange);
            }
        }
        None
    }

    /// Returns a voter that has kept up for long enough to return to the in-sync set. Each departure pauses writes, so the wait
    /// doubles with each recent one (R13).
    fn next_return(&self) -> Option<DiskId> {
        let (Role::Primary(state), Some(rule)) = (&self.role, self.rule()) else { return None };
        let is_back = |disk: &DiskId| {
            let departures = state.departures.iter().filter(|departure| departure.disk == *disk).count();
            let doublings = departures.saturating_sub(1).min(10);
            let wait = (self.timeouts().timeout * (1 << doublings)).min(RETURN_MAX);
            let since = state.peers.get(disk).and_then(|p| p.kept_up_since);
            since.is_some_and(|at| self.facts.now.saturating_sub(at) >= wait)
        };
        rule.members.iter().filter(|m| m.part == Part::Voter && !m.in_sync).map(|m| m.disk).find(is_back)
    }
}

/// A member leaves the in-sync set, and another one may take its place in the same change.
#[derive(Clone, Copy)]
struct InSyncExchange {
    leaves: DiskId,
    substitute: Option<DiskId>,
}

impl InSyncExchange {
    fn apply(self, rule: &mut CommitRule) {
        rule.set_in_sync(self.leaves, false);
        if let Some(disk) = self.substitute {
            rule.set_in_sync(disk, true);
        }
    }
}
