//! Opens the repository of the running cluster, and proves that it holds the past of that cluster.
//!
//! Neither a URL nor a timeline proves that: disks that were rolled back use the same LSNs again. So the log of the primary must have
//! the last archived record, with the same hash \[I14\]. That also shows that nothing is missing between the archive and that log.

use std::time::Duration;

use mainstay_backup::restore::plan::{ArchiveReader, PeriodStart};
use mainstay_backup::{Error, Repository, StoreKind, Target};
use mainstay_client::Client;
use mainstay_engine::{CommitTs, Lsn, Position, TimelineId};
use mainstay_node::codes::Exit;
use mainstay_node::config::parse_timeline;
use mainstay_node::service::watch::SeenRecord;
use mainstay_status::format::time;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::backup::ClusterRepositoryArgs;
use crate::failure::{AdvisedError, Hint, backup_step};
use crate::{GlobalArgs, connect, output};

/// Maximum wait for an archive that is behind. By default, a record is archived within a second.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// Pause between two polls of the repository.
const PAUSE: Duration = Duration::from_millis(500);

const SHELL_ADVICE: &str = "this command reads the repository itself, so set its credentials in this shell, such as \
                            AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, and MAINSTAY_KEY_FILE if it is encrypted; if it has \
                            another URL on this machine, set MAINSTAY_REPOSITORY";

pub(super) struct Archive {
    pub(super) reader: ArchiveReader,
    client: Client,
    prefix: Vec<u8>,
    /// The last archived record that the primary has confirmed.
    end: Mutex<Option<Position>>,
}

impl Archive {
    /// Returns `None` if the cluster has no repository, and the user has named none.
    pub(super) async fn open(
        global: &GlobalArgs,
        args: &ClusterRepositoryArgs,
        client: &Client,
        prefix: &[u8],
    ) -> anyhow::Result<Option<Self>> {
        let status = connect::primary_status(global).await?;
        let Some(repository) = args.open_to_read(&status).map_err(explain)? else { return Ok(None) };
        let timeline = parse_timeline(&status.timeline).map_err(anyhow::Error::msg)?;
        output::eprint(format!("the cluster no longer has that moment, so this command reads {}", repository.url()));
        let reader = open_timeline(&repository, timeline, &status.cluster_id).await?;
        Ok(Some(Self { reader, client: client.clone(), prefix: prefix.to_vec(), end: Mutex::default() }))
    }

    /// Waits until the archive has a record. Returns the last LSN of the archive.
    pub(super) async fn reach_lsn(&self, lsn: u64) -> anyhow::Result<Lsn> {
        self.reach(|end| end.lsn.0 >= lsn, || format!("LSN {lsn}")).await
    }

    async fn reach_time(&self, ts: CommitTs) -> anyhow::Result<Lsn> {
        self.reach(|end| end.ts >= ts, || time::utc(ts.0)).await
    }

    async fn reach(&self, is_reached: impl Fn(&Position) -> bool, wanted: impl Fn() -> String) -> anyhow::Result<Lsn> {
        let confirmed = *self.end.lock();
        if let Some(end) = confirmed.filter(&is_reached) {
            return Ok(end.lsn);
        }
        let mut wait = CatchUp::begin();
        loop {
            let end = self.reader.end().await.map_err(explain)?;
            let problem = match self.client.check_history(&SeenRecord::from(end).encode(), &self.prefix).await {
                Ok(()) if is_reached(&end) => {
                    *self.end.lock() = Some(end);
                    return Ok(end.lsn);
                }
                Ok(()) => format!("does not reach {} yet", wanted()),
                Err(e) if e.code() == "LOG_GONE" => "the log of the cluster does not have that record".to_owned(),
                Err(e) => return Err(e.into()),
            };
            let what = format!("the archive ends at LSN {} ({}), and {problem}", end.lsn, time::utc(end.ts.0));
            wait.pause(what).await?;
            self.reader.refresh().await.map_err(explain)?;
        }
    }

    /// Returns the last record that was committed at or before a time.
    pub(super) async fn lsn_at(&self, ts: CommitTs) -> anyhow::Result<u64> {
        self.reach_time(ts).await?;
        let plan = self.reader.plan(Target::Time(ts)).await.map_err(explain)?;
        if let Some(offset_us) = plan.time_offset_us {
            output::eprint(crate::backup::restore::wrong_time_warning("there", offset_us));
        }
        Ok(plan.landing_lsn.0)
    }

    pub(super) async fn period_since(&self, since: CommitTs) -> anyhow::Result<PeriodStart> {
        self.reach_time(since).await?;
        self.reader.period_since(since).await.map_err(explain)
    }
}

/// Opens the timeline of a cluster. After a restore or a promotion, the primary serves clients before its new timeline is in the
/// repository. So this waits for the timeline, unless the repository belongs to another cluster.
async fn open_timeline(
    repository: &Repository,
    timeline: TimelineId,
    cluster_id: &str,
) -> anyhow::Result<ArchiveReader> {
    let mut wait = CatchUp::begin();
    loop {
        let unknown = match ArchiveReader::open(repository, timeline).await {
            Err(unknown @ Error::UnknownTimeline { .. }) => unknown,
            opened => return opened.map_err(explain),
        };
        let document = repository.verify_owner(None).await.map_err(explain)?;
        if document.cluster.to_string() != cluster_id {
            let next = "that is the timeline of the running cluster, and the repository is another cluster's; check --repository \
                        and MAINSTAY_REPOSITORY";
            return Err(AdvisedError { error: unknown, next: next.to_owned() }.into());
        }
        wait.pause(format!("the archive does not have the cluster's timeline {timeline} yet")).await?;
    }
}

/// The wait for an archive that is behind.
struct CatchUp {
    deadline: Instant,
    is_announced: bool,
}

impl CatchUp {
    fn begin() -> Self {
        Self { deadline: Instant::now() + WAIT_MAX, is_announced: false }
    }

    /// Pauses before the next poll of the repository. `what` says what the archive lacks, and is the error once the wait is over.
    async fn pause(&mut self, what: String) -> anyhow::Result<()> {
        if Instant::now() >= self.deadline {
            let next = "`mainstay status` shows whether the cluster archives its writes; if you have named a copy, wait until that \
                        has caught up";
            return Err(Hint { what, next: next.to_owned(), exit: Exit::Failed }.into());
        }
        if !std::mem::replace(&mut self.is_announced, true) {
            output::eprint(format!("waiting up to {} s, because {what}", WAIT_MAX.as_secs()));
        }
        tokio::time::sleep(PAUSE).await;
        Ok(())
    }
}

/// Adds the advice for a command that reads the past. That of a restore would name flags which such a command lacks.
pub(super) fn explain(error: Error) -> anyhow::Error {
    let next = match &error {
        Error::Gap { .. } | Error::Lost { .. } => {
            "this command does not guess what those records have changed; choose a later moment, or name a copy that has them with \
             --repository URL"
                .to_owned()
        }
        Error::BeforeWindow { .. } | Error::NoBase { .. } => {
            "choose a later moment; `mainstay backup list` shows how far the repository reaches back".to_owned()
        }
        Error::InJump { fork, .. } => {
            format!("a restore or a forced failover has undone the writes after LSN {fork}; choose another LSN")
        }
        Error::WrongClock { by_cluster, by_store, .. } => format!(
            "if you have the time from a clock that is right, pass the LSN {by_store} instead; if you have it from the cluster, such \
             as from `mainstay history`, pass the LSN {by_cluster}"
        ),
        Error::NoRepository(_) | Error::Store { kind: StoreKind::Denied | StoreKind::NotFound, .. } => {
            SHELL_ADVICE.to_owned()
        }
        _ => backup_step(&error).unwrap_or_else(|| SHELL_ADVICE.to_owned()),
    };
    AdvisedError { error, next }.into()
}
