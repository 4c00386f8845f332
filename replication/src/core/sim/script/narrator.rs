//! Says in sentences what the nodes of a script do.

use std::time::Duration;

use crate::configuration::Configuration;
use crate::core::sim::world::{Record, World};
use crate::core::{Core, Effect, LogEnd, Message, NodeReport, Promise, Role};
use crate::rule::{CommitRule, Member, Part};

/// What the narrator last saw of a node.
#[derive(Clone, Default)]
struct Seen {
    promise: Promise,
    log: Vec<Record>,
    leads: bool,
    acknowledged: u64,
}

#[derive(Default)]
pub(super) struct Narrator {
    pub(super) is_silent: bool,
    began: Duration,
    /// The lines of this block, each with its time. The lines of `show` have none.
    lines: Vec<(Option<Duration>, String)>,
    nodes: Vec<Seen>,
    /// How many effects and answered reads have been told.
    effects: usize,
    reads: usize,
}

impl Narrator {
    pub(super) fn begin(&mut self, now: Duration) {
        self.began = now;
        self.lines.clear();
    }

    pub(super) fn text(&self) -> String {
        let line = |(at, text): &(Option<Duration>, String)| match at {
            Some(at) => format!("{:>5} ms  {text}", at.as_millis()),
            None => text.clone(),
        };
        let lines: Vec<_> = self.lines.iter().map(line).collect();
        if lines.is_empty() { "nothing happens".to_owned() } else { lines.join("\n") }
    }

    /// Nodes repeat their messages until something changes, so a block has each line only once.
    fn say(&mut self, w: &World, i: usize, what: &str) {
        let text = format!("n{} {what}", i + 1);
        if !self.is_silent && self.lines.iter().all(|(_, said)| *said != text) {
            self.lines.push((Some(w.now - self.began), text));
        }
    }

    /// Narrates what has happened since the last call.
    pub(super) fn look(&mut self, w: &World) {
        self.nodes.resize(w.nodes.len(), Seen::default());
        (0..w.nodes.len()).for_each(|i| self.tell_changes(w, i));
        let effects = w.effects.as_deref().unwrap_or_default();
        for (i, effect) in &effects[self.effects..] {
            self.tell_effect(w, *i, effect);
        }
        self.effects = effects.len();
        if let Some((i, lsn)) = w.ledger.last_read.filter(|_| w.ledger.reads > self.reads) {
            self.say(w, i, &format!("answers the read, as of LSN {lsn}"));
        }
        self.reads = w.ledger.reads;
    }

    fn tell_changes(&mut self, w: &World, i: usize) {
        let log = w.nodes[i].disk.records();
        let core = w.core(i);
        let leads = core.is_some_and(|core| matches!(core.role(), Role::Primary(_)));
        let early = core.filter(|core| core.rule().is_some_and(|rule| rule.max_lag().is_some()));
        let acknowledged = early.map_or(0, |core| core.acknowledged().lsn.0);
        let now = Seen { promise: self.nodes[i].promise.clone(), log: log.to_vec(), leads, acknowledged };
        let old = std::mem::replace(&mut self.nodes[i], now);
        if core.is_none() {
            return;
        }
        if old.leads && !leads {
            self.say(w, i, "steps down");
        }
        let same = old.log.iter().zip(log).take_while(|(old, new)| old == new).count();
        if same < old.log.len() {
            self.say(w, i, &format!("truncates {}", range(same, old.log.len())));
        }
        // The other records of a primary are told with the start of its epoch.
        if same < log.len() && (!leads || log[same].id != 0) {
            self.say(w, i, &format!("appends {}", range(same, log.len())));
        }
        if acknowledged > old.acknowledged.max(w.nodes[i].disk.commit as u64) {
            self.say(w, i, &format!("acknowledges LSN {acknowledged} before its commit"));
        }
    }

    fn tell_effect(&mut self, w: &World, i: usize, effect: &Effect) {
        let what = match effect {
            Effect::Save(promise) => return self.tell_promise(w, i, promise),
            Effect::CreateLog => "creates an empty log".to_owned(),
            Effect::Send { addr, envelope } if is_routine_probe(w, i, addr, &envelope.message) => return,
            Effect::Send { addr, envelope } => match sentence(addr, &envelope.message) {
                Some(what) => what,
                None => return,
            },
            Effect::SyncLog { .. } | Effect::CloseEpoch(_) => return,
            Effect::StartEpoch { epoch, lossy } => {
                format!("leads epoch {epoch}{}, and appends EpochStart", if *lossy { " on a new timeline" } else { "" })
            }
            Effect::Skip { records, .. } => format!("appends {records} empty records"),
            Effect::Commit(lsn) => format!("commits LSN {lsn}"),
            Effect::Refused(why) => format!("refuses: {why}"),
        };
        self.say(w, i, &what);
    }

    fn tell_promise(&mut self, w: &World, i: usize, new: &Promise) {
        let old = std::mem::replace(&mut self.nodes[i].promise, new.clone());
        if let Some(primary) = new.primary.filter(|_| (old.epoch, old.primary) != (new.epoch, new.primary)) {
            let whom = if primary.disk == new.disk { "itself".to_owned() } else { format!("n{}", primary.node) };
            self.say(w, i, &format!("stores its vote for {whom} in epoch {}", new.epoch));
        }
        let Some(c) = new.configuration.as_ref().filter(|_| new.configuration != old.configuration) else { return };
        let name = name(c);
        match (new.primary.is_none_or(|primary| primary.disk == new.disk), c.confirmed) {
            (true, false) => self.say(w, i, &format!("proposes {name}: {}", rule(&c.rule))),
            (true, true) if c.id.epoch.0 == 0 => self.say(w, i, &format!("stores {name}: {}", rule(&c.rule))),
            (true, true) => self.say(w, i, &format!("confirms {name}")),
            (false, _) if old.configuration.is_none_or(|old| old.id != c.id) => {
                self.say(w, i, &format!("stores {name}"));
            }
            // The confirmation reaches a replica with the next heartbeat.
            (false, _) => {}
        }
    }

    /// Adds a line with the state of each node.
    pub(super) fn show(&mut self, w: &World) {
        for (i, node) in w.nodes.iter().enumerate() {
            let role = match w.core(i).map(|core| (core.role(), Core::primary_is_alive(core))) {
                None => "down",
                Some((Role::Primary(_), _)) => "primary",
                Some((Role::Candidate(_), _)) => "candidate",
                Some((Role::Following, true)) => "follows",
                Some((Role::Following, false)) => "searches",
            };
            let runs = node.disk.records().chunk_by(|a, b| a.epoch == b.epoch);
            let run = |run: &[Record]| match run.len() {
                len @ ..=8 => vec![run[0].epoch.to_string(); len].join(" "),
                len => format!("{}×{len}", run[0].epoch),
            };
            let log = runs.map(run).collect::<Vec<_>>().join(" ");
            let epoch = node.disk.promise.epoch;
            let commit = node.disk.commit;
            self.lines.push((None, format!("n{} {role:<8} epoch {epoch}  commit {commit}  log [{log}]", i + 1)));
        }
    }
}

/// Names the records after `from`, up to `to`.
fn range(from: usize, to: usize) -> String {
    if to == from + 1 { format!("LSN {to}") } else { format!("LSN {} to {to}", from + 1) }
}

fn name(configuration: &Configuration) -> String {
    format!("configuration {}.{}", configuration.id.epoch, configuration.id.version)
}

fn rule(rule: &CommitRule) -> String {
    let member = |m: &Member| {
        let remarks = [
            (m.part != Part::Voter).then(|| m.part.as_str()),
            (m.part == Part::Voter && !m.in_sync && rule.is_degraded()).then_some("out of sync"),
            (m.disk.0 > 20).then_some("new disk"),
        ];
        remarks.into_iter().flatten().fold(format!("n{}", m.node), |text, remark| format!("{text} ({remark})"))
    };
    let bound = rule.max_lag().map(|bound| format!(" within {bound}")).unwrap_or_default();
    let zones: String = rule.policy.preferred_zones.iter().map(|zone| format!(", prefers {zone}")).collect();
    format!("{}{bound}, {}{zones}", rule.mode, rule.members.iter().map(member).collect::<Vec<_>>().join(" "))
}

fn log(report: &NodeReport) -> String {
    let LogEnd { epoch, lsn } = report.last;
    if report.has_data { format!("log ends at LSN {lsn} of epoch {epoch}") } else { "no log".to_owned() }
}

/// Whether a message only tests a connection (R42).
fn is_routine_probe(w: &World, from: usize, to: &str, message: &Message) -> bool {
    let prober = match message {
        Message::Probe => from,
        Message::Report(_) => super::index(to),
        _ => return false,
    };
    w.core(prober).is_some_and(Core::primary_is_alive)
}

/// Returns `None` for heartbeats and their replies, which would bury everything else.
fn sentence(to: &str, message: &Message) -> Option<String> {
    Some(match message {
        Message::Heartbeat { .. } | Message::HeartbeatReply { .. } => return None,
        Message::Probe => "probes the others".to_owned(),
        Message::Report(report) => {
            let primary = if report.primary_alive { "the primary is alive" } else { "no primary" };
            format!("answers {to}: {primary}, {}", log(report))
        }
        Message::RequestVote { epoch, .. } => format!("asks for votes in epoch {epoch}"),
        Message::Vote { granted: true, report, .. } => format!("gives {to} its vote: {}", log(report)),
        Message::Vote { granted: false, .. } => format!("denies {to} its vote"),
        Message::Stale { epoch } => format!("tells {to} that epoch {epoch} has begun"),
        Message::SteppedDown { .. } => "announces that it has stepped down".to_owned(),
        Message::TakeOver { .. } => format!("gives up its read leases, and asks {to} to take over"),
        Message::Join { .. } => "asks to join".to_owned(),
        Message::JoinRefused { why } => format!("does not take {to} in: {why}"),
    })
}
