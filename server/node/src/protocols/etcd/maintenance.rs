//! The service `Maintenance`. Each answer describes the node that gives it.

use mainstay_engine::batch::Keyspace;
use mainstay_engine::tree::View;
use mainstay_engine::{KeyRange, Lsn};
use mainstay_proto::etcd::alarm_request::AlarmAction;
use mainstay_proto::etcd::maintenance_server::Maintenance;
use mainstay_proto::etcd::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, DefragmentRequest, DefragmentResponse, HashKvRequest,
    HashKvResponse, MoveLeaderRequest, MoveLeaderResponse, StatusRequest, StatusResponse,
};
use mainstay_proto::typed::{Part, Role};
use mainstay_proto::v1;
use tonic::{Request, Response, Status};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::cluster::is_learner;
use super::error::{Error, status};
use super::guard::caller;
use super::health::AGE_MAX;
use super::keys::revision;
use super::{EtcdApi, VERSION};
use crate::metrics::StorageFacts;
use crate::service::Failure;

#[tonic::async_trait]
impl Maintenance for EtcdApi {
    async fn alarm(&self, request: Request<AlarmRequest>) -> Result<Response<AlarmResponse>, Status> {
        let request = request.into_inner();
        let mut alarms = match request.action() {
            AlarmAction::Get => alarms(&self.node.report().await, self.node.storage_facts().await.as_ref()),
            // An alarm ends with its cause.
            AlarmAction::Deactivate => Vec::new(),
            AlarmAction::Activate => {
                return Err(Status::failed_precondition("mainstay: only a node can raise an alarm"));
            }
        };
        alarms.retain(|a| request.alarm() == AlarmType::None || a.alarm == request.alarm);
        Ok(Response::new(AlarmResponse { header: self.header_now(), alarms }))
    }

    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        let node = self.node.report().await;
        let storage = self.node.storage_facts().await;
        let describe = |a: &AlarmMember| format!("memberID:{} alarm:{}", a.member_id, a.alarm().as_str_name());
        let mut errors: Vec<_> = alarms(&node, storage.as_ref()).iter().map(describe).collect();
        // A replica names its last primary until there is another one [I13].
        let is_current = self.service().data_age().is_some_and(|age| age <= AGE_MAX);
        let leader = if is_current || node.role() == Role::Witness { node.primary_id } else { 0 };
        if leader == 0 {
            errors.push(Status::from(Error::NoLeader).message().to_owned());
        }
        // etcdctl divides by the size.
        let size = storage.map_or(0, |s| s.data_bytes()).max(1).cast_signed();
        Ok(Response::new(StatusResponse {
            header: self.header(Lsn(node.applied_lsn)),
            version: VERSION.to_owned(),
            db_size: size,
            db_size_in_use: size,
            leader,
            raft_index: node.commit_lsn,
            raft_term: node.epoch,
            raft_applied_index: node.applied_lsn,
            errors,
            is_learner: node.members.iter().any(|m| m.node_id == node.node_id && is_learner(m)),
        }))
    }

    async fn defragment(&self, _: Request<DefragmentRequest>) -> Result<Response<DefragmentResponse>, Status> {
        // The store frees disk space by itself. Many operators call this regularly, which must not cost them `undo`.
        if let Some(revision) = self.compact_revision()? {
            self.service().drop_history_if_full(revision).await;
        }
        Ok(Response::new(DefragmentResponse { header: self.header_now() }))
    }

    async fn hash_kv(&self, request: Request<HashKvRequest>) -> Result<Response<HashKvResponse>, Status> {
        let view = match request.get_ref().revision {
            ..=0 => self.service().local_view().map_err(status)?,
            revision => self.view_at(revision)?,
        };
        let hash_revision = revision(view.lsn());
        let header = if request.get_ref().revision > 0 { self.header_now() } else { self.header(view.lsn()) };
        let compact_revision = self.compact_revision()?.map_or(-1, revision);
        let hash = self.in_turn(&self.ranges.medium, move |_| hash(&view)).await?;
        Ok(Response::new(HashKvResponse { header, hash, compact_revision, hash_revision }))
    }

    async fn move_leader(&self, request: Request<MoveLeaderRequest>) -> Result<Response<MoveLeaderResponse>, Status> {
        let to = request.get_ref().target_id;
        caller(&request)?.note(format!("to node {to}"));
        let node = self.node.report().await;
        if node.primary_id != node.node_id {
            return Err(Error::NotLeader.into());
        }
        if !node.members.iter().any(|m| m.node_id == to && m.part() == Part::Voter) {
            return Err(Error::BadTransferee.into());
        }
        if to != node.node_id {
            self.node.cluster.switch_over(to).await.map_err(status)?;
        }
        Ok(Response::new(MoveLeaderResponse { header: self.header_now() }))
    }
}

fn alarms(node: &v1::StatusResponse, storage: Option<&StorageFacts>) -> Vec<AlarmMember> {
    let full = storage.is_some_and(StorageFacts::refuses_writes).then_some(AlarmType::Nospace);
    let damaged = (node.damaged_files > 0).then_some(AlarmType::Corrupt);
    full.into_iter().chain(damaged).map(|alarm| AlarmMember { member_id: node.node_id, alarm: alarm.into() }).collect()
}

/// Hashes the keys of a view. Older versions are left out, because each node removes them at another time.
fn hash(view: &View) -> Result<u32, Error> {
    let mut hash = 0;
    let mut scan = view.scan(Keyspace::USER, KeyRange::all(), false);
    while let Some(found) = scan.next_entry().map_err(Failure::of_read)? {
        for part in [found.key, &found.lsn.0.to_le_bytes(), found.envelope] {
            hash = xxh3_64_with_seed(part, hash);
        }
    }
    Ok(hash as u32)
}
