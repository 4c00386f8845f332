//! The gRPC service for operators, `mainstay.v1.Admin`. It only converts messages.

use std::time::Duration;

use mainstay_engine::error::without_advice;
use mainstay_engine::inspect::SpacedKey;
use mainstay_engine::store::ScrubPass;
use mainstay_engine::tree::DamagedTable;
use mainstay_proto::v1;
use mainstay_proto::v1::admin_server::Admin;
use mainstay_proto::v1::operation::Op;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::{kv, noted, status};
use crate::access::{Action, KeyScope};
use crate::admin::{LostWritesFile, Node};
use crate::protocols::guard;
use crate::service::metadata::PortableMetadata;
use crate::service::{ChangeOperation, Failure, RecordChange};

/// Implements `mainstay.v1.Admin`.
#[derive(Clone, Debug)]
pub struct AdminApi(pub Node);

type BoxStream<T> = std::pin::Pin<Box<dyn futures::Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl Admin for AdminApi {
    type CreateBackupStream = BoxStream<v1::CreateBackupProgress>;
    type ListLostWritesStream = BoxStream<v1::LostWrites>;
    type ReadLostWritesStream = BoxStream<v1::WatchEvent>;
    type ScrubStream = BoxStream<v1::ScrubProgress>;

    async fn status(&self, _: Request<v1::StatusRequest>) -> Result<Response<v1::StatusResponse>, Status> {
        Ok(Response::new(self.0.report().await))
    }

    async fn diagnose(&self, request: Request<v1::DiagnoseRequest>) -> Result<Response<v1::DiagnoseResponse>, Status> {
        let visible = guard::caller(request.extensions()).map_err(status)?.visible_callers();
        Ok(Response::new(visible.filter(self.0.diagnosis(request.into_inner().events_since_us).await)))
    }

    async fn traffic(&self, request: Request<v1::TrafficRequest>) -> Result<Response<v1::TrafficResponse>, Status> {
        let caller = guard::caller(request.extensions()).map_err(status)?;
        caller.authorize(Action::Read, [KeyScope::ALL]).map_err(status)?;
        let traffic = self.0.service.report_traffic(request.into_inner().separator, self.0.host.now_us());
        traffic.await.map(Response::new).map_err(status)
    }

    async fn record_drill(
        &self,
        request: Request<v1::RecordDrillRequest>,
    ) -> Result<Response<v1::RecordDrillResponse>, Status> {
        self.0.record_drill(request.get_ref());
        Ok(Response::new(v1::RecordDrillResponse {}))
    }

    async fn promote(&self, request: Request<v1::PromoteRequest>) -> Result<Response<v1::PromoteResponse>, Status> {
        let describe = |r: &v1::PromoteRequest| {
            let exercise = if r.exercise { ", as an exercise" } else { "" };
            format!("accept loss: {}, destroyed nodes: {:?}{exercise}", r.accept_loss, r.destroyed)
        };
        let done = self.0.promote(noted(request, describe)?).await.map_err(status)?;
        Ok(Response::new(v1::PromoteResponse { epoch: done.epoch.0, lossy: done.lossy, notes: done.notes }))
    }

    async fn follow_successor(
        &self,
        _: Request<v1::FollowSuccessorRequest>,
    ) -> Result<Response<v1::FollowSuccessorResponse>, Status> {
        let timeline = self.0.follow_successor().await.map_err(status)?;
        Ok(Response::new(v1::FollowSuccessorResponse { timeline: timeline.to_string() }))
    }

    async fn switch_over(
        &self,
        request: Request<v1::SwitchOverRequest>,
    ) -> Result<Response<v1::SwitchOverResponse>, Status> {
        let request = noted(request, |r| if r.to == 0 { String::new() } else { format!("to node {}", r.to) })?;
        let primary = self.0.cluster.switch_over(request.to).await.map_err(status)?;
        Ok(Response::new(v1::SwitchOverResponse { primary_id: primary.0 }))
    }

    async fn change_cluster(
        &self,
        request: Request<v1::ChangeClusterRequest>,
    ) -> Result<Response<v1::ChangeClusterResponse>, Status> {
        use v1::change_cluster_request::Change;
        let describe = |r: &v1::ChangeClusterRequest| match &r.change {
            Some(Change::Mode(m)) => format!("mode {:?}, minimum in sync {}", m.mode, m.min_in_sync),
            Some(Change::BoundedMode(m)) => {
                format!("mode async, {:?}, automatic failover {}", m.max_lag.unwrap_or_default(), m.automatic)
            }
            Some(Change::PreferZones(p)) => format!("prefer zones {:?}", p.zones),
            Some(Change::Remove(node)) => format!("remove node {node}"),
            Some(Change::AddVoter(node)) => format!("make node {node} a voter"),
            Some(Change::Replace(r)) => format!("replace node {} with node {}", r.old_node, r.new_node),
            Some(Change::SpareAfterMs(ms)) => format!("use a spare after {ms} ms"),
            None => String::new(),
        };
        let request = noted(request, describe)?;
        let change = request.change.ok_or_else(|| status(Failure::bad("the request contains no change")))?;
        match change {
            Change::Mode(m) => self.0.cluster.set_mode(&m.mode, m.min_in_sync).await,
            Change::BoundedMode(m) => self.0.cluster.set_bounded_mode(m).await,
            Change::PreferZones(p) => self.0.cluster.prefer_zones(p.zones).await,
            Change::Remove(node) => self.0.cluster.remove(node).await,
            Change::AddVoter(node) => self.0.cluster.add_voter(node).await,
            Change::Replace(r) => self.0.cluster.replace(r.old_node, r.new_node).await,
            Change::SpareAfterMs(ms) => self.0.cluster.set_spare_after(Duration::from_millis(ms)).await,
        }
        .map_err(status)?;
        Ok(Response::new(v1::ChangeClusterResponse {}))
    }

    async fn correct_time(
        &self,
        request: Request<v1::CorrectTimeRequest>,
    ) -> Result<Response<v1::CorrectTimeResponse>, Status> {
        let request = noted(request, |r| if r.dry_run { "dry run".to_owned() } else { String::new() })?;
        Ok(Response::new(self.0.correct_time(request.dry_run).await.map_err(status)?))
    }

    async fn drop_history(
        &self,
        _: Request<v1::DropHistoryRequest>,
    ) -> Result<Response<v1::DropHistoryResponse>, Status> {
        let lsn = self.0.service.drop_history().await.map_err(status)?;
        Ok(Response::new(v1::DropHistoryResponse { lsn: lsn.0 }))
    }

    async fn turn_off_backups(
        &self,
        _: Request<v1::TurnOffBackupsRequest>,
    ) -> Result<Response<v1::TurnOffBackupsResponse>, Status> {
        self.0.turn_off_backups().await.map_err(status)?;
        Ok(Response::new(v1::TurnOffBackupsResponse {}))
    }

    async fn list_lost_writes(
        &self,
        _: Request<v1::ListLostWritesRequest>,
    ) -> Result<Response<Self::ListLostWritesStream>, Status> {
        let files = self.0.lost_writes().await.map_err(status)?;
        let stream = ReceiverStream::new(files).map(|f| f.map(lost_writes).map_err(status));
        Ok(Response::new(Box::pin(stream)))
    }

    async fn read_lost_writes(
        &self,
        request: Request<v1::ReadLostWritesRequest>,
    ) -> Result<Response<Self::ReadLostWritesStream>, Status> {
        let changes = self.0.read_lost_writes(request.into_inner().name).await.map_err(status)?;
        let stream = ReceiverStream::new(changes).map(|c| c.and_then(lost_write).map_err(status));
        Ok(Response::new(Box::pin(stream)))
    }

    async fn create_backup(
        &self,
        request: Request<v1::CreateBackupRequest>,
    ) -> Result<Response<Self::CreateBackupStream>, Status> {
        let progress = self.0.create_backup(request.into_inner()).await.map_err(status)?;
        let stream = ReceiverStream::new(progress).map(|p| p.map_err(status));
        Ok(Response::new(Box::pin(stream)))
    }

    async fn wait_archived(
        &self,
        _: Request<v1::WaitArchivedRequest>,
    ) -> Result<Response<v1::WaitArchivedResponse>, Status> {
        let at = self.0.service.wait_archived(Duration::from_secs(30)).await.map_err(status)?;
        Ok(Response::new(v1::WaitArchivedResponse { archived_lsn: at.0 }))
    }

    async fn list_damage(&self, _: Request<v1::ListDamageRequest>) -> Result<Response<v1::ListDamageResponse>, Status> {
        let damage = self.0.repair.damage().await.map_err(status)?;
        let tables = damage.tables.into_iter().map(damaged_table).collect();
        Ok(Response::new(v1::ListDamageResponse { tables, log: damage.log }))
    }

    async fn scrub(&self, request: Request<v1::ScrubRequest>) -> Result<Response<Self::ScrubStream>, Status> {
        let progress = self.0.repair.scrub(request.into_inner().bytes_per_second).map_err(status)?;
        let stream = ReceiverStream::new(progress).map(|p| p.map(scrub_progress).map_err(status));
        Ok(Response::new(Box::pin(stream)))
    }

    async fn repair_table(
        &self,
        request: Request<Streaming<v1::RepairTableRequest>>,
    ) -> Result<Response<v1::RepairTableResponse>, Status> {
        use v1::repair_table_request::Message;
        let bad = |text: &str| status(Failure::bad(text));
        let mut messages = request.into_inner();
        let first = tokio::time::timeout(Duration::from_secs(5), messages.next()).await;
        let Ok(Some(Ok(v1::RepairTableRequest { message: Some(Message::Start(start)) }))) = first else {
            return Err(bad("the first message of a repair must name the table"));
        };
        let id = start.id.as_ref().try_into().map_err(|_| bad("a table id must have 16 bytes"))?;
        let id = u128::from_be_bytes(id);
        let done = match v1::CopyFrom::try_from(start.from).map_err(|_| bad("unknown source for the copy"))? {
            v1::CopyFrom::Elsewhere => self.0.repair.from_repository(id).await,
            v1::CopyFrom::Caller => {
                let data = messages.map(|m| match m.map_err(|e| e.message().to_owned())?.message {
                    Some(Message::Data(data)) => Ok(data),
                    _ => Err("expected a part of the copy".to_owned()),
                });
                self.0.repair.from_caller(id, data).await
            }
        };
        let done = done.map_err(status)?;
        Ok(Response::new(v1::RepairTableResponse { source: done.source, bytes: done.bytes }))
    }
}

/// Converts a lost write. Its puts become rewrites, because an import needs their leases.
fn lost_write(change: RecordChange) -> Result<v1::WatchEvent, Failure> {
    let mut event = kv::event(change.clone());
    for (stored, operation) in change.operations.iter().zip(&mut event.operations) {
        if let (ChangeOperation::Put(_, value), Some(Op::Put(put))) = (stored, &mut operation.op) {
            let metadata = PortableMetadata::of(&value.metadata).map_err(mainstay_engine::Error::from)?;
            put.rewrite = true;
            put.lease = metadata.lease;
            put.metadata = metadata.fields.into();
        }
    }
    Ok(event)
}

fn lost_writes(l: LostWritesFile) -> v1::LostWrites {
    v1::LostWrites {
        path: l.path.display().to_string(),
        first_lsn: l.from.0,
        last_lsn: l.to.0,
        writes: l.writes,
        commit_ts_us: l.ts.0,
        committed: l.committed,
        damage: l.damage.unwrap_or_default(),
        whole_data: l.whole_data,
    }
}

fn scrub_progress(p: ScrubPass) -> v1::ScrubProgress {
    v1::ScrubProgress {
        bytes_done: p.stats.bytes_done,
        bytes_total: p.stats.bytes_total,
        files_done: p.stats.files_done + p.stats.files_gone,
        files_gone: p.stats.files_gone,
        files_total: p.stats.files_total,
        unread_files: p.stats.unread_files,
        unread: p.unread,
    }
}

fn damaged_table(t: DamagedTable) -> v1::DamagedTable {
    let with_space = |k: SpacedKey| [&[k.keyspace.0][..], &k.key].concat().into();
    let (min_key, max_key) = t.keys.map(|keys| (with_space(keys.first), with_space(keys.last))).unwrap_or_default();
    v1::DamagedTable {
        id: t.file.id.to_be_bytes().to_vec().into(),
        bytes: t.file.bytes,
        blake3: t.file.blake3.to_vec().into(),
        path: t.path.display().to_string(),
        level: t.level.map(u32::from),
        min_key,
        max_key,
        entries: t.file.entries,
        min_lsn: t.lsns.first.0,
        max_lsn: t.lsns.last.0,
        what: without_advice(&t.what).to_owned(),
    }
}
