//! The simulated cluster around the cores: clocks, disks, a network, and the streams that carry records.
//!
//! Everything happens in one thread, in an order that depends only on the seed.

mod stream;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use mainstay_engine::rng::{Rng, SeededRng};
use mainstay_engine::{Epoch, Lsn};

use self::stream::{Batch, Pull};
use super::ledger::Ledger;
use crate::core::{Core, CoreOptions, Effect, Envelope, Event, LocalFacts, LogEnd, Message, OmittedRule, Promise};
use crate::rule::DiskId;

pub(super) const fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

/// A record of the log. Its LSN is its index plus 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Record {
    pub(super) epoch: Epoch,
    /// 0 if the record is no write.
    pub(super) id: u64,
}

#[derive(Debug, Default)]
pub(super) struct Disk {
    pub(super) promise: Promise,
    /// `None`: there is no log, not even an empty one.
    pub(super) log: Option<Vec<Record>>,
    /// How many records survive a crash.
    pub(super) synced: usize,
    /// How many records are known to be committed.
    pub(super) commit: usize,
    pub(super) stuck_until: Duration,
    /// Votes cannot be stored.
    pub(super) full_until: Duration,
    /// Every tenth sync takes up to this long.
    pub(super) slow: Duration,
    /// Every sync takes this much longer. Storing a promise needs two.
    pub(super) delay: Duration,
    /// The node asks for new records only this often.
    pub(super) stream_gap: Duration,
}

impl Disk {
    pub(super) fn records(&self) -> &[Record] {
        self.log.as_deref().unwrap_or_default()
    }

    fn end(&self, len: usize) -> LogEnd {
        let last = self.records()[..len].last();
        LogEnd { epoch: last.map_or(Epoch(0), |r| r.epoch), lsn: Lsn(len as u64) }
    }
}

enum Input {
    Event(Event),
    /// The log is on disk up to here.
    Synced {
        len: usize,
        votes: Vec<Epoch>,
    },
    Pull(Pull),
    Batch(Batch),
    Write,
    Read,
}

struct Read {
    arrived: Duration,
    /// Number of records that were acknowledged when the read arrived.
    required: usize,
    /// How many records the read sees, once the node can tell what is committed.
    sees: Option<usize>,
}

struct Sync {
    began: Duration,
    len: usize,
    votes: Vec<Epoch>,
}

/// What a running process has in memory.
pub(super) struct Process {
    pub(super) core: Core,
    pub(super) is_paused: bool,
    inbox: VecDeque<Input>,
    effects: VecDeque<Effect>,
    saving: Option<Promise>,
    sync: Option<Sync>,
    /// A further sync is needed: for these votes, or only for new records.
    next_sync: Option<Vec<Epoch>>,
    /// The node has caught up when the log is on disk up to here, if the epoch is still the same.
    pub(super) catches_up: Option<(Epoch, usize)>,
    /// The log is the same as that of this primary up to here.
    matched: Option<(Epoch, DiskId, usize)>,
    pulled: Duration,
    pulls: BTreeMap<usize, Pull>,
    reads: Vec<Read>,
    /// The store appends no further write in this epoch.
    closed: Option<Epoch>,
}

pub(super) struct SimNode {
    pub(super) start: CoreOptions,
    pub(super) disk: Disk,
    /// What the clock showed at time 0, and its speed.
    pub(super) clock: (Duration, f64),
    /// The newest format that the installed release reads.
    pub(super) reads: u32,
    /// Counts crashes and starts, so that what belongs to an earlier process is dropped.
    pub(super) life: u64,
    pub(super) process: Option<Process>,
}

#[derive(Default)]
pub(super) struct Network {
    /// Directions in which nothing gets through.
    pub(super) cuts: BTreeSet<(usize, usize)>,
    /// Messages lost, in percent.
    pub(super) loss: u64,
    pub(super) delay: Duration,
    /// Added to every message from one zone to another.
    pub(super) between_zones: Duration,
}

type Action = Box<dyn FnOnce(&mut World)>;

pub(super) struct World {
    pub(super) now: Duration,
    pub(super) nodes: Vec<SimNode>,
    pub(super) network: Network,
    pub(super) ledger: Ledger,
    pub(super) omitted: Option<OmittedRule>,
    pub(super) prints: bool,
    /// The faults are over.
    pub(super) is_healing: bool,
    /// A disk or a log was lost.
    pub(super) has_lost_data: bool,
    /// How often, in percent, all nodes crash just after an epoch has started.
    pub(super) crashes_at_start: u64,
    /// How many records a replica takes at once.
    pub(super) batch: Option<usize>,
    /// Usual time of a sync.
    pub(super) sync_time: Duration,
    /// Every effect so far with its node, if a script wants to tell them.
    pub(super) effects: Option<Vec<(usize, Effect)>>,
    /// The source of random choices. With `None`, every choice is the first one.
    random: Option<SeededRng>,
    queue: BTreeMap<(Duration, u64), Action>,
    count: u64,
}

impl World {
    pub(super) fn new(seed: u64, omitted: Option<OmittedRule>) -> Self {
        Self {
            now: Duration::ZERO,
            nodes: Vec::new(),
            network: Network { delay: ms(1), ..Network::default() },
            ledger: Ledger::default(),
            omitted,
            prints: std::env::var_os("MAINSTAY_TRACE").is_some(),
            is_healing: false,
            has_lost_data: false,
            crashes_at_start: 0,
            batch: None,
            sync_time: ms(1),
            effects: None,
            random: Some(SeededRng::new(seed)),
            queue: BTreeMap::new(),
            count: 0,
        }
    }

    /// A world for scripts. Its disks are instant, and each message takes 0.1 ms.
    pub(super) fn without_chance() -> Self {
        Self { effects: Some(Vec::new()), random: None, batch: Some(usize::MAX), ..Self::new(0, None) }
    }

    pub(super) fn below(&self, bound: u64) -> u64 {
        self.random.as_ref().map_or(0, |random| random.below(bound))
    }

    pub(super) fn chance(&self, percent: u64) -> bool {
        self.below(100) < percent
    }

    pub(super) fn time_below(&self, bound: Duration) -> Duration {
        Duration::from_micros(self.below(u64::try_from(bound.as_micros()).unwrap()))
    }

    pub(super) fn trace(&self, node: usize, text: impl FnOnce() -> String) {
        if self.prints {
            println!("{:>9.4} n{} {}", self.now.as_secs_f64(), node + 1, text());
        }
    }

    pub(super) fn after(&mut self, delay: Duration, action: impl FnOnce(&mut World) + 'static) {
        self.count += 1;
        self.queue.insert((self.now + delay, self.count), Box::new(action));
    }

    /// Runs until `done` or for `duration`. Returns whether it is done.
    pub(super) fn run(&mut self, duration: Duration, done: impl Fn(&World) -> bool) -> Result<bool, String> {
        let end = self.now + duration;
        while self.queue.first_key_value().is_some_and(|((at, _), _)| *at <= end) {
            let ((at, _), action) = self.queue.pop_first().unwrap();
            self.now = at;
            action(self);
            if let Some(violation) = self.ledger.violation.take() {
                return Err(violation);
            }
            if done(self) {
                return Ok(true);
            }
        }
        self.now = end;
        Ok(done(self))
    }

    pub(super) fn core(&self, i: usize) -> Option<&Core> {
        self.nodes[i].process.as_ref().map(|p| &p.core)
    }

    pub(super) fn clock(&self, i: usize) -> Duration {
        let (start, speed) = self.nodes[i].clock;
        start + self.now.mul_f64(speed)
    }

    fn facts(&self, i: usize) -> LocalFacts {
        let SimNode { disk, process, .. } = &self.nodes[i];
        let began = process.as_ref().and_then(|p| p.sync.as_ref()).map_or(self.now, |s| s.began);
        LocalFacts {
            now: self.clock(i),
            last: disk.end(disk.records().len()),
            log_bytes: disk.records().len() as u64 * super::bounded_loss::RECORD_BYTES,
            has_data: disk.log.is_some(),
            sync_age: self.now - began,
            // So only failed elections lengthen the timeout.
            sync_time: Duration::ZERO,
            is_unfit: false,
            is_full: false,
            has_remote_tables: false,
        }
    }

    pub(super) fn start(&mut self, i: usize) {
        let now = self.clock(i);
        let node = &mut self.nodes[i];
        assert!(node.process.is_none());
        let mut core = Core::new(node.start.clone(), node.disk.promise.clone(), now);
        core.omit(self.omitted);
        core.read_up_to(node.reads);
        node.life += 1;
        node.process = Some(Process {
            core,
            is_paused: false,
            inbox: VecDeque::new(),
            effects: VecDeque::new(),
            saving: None,
            sync: None,
            next_sync: None,
            catches_up: None,
            matched: None,
            pulled: Duration::ZERO,
            pulls: BTreeMap::new(),
            reads: Vec::new(),
            closed: None,
        });
        let life = node.life;
        self.trace(i, || "starts".into());
        self.tick(i, life);
    }

    /// Ends the process. Records that were not synced may be lost.
    pub(super) fn crash(&mut self, i: usize) {
        let Some(process) = self.nodes[i].process.take() else { return };
        self.trace(i, || "crashes".into());
        let half_saved = self.chance(50);
        let lost = self.below(4);
        let new_clock = self.time_below(ms(100_000));
        let machine_fails = self.chance(30);
        let SimNode { disk, life, clock, .. } = &mut self.nodes[i];
        *life += 1;
        if machine_fails {
            clock.0 = new_clock;
        }
        if let Some(promise) = process.saving.filter(|_| half_saved) {
            disk.promise = promise;
            self.ledger.stored(&disk.promise);
        }
        if let Some(log) = &mut disk.log {
            let unsynced = log.len() - disk.synced;
            log.truncate(disk.synced + unsynced * usize::try_from(lost).unwrap() / 3);
            disk.synced = log.len();
            disk.commit = disk.commit.min(log.len());
        }
        for other in (0..self.nodes.len()).filter(|other| *other != i) {
            // The connection is closed, and a new one is refused.
            let delay = 3 * self.network.between_zones + ms(1) + self.time_below(ms(5));
            self.after(delay, move |w| {
                let follows = |w: &World| w.core(other)?.follows().map(|(peer, _)| peer.node);
                if w.nodes[i].process.is_none() && follows(w) == Some(w.nodes[i].start.node) {
                    w.input(other, Input::Event(Event::PrimaryGone));
                }
            });
        }
    }

    pub(super) fn pause(&mut self, i: usize, duration: Duration) {
        let life = self.nodes[i].life;
        let Some(process) = &mut self.nodes[i].process else { return };
        process.is_paused = true;
        self.trace(i, || format!("pauses for {duration:?}"));
        self.after(duration, move |w| {
            if let Some(process) = w.process(i, life) {
                process.is_paused = false;
                w.trace(i, || "continues".into());
                w.work(i);
            }
        });
    }

    /// Lets a paused process continue. Its threads wake up in any order, and the one with this event is first.
    pub(super) fn resume_with(&mut self, i: usize, event: Event) {
        self.step(i, event);
        self.nodes[i].process.as_mut().unwrap().is_paused = false;
        self.work(i);
    }

    fn process(&mut self, i: usize, life: u64) -> Option<&mut Process> {
        let node = &mut self.nodes[i];
        node.process.as_mut().filter(|_| node.life == life)
    }

    fn tick(&mut self, i: usize, life: u64) {
        let now = self.now;
        let own_time = self.clock(i);
        let Some(process) = self.process(i, life) else { return };
        if process.inbox.is_empty() && own_time >= process.core.quiet_until() {
            process.inbox.push_back(Input::Event(Event::Tick));
        }
        let silence = now.saturating_sub(process.pulled);
        let epoch = process.core.promise().epoch;
        let is_connected = process.matched.is_some_and(|(matched, ..)| matched == epoch);
        self.work(i);
        if silence >= self.nodes[i].disk.stream_gap.max(if is_connected { ms(50) } else { ms(10) }) {
            self.pull(i);
        }
        self.after(ms(10), move |w| w.tick(i, life));
    }

    pub(super) fn event(&mut self, i: usize, event: Event) {
        self.trace(i, || format!("{event:?}"));
        self.input(i, Input::Event(event));
    }

    pub(super) fn write(&mut self, i: usize) {
        self.input(i, Input::Write);
    }

    pub(super) fn read(&mut self, i: usize) {
        self.input(i, Input::Read);
    }

    fn input(&mut self, i: usize, input: Input) {
        if let Some(process) = &mut self.nodes[i].process {
            process.inbox.push_back(input);
            self.work(i);
        }
    }

    fn send(&mut self, from: usize, to: usize, input: Input) {
        if self.network.cuts.contains(&(from, to)) || self.chance(self.network.loss) {
            return;
        }
        let is_far = self.nodes[from].start.zone != self.nodes[to].start.zone;
        let distance = if is_far { self.network.between_zones } else { Duration::ZERO };
        let delay = distance + Duration::from_micros(100) + self.time_below(self.network.delay);
        self.after(delay, move |w| w.input(to, input));
    }

    /// Sends a message of a core, unless the receiver's release cannot decode it.
    fn deliver(&mut self, from: usize, to: usize, envelope: Envelope) {
        let configuration = match &envelope.message {
            Message::Heartbeat { configuration, .. } => configuration,
            Message::Report(report) | Message::Vote { report, .. } => &report.configuration,
            _ => &None,
        };
        if configuration.as_ref().is_some_and(|c| c.format > self.nodes[to].reads) {
            if matches!(envelope.message, Message::Heartbeat { .. }) {
                self.ledger.violation = Some(format!("node {} cannot read the configuration of its cluster", to + 1));
            }
            return;
        }
        let reads = self.nodes[from].reads;
        self.send(from, to, Input::Event(Event::Received { envelope: Box::new(envelope), max_format: reads }));
    }

    /// Carries out effects and takes what arrived, one after the other. A node waits while it saves its promise.
    fn work(&mut self, i: usize) {
        while let Some(process) = &mut self.nodes[i].process
            && !process.is_paused
            && process.saving.is_none()
        {
            if let Some(effect) = process.effects.pop_front() {
                self.carry_out(i, effect);
            } else if let Some(input) = process.inbox.pop_front() {
                self.take(i, input);
            } else {
                self.answer_pulls(i);
                return self.answer_reads(i);
            }
        }
    }

    fn step(&mut self, i: usize, event: Event) {
        let facts = self.facts(i);
        let Some(process) = &mut self.nodes[i].process else { return };
        let before = (self.prints && event != Event::Tick).then(|| format!("{event:?}"));
        let effects = process.core.step(facts, event);
        process.effects.extend(effects);
        super::bounded_loss::acknowledge(self, i);
        if let Some(event) = before {
            self.trace(i, || format!("takes {event}"));
        }
    }

    /// Appends a write that the primary has admitted, perhaps a while ago.
    pub(super) fn append_admitted(&mut self, i: usize) {
        let Some(process) = &self.nodes[i].process else { return };
        if let Some(epoch) = process.core.leads().filter(|epoch| process.closed != Some(*epoch)) {
            self.count += 1;
            self.ledger.early.written(self.count, self.now);
            self.append(i, Record { epoch, id: self.count });
        }
    }

    fn take(&mut self, i: usize, input: Input) {
        match input {
            Input::Event(event) => self.step(i, event),
            Input::Synced { len, votes } => {
                // The log may have been cut meanwhile.
                let disk = &self.nodes[i].disk;
                let last = disk.end(len.min(disk.synced));
                votes.into_iter().for_each(|epoch| self.step(i, Event::LogSynced { epoch, last }));
                self.step(i, Event::Durable(last.lsn));
                let SimNode { disk, process: Some(process), .. } = &mut self.nodes[i] else { return };
                let epoch = process.core.promise().epoch;
                let synced = disk.synced;
                if process.catches_up.take_if(|(e, len)| *e == epoch && *len <= synced).is_some() {
                    self.step(i, Event::CaughtUp);
                }
                if self.nodes[i].disk.stream_gap.is_zero() {
                    self.pull(i);
                }
            }
            Input::Pull(pull) => {
                if self.core(i).and_then(Core::leads) != Some(pull.epoch) {
                    return;
                }
                let disk = pull.disk;
                let starts = pull.starts;
                let epoch = pull.epoch;
                self.step(
                    i,
                    match pull.matched {
                        Some((_, synced)) => Event::Ack { disk, stream: starts, epoch, durable: Lsn(synced as u64) },
                        None => Event::Connected { disk, stream: starts, last: Lsn(pull.len as u64) },
                    },
                );
                self.nodes[i].process.as_mut().unwrap().pulls.insert(pull.from, pull);
            }
            Input::Batch(batch) => self.append_batch(i, &batch),
            Input::Write => {
                let core = self.core(i).unwrap();
                let hands_over = matches!(core.role(), crate::core::Role::Primary(r) if r.is_handing_over());
                // Some writes are already on their way when the bound is reached.
                let is_held = core.acknowledged().holds_writes && self.chance(50);
                if !hands_over && !is_held {
                    self.append_admitted(i);
                }
            }
            Input::Read => {
                let arrived = self.clock(i);
                let required = self.ledger.acknowledged();
                let process = self.nodes[i].process.as_mut().unwrap();
                if process.core.leads().is_some() && process.reads.len() < 4 {
                    process.reads.push(Read { arrived, required, sees: None });
                }
            }
        }
    }

    fn append(&mut self, i: usize, record: Record) -> Lsn {
        let log = self.nodes[i].disk.log.as_mut().expect("a primary has a log");
        log.push(record);
        let lsn = Lsn(log.len() as u64);
        self.sync(i, None);
        lsn
    }

    fn carry_out(&mut self, i: usize, effect: Effect) {
        if let Some(effects) = &mut self.effects {
            effects.push((i, effect.clone()));
        }
        if !matches!(effect, Effect::Send { .. }) {
            self.trace(i, || format!("{effect:?}"));
        }
        match effect {
            Effect::Save(promise) => self.save(i, promise),
            Effect::CreateLog => {
                self.nodes[i].disk.log.get_or_insert_default();
            }
            Effect::Send { addr, envelope } => {
                if let Some(to) = self.nodes.iter().position(|n| n.start.addr == addr) {
                    self.trace(i, || format!("to {addr}: {:?}", envelope.message));
                    if self.network.loss > 0 && self.chance(20) {
                        self.deliver(i, to, envelope.clone());
                    }
                    self.deliver(i, to, envelope);
                }
            }
            Effect::SyncLog { epoch } => self.sync(i, Some(epoch)),
            Effect::StartEpoch { epoch, .. } => {
                let SimNode { disk, .. } = &self.nodes[i];
                self.ledger.started(epoch, disk.promise.disk, disk.records().to_vec());
                if self.chance(self.crashes_at_start) {
                    let delay = self.time_below(ms(20));
                    self.after(delay, super::scenario::crash_all);
                }
                let start = self.append(i, Record { epoch, id: 0 });
                self.nodes[i]
                    .process
                    .as_mut()
                    .unwrap()
                    .inbox
                    .push_back(Input::Event(Event::EpochStarted { epoch, start }));
            }
            Effect::Skip { epoch, records } => (0..records).for_each(|_| _ = self.append(i, Record { epoch, id: 0 })),
            Effect::CloseEpoch(last) => {
                if self.facts(i).last == last {
                    let process = self.nodes[i].process.as_mut().unwrap();
                    process.closed = Some(last.epoch);
                    process.inbox.push_front(Input::Event(Event::EpochClosed));
                }
            }
            Effect::Commit(lsn) => {
                let SimNode { disk, process, .. } = &mut self.nodes[i];
                let len = usize::try_from(lsn.0).unwrap().min(disk.records().len());
                let epoch = process.as_ref().unwrap().core.promise().epoch;
                self.ledger.acknowledge(epoch, disk.commit, &disk.records()[..len]);
                disk.commit = disk.commit.max(len);
            }
            Effect::Refused(_) => {}
        }
    }

    fn disk_time(&self, i: usize) -> Duration {
        let disk = &self.nodes[i].disk;
        let usual = self.time_below(self.sync_time);
        let slow = if self.chance(10) { self.time_below(disk.slow + ms(1)) } else { Duration::ZERO };
        disk.stuck_until.saturating_sub(self.now) + usual + slow + disk.delay
    }

    fn save(&mut self, i: usize, promise: Promise) {
        let time = self.disk_time(i) + self.nodes[i].disk.delay;
        let life = self.nodes[i].life;
        let now = self.now;
        let SimNode { disk, process, .. } = &mut self.nodes[i];
        if now < disk.full_until {
            let process = process.as_mut().unwrap();
            process.core.revert_promise(disk.promise.clone());
            return process.effects.clear();
        }
        let stored = |p: &Promise| (p.epoch, p.configuration.as_ref().map(|c| c.stored()));
        let old = stored(&disk.promise);
        let new = stored(&promise);
        if old.0 > new.0 || old.1 > new.1 {
            self.ledger.violation = Some(format!("node {} goes back from {old:?} to {new:?}", i + 1));
        }
        process.as_mut().unwrap().saving = Some(promise);
        self.after(time, move |w| {
            let now = w.clock(i);
            let Some(process) = w.process(i, life) else { return };
            process.core.note_saved(now);
            let promise = process.saving.take().unwrap();
            w.ledger.stored(&promise);
            w.nodes[i].disk.promise = promise;
            w.work(i);
        });
    }

    /// Syncs the log, once more if a sync is running. `vote` is the epoch of the vote that waits for it.
    fn sync(&mut self, i: usize, vote: Option<Epoch>) {
        let now = self.now;
        let time = self.disk_time(i);
        let life = self.nodes[i].life;
        let SimNode { disk, process: Some(process), .. } = &mut self.nodes[i] else { return };
        process.next_sync.get_or_insert_default().extend(vote);
        if process.sync.is_some() {
            return;
        }
        let votes = process.next_sync.take().unwrap_or_default();
        process.sync = Some(Sync { began: now, len: disk.records().len(), votes });
        self.after(time, move |w| {
            let Some(process) = w.process(i, life) else { return };
            let Sync { len, votes, .. } = process.sync.take().unwrap();
            let goes_on = process.next_sync.is_some();
            process.inbox.push_back(Input::Synced { len, votes });
            w.nodes[i].disk.synced = len;
            if goes_on {
                w.sync(i, None);
            }
            w.work(i);
        });
    }

    /// Answers the reads that the core allows, and checks them.
    fn answer_reads(&mut self, i: usize) {
        let now = self.clock(i);
        let SimNode { disk, process: Some(process), .. } = &mut self.nodes[i] else { return };
        let leadership = process.core.leadership();
        if process.core.leads().is_none() {
            return process.reads.clear();
        }
        let ledger = &mut self.ledger;
        process.reads.retain_mut(|read| {
            if leadership == crate::core::LeadershipProof::default() {
                return true;
            }
            let sees = *read.sees.get_or_insert(disk.commit);
            let is_fresh = now < leadership.read_lease_until || read.arrived < leadership.proved;
            if is_fresh {
                ledger.read(i, sees, read.required);
            }
            !is_fresh
        });
    }
}
