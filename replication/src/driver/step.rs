//! The only way into the core: an event goes in, and its effects are carried out.
//!
//! Every effect is carried out in order while the core's lock is held, so no later event can rely on a promise that is not
//! on disk yet (R1).

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::limits::first_lsn_of_timeline;
use mainstay_engine::log::LogEndWithBytes;
use mainstay_engine::record::TimelineStart;
use mainstay_engine::{Epoch, Error, Lsn, Result, TimelineId};
use mainstay_tasks::{block_in_place, spawn_blocking};

use super::planted::{Bug, planted};
use super::{Driver, DriverState, FailoverCause, SenderInfo, Trouble};
use crate::core::{ChangeRefusal, Core, Effect, Envelope, Event, LocalFacts, LogEnd, Promise};
use crate::rule::DiskId;

/// Measures how long the log has waited for its disk without progress.
#[derive(Debug, Default)]
pub(super) struct SyncWait {
    durable: Lsn,
    /// Since when records have waited while `durable` has not changed.
    since: Option<Duration>,
}

impl SyncWait {
    /// Notes that a log which ends at `last` is synced up to `durable`. Returns how long it has waited.
    fn observe(&mut self, durable: Lsn, last: Lsn, now: Duration) -> Duration {
        if durable >= last {
            self.since = None;
        } else if durable != self.durable || self.since.is_none() {
            self.since = Some(now);
        }
        self.durable = durable;
        self.since.map_or(Duration::ZERO, |since| now.saturating_sub(since))
    }
}

impl Driver {
    /// Passes a message from another node to the core, and compares the sender's clock with the local one.
    pub fn receive(self: &Arc<Self>, envelope: Envelope, sender: SenderInfo) {
        if self.cluster().configuration.is_none() && envelope.to.is_some_and(|to| to != self.inner().core.me().disk) {
            self.missed.note_message(&envelope.from_addr);
        }
        if !self.lifecycle.is_open() {
            return;
        }
        self.compare_clocks(envelope.from, sender);
        let event = Event::Received { envelope: Box::new(envelope), max_format: sender.max_format };
        if let Err(ChangeRefusal(why)) = self.step(event) {
            self.status.set_trouble(Some(Trouble::CannotJoinOrLead(why)));
        }
    }

    /// Gives the core an event and carries out its effects. Blocks on the disk when a promise changes. Returns why a request
    /// was refused.
    pub(super) fn step(self: &Arc<Self>, event: Event) -> std::result::Result<(), ChangeRefusal> {
        // These events come with every write. They skip publishing the status, unless they change the promise.
        let is_frequent = matches!(event, Event::Ack { .. } | Event::Durable(_));
        let mut refused = Ok(());
        let mut is_quiet = true;
        let mut inner = self.inner();
        let mut events = VecDeque::from([event]);
        while let Some(mut event) = events.pop_front() {
            if let Event::Durable(at) = &mut event {
                // The log may have been cut since the event was made.
                *at = self.store().map_or(Lsn::ZERO, |s| s.durable().get());
            }
            let facts = self.facts(&mut inner);
            let DriverState { core, failover_causes, .. } = &mut *inner;
            let cause = failover_causes.before(core, &facts, &event);
            let effects = core.step(facts, event);
            failover_causes.after(core, cause);
            if !is_frequent {
                // Reads must stop relying on the read leases before an effect asks another node to take over (R25).
                self.leadership.publish(&inner.core, &*self.env.clock);
            }
            let saves = effects.iter().any(|effect| matches!(effect, Effect::Save(_)));
            for effect in effects {
                match effect {
                    Effect::Save(promise) => {
                        if let Err(e) = self.save(&mut inner, promise) {
                            // Nothing may rely on it, so the effects after this one are not carried out.
                            refused = Err(ChangeRefusal(format!("cannot store a vote: {e}")));
                            events.clear();
                            break;
                        }
                    }
                    Effect::CreateLog => self.lifecycle.request_log(),
                    Effect::Send { addr, envelope } => self.transport.send(&addr, envelope, self.sender_info()),
                    Effect::SyncLog { epoch } => {
                        let this = Arc::clone(self);
                        spawn_blocking(move || this.sync_log(epoch));
                    }
                    Effect::StartEpoch { epoch, lossy } => match self.start_epoch(epoch, lossy, &disks(&inner.core)) {
                        Ok(start) => {
                            events.push_back(Event::EpochStarted { epoch, start });
                            // The log may be durable already, and then nothing else reports it.
                            events.push_back(Event::Durable(self.store().map_or(Lsn::ZERO, |s| s.durable().get())));
                        }
                        Err(e) => {
                            tracing::error!(epoch = epoch.0, error = %e, "cannot start the epoch");
                            events.push_back(Event::EpochFailed { epoch });
                        }
                    },
                    Effect::Skip { epoch, records } => self.skip(epoch, records, &mut events),
                    Effect::CloseEpoch(last) => self.close_epoch(last, &mut events),
                    Effect::Commit(_) if inner.has_stopped => {}
                    Effect::Commit(lsn) => self.commit(lsn),
                    Effect::Refused(why) => refused = Err(why),
                }
            }
            if saves {
                is_quiet = false;
                inner.core.note_saved(self.now());
            }
        }
        debug_assert_eq!(inner.core.promise().epoch, inner.file.promise.epoch, "a vote is not stored [I5]");
        self.early_acks.publish_watermarks(&inner.core);
        if !is_frequent || !is_quiet {
            self.publish(&inner);
            self.resume_ticks(&mut inner);
        }
        refused
    }

    fn commit(&self, lsn: Lsn) {
        let Some(store) = self.store() else { return };
        // Wrong acknowledgements could cause this, so a release build only limits the commit LSN to the end of the log.
        debug_assert!(lsn <= store.appended().get(), "LSN {lsn} is committed before it is appended");
        store.commit(lsn);
    }

    /// Stores what the core has promised. If the disk is full, the core goes back to what is stored, and the node goes on.
    fn save(&self, inner: &mut DriverState, promise: Promise) -> Result<()> {
        assert!(
            promise.epoch >= inner.file.promise.epoch,
            "a vote in epoch {} replaces a newer one [I5]",
            promise.epoch
        );
        let stored = std::mem::replace(&mut inner.file.promise, promise);
        let write = || inner.file.write(&self.env, &self.settings.dir);
        let written = if planted(Bug::SkipPromiseFile) { Ok(()) } else { block_in_place(write) };
        inner.failover_causes.note_gap(&inner.core, self.now(), FailoverCause::DiskStuck);
        written.inspect_err(|e| {
            if !e.is_shortage() {
                // The file may have either content after this, so the node no longer knows what it has promised [I3].
                (self.env.fatal)(&format!("cannot store a vote: {e}"));
            }
            inner.file.promise = stored;
            inner.core.revert_promise(inner.file.promise.clone());
        })
    }

    /// Collects what the core must know about this node for its next step.
    fn facts(&self, inner: &mut DriverState) -> LocalFacts {
        let now = self.env.clock.monotonic();
        let disk = self.disk.state();
        let sync_age = disk.idle_sync_age(now);
        let sync_time = disk.sync_time(now);
        let Some(store) = self.store() else { return LocalFacts { now, sync_age, sync_time, ..LocalFacts::default() } };
        let LogEndWithBytes { last, bytes: log_bytes } = store.log().last_with_bytes();
        let log_sync_age = inner.sync_wait.observe(store.durable().get(), last.lsn, now);
        LocalFacts {
            now,
            last: LogEnd { epoch: last.epoch, lsn: last.lsn },
            log_bytes,
            has_data: true,
            sync_age: sync_age.max(log_sync_age),
            sync_time,
            is_unfit: self.fitness.is_unfit(),
            is_full: store.is_disk_full(),
            has_remote_tables: self.fitness.has_remote_tables(),
        }
    }

    /// Makes everything durable that the log contains, for a vote. The candidate relies on the end that the vote names, so that end
    /// must survive a crash, and the old primary must not add to it (R1).
    pub(super) fn sync_log(self: &Arc<Self>, epoch: Epoch) {
        let last = {
            let mut voted = self.append_lock();
            *voted = epoch.max(*voted);
            self.last()
        };
        let synced =
            self.store().filter(|_| !planted(Bug::VoteBeforeSync)).map_or(Ok(()), |s| s.log().sync_to(last.lsn));
        match synced {
            Ok(()) => {
                let last = LogEnd { epoch: last.epoch, lsn: last.lsn };
                let _ = self.step(Event::LogSynced { epoch, last });
            }
            Err(e) => tracing::error!(error = %e, "cannot sync the log for a vote"),
        }
    }

    /// Appends the first record of an epoch, after that of a new timeline where one begins.
    pub(super) fn start_epoch(&self, epoch: Epoch, lossy: bool, members: &[DiskId]) -> Result<Lsn> {
        let store = self.store().ok_or_else(|| Error::Stopped("this node has no log".into()))?;
        let last = store.log().last();
        let is_new = last.lsn == Lsn::ZERO;
        self.start_clock(store);
        if lossy || is_new {
            let old = store.identity();
            let timeline = if is_new { old.timeline } else { TimelineId(self.env.rng.next_u64()) };
            let parent = if is_new { TimelineId(0) } else { old.timeline };
            let start = TimelineStart { cluster: old.cluster, timeline, parent, fork: last.lsn };
            let used = self.used_lsns.highest();
            let lsn = if is_new { Lsn(1) } else { first_lsn_of_timeline(last.lsn, used) };
            store.append_timeline_start(epoch, start, lsn)?;
            if !is_new {
                // The directory must not name a timeline that its log does not contain.
                block_in_place(|| store.log().sync_to(lsn).and_then(|()| store.set_timeline(timeline)))?;
            }
        }
        let start = store.append_epoch_start(epoch)?.lsn;
        if let Some(Err(error)) = (self.settings.with_epoch)(store).map(|batch| store.append_urgent(epoch, &batch)) {
            tracing::warn!(%error, "the epoch begins without the record that belongs to it");
        }
        // Any member may need the whole log, until it says what it lacks.
        for disk in members {
            let _ = self.retention.retain_for_replica(store, *disk, store.log().oldest(), None);
        }
        self.release_history();
        tracing::debug!(epoch = epoch.0, start = start.0, lossy, "became primary");
        Ok(start)
    }

    fn close_epoch(&self, last: LogEnd, events: &mut VecDeque<Event>) {
        if self.store().is_some_and(|store| store.close_epoch(last.epoch, last.lsn)) {
            events.push_front(Event::EpochClosed);
        }
    }

    /// Appends empty records. If that fails, the epoch ends before the core learns that it has started.
    fn skip(&self, epoch: Epoch, records: u64, events: &mut VecDeque<Event>) {
        if let Some(Err(e)) = self.store().map(|store| store.append_empty(epoch, records)) {
            tracing::error!(epoch = epoch.0, error = %e, "cannot start the epoch");
            events.push_front(Event::EpochFailed { epoch });
        }
    }
}

/// The disks of all other members with data.
fn disks(core: &Core) -> Vec<DiskId> {
    let members = core.rule().into_iter().flat_map(|r| &r.members);
    members.filter(|m| m.part.has_data() && m.disk != core.me().disk).map(|m| m.disk).collect()
}
