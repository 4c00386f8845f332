//! Opens a database together with its repository, and restores it first if its directory is empty or behind.
//!
//! [`first_step`] decides, and an [`Attempt`] carries that out. An attempt that another writer disturbs ends, and the
//! next one reads the repository again. No attempt removes a write of the program that the repository does not provably
//! have.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mainstay_engine::directory::SCRATCH_DIR;
use mainstay_engine::store::{Identity, Store};
use mainstay_engine::{Db, Env, Lsn, Options};

use super::local::last_write;
use super::succeed::{SuccessionAttempt, is_latest};
use super::thread::{OpenResult, OpenedWith, OwnRuntime};
use super::writer::writer_of;
use super::{Backups, Builder, CheckedOptions};
use crate::catalog::base::BaseInfo;
use crate::error::{Error, Result};
use crate::evidence::recovery::Recovery;
use crate::owner::succession::{OperatorDecision, WaitReason};
use crate::owner::{Claimant, ExpectedWrites, ForkPoint, Verdict, WriterInfo, WriterRole};
use crate::repository::{Repository, new_ulid};
use crate::restore::destination::{is_unfinished, offer_tables};
use crate::restore::plan::{RestorePlan, is_in_latest};
use crate::supervisor::known_repository::{RepositoryRole, recall, remembers_any};

/// Maximum number of attempts to open while other writers interfere.
const ATTEMPTS: usize = 5;
/// A repository that has not answered after this time is out of reach, for a directory with data.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time to wait until the database is the owner. That is longer than the timeout of another writer's fence.
const OWNER_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug)]
struct LocalState {
    /// Whether the program has never written to the database, and the database has never had a repository.
    is_blank: bool,
    /// Whether the timeline of the database began with a restore to an earlier moment.
    is_rollback: bool,
}

impl LocalState {
    fn new(is_blank: bool, fork: Option<ForkPoint>) -> Self {
        Self { is_blank, is_rollback: fork.is_some_and(|fork| fork.keeps == ExpectedWrites::Target) }
    }
}

fn fork_of(writer: &WriterInfo) -> Option<ForkPoint> {
    writer.lineage.as_ref()?.forks.first().copied()
}

/// What to do with a directory that has a database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// The database is up to date, and becomes the owner as after any restart.
    Continue,
    /// The repository is unreachable. The database opens, and its backups keep retrying.
    OpenAlone,
    /// The timeline is new. It takes over if it has all of the archive, and is otherwise behind.
    TakeOverIfLatest,
    /// The timeline is new, and is meant to replace newer data.
    RollBack,
    /// The database is replaced with the latest state, unless it has writes of its own.
    Replace,
    Refuse,
}

/// Decides what to do with an existing database. `verdict` is `None` if the repository has not answered.
fn first_step(local: LocalState, decision: OperatorDecision, verdict: Option<&Verdict>) -> Step {
    match verdict {
        Some(Verdict::Current | Verdict::Disputed(_) | Verdict::Contested) => Step::Continue,
        None | Some(Verdict::Gone) if !local.is_blank => Step::OpenAlone,
        None | Some(Verdict::Gone | Verdict::Unreadable(_)) => Step::Refuse,
        // The old database has outlived the restore, so what was written here may be a test.
        Some(Verdict::Waiting(WaitReason::Decision(_))) if !local.is_rollback => Step::Replace,
        Some(Verdict::Waiting(_)) if !local.is_rollback => Step::TakeOverIfLatest,
        Some(Verdict::Waiting(_)) if decision == OperatorDecision::TakeOver => Step::RollBack,
        Some(Verdict::Waiting(_)) => Step::Refuse,
        Some(Verdict::Foreign(_)) if !local.is_blank => Step::Refuse,
        Some(Verdict::Foreign(_) | Verdict::Behind(..) | Verdict::Fenced(..) | Verdict::Replaced(_)) => Step::Replace,
    }
}

/// Fences the owner if the step is to take over. Returns the step that is left, which is `Replace` if the data is behind.
async fn take_over(
    succession: SuccessionAttempt<'_>,
    own: Identity,
    fork: Option<ForkPoint>,
    step: Step,
) -> Result<Step> {
    let repository = succession.repository;
    match step {
        Step::TakeOverIfLatest if !is_latest(repository, fork).await? => return Ok(Step::Replace),
        Step::TakeOverIfLatest | Step::RollBack => succession.fence(own).await?,
        Step::Continue | Step::OpenAlone | Step::Replace | Step::Refuse => {}
    }
    if step == Step::TakeOverIfLatest && !is_latest(repository, fork).await? {
        return Err(Error::Fenced(repository.url().to_owned()));
    }
    Ok(step)
}

/// Decides the takeover for restored data that opened while its repository was unreachable, now that there is a
/// verdict. The next claim then takes over, or is refused. An open database cannot be replaced.
///
/// # Errors
/// The store has failed, the repository is missing, or another writer has interfered. Nothing is decided then.
pub(super) async fn decide_late(
    repository: &Repository,
    claimant: &mut Claimant,
    writer: &WriterInfo,
    verdict: &Verdict,
) -> Result<()> {
    let fork = fork_of(writer);
    let decision = writer.decision;
    let own = Identity { cluster: writer.id.cluster, timeline: writer.id.timeline };
    let step = first_step(LocalState::new(false, fork), decision, Some(verdict));
    match take_over(SuccessionAttempt { repository, claimant, decision }, own, fork, step).await {
        Ok(_) => claimant.continue_early(writer).await,
        Err(error) => {
            claimant.withdraw_early().await;
            if matches!(
                error,
                Error::Store { .. } | Error::NoRepository(_) | Error::RepositoryGone(_) | Error::Fenced(_)
            ) {
                return Err(error);
            }
            tracing::warn!("backups: {error}");
        }
    }
    Ok(())
}

/// Implements [`Builder::open`]. It blocks, and must not run in async code.
pub(super) fn open(builder: &Builder, dir: &Path) -> Result<(Db, Backups)> {
    let mut disturbed = None;
    for _ in 0..ATTEMPTS {
        let checked = builder.check(dir)?;
        let claimant = Claimant::new(checked.repository.clone(), new_ulid(checked.repository.env()).0);
        let attempt = Attempt { runtime: OwnRuntime::new(dir)?, checked, claimant, dir, options: &builder.options };
        match attempt.run() {
            Err(e @ (Error::Fenced(_) | Error::Diverged { .. } | Error::ForeignCluster { .. })) => disturbed = Some(e),
            done => return done,
        }
    }
    Err(disturbed.unwrap_or_else(|| Error::Task("no attempt was made".to_owned())))
}

struct Attempt<'a> {
    runtime: OwnRuntime,
    checked: CheckedOptions,
    claimant: Claimant,
    dir: &'a Path,
    options: &'a Options,
}

struct ReadyDb {
    db: Db,
    /// The base backup that the database was restored from.
    base: Option<BaseInfo>,
    warnings: Vec<String>,
    step: Step,
    is_blank: bool,
}

impl Attempt<'_> {
    fn run(mut self) -> Result<(Db, Backups)> {
        let ReadyDb { db, base, warnings, step, is_blank } = match self.prepare() {
            Ok(ready) => ready,
            Err(e) => {
                self.runtime.block_on(self.claimant.withdraw_early());
                return Err(e);
            }
        };
        let (tell, first_verdict) = std::sync::mpsc::sync_channel(1);
        let url = self.checked.repository.url().to_owned();
        let is_alone = step == Step::OpenAlone;
        let opened = OpenResult {
            claimant: self.claimant,
            gate: db.write_gate(),
            base,
            warnings,
            is_alone,
            first_verdict: tell,
        };
        let backups = self.checked.start(&db, Some(OpenedWith { runtime: self.runtime, result: opened }))?;
        let timeout = if is_alone { Duration::ZERO } else { OWNER_TIMEOUT };
        match first_verdict.recv_timeout(timeout) {
            Ok(Verdict::Current | Verdict::Disputed(_)) => Ok((db, backups)),
            Ok(verdict) if !matches!(verdict, Verdict::Gone | Verdict::Unreadable(_)) => Err(Error::Fenced(url)),
            // The repository may have data by now.
            _ if is_blank => {
                let why = backups.status().problem.unwrap_or_else(|| format!("{url} does not answer"));
                Err(Error::NotOpened { path: self.dir.display().to_string(), why })
            }
            _ => Ok((db, backups)),
        }
    }

    /// Brings the directory up to date. If its timeline is new then, the claimant has fenced the owner.
    fn prepare(&mut self) -> Result<ReadyDb> {
        let env = Env::real();
        if is_unfinished(&*env.fs, self.dir) || !Db::exists(self.dir)? {
            return self.restore(self.dir, None);
        }
        let db = Db::open_with(self.dir, self.options)?;
        let store = db.shared_store();
        let repository = self.checked.repository.clone();
        let decision = self.checked.decision;
        let (writer, has_repository) = self.runtime.block_on(async {
            recall(&store, RepositoryRole::First(&repository)).await;
            (writer_of(&store, WriterRole::Starting, decision).await, remembers_any(&store).await != Some(false))
        });
        let fork = fork_of(&writer);
        let is_blank = !has_repository && store.log().start().lsn == Lsn::ZERO && last_write(&store)?.lsn == Lsn::ZERO;
        let local = LocalState::new(is_blank, fork);
        let answer =
            self.runtime.block_on(async { tokio::time::timeout(ANSWER_TIMEOUT, self.claimant.claim(&writer)).await });
        drop(writer);
        let verdict = match answer {
            Ok(Ok(verdict)) => Some(verdict),
            Ok(Err(e)) if is_blank || !matches!(e, Error::Store { .. }) => return Err(e),
            _ => None,
        };
        let succession = SuccessionAttempt { repository: &repository, claimant: &mut self.claimant, decision };
        let step = first_step(local, decision, verdict.as_ref());
        let step = self.runtime.block_on(take_over(succession, store.identity(), fork, step))?;
        match step {
            Step::Continue | Step::OpenAlone | Step::TakeOverIfLatest | Step::RollBack => {}
            Step::Replace => {
                self.check_replaceable(&store, verdict.as_ref())?;
                drop(store);
                return self.replace(db);
            }
            Step::Refuse => return Err(self.refusal(store.identity(), verdict.as_ref())),
        }
        Ok(ReadyDb { db, base: None, warnings: Vec::new(), step, is_blank })
    }

    fn check_replaceable(&self, store: &Arc<Store>, verdict: Option<&Verdict>) -> Result<()> {
        let last = last_write(store)?;
        let own = |lsn| store.log().position_at(lsn).ok().flatten();
        if last.lsn == Lsn::ZERO || self.runtime.block_on(is_in_latest(&self.checked.repository, last, own))? {
            return Ok(());
        }
        let url = self.checked.repository.url();
        let timeline = store.identity().timeline;
        let newer = match verdict {
            Some(Verdict::Fenced(newer, _) | Verdict::Replaced(newer)) => {
                format!("has continued with timeline {newer}")
            }
            Some(Verdict::Waiting(_)) => "has been written since this directory was restored".to_owned(),
            _ => "has records that it lacks".to_owned(),
        };
        Err(self.not_opened(format!(
            "it has writes up to LSN {} of timeline {timeline} that {url} is not known to have, and the repository {newer}. To \
             continue with the repository, move the directory away; `Db::open` still reads it. To keep the directory, give it \
             another URL",
            last.lsn
        )))
    }

    fn refusal(&self, Identity { timeline, .. }: Identity, verdict: Option<&Verdict>) -> Error {
        let url = self.checked.repository.url();
        self.not_opened(match verdict {
            Some(Verdict::Unreadable(why)) => why.clone(),
            Some(Verdict::Foreign(why)) => format!("it is another database: {why}, or move the directory away"),
            Some(Verdict::Waiting(_)) => format!(
                "its timeline {timeline} was restored to an earlier moment, and {url} has newer data. To continue from that \
                 moment, open it with `take_over(true)`. To look at it, use `Db::open`"
            ),
            _ => format!("it has no data, and {url} does not answer"),
        })
    }

    fn not_opened(&self, why: String) -> Error {
        Error::NotOpened { path: self.dir.display().to_string(), why }
    }

    /// Replaces the database with the latest state. The old data stays until the new data is complete.
    fn replace(&mut self, old: Db) -> Result<ReadyDb> {
        let env = Env::real();
        let new = self.dir.join(SCRATCH_DIR).join("latest");
        let restored = offer_tables(&*env.fs, self.dir, &new).and_then(|()| self.restore(&new, Some(old)));
        // The next start would remove it, too.
        let _ = mainstay_engine::directory::clear(&env, &new);
        restored
    }

    /// Restores the latest state into `to`, or creates an empty database there if the repository has none.
    fn restore(&mut self, to: &Path, old: Option<Db>) -> Result<ReadyDb> {
        let CheckedOptions { repository, decision, .. } = &self.checked;
        let succession = SuccessionAttempt { repository, claimant: &mut self.claimant, decision: *decision };
        let plan = self.runtime.block_on(succession.restore(to, self.options))?;
        if let Some(old) = old {
            Recovery::remove_from(&*repository.env().fs, self.dir);
            old.replace(to)?;
        }
        let warnings = plan.as_ref().map(|plan| plan.problems.clone()).unwrap_or_default();
        // Otherwise, `flush` waits for a new base backup. A program that is always killed early would make each restore longer.
        let is_recent = |plan: &&RestorePlan| !plan.base.is_empty() && plan.base.timeline == plan.landing_timeline;
        let base = plan.as_ref().filter(is_recent).map(|plan| BaseInfo::from(&plan.base));
        Ok(ReadyDb {
            db: Db::open_with(self.dir, self.options)?,
            base,
            warnings,
            step: Step::Replace,
            is_blank: plan.is_none(),
        })
    }
}
