//! Pins keep the objects of a repository from being deleted while something uses them \[I10\].
//!
//! A backup and a restore create a pin before they look at any object, and so does a prune before it deletes any. Each
//! then looks for the pins of the other kind. So at least one of the two notices the other: a prune gives up, and
//! a backup waits for the prune to end. A pin whose owner has died expires by the clock of the object store. An owner that
//! is alive ends its pin also after an error, and after an outage as soon as the store is back.
//!
//! The right to create is enough for a pin. Each renewal is a new object, whose name has the same random part. A pin that cannot be
//! deleted ends with one more object. Such objects pile up until the next prune, so the names keep them out of everyone else's way:
//! those of prunes count milliseconds, and all others seconds. A listing from the own name on then shows all prunes, and little else.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use mainstay_engine::Env;
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use ulid::Ulid;

use crate::error::{Error, Result};
use crate::names::{ListingScope, ObjectName};
use crate::repository::access::{Access, DELETE_TIMEOUT};
use crate::repository::documents::{FORMAT, PinDoc};
use crate::repository::listing::ListedObject;
use crate::repository::{Repository, create_document, new_ulid, read_document};

/// Time after which others ignore a pin that is not renewed.
const EXPIRES_AFTER: Duration = Duration::from_secs(180);
/// Time after which the holder of a pin no longer relies on it. The margin to `EXPIRES_AFTER` is for slow requests.
const VALID_FOR: Duration = Duration::from_secs(90);
const RENEW_INTERVAL: Duration = Duration::from_secs(20);
/// Number of renewals that stay. Older ones have expired, so nobody who has just listed the pins is about to read them.
const RENEWALS_KEPT: usize = 12;
/// Number of objects to delete before checking whether a backup or restore waits. A slow store must delete them within
/// [`DELETE_TIMEOUT`].
pub(crate) const BATCH: usize = 1_000;
/// Time between two checks whether a running prune has ended.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time between two attempts to end a pin while the store is down.
const END_RETRY_PAUSE: Duration = Duration::from_secs(5);
/// The lowest time in the name of a prune's pin. No number of seconds reaches it.
const PRUNES_FROM: u64 = 1 << 40;

const _: () = assert!(EXPIRES_AFTER.as_secs() > VALID_FOR.as_secs() + DELETE_TIMEOUT.as_secs());
const _: () = assert!(RENEW_INTERVAL.as_secs() * RENEWALS_KEPT as u64 > EXPIRES_AFTER.as_secs());

/// Keeps the objects of a repository from being deleted. It renews itself until it is released or dropped.
#[derive(Debug)]
pub struct Pin {
    state: Arc<PinState>,
    renewing: JoinHandle<()>,
}

#[derive(Debug)]
struct PinState {
    access: Access,
    env: Env,
    /// The document of the first object.
    doc: PinDoc,
    /// The objects that may exist, oldest first.
    attempts: Mutex<VecDeque<Ulid>>,
    /// The last successful renewal.
    renewed: Mutex<Renewal>,
}

#[derive(Debug)]
struct Renewal {
    id: Ulid,
    /// When its request started, in monotonic time.
    started: Duration,
}

/// What a listing of the pins shows.
struct OtherPins {
    /// When the store received the last renewal of our own pin, in microseconds since the Unix epoch.
    now_us: u64,
    /// The other pins that had not expired or ended by then.
    names: Vec<ObjectName>,
}

fn pin_id(env: &Env, deletes: bool, random: u128) -> Ulid {
    let ms = env.clock.wall().0 / 1000;
    Ulid::from_parts(if deletes { ms.max(PRUNES_FROM) } else { ms / 1000 }, random)
}

impl PinState {
    async fn create(&self, id: Ulid) -> Result<()> {
        create_document(&self.access, &ObjectName::Pin(id), &PinDoc { id, ..self.doc.clone() }).await.map(drop)
    }

    async fn renew(&self) -> Result<()> {
        let started = self.env.clock.monotonic();
        let id = {
            let mut attempts = self.attempts.lock();
            let next = Ulid::from_parts(attempts.back().map_or(0, |id| id.timestamp_ms() + 1), self.doc.id.random());
            let id = pin_id(&self.env, self.doc.deletes, self.doc.id.random()).max(next);
            attempts.push_back(id);
            id
        };
        self.create(id).await?;
        // A prune may have run while the pin was not valid, so it never becomes valid again.
        if self.check().is_ok() {
            *self.renewed.lock() = Renewal { id, started };
        }
        let excess = self.attempts.lock().len().saturating_sub(RENEWALS_KEPT);
        let expired: Vec<_> = self.attempts.lock().drain(..excess).map(ObjectName::Pin).collect();
        // If this fails, a prune deletes them.
        let _ = self.access.delete(&expired).await;
        Ok(())
    }

    fn check(&self) -> Result<()> {
        if self.env.clock.monotonic().saturating_sub(self.renewed.lock().started) > VALID_FOR {
            return Err(Error::PinLost(self.access.url().to_owned()));
        }
        Ok(())
    }

    /// Deletes the objects of the pin. If the store refuses that, this adds the object that marks the end of the pin.
    async fn end(&self) -> Result<()> {
        let ids = self.attempts.lock().clone();
        let Some(last) = ids.back() else { return Ok(()) };
        let names: Vec<_> = ids.iter().copied().map(ObjectName::Pin).collect();
        match self.access.delete(&names).await {
            Err(e) if !e.is_transient() => {
                // This name sorts after all others of the pin, so a listing that has any of those has this one, too.
                let end = ObjectName::PinEnd(Ulid::from_parts(last.timestamp_ms() + 1, last.random()));
                self.access.create(&end, Bytes::from_static(b"end")).await.map(drop)
            }
            deleted => deleted,
        }
    }

    /// Ends the pin in the background once the store answers again. Otherwise, a short outage during a prune would delay the next
    /// base backup until the pin expires, although the archive may need that backup to continue.
    fn end_after_outage(self: Arc<Self>) {
        let retrying = async move {
            loop {
                tokio::time::sleep(END_RETRY_PAUSE).await;
                if !self.end().await.is_err_and(|e| e.is_transient()) {
                    return;
                }
            }
        };
        mainstay_tasks::spawn(tokio::time::timeout(EXPIRES_AFTER, retrying));
    }
}

impl Repository {
    /// Keeps all objects from being deleted until the pin is released. Waits for a prune that is running, usually a few
    /// seconds, and a little over three minutes if the prune has died.
    ///
    /// `purpose` says who does what, for users whose prune has to wait: "node 2 creates a base backup".
    ///
    /// # Errors
    /// `NoRepository` or an error of the store, for example `Denied` if the credentials only allow reading. A restore may
    /// then continue without a pin: deleted objects cause an error, but never wrong data.
    pub fn pin<'a>(&'a self, purpose: &'a str) -> BoxFuture<'a, Result<Pin>> {
        Box::pin(async move {
            let pin = self.create_pin(purpose, false).await?;
            if let Err(e) = self.wait_for_prunes(&pin).await {
                pin.release().await;
                return Err(e);
            }
            Ok(pin)
        })
    }

    async fn wait_for_prunes(&self, pin: &Pin) -> Result<()> {
        let mut has_told = false;
        while let Some(other) = pin.prune().await? {
            if !std::mem::replace(&mut has_told, true) {
                tracing::info!(purpose = other.purpose, "waiting until a prune of the repository ends");
            }
            self.inner.waits_for_prune.notify_waiters();
            tokio::time::sleep(POLL_INTERVAL).await;
            pin.check()?;
        }
        Ok(())
    }

    /// Returns once a call of [`Repository::pin`] on this repository or one of its clones has to wait.
    pub async fn until_pin_waits(&self) {
        self.inner.waits_for_prune.notified().await;
    }

    /// Creates a pin for a restore, without waiting for a prune. The restore has chosen its objects, so waiting would
    /// save none of them. And after the loss of all nodes, it must not wait for a prune that has died with them.
    pub(crate) async fn pin_at_once(&self, purpose: &str) -> Result<Pin> {
        self.create_pin(purpose, false).await
    }

    /// Creates the pin of a prune.
    ///
    /// # Errors
    /// `CannotDelete`, `InUse` if anything else uses the repository, or an error of the store.
    pub(crate) async fn pin_to_delete(&self, purpose: &str) -> Result<Pin> {
        // Nobody should wait for a prune that cannot do anything. This object does not exist.
        match self.access().await?.delete(&[ObjectName::Probe(new_ulid(self.env()))]).await {
            Err(e) if e.is_denied() => return Err(Error::CannotDelete(self.url().to_owned())),
            Ok(()) | Err(_) => {}
        }
        let pin = self.create_pin(purpose, true).await?;
        let error = match pin.other(|_| true).await {
            Ok(None) => return Ok(pin),
            Ok(Some(other)) => Error::InUse { url: self.url().to_owned(), purpose: other.purpose },
            Err(e) => e,
        };
        pin.release().await;
        Err(error)
    }

    async fn create_pin(&self, purpose: &str, deletes: bool) -> Result<Pin> {
        let access = self.access().await?;
        let env = self.env().clone();
        let id = pin_id(&env, deletes, new_ulid(&env).random());
        let doc = PinDoc { format: FORMAT, id, deletes, purpose: purpose.to_owned(), created_us: env.clock.wall().0 };
        let renewed = Mutex::new(Renewal { id, started: env.clock.monotonic() });
        let state = Arc::new(PinState { access, env, doc, attempts: Mutex::new([id].into()), renewed });
        if let Err(e) = state.create(id).await {
            // The store may have created the object, and only its response was lost.
            if e.is_transient() {
                state.end_after_outage();
            }
            return Err(e);
        }
        let renewed = Arc::clone(&state);
        let renewing = mainstay_tasks::spawn(async move {
            // A restore continues after an outage, so its pin must keep later prunes away even if it has lapsed.
            while !deletes || renewed.check().is_ok() {
                tokio::time::sleep(RENEW_INTERVAL).await;
                if let Err(e) = renewed.renew().await {
                    tracing::warn!(error = %e, "cannot protect objects of the repository from deletion");
                }
            }
        });
        Ok(Pin { state, renewing })
    }
}

impl Pin {
    /// Checks that the pin has kept others from deleting objects all the time.
    ///
    /// # Errors
    /// `PinLost` if it could not be renewed for too long. Objects may have been deleted then.
    pub fn check(&self) -> Result<()> {
        self.state.check()
    }

    /// Deletes all objects that the store allows. Returns its first refusal.
    ///
    /// # Errors
    /// `InUse` if a backup or restore waits, `PinLost`, or an error of the store. Some objects may be deleted then.
    pub(crate) async fn delete(&self, names: &[ObjectName]) -> Result<Option<Error>> {
        let waiting = || async {
            let other = self.other(|doc| !doc.deletes).await?;
            self.check().map(|()| other)
        };
        delete_unless(&self.state.access, names, waiting).await
    }

    /// Ends the protection. A pin that is only dropped expires after three minutes, and until then nothing is deleted.
    pub async fn release(mut self) {
        self.renewing.abort();
        // Wait for the end of a renewal, which would create the pin again.
        let _ = (&mut self.renewing).await;
        match self.state.end().await {
            Ok(()) => {}
            Err(e) if e.is_transient() => Arc::clone(&self.state).end_after_outage(),
            Err(e) => tracing::debug!(error = %e, "cannot end a pin; it expires"),
        }
    }

    /// Returns the pin of a prune that runs, or has died in the last minutes.
    pub(crate) async fn prune(&self) -> Result<Option<PinDoc>> {
        self.other(|doc| doc.deletes).await
    }

    /// Returns another pin that `matters` and has not expired. Only a prune sees all pins.
    async fn other(&self, matters: impl Fn(&PinDoc) -> bool) -> Result<Option<PinDoc>> {
        let others = self.list_others().await?.names;
        find(&self.state.access, others, matters).await
    }

    /// Returns a recent time of the store, in microseconds since the Unix epoch.
    pub(crate) async fn store_time(&self) -> Result<u64> {
        Ok(self.list_others().await?.now_us)
    }

    async fn list_others(&self) -> Result<OtherPins> {
        let PinState { access, doc, .. } = &*self.state;
        let own = self.state.renewed.lock().id;
        let listed = if doc.deletes {
            access.list_objects(ListingScope::Pins).await?
        } else {
            access.list_after(ListingScope::Pins, ObjectName::Pin(Ulid(own.0.saturating_sub(1)))).await?
        };
        // If the listing lacks the pin, it may lack others, too.
        let renewal = listed.iter().find(|l| l.name == ObjectName::Pin(own));
        let now = renewal.ok_or_else(|| Error::PinLost(access.url().to_owned()))?.written_us;
        let mut others = live(&listed, now);
        others.remove(&own.random());
        Ok(OtherPins { now_us: now, names: others.into_values().collect() })
    }
}

/// Deletes objects in a store that has no room for a pin, and returns its first refusal. Backups do not wait for this,
/// so no backup may reuse the objects. Any pin stops it, unless that had expired at `now_us`.
pub(crate) async fn delete_without_pin(access: &Access, names: &[ObjectName], now_us: u64) -> Result<Option<Error>> {
    let any = || async {
        let listed = access.list_objects(ListingScope::Pins).await?;
        find(access, live(&listed, now_us).into_values().collect(), |_| true).await
    };
    delete_unless(access, names, any).await
}

/// Deletes objects in batches, until `other` returns a pin.
async fn delete_unless<F: Future<Output = Result<Option<PinDoc>>>>(
    access: &Access,
    names: &[ObjectName],
    other: impl Fn() -> F,
) -> Result<Option<Error>> {
    let mut refusal = None;
    for batch in names.chunks(BATCH) {
        if let Some(other) = other().await? {
            return Err(Error::InUse { url: access.url().to_owned(), purpose: other.purpose });
        }
        match access.delete(batch).await {
            Err(e) if e.is_transient() => return Err(e),
            deleted => refusal = refusal.or(deleted.err()),
        }
    }
    Ok(refusal)
}

/// Returns the first of `pins` that still exists and `matters`.
async fn find(access: &Access, pins: Vec<ObjectName>, matters: impl Fn(&PinDoc) -> bool) -> Result<Option<PinDoc>> {
    for name in pins {
        match read_document::<PinDoc>(access, &name).await {
            Ok(doc) if matters(&doc) => return Ok(Some(doc)),
            Ok(_) => {}
            Err(e) if e.is_not_found() => {}
            Err(e) => return Err(e),
        }
    }
    Ok(None)
}

/// Returns the newest object of each pin that has not ended and had not expired at `now_us`, by its random part.
fn live(listed: &[ListedObject], now_us: u64) -> BTreeMap<u128, ObjectName> {
    not_ended(listed.iter().filter(|l| now_us.saturating_sub(l.written_us) < EXPIRES_AFTER.as_micros() as u64))
}

/// Returns the newest object of each pin that has not ended, by the random part of its name.
fn not_ended<'a>(listed: impl Iterator<Item = &'a ListedObject>) -> BTreeMap<u128, ObjectName> {
    let mut pins = BTreeMap::new();
    // The ends sort after all pins.
    for l in listed {
        match l.name {
            ObjectName::Pin(id) => _ = pins.insert(id.random(), l.name),
            ObjectName::PinEnd(id) => _ = pins.remove(&id.random()),
            _ => {}
        }
    }
    pins
}

/// Whether a prune is running, or has died in the last days.
pub(crate) async fn has_unfinished_prune(access: &Access) -> Result<bool> {
    let listed = access.list_after(ListingScope::Pins, ObjectName::Pin(Ulid::from_parts(PRUNES_FROM - 1, 0))).await?;
    // Older releases name all their pins like those of prunes.
    for name in not_ended(listed.iter()).into_values() {
        if read_document::<PinDoc>(access, &name).await.is_ok_and(|doc| doc.deletes) {
            return Ok(true);
        }
    }
    Ok(false)
}

impl Drop for Pin {
    fn drop(&mut self) {
        self.renewing.abort();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;

    use super::*;
    use crate::testing::{CLUSTER, FaultStore, Faults, names, repository};

    #[tokio::test]
    async fn a_prune_waits_for_a_pin_until_it_is_released_or_expires() {
        let store = FaultStore::new(1);
        let repository = repository(&store);
        repository.prepare_for(CLUSTER).await.unwrap();
        let pin = repository.pin("a test restores").await.unwrap();
        let in_use = repository.pin_to_delete("a test prunes").await.unwrap_err();
        assert!(in_use.to_string().contains("a test restores"), "{in_use}");
        pin.release().await;
        assert!(names(&store, "pin").await.is_empty());
        drop(repository.pin("a test dies").await.unwrap());
        store.advance(EXPIRES_AFTER - Duration::from_secs(1));
        assert!(matches!(repository.pin_to_delete("a test prunes").await, Err(Error::InUse { .. })));
        store.advance(Duration::from_secs(1));
        repository.pin_to_delete("a test prunes").await.unwrap().check().unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_backup_waits_for_the_end_of_a_prune() {
        let store = FaultStore::new(1);
        let repository = repository(&store);
        repository.prepare_for(CLUSTER).await.unwrap();
        let prune = repository.pin_to_delete("a test prunes").await.unwrap();
        let backup = repository.pin("a test takes a backup");
        tokio::pin!(backup);
        assert!(tokio::time::timeout(POLL_INTERVAL * 5, &mut backup).await.is_err());
        prune.release().await;
        backup.await.unwrap().check().unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_pin_that_meets_an_outage_ends_when_the_store_is_back() {
        #[derive(Clone, Copy, Debug)]
        enum Step {
            Create,
            List,
            Release,
        }
        let mut left_behind = Vec::new();
        for is_prune in [false, true] {
            for failing in [Step::Create, Step::List, Step::Release] {
                let store = FaultStore::new(1);
                store.retries.store(0, Ordering::Relaxed);
                let repository = repository(&store);
                repository.prepare_for(CLUSTER).await.unwrap();
                match failing {
                    Step::Create => store.set(Faults { lost_reply: 100, ..Faults::default() }),
                    // A prune first tries a delete.
                    Step::List => store.die_after(if is_prune { 2 } else { 1 }),
                    Step::Release => {}
                }
                let pin =
                    if is_prune { repository.pin_to_delete("a test").await } else { repository.pin("a test").await };
                store.die_after(0);
                assert_eq!(pin.is_ok(), matches!(failing, Step::Release), "{failing:?}");
                if let Ok(pin) = pin {
                    pin.release().await;
                }
                // The store's clock stands still, so no pin expires.
                tokio::time::sleep(Duration::from_secs(60)).await;
                store.set(Faults::default());
                store.die_after(usize::MAX);
                tokio::time::sleep(Duration::from_secs(10)).await;
                if !names(&store, "pin").await.is_empty() {
                    left_behind.push((is_prune, failing));
                }
            }
        }
        assert!(left_behind.is_empty(), "{left_behind:?}");
    }
}
