//! Calls for operators: status, changes of the cluster, backups and repair.

use std::time::Duration;

use futures::{Stream, StreamExt};
use mainstay_proto::typed::Role;
use mainstay_proto::v1::{
    BoundedModeChange, ChangeClusterRequest, CopyFrom, CorrectTimeRequest, CorrectTimeResponse, CreateBackupProgress,
    CreateBackupRequest, DropHistoryRequest, ListDamageRequest, ListDamageResponse, ListLostWritesRequest, LostWrites,
    MaxLag, ModeChange, PromoteRequest, PromoteResponse, RepairTableRequest, RepairTableResponse, RepairTableStart,
    ScrubProgress, ScrubRequest, StatusRequest, StatusResponse, SwitchOverRequest, TurnOffBackupsRequest,
    WaitArchivedRequest, change_cluster_request, repair_table_request,
};
use tokio::time::Instant;
use tonic::Streaming;

use crate::attempt::Attempt;
use crate::client::Client;
use crate::error::{Error, ErrorClass, Result};
use crate::nodes::CallKind;

/// Maximum time for a status call.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time to repair a table, including the transfer. If the node dies, keep-alives end the call earlier.
const REPAIR_TIMEOUT: Duration = Duration::from_hours(6);

/// The progress of a base backup. The last message contains the ID of the backup.
#[derive(Debug)]
pub struct BackupProgress {
    messages: Streaming<CreateBackupProgress>,
    endpoint: String,
}

impl BackupProgress {
    /// Returns the next message, or `None` after the last one.
    ///
    /// # Errors
    /// The backup failed, or the connection broke. In the latter case, the backup may still be created.
    pub async fn next(&mut self) -> Result<Option<CreateBackupProgress>> {
        let next = self.messages.message().await;
        next.map_err(|status| Error::from_status(&self.endpoint, &status, true))
    }
}

/// The progress of a scrub.
#[derive(Debug)]
pub struct Scrubbing {
    messages: Streaming<ScrubProgress>,
    endpoint: String,
}

impl Scrubbing {
    /// Returns the next message, or `None` when the scrub is complete.
    ///
    /// # Errors
    /// The scrub failed, or the connection broke. Both end the scrub.
    pub async fn next(&mut self) -> Result<Option<ScrubProgress>> {
        let next = self.messages.message().await;
        next.map_err(|status| Error::from_status(&self.endpoint, &status, false))
    }
}

/// Who starts a failover that may lose acknowledged writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LossPolicy {
    /// Only an operator starts such a failover.
    Never,
    /// The cluster starts such a failover by itself.
    Auto,
}

impl Client {
    /// Returns the status of a node.
    ///
    /// # Errors
    /// The node does not answer.
    pub async fn status(&self, endpoint: &str) -> Result<StatusResponse> {
        let answer = self
            .at(endpoint, false, Instant::now() + STATUS_TIMEOUT.min(self.timeout()), |a| async move {
                a.admin().status(a.request(StatusRequest {})).await
            })
            .await?;
        Ok(answer.into_inner())
    }

    /// Returns the status of all members of the cluster, by address. It is enough if one of the endpoints answers.
    pub async fn status_all(&self) -> Vec<(String, Result<StatusResponse>)> {
        let ask = |addrs: Vec<String>| {
            let asked = addrs.into_iter().map(|e| async move {
                let answer = self.status(&e).await;
                (e, answer)
            });
            futures::future::join_all(asked)
        };
        let mut all = ask(self.endpoints().to_vec()).await;
        let answers = || all.iter().filter_map(|(_, r)| r.as_ref().ok());
        let newest = answers().max_by_key(|s| s.epoch).into_iter().flat_map(|s| &s.members);
        let is_missing = |addr: &String, node: u64| {
            !addr.is_empty() && !all.iter().any(|(e, _)| e == addr) && !answers().any(|s| s.node_id == node)
        };
        let missing = newest.filter(|m| is_missing(&m.client_addr, m.node_id)).map(|m| m.client_addr.clone()).collect();
        all.extend(ask(missing).await);
        all
    }

    /// Hands over from the primary to node `to`, or to the most suitable node if `to` is 0. Returns the new primary.
    ///
    /// # Errors
    /// `REFUSED` if no node can take over.
    pub async fn switch_over(&self, to: u64) -> Result<u64> {
        // Not through `at_primary`: that gives up on a node as soon as another one is primary, which is the aim here.
        let answers = self.status_all().await;
        let up = answers.iter().filter_map(|(addr, s)| Some((addr, s.as_ref().ok()?)));
        let primary = up.clone().filter(|(_, s)| s.role() == Role::Primary).max_by_key(|(_, s)| s.epoch);
        let none = || {
            let text = match up.filter(|(_, s)| !s.primary_addr.is_empty()).max_by_key(|(_, s)| s.epoch) {
                Some((_, s)) => format!("cannot reach the last known primary at {}", s.primary_addr),
                None => "the cluster has no primary now".to_owned(),
            };
            Error::new(ErrorClass::NotExecuted, "NOT_PRIMARY", text)
        };
        let (addr, _) = primary.ok_or_else(none)?;
        let request = SwitchOverRequest { to };
        let call = |a: Attempt| async move { a.admin().switch_over(a.request(request)).await };
        Ok(self.at(addr, true, self.end(), call).await?.into_inner().primary_id)
    }

    /// Changes the commit mode. `min_in_sync` is the minimum number of copies in mode sync.
    ///
    /// # Errors
    /// `REFUSED` if the cluster rejects the change.
    pub async fn set_mode(&self, mode: &str, min_in_sync: u32) -> Result<()> {
        let mode = ModeChange { mode: mode.to_owned(), min_in_sync };
        self.change_cluster(change_cluster_request::Change::Mode(mode)).await
    }

    /// Changes the commit mode to `async` with a bound for the acknowledged writes that a failover can lose.
    ///
    /// # Errors
    /// `REFUSED` if the cluster rejects the change.
    pub async fn set_async_mode(&self, max_lag: MaxLag, loss: LossPolicy) -> Result<()> {
        let mode = BoundedModeChange { max_lag: Some(max_lag), automatic: loss == LossPolicy::Auto };
        self.change_cluster(change_cluster_request::Change::BoundedMode(mode)).await
    }

    /// Removes a node from the cluster. You can stop the node when this returns.
    ///
    /// # Errors
    /// `REFUSED` if the cluster rejects the change.
    pub async fn remove_member(&self, node: u64) -> Result<()> {
        self.change_cluster(change_cluster_request::Change::Remove(node)).await
    }

    /// Sets the zones in which the primary should run. Without zones, it may run in any.
    ///
    /// # Errors
    /// `REFUSED` if one of the zones has no voter with data.
    pub async fn prefer_zones(&self, zones: &[String]) -> Result<()> {
        let zones = mainstay_proto::v1::PreferredZones { zones: zones.to_vec() };
        self.change_cluster(change_cluster_request::Change::PreferZones(zones)).await
    }

    /// Makes a learner or a spare a voter.
    ///
    /// # Errors
    /// `REFUSED` if the node has not caught up, or the cluster rejects the change.
    pub async fn add_voter(&self, node: u64) -> Result<()> {
        self.change_cluster(change_cluster_request::Change::AddVoter(node)).await
    }

    /// Makes the member `new_node` a voter and removes the voter `old_node`, in one change. You can stop the old node when this
    /// returns.
    ///
    /// # Errors
    /// `REFUSED` if the new node has not caught up, or the old one is the primary.
    pub async fn replace_member(&self, old_node: u64, new_node: u64) -> Result<()> {
        let replacement = mainstay_proto::v1::Replacement { old_node, new_node };
        self.change_cluster(change_cluster_request::Change::Replace(replacement)).await
    }

    /// Sets how long a voter must be gone before a spare takes its vote.
    ///
    /// # Errors
    /// `REFUSED` unless the time is 2 seconds to 7 days.
    pub async fn set_spare_after(&self, time: Duration) -> Result<()> {
        let ms = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        self.change_cluster(change_cluster_request::Change::SpareAfterMs(ms)).await
    }

    /// Corrects the time of the cluster if it differs from the clocks of its machines. A late one is set forward, so keys may expire
    /// at once. An early one runs 10 % slow until it is right. With `dry_run`, only returns what would happen.
    ///
    /// # Errors
    /// The cluster has no primary.
    pub async fn correct_time(&self, dry_run: bool) -> Result<CorrectTimeResponse> {
        let call = |a: Attempt| async move { a.admin().correct_time(a.request(CorrectTimeRequest { dry_run })).await };
        Ok(self.at_primary(CallKind::Change, call).await?.into_inner())
    }

    /// Makes all nodes give up the old versions of keys, to free their disk space. Returns the oldest LSN that stays readable.
    /// A node has finished when `dropped_history_lsn` in its status has reached it.
    ///
    /// # Errors
    /// The cluster has no primary.
    pub async fn drop_history(&self) -> Result<u64> {
        let call = |a: Attempt| async move { a.admin().drop_history(a.request(DropHistoryRequest {})).await };
        Ok(self.at_primary(CallKind::Change, call).await?.into_inner().lsn)
    }

    /// Makes the cluster forget its stored settings for backups, so that nodes without their own take no backups.
    ///
    /// # Errors
    /// `REFUSED` if the primary has a repository in its own settings.
    pub async fn turn_off_backups(&self) -> Result<()> {
        let call = |a: Attempt| async move { a.admin().turn_off_backups(a.request(TurnOffBackupsRequest {})).await };
        self.at_primary(CallKind::Change, call).await.map(drop)
    }

    async fn change_cluster(&self, change: change_cluster_request::Change) -> Result<()> {
        let request = ChangeClusterRequest { change: Some(change) };
        let call = |a: Attempt| {
            let request = request.clone();
            async move { a.admin().change_cluster(a.request(request)).await }
        };
        self.at_primary(CallKind::Change, call).await.map(drop)
    }

    /// Makes a node the primary if the cluster cannot elect one by itself. Nodes in `destroyed` are removed from the
    /// cluster. Acknowledged writes may be lost only if `accept_loss` is true.
    ///
    /// # Errors
    /// `REFUSED` if the node cannot become the primary.
    pub async fn promote(&self, endpoint: &str, accept_loss: bool, destroyed: &[u64]) -> Result<PromoteResponse> {
        let request = PromoteRequest { accept_loss, destroyed: destroyed.to_vec(), ..PromoteRequest::default() };
        self.promote_with(endpoint, request).await
    }

    /// Makes a standby the primary of a separate cluster, to practice a takeover. The cluster that it followed is not affected.
    ///
    /// # Errors
    /// `REFUSED` if the node cannot become the primary. `BAD_REQUEST` if it is not a standby.
    pub async fn promote_as_exercise(&self, endpoint: &str) -> Result<PromoteResponse> {
        if self.status(endpoint).await?.standby.is_none() {
            return Err(Error::new(ErrorClass::NeverRetry, "BAD_REQUEST", format!("{endpoint} is not a standby")));
        }
        self.promote_with(endpoint, PromoteRequest { exercise: true, ..PromoteRequest::default() }).await
    }

    /// Makes a standby follow the newest timeline in its repository, and returns that timeline. If it is another one, the standby
    /// sets its data aside, and restarts.
    ///
    /// # Errors
    /// `REFUSED` if the standby cannot restore that timeline. `BAD_REQUEST` if the node is not a standby.
    pub async fn follow_successor(&self, endpoint: &str) -> Result<String> {
        let request = mainstay_proto::v1::FollowSuccessorRequest {};
        let call = |a: Attempt| async move { a.admin().follow_successor(a.request(request)).await };
        Ok(self.at(endpoint, true, self.end(), call).await?.into_inner().timeline)
    }

    /// Sends any request for a promotion.
    ///
    /// # Errors
    /// As [`Client::promote`].
    pub async fn promote_with(&self, endpoint: &str, request: PromoteRequest) -> Result<PromoteResponse> {
        let call = |a: Attempt| {
            let request = request.clone();
            async move { a.admin().promote(a.request(request)).await }
        };
        Ok(self.at(endpoint, true, self.end(), call).await?.into_inner())
    }

    /// Lists a node's files with lost writes: records that only this node had when another node became the primary. The
    /// node reads all these files, which may take long.
    ///
    /// # Errors
    /// The node does not answer, or it has no data.
    pub async fn lost_writes(&self, endpoint: &str) -> Result<Vec<LostWrites>> {
        let mut files = self
            .at(endpoint, false, self.end(), |a| async move {
                Ok(a.admin().list_lost_writes(ListLostWritesRequest {}).await?.into_inner())
            })
            .await?;
        let mut all = Vec::new();
        while let Some(file) = files.message().await.map_err(|s| Error::from_status(endpoint, &s, false))? {
            all.push(file);
        }
        Ok(all)
    }

    /// Creates a base backup of a node in the node's repository. With `accept_gap`, an archive that stopped at a gap
    /// continues after it. Unless `restore_point` is empty, the base backup is kept under this name.
    ///
    /// # Errors
    /// `NO_REPOSITORY`, or the node does not answer. With `accept_gap` also `NOT_PRIMARY`, or `BAD_REQUEST` if there is
    /// no gap. [`BackupProgress::next`] returns later errors.
    pub async fn create_backup(&self, endpoint: &str, accept_gap: bool, restore_point: &str) -> Result<BackupProgress> {
        self.at(endpoint, true, self.end(), |a| async move {
            let request = CreateBackupRequest { accept_gap, restore_point: restore_point.to_owned() };
            let messages = a.admin().create_backup(request).await?.into_inner();
            Ok(BackupProgress { messages, endpoint: a.primary.addr.to_string() })
        })
        .await
    }

    /// Waits until a restore could return everything that is committed now. Returns the last LSN in the archive.
    ///
    /// # Errors
    /// `NO_REPOSITORY`, or `ARCHIVE` if it takes too long.
    pub async fn wait_archived(&self) -> Result<u64> {
        let answer =
            self.at_primary(CallKind::Query, |a| async move {
                a.admin().wait_archived(a.request(WaitArchivedRequest {})).await
            })
            .await?;
        Ok(answer.into_inner().archived_lsn)
    }

    /// Lists the known damage on a node's disk.
    ///
    /// # Errors
    /// The node does not answer, or it has no data.
    pub async fn damage(&self, endpoint: &str) -> Result<ListDamageResponse> {
        let answer =
            self.at(endpoint, false, self.end(), |a| async move {
                a.admin().list_damage(a.request(ListDamageRequest {})).await
            })
            .await?;
        Ok(answer.into_inner())
    }

    /// Reads and verifies all data files of a node, with at most `bytes_per_second` (0 = no limit). Afterwards,
    /// [`Client::damage`] returns the findings.
    ///
    /// # Errors
    /// The node does not answer, or it has no data. [`Scrubbing::next`] returns later errors.
    pub async fn scrub(&self, endpoint: &str, bytes_per_second: u64) -> Result<Scrubbing> {
        self.at(endpoint, false, self.end(), |a| async move {
            let messages = a.admin().scrub(ScrubRequest { bytes_per_second }).await?.into_inner();
            Ok(Scrubbing { messages, endpoint: a.primary.addr.to_string() })
        })
        .await
    }

    /// Replaces a table of a node with a good copy. The copy comes from `copy`, or from the node's repository if `copy`
    /// is `None`.
    ///
    /// # Errors
    /// `NO_COPY` if the repository has no good copy, or `BAD_REQUEST` if `copy` is not a good copy. The table is
    /// unchanged then.
    pub async fn repair_table<S>(&self, endpoint: &str, id: u128, copy: Option<S>) -> Result<RepairTableResponse>
    where
        S: Stream<Item = Vec<u8>> + Send + 'static,
    {
        use repair_table_request::Message;
        let from = if copy.is_some() { CopyFrom::Caller } else { CopyFrom::Elsewhere };
        let start = RepairTableStart { id: id.to_be_bytes().to_vec().into(), from: from.into() };
        let start = futures::stream::once(std::future::ready(Message::Start(start)));
        let data = futures::stream::iter(copy).flatten().map(|part| Message::Data(part.into()));
        let messages = start.chain(data).map(|m| RepairTableRequest { message: Some(m) });
        let answer =
            self.at(endpoint, true, Instant::now() + REPAIR_TIMEOUT, |a| async move {
                a.admin().repair_table(messages).await
            })
            .await?;
        Ok(answer.into_inner())
    }
}
