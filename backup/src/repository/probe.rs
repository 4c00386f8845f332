//! Tests whether an object store has the guarantees that a repository needs, before the first write.
//!
//! The most important one is conditional create: without it, two archivers could overwrite each other's objects. Only the
//! proof that this can happen is final; any other error may be transient. The test uses new objects, and deletes them
//! afterwards if it may.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt;
use futures::future::join_all;
use mainstay_engine::{Env, rng::Rng};
use mainstay_tasks::{blocking, spawn_blocking};
use object_store::{ObjectStore, PutMode, PutOptions, PutPayload};
use ulid::Ulid;

use super::access::{Access, in_time};
use super::directory::missing;
use super::failure::kind_of;
use super::parts::ConditionalMultipartSupport;
use super::{Location, Repository};
use crate::error::{Error, NO_CONDITIONS, Result, StoreKind};
use crate::names::{ListingScope, ObjectName};

/// Number of creates to send at the same time.
const RACERS: u8 = 4;
const ATTEMPTS: usize = 5;
/// Number of objects in the test of listings. Ten follow the start, so a random order passes once in 3.6 million tests.
const LISTED: usize = 12;

/// Returns a random name. Names sort by the time at which they were created.
pub(crate) fn new_ulid(env: &Env) -> Ulid {
    let random = u128::from(env.rng.next_u64()) << 64 | u128::from(env.rng.next_u64());
    Ulid::from_parts(env.clock.wall().0 / 1_000, random)
}

/// Returns the name before that of a test object. Listings start there, because old test objects stay if nobody may delete them.
fn before(id: Ulid) -> ObjectName {
    ObjectName::Probe(Ulid(id.0.saturating_sub(1)))
}

/// What the store and the credentials allow besides creating, reading and listing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StorePermissions {
    /// Whether objects can be deleted.
    pub delete: bool,
    /// Whether objects can be overwritten on purpose.
    pub overwrite: bool,
    /// Whether a large log object can be uploaded in parts. That makes no difference for a local directory.
    pub parts: bool,
}

impl Repository {
    /// Tests everything that a cluster needs to write to this repository. Leaves nothing behind, if it may delete.
    ///
    /// # Errors
    /// `Probe` if objects can be overwritten; `NoKey`, `WrongKey` or `NotEncrypted`; or an error of the store.
    pub async fn test(&self) -> Result<StorePermissions> {
        let Location::Directory(root) = &self.inner.location else { return self.test_store().await };
        // The node may run as another user, who could not write to directories that this test has created.
        let fs = Arc::clone(&self.inner.env.fs);
        let object = root.join(ObjectName::Probe(Ulid::nil()).to_string());
        let created = spawn_blocking(move || missing(&*fs, &object)).await?;
        let result = self.test_store().await;
        blocking(move || {
            for dir in created {
                // This fails if a node has begun to use the directory.
                let _ = std::fs::remove_dir(dir);
            }
            result
        })
        .await
    }

    /// Returns the time of the store, in microseconds since the Unix epoch. It may be rounded to seconds.
    ///
    /// # Errors
    /// An error of the store.
    pub async fn store_time_us(&self) -> Result<u64> {
        let access = self.access().await?;
        let id = new_ulid(&self.inner.env);
        let name = ObjectName::Probe(id);
        // A full disk usually still takes an empty file.
        access.create(&name, Bytes::new()).await?;
        let listed = access.list_after(ListingScope::Probes, before(id)).await;
        access.discard(&name).await;
        let found = listed?.into_iter().find(|listed| listed.name == name);
        found.map(|listed| listed.written_us).ok_or_else(|| unfit(&access, &name, "created objects are not listed"))
    }

    async fn test_store(&self) -> Result<StorePermissions> {
        let stored = self.stored(true).await?;
        match self.access().await {
            Ok(_) | Err(Error::NoRepository(_)) => probe(&stored, &self.inner.env).await?,
            Err(e) => return Err(e),
        }
        let first = new_ulid(&self.inner.env).0;
        let names: [_; LISTED + 1] = std::array::from_fn(|n| ObjectName::Probe(Ulid(first + n as u128)));
        let [listed @ .., in_parts] = &names;
        let tested = async {
            test_listing(&stored, listed).await?;
            stored.list_logs().await?;
            test_parts(&stored, in_parts).await?;
            test_rights(&stored, &names).await
        };
        let permissions = tested.await;
        if permissions.is_err() {
            let _ = stored.delete(&names).await;
        }
        permissions
    }
}

/// Tests that the store's own listing starts at a given name, is complete, and is in order.
async fn test_listing(access: &Access, names: &[ObjectName; LISTED]) -> Result<()> {
    // Every other name is created first, so a store that lists by age fails in either direction.
    for first in [0, 1] {
        let half = names.iter().skip(first).step_by(2);
        // All creates must end before the caller deletes the objects, even if one fails.
        let created = join_all(half.map(|name| access.create(name, Bytes::from_static(b"order")))).await;
        created.into_iter().try_for_each(|result| result.map(drop))?;
    }
    let [_earlier, start, later @ ..] = names;
    let prefix = ListingScope::Probes.path();
    let after = start.path();
    let list = || access.unfiltered_objects(&prefix, Some(&after)).map_ok(|meta| meta.location).try_collect();
    let listed: Vec<_> = access.read_small("list", &prefix, list).await?;
    // The start itself costs one name. A store that ignores it sends the whole log whenever a reader wants the newest part.
    if listed.iter().any(|name| *name < after) {
        return Err(unfit(access, start, "a listing does not start after the requested name"));
    }
    if !later.iter().all(|name| listed.contains(&name.path())) {
        return Err(unfit(access, start, "a listing omits objects that follow the requested name"));
    }
    if !listed.is_sorted() {
        return Err(unfit(access, start, "listings are not in the order of the names"));
    }
    Ok(())
}

/// Uploads an object in the way of a large table.
async fn test_parts(access: &Access, name: &ObjectName) -> Result<()> {
    let uploaded = async {
        let mut parts = access.put_content_parts(name, false).await?;
        parts.send_all(Bytes::from_static(b"parts")).await?;
        parts.complete().await
    };
    let remedy = "large backups need multipart uploads, so allow them, or use another store";
    uploaded.await.map_err(|e| {
        let is_permanent = !e.is_transient();
        e.or_remedy(is_permanent.then_some(remedy))
    })
}

/// Tests the permissions by overwriting and deleting test objects.
async fn test_rights(access: &Access, names: &[ObjectName; LISTED + 1]) -> Result<StorePermissions> {
    let is_allowed = |result: Result<()>| match result {
        Err(e) if e.is_transient() => Err(e),
        result => Ok(result.is_ok()),
    };
    let overwrite = is_allowed(access.put_content(&names[0], Bytes::from_static(b"order")).await)?;
    let parts = access.is_local() || access.parts_condition().await == ConditionalMultipartSupport::Enforced;
    Ok(StorePermissions { delete: is_allowed(access.delete(names).await)?, overwrite, parts })
}

/// Tests conditional create, reads, range reads and listings.
///
/// # Errors
/// `Probe` if objects can be overwritten, or an error of the store.
pub(crate) async fn probe(access: &Access, env: &Env) -> Result<()> {
    let id = new_ulid(env);
    let result = run_tests(access, id, &*env.rng).await;
    access.discard(&ObjectName::Probe(id)).await;
    result
}

async fn create(access: &Access, name: &ObjectName, body: Bytes) -> object_store::Result<()> {
    let options = PutOptions { mode: PutMode::Create, ..PutOptions::default() };
    in_time(0, access.store().put_opts(&name.path(), PutPayload::from(body), options)).await.map(drop)
}

/// Creates a test object several times at once. Returns the content of the only one that succeeded.
async fn race(access: &Access, name: &ObjectName, bodies: &[Bytes]) -> Result<Bytes> {
    let mut pauses = access.policy.pauses();
    let mut was_created = false;
    for attempt in 1.. {
        let results = join_all(bodies.iter().map(|b| create(access, name, b.clone()))).await;
        let winners = results.iter().filter(|r| r.is_ok()).count();
        if winners > 1 {
            return Err(overwrites(
                access,
                "several writers can create the same object, because conditional create is ignored",
            ));
        }
        // The replies of successful requests can be lost.
        if access.size(name).await?.is_some() {
            break;
        }
        was_created |= winners == 1;
        if was_created && attempt == ATTEMPTS {
            return Err(unfit(access, name, "created objects do not appear"));
        }
        let mut errors: Vec<_> = results.into_iter().filter_map(|r| r.err()).collect();
        errors.sort_by_key(|e| !is_permanent(kind_of(e)));
        match errors.into_iter().next() {
            Some(e) if is_permanent(kind_of(&e)) || attempt == ATTEMPTS => {
                let error = access.error("create", name, &e);
                let is_about_condition = error.is_unsupported() && access.put_content(name, Bytes::new()).await.is_ok();
                return Err(error.or_remedy(is_about_condition.then_some(NO_CONDITIONS)));
            }
            _ => tokio::time::sleep(pauses.next().unwrap_or_default()).await,
        }
    }
    let found = access.get(name, 1 << 10).await?;
    if bodies.contains(&found) {
        return Ok(found);
    }
    Err(unfit(access, name, "reads return different bytes than were written"))
}

/// Returns the error for a store that has proved to overwrite objects.
fn overwrites(access: &Access, what: &str) -> Error {
    Error::Probe { url: access.url().to_owned(), what: what.to_owned() }
}

/// Returns the error for a defect of the store that its operator may correct.
fn unfit(access: &Access, name: &ObjectName, what: &str) -> Error {
    let remedy = "use another store or another kind of bucket, or bypass a cache in front of it";
    access.error_text("use", name, what, StoreKind::Unsupported).or_remedy(Some(remedy))
}

async fn run_tests(access: &Access, id: Ulid, rng: &dyn Rng) -> Result<()> {
    let name = &ObjectName::Probe(id);
    let body = |n: u8| Bytes::from(format!("mainstay probe {n} {:016x}", rng.next_u64()));
    let found = race(access, name, &(0..RACERS).map(body).collect::<Vec<_>>()).await?;
    let mut pauses = access.policy.pauses();
    for attempt in 1..=ATTEMPTS {
        match create(access, name, body(RACERS)).await {
            Ok(()) => {
                return Err(overwrites(
                    access,
                    "a create can overwrite an existing object, because conditional create is ignored",
                ));
            }
            Err(e) if matches!(kind_of(&e), StoreKind::AlreadyExists | StoreKind::Denied) => break,
            Err(e) if is_permanent(kind_of(&e)) || attempt == ATTEMPTS => return Err(access.error("create", name, &e)),
            Err(_) => tokio::time::sleep(pauses.next().unwrap_or_default()).await,
        }
    }
    if access.get(name, 1 << 10).await? != found {
        return Err(overwrites(access, "a rejected create changed the object"));
    }
    if access.get_range(name, 3..9).await? != found.slice(3..9) {
        return Err(unfit(access, name, "range reads return wrong bytes"));
    }
    let listed = access.list_after(ListingScope::Probes, before(id)).await?;
    if !listed.iter().any(|l| l.name == *name && l.bytes == found.len() as u64) {
        return Err(unfit(access, name, "a listing does not show an object that was just created"));
    }
    Ok(())
}

const fn is_permanent(kind: StoreKind) -> bool {
    matches!(kind, StoreKind::NotFound | StoreKind::Denied | StoreKind::Unsupported)
}

/// Returns the time of a request that transfers nothing. It is the median of three, because one may open a connection.
pub(crate) async fn latency(access: &Access, env: &Env) -> Result<Duration> {
    let mut times = [Duration::ZERO; 3];
    for time in &mut times {
        let started = env.clock.monotonic();
        access.size(&ObjectName::Repo).await?;
        *time = env.clock.monotonic().saturating_sub(started);
    }
    times.sort_unstable();
    let [_, median, _] = times;
    Ok(median)
}
