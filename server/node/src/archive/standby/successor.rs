//! Lets a standby follow its cluster to a new timeline. Its data may have writes that the new timeline lacks, so it is kept.
//!
//! The order is stored in the file `STANDBY`, and the next start carries it out. That start removes the file last, so the start
//! after a crash finishes the move. The directory then counts as empty, and gets a new standby.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use anyhow::Context;
use mainstay_backup::restore::follow::{STANDBY, plan_seed};
use mainstay_backup::{Target, plan};
use mainstay_engine::directory::{REPLACED, is_left_over};
use mainstay_engine::fs::{create_dir_synced, read_file, write_atomic};
use mainstay_engine::store::{Store, final_if_sync};
use mainstay_engine::{Env, TimelineId};
use mainstay_replication::driver::Driver;
use mainstay_status::format::size;
use mainstay_tasks::blocking;

use super::{MARKER_BYTES_MAX, Standby};
use crate::directory;
use crate::events::Kind;
use crate::service::{Code, Failure, RetryClass, RoleChecks};

fn refusal(why: impl std::fmt::Display) -> Failure {
    Failure::new(Code::Refused, RetryClass::NotExecuted, format!("this standby keeps its data, because {why}"))
}

impl Standby {
    /// Returns the newest timeline in the repository. If this node follows another one, it restarts to set its data aside.
    ///
    /// # Errors
    /// The node could not restore that timeline, or is being promoted. Nothing has changed then.
    pub(crate) async fn follow_successor(&self, driver: &Driver) -> Result<TimelineId, Failure> {
        let store = Arc::clone(driver.require_store()?);
        if let Some(named) = self.inner.named {
            return Err(refusal(format!("archive.timeline (--timeline) names {named}; restart it without that")));
        }
        let Some(successor) = self.restorable_successor(&store).await? else {
            return Ok(store.identity().timeline);
        };
        // Once the order is stored, the node must restart, even if the client no longer waits.
        let this = self.clone();
        let leaving = mainstay_tasks::spawn(async move { this.leave(store, successor).await });
        let unknown =
            |e| Failure::new(Code::Stopped, RetryClass::Indeterminate, format!("the order was interrupted: {e}"));
        leaving.await.map_err(unknown)??;
        Ok(successor)
    }

    /// Returns the newest timeline, unless this node follows it. Fails if a new standby could not start with it.
    async fn restorable_successor(&self, store: &Arc<Store>) -> Result<Option<TimelineId>, Failure> {
        let repository = &self.inner.repository;
        let own = store.identity();
        repository.verify_owner(Some(own.cluster)).await.map_err(refusal)?;
        let latest = plan(repository, Target::Latest, None).await.map_err(refusal)?;
        let successor = latest.timeline;
        if successor == own.timeline {
            return Ok(None);
        }
        let seed = plan_seed(repository, latest).await.map_err(refusal)?;
        let needed = seed.fetch_bytes().saturating_add(self.inner.spare_bytes);
        let store = Arc::clone(store);
        // Some file systems do not say how much space is free.
        let free = blocking(move || Ok::<_, Failure>(store.env().fs.free_bytes(store.dir()).ok())).await?;
        match free.filter(|free| *free < needed) {
            None => Ok(Some(successor)),
            Some(free) => Err(refusal(format!(
                "timeline {successor} needs {} beside it, and the disk has {}; enlarge the disk, or stop the node and empty its data \
                 directory",
                size::bytes(needed),
                size::bytes(free)
            ))),
        }
    }

    /// Stores the order to set the data aside, and ends following.
    async fn leave(&self, store: Arc<Store>, successor: TimelineId) -> Result<(), Failure> {
        let _appending = self.inner.appending.lock().await;
        if self.inner.is_leaving.load(Ordering::Relaxed) {
            return Ok(());
        }
        if *self.inner.has_ended.borrow() || self.started_timeline(&store)?.is_some() {
            return Err(refusal("it has been promoted"));
        }
        let env = self.inner.env.clone();
        let name = format!("{REPLACED}{}", env.clock.wall().0);
        let text = format!("this standby moves its data to {name}, and follows timeline {successor}");
        blocking(move || {
            write_atomic(&*env.fs, store.dir(), STANDBY, name.as_bytes()).map_err(|e| final_if_sync(&env, e.into()))
        })
        .await?;
        self.inner.events.emit(Kind::DataSetAside, text);
        self.inner.is_leaving.store(true, Ordering::Relaxed);
        self.inner.has_ended.send_replace(true);
        Ok(())
    }
}

/// Returns the name of the directory to which the data must move, if there is such an order.
fn order(env: &Env, dir: &Path) -> Option<String> {
    let marker = read_file(&*env.fs, &dir.join(STANDBY), MARKER_BYTES_MAX).ok()?;
    String::from_utf8(marker).ok().filter(|name| name.starts_with(REPLACED) && is_left_over(name))
}

pub(super) fn is_ordered_aside(env: &Env, dir: &Path) -> bool {
    order(env, dir).is_some()
}

/// Moves the data of a standby aside, if an operator has ordered that. The moved directory is still a standby.
pub(super) fn set_aside_if_ordered(env: &Env, dir: &Path) -> anyhow::Result<()> {
    let Some(name) = order(env, dir) else { return Ok(()) };
    let _lock = directory::lock(env, dir)?;
    let aside = dir.join(name);
    move_data(env, dir, &aside).with_context(|| format!("cannot move the old data to {}", aside.display()))
}

fn move_data(env: &Env, dir: &Path, aside: &Path) -> anyhow::Result<()> {
    let fs = &*env.fs;
    create_dir_synced(fs, aside)?;
    write_atomic(fs, aside, STANDBY, b"")?;
    for name in fs.list(dir)?.iter().filter(|name| *name != STANDBY && !is_left_over(name)) {
        let old = dir.join(name);
        fs.rename(&old, &aside.join(name))?;
        // Otherwise a power failure could keep the removal of the old name, and lose the new one.
        fs.sync_dir(aside)?;
        // A power failure can leave a file with both names, and a rename then does nothing.
        if fs.exists(&old)? {
            fs.remove_file(&old)?;
        }
    }
    fs.sync_dir(dir)?;
    fs.remove_file(&dir.join(STANDBY))?;
    Ok(fs.sync_dir(dir)?)
}

#[cfg(test)]
mod tests {
    use mainstay_engine::CommitTs;
    use mainstay_engine::clock::SimClock;
    use mainstay_engine::fs::sim::{FaultKind, SimFs};

    use super::*;

    #[test]
    fn the_data_moves_aside_although_the_power_fails_at_any_step() {
        let dir = Path::new("/data");
        let parts = ["IDENTITY", "PROMISE", "events.jsonl"];
        for step in 1.. {
            let fs = SimFs::new(step);
            let env = || Env::sim(Arc::clone(&fs), SimClock::new(CommitTs(1)), 1).0;
            fs.prepare_dir(&dir.join("replaced-3")).unwrap();
            parts.iter().for_each(|part| write_atomic(&*fs, dir, part, b"old").unwrap());
            write_atomic(&*fs, dir, STANDBY, b"replaced-7").unwrap();
            fs.fail_at_io(fs.io_count() + step, FaultKind::CrashBefore);
            let is_done = set_aside_if_ordered(&env(), dir).is_ok() && !is_ordered_aside(&env(), dir);
            fs.crash();
            fs.clear_faults();
            set_aside_if_ordered(&env(), dir).unwrap();
            assert!(!directory::has_node(&env(), dir).unwrap(), "step {step}");
            for part in parts {
                assert_eq!(read_file(&*fs, &dir.join("replaced-7").join(part), 9).unwrap(), b"old", "step {step}");
            }
            assert_eq!(read_file(&*fs, &dir.join("replaced-7").join(STANDBY), 9).unwrap(), b"");
            if is_done && step > 40 {
                break;
            }
        }
    }
}
