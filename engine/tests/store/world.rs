//! A store on a simulated disk, and its model: the list of all appended records.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::batch::{Batch, Condition, Expect, Keyspace, Op, ops};
use mainstay_engine::clock::SimClock;
use mainstay_engine::env::SimFatal;
use mainstay_engine::exec::Progress;
use mainstay_engine::fs::sim::SimFs;
use mainstay_engine::store::{Durability, Identity, Store};
use mainstay_engine::tree::ReadOnly;
use mainstay_engine::value::Value;
use mainstay_engine::{ClusterId, CommitTs, Env, Error, KeyRange, Lsn, Options, Result, TimelineId};

use crate::reads::{OpenReads, Read, read_spaces};
use crate::tails::{ReadLimit, TailReader};
use crate::transact::Transaction;

pub(crate) const DIR: &str = "/data";

/// The visible keys of a keyspace, with version and value.
pub(crate) type State = BTreeMap<Vec<u8>, (Lsn, Vec<u8>)>;

/// The states of all keyspaces that are not empty.
pub(crate) type KeyspaceStates = BTreeMap<Keyspace, State>;

/// The keyspaces in use: the first two, which are adjacent, and the last.
pub(crate) const SPACES: [Keyspace; 3] = [Keyspace::SYSTEM, Keyspace::USER, Keyspace(u8::MAX)];

#[derive(Clone, Copy, Debug)]
pub(crate) enum ConditionKind {
    Exists,
    Absent,
    Version,
    Value,
}

/// A condition on a key, and whether its expected value matches the model.
pub(crate) type ModelCondition = (ConditionKind, Keyspace, u8, bool);

#[derive(Clone, Debug)]
pub(crate) enum Action {
    Put(Keyspace, Vec<(u8, u16)>),
    Delete(Keyspace, u8),
    /// Deletes up to the end of the keyspace if the second key is the lowest one.
    DeleteRange(Keyspace, u8, u8),
    Expiring(u8, u16),
    Sync,
    /// Commits everything durable.
    Commit,
    Apply,
    Maintain,
    Freeze,
    /// Truncates this many uncommitted records.
    Cut(u8),
    Checkpoint,
    /// An embedded write, which also commits everything before it.
    Write(Durability, Vec<(u8, u16)>, Option<ModelCondition>),
    /// An append with a condition, which considers everything appended before it.
    PutIf(Vec<(u8, u16)>, ModelCondition),
    Transact(Transaction),
    /// One step of maintenance.
    Step,
    /// Advances the clock by this many microseconds.
    Pass(u16),
    Read(Read),
    /// Creates a slot at one of the records, with a reader.
    Slot(u16),
    /// Advances one of the slots to this many records before its reader's position.
    Advance(u8, u8),
    /// Lets one of the readers continue, by at most this many bytes.
    Tail(u8, ReadLimit, usize),
    /// Runs this many steps of the scrub, or the rest of the pass.
    Scrub(Option<u8>),
}

impl Action {
    fn name(&self) -> &'static str {
        match self {
            Action::Put(Keyspace::USER, _) => "put",
            Action::Put(..) => "put elsewhere",
            Action::Delete(Keyspace::USER, _) => "delete",
            Action::Delete(..) => "delete elsewhere",
            Action::DeleteRange(Keyspace::USER, ..) => "delete range",
            Action::DeleteRange(..) => "delete range elsewhere",
            Action::Expiring(..) => "expiring",
            Action::Sync => "sync",
            Action::Commit => "commit",
            Action::Apply => "apply",
            Action::Maintain => "maintain",
            Action::Freeze => "freeze",
            Action::Cut(_) => "cut",
            Action::Checkpoint => "checkpoint",
            Action::Write(Durability::Synced, ..) => "write synced",
            Action::Write(Durability::Written, ..) => "write written",
            Action::Write(Durability::Buffered, ..) => "write buffered",
            Action::PutIf(..) => "put if",
            Action::Transact(_) => "transact",
            Action::Step => "step",
            Action::Pass(_) => "pass",
            Action::Read(Read::Get(..)) => "get",
            Action::Read(Read::MultiGet(..)) => "multi-get",
            Action::Read(Read::Range { reverse: false, .. }) => "range",
            Action::Read(Read::Range { reverse: true, .. }) => "range reverse",
            Action::Read(Read::Prefix { reverse: false, .. }) => "prefix",
            Action::Read(Read::Prefix { reverse: true, .. }) => "prefix reverse",
            Action::Read(Read::AtLsn(_)) => "at LSN",
            Action::Read(Read::AtTime(_)) => "at time",
            Action::Read(Read::HoldScan { reverse: false, .. }) => "hold scan",
            Action::Read(Read::HoldScan { reverse: true, .. }) => "hold scan reverse",
            Action::Read(Read::FinishScan) => "finish scan",
            Action::Read(Read::HoldView) => "hold view",
            Action::Read(Read::CheckView) => "check view",
            Action::Slot(_) => "slot",
            Action::Advance(..) => "advance",
            Action::Tail(..) => "tail",
            Action::Scrub(_) => "scrub",
        }
    }
}

pub(crate) struct World {
    pub(crate) fs: Arc<SimFs>,
    pub(crate) env: Env,
    pub(crate) fatal: SimFatal,
    pub(crate) store: Option<Store>,
    pub(crate) options: Options,
    clock: Arc<SimClock>,
    /// Body and commit timestamp of record `i + 1`.
    pub(crate) records: Vec<(Vec<u8>, CommitTs)>,
    /// Number of records acknowledged as durable, which must survive anything.
    pub(crate) durable: usize,
    /// Number of records handed to the operating system, which must survive a kill.
    pub(crate) written: usize,
    /// Number of committed records, which must never be truncated.
    pub(crate) committed: usize,
    checkpoints: u32,
    /// The highest commit timestamp so far.
    pub(crate) newest_ts: CommitTs,
    pub(crate) held: OpenReads,
    pub(crate) tails: Vec<TailReader>,
    /// How often each operation and each result occurred.
    pub(crate) counts: BTreeMap<&'static str, u64>,
}

pub(crate) fn key(k: u8) -> Vec<u8> {
    format!("key-{:03}", k % 24).into_bytes()
}

fn value(k: u8, v: u16) -> Vec<u8> {
    let mut out = format!("value-{k}-{v}-").into_bytes();
    out.resize(out.len() + usize::from(v % 200), b'v');
    out
}

impl World {
    pub(crate) fn new(seed: u64) -> Self {
        Self::with_options(seed, Options::tiny())
    }

    pub(crate) fn with_options(seed: u64, options: Options) -> Self {
        let mut world = Self { options, ..Self::without_store(seed) };
        let identity = Identity { cluster: ClusterId(7), timeline: TimelineId(9) };
        world.store = Some(Store::create(world.env.clone(), Path::new(DIR), &world.options, identity).unwrap());
        world
    }

    pub(crate) fn without_store(seed: u64) -> Self {
        let fs = SimFs::new(seed);
        fs.prepare_dir(Path::new(DIR)).unwrap();
        let clock = SimClock::new(CommitTs(1_000_000));
        let (env, fatal) = Env::sim(Arc::clone(&fs), Arc::<SimClock>::clone(&clock), seed);
        Self {
            fs,
            env,
            fatal,
            store: None,
            options: Options::tiny(),
            clock,
            records: Vec::new(),
            durable: 0,
            written: 0,
            committed: 0,
            checkpoints: 0,
            newest_ts: CommitTs(0),
            held: OpenReads::default(),
            tails: Vec::new(),
            counts: BTreeMap::new(),
        }
    }

    pub(crate) fn store(&self) -> &Store {
        self.store.as_ref().unwrap()
    }

    pub(crate) fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }

    fn append(&mut self, batch: &Batch) -> Result<()> {
        let epoch = self.store().log().last().epoch;
        self.store().append(epoch, batch, &[])?;
        self.note(batch);
        Ok(())
    }

    /// Adds the record that was just appended to the model.
    pub(crate) fn note(&mut self, batch: &Batch) {
        let last = self.store().log().last();
        assert_eq!(last.lsn, Lsn(self.records.len() as u64 + 1));
        let mut body = Vec::new();
        batch.encode(&mut body);
        self.newest_ts = self.newest_ts.max(last.ts);
        self.records.push((body, last.ts));
    }

    fn puts(space: Keyspace, pairs: &[(u8, u16)]) -> Result<Batch> {
        let mut batch = Batch::new();
        for (k, v) in pairs {
            batch.put_with(space, &key(*k), &Value::plain(&value(*k, *v)))?;
        }
        Ok(batch)
    }

    /// Builds the condition, and returns whether it holds after everything appended.
    fn condition(&mut self, (kind, keyspace, k, as_it_is): ModelCondition) -> (Condition, bool) {
        let key = key(k);
        let now = self.store().time();
        let current = self.state(self.records.len(), now).get_mut(&keyspace).and_then(|s| s.remove(&key));
        let known = current.is_some();
        let (lsn, data) = current.unwrap_or_else(|| (Lsn(1), b"nothing".to_vec()));
        let expect = match kind {
            ConditionKind::Exists => Expect::Exists,
            ConditionKind::Absent => Expect::Absent,
            ConditionKind::Version => Expect::Version(if as_it_is { lsn } else { lsn.next() }),
            ConditionKind::Value => Expect::Value(if as_it_is { data } else { b"something else".to_vec() }),
        };
        let holds = match kind {
            ConditionKind::Exists => known,
            ConditionKind::Absent => !known,
            ConditionKind::Version | ConditionKind::Value => known && as_it_is,
        };
        self.count(match (kind, holds) {
            (ConditionKind::Exists, true) => "exists: held",
            (ConditionKind::Exists, false) => "exists: refused",
            (ConditionKind::Absent, true) => "absent: held",
            (ConditionKind::Absent, false) => "absent: refused",
            (ConditionKind::Version, true) => "version: held",
            (ConditionKind::Version, false) => "version: refused",
            (ConditionKind::Value, true) => "value: held",
            (ConditionKind::Value, false) => "value: refused",
        });
        (Condition { keyspace, key, expect }, holds)
    }

    /// Calls `put` with a condition. If the condition does not hold, `put` must fail without any effect.
    fn under(
        &mut self,
        condition: Option<ModelCondition>,
        batch: &Batch,
        put: impl FnOnce(&Store, &[Condition]) -> Result<()>,
    ) -> Result<bool> {
        let judged = condition.map(|c| self.condition(c));
        let conditions: Vec<Condition> = judged.iter().map(|(c, _)| c.clone()).collect();
        let holds = judged.is_none_or(|(_, holds)| holds);
        let done = put(self.store(), &conditions);
        let appended = self.store().log().last().lsn.0 as usize > self.records.len();
        match done {
            Err(Error::ConditionFailed(c)) => {
                assert!(!holds && !appended, "refused by {c:?}, appended: {appended}");
                Ok(false)
            }
            other => {
                assert!(holds, "not refused by {conditions:?}");
                if appended {
                    self.note(batch);
                }
                other.map(|()| true)
            }
        }
    }

    fn write(&mut self, durability: Durability, pairs: &[(u8, u16)], condition: Option<ModelCondition>) -> Result<()> {
        let batch = Self::puts(Keyspace::USER, pairs)?;
        let done = self.under(condition, &batch, |s, c| s.write(&batch, c, durability).map(drop));
        // Weaker writes commit earlier records even if they are rejected themselves.
        self.committed = self.committed.max(self.store().committed().get().0 as usize);
        if done? {
            let all = self.records.len();
            self.committed = all;
            self.written = if durability == Durability::Buffered { self.written } else { all };
            self.durable = if durability == Durability::Synced { all } else { self.durable };
            assert_eq!(self.store().view().lsn(), Lsn(all as u64), "visible on return");
        }
        Ok(())
    }

    pub(crate) fn act(&mut self, act: &Action) -> Result<()> {
        self.count(act.name());
        let mut batch = Batch::new();
        match act {
            Action::Put(space, pairs) => self.append(&Self::puts(*space, pairs)?)?,
            Action::Delete(space, k) => {
                batch.delete_in(*space, &key(*k))?;
                self.append(&batch)?;
            }
            Action::DeleteRange(space, a, b) => {
                let a = key(*a);
                let b = key(*b);
                let end = if b == key(0) { &[][..] } else { &b };
                // One put before and one after the delete, because the order within a batch matters.
                batch.put_with(*space, &a, &Value::plain(b"gone"))?;
                if end.is_empty() || a < b {
                    batch.delete_range_in(*space, KeyRange::decode(&a, end))?;
                }
                batch.put_with(*space, &b, &Value::plain(b"stays"))?;
                self.append(&batch)?;
            }
            Action::Expiring(k, v) => {
                let at = self.records.last().map_or(1_000_000, |r| r.1.0) + u64::from(v % 50);
                batch.put_expiring(&key(*k), &value(*k, *v), CommitTs(at))?;
                self.append(&batch)?;
            }
            Action::Sync => {
                let all = self.records.len();
                self.store().log().sync_to(Lsn(all as u64))?;
                self.durable = all;
                self.written = all;
            }
            Action::Commit => {
                self.store().set_committed(Lsn(self.durable as u64));
                self.committed = self.committed.max(self.durable);
            }
            Action::Apply => self.store().apply_committed()?,
            Action::Maintain => while self.store().maintain_step()? == Progress::Worked {},
            Action::Freeze => self.store().tree().freeze(),
            Action::Cut(n) => self.cut(usize::from(*n))?,
            Action::Checkpoint => self.checkpoint()?,
            Action::Write(durability, pairs, condition) => self.write(*durability, pairs, *condition)?,
            Action::PutIf(pairs, condition) => {
                let batch = Self::puts(Keyspace::USER, pairs)?;
                let epoch = self.store().log().last().epoch;
                self.under(Some(*condition), &batch, |s, c| s.append(epoch, &batch, c).map(drop))?;
            }
            Action::Transact(transaction) => self.transact(transaction)?,
            Action::Step => drop(self.store().maintain_step()?),
            Action::Pass(us) => self.clock.advance(Duration::from_micros(u64::from(*us))),
            Action::Read(read) => self.read(read)?,
            Action::Slot(n) => self.slot(*n)?,
            Action::Advance(n, short) => self.advance(*n, *short),
            Action::Tail(n, limit, bytes) => self.tail(*n, *limit, *bytes)?,
            Action::Scrub(steps) => self.scrub(*steps),
        }
        Ok(())
    }

    fn cut(&mut self, n: usize) -> Result<()> {
        let keep = self.records.len().saturating_sub(n);
        match self.store().truncate_above(Lsn(keep as u64)) {
            Ok(_) => {
                assert!(keep >= self.committed, "cut {keep} below the commit LSN {}", self.committed);
                self.records.truncate(keep);
                self.durable = self.durable.min(keep);
                self.written = self.written.min(keep);
                self.tails.iter_mut().for_each(|t| t.note_cut(keep));
                Ok(())
            }
            Err(Error::BelowCommit { .. }) if keep < self.committed => Ok(()),
            Err(e) => {
                // After this error, the truncation may have taken place or not.
                self.tails.clear();
                self.durable = self.durable.min(keep);
                self.written = self.written.min(keep);
                Err(e)
            }
        }
    }

    fn checkpoint(&mut self) -> Result<()> {
        self.checkpoints += 1;
        let to = Path::new(DIR).join(format!("checkpoint-{}", self.checkpoints));
        let made = self.store().checkpoint(&to)?;
        let tree = ReadOnly::open(self.env.clone(), &to, &self.options)?;
        let at = usize::try_from(made.position.lsn.0).unwrap();
        assert_eq!(tree.position(), made.position);
        assert_eq!(read_spaces(&tree.view())?, self.at(at), "checkpoint at {at}");
        let floor = usize::try_from(tree.history_floor().0).unwrap();
        let older = floor + (at - floor) / 2;
        assert_eq!(
            read_spaces(&tree.view_at(Lsn(older as u64))?)?,
            self.at(older),
            "checkpoint at {at}, as of {older}"
        );
        // A checkpoint first makes its content durable.
        self.durable = self.durable.max(at);
        self.written = self.written.max(at);
        Ok(())
    }

    /// The expected state after `n` records.
    pub(crate) fn at(&self, n: usize) -> KeyspaceStates {
        self.state(n, if n == 0 { CommitTs(0) } else { self.records[n - 1].1 })
    }

    /// The expected state after `n` records, for a read at commit time `now`.
    pub(crate) fn state(&self, n: usize, now: CommitTs) -> KeyspaceStates {
        let mut spaces = KeyspaceStates::new();
        for (lsn, (body, _)) in (1..).map(Lsn).zip(&self.records[..n]) {
            for op in ops(body) {
                let op = op.unwrap();
                let (Op::Put { keyspace, .. } | Op::Delete { keyspace, .. } | Op::DeleteRange { keyspace, .. }) = op;
                let state = spaces.entry(keyspace).or_default();
                match op {
                    Op::Put { key, envelope, .. } => drop(state.insert(key.to_vec(), (lsn, envelope.to_vec()))),
                    Op::Delete { key, .. } => drop(state.remove(key)),
                    Op::DeleteRange { range, .. } => {
                        state.retain(|k, _| !range.contains(k));
                    }
                }
            }
        }
        let plain = |e: Vec<u8>| Value::decode(&e).ok().filter(|v| !v.expired_at(now)).map(|v| v.data.to_vec());
        for state in spaces.values_mut() {
            let all = std::mem::take(state).into_iter();
            *state = all.filter_map(|(k, (lsn, e))| plain(e).map(|v| (k, (lsn, v)))).collect();
        }
        spaces.retain(|_, state| !state.is_empty());
        spaces
    }

    /// Compares the visible state with the model at the applied LSN, which must be committed [I2].
    pub(crate) fn check_visible(&self) {
        let view = self.store().view();
        let at = usize::try_from(view.lsn().0).unwrap();
        assert!(at <= self.committed, "LSN {at} is visible, only {} is committed", self.committed);
        assert_eq!(read_spaces(&view).unwrap(), self.at(at), "visible state at LSN {at}");
    }

    /// Opens the store after a crash. The log must end at a valid LSN, with the state of the model there.
    pub(crate) fn reopen(&mut self) {
        self.reopen_with(self.durable);
    }

    /// [`World::reopen`] if at least `kept` records must have survived.
    pub(crate) fn reopen_with(&mut self, kept: usize) {
        self.tails.clear();
        self.store = None;
        self.held = OpenReads::default();
        let store = match Store::open_embedded(self.env.clone(), Path::new(DIR), &self.options) {
            Ok(store) => store,
            Err(e) => panic!("the store does not open: {e}"),
        };
        let last = usize::try_from(store.log().last().lsn.0).unwrap();
        assert!(
            (kept..=self.records.len()).contains(&last),
            "recovered {last}, but {kept} must have survived and {} were appended",
            self.records.len()
        );
        if last < self.records.len() {
            self.count("lost a tail");
        }
        self.records.truncate(last);
        self.durable = last;
        self.written = last;
        self.committed = last;
        self.store = Some(store);
        assert_eq!(self.store().view().lsn(), Lsn(last as u64));
        self.check_visible();
    }

    /// Simulates a power loss after a failed call, and opens the store again.
    pub(crate) fn recover_from(&mut self, what: &dyn std::fmt::Display) {
        let _ = what;
        self.store = None;
        self.fs.clear_faults();
        self.fs.crash();
        let _ = self.fatal.take();
        self.reopen();
    }
}
