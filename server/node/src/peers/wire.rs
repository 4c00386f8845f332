//! Conversion between the replication types and the wire format. Every length that a peer sends is checked.

use std::time::Duration;

use mainstay_engine::codec::Cursor;
use mainstay_engine::{Chain, ClusterId, CommitTs, Epoch, EpochStartLsn, Lsn, Position, TimelineId};
use mainstay_proto::v1;
use mainstay_replication::configuration::{Configuration, ConfigurationId, StoredConfiguration};
use mainstay_replication::core::{Envelope, LogEnd, Message, NodeReport, PeerId, PrimaryProgress};
use mainstay_replication::driver::{
    Ack, BaseOffer, CatchUpMethod, CheckpointPart, CheckpointRequest, EPOCHS_MAX, Hello, PrimaryMessage,
    REQUEST_TABLES_MAX, SenderInfo, Welcome,
};
use mainstay_replication::rule::{DiskId, MEMBERS_MAX, NodeId, Part};

use crate::host::{StopAnswer, StopNotice};

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed message: {0}")]
pub(super) struct MalformedMessage(&'static str);

type DecodeResult<T> = Result<T, MalformedMessage>;

const ADDR_BYTES_MAX: usize = 256;

fn fixed<const N: usize>(bytes: &[u8], what: &'static str) -> DecodeResult<[u8; N]> {
    bytes.try_into().map_err(|_| MalformedMessage(what))
}

pub(super) fn encode_cluster(c: ClusterId) -> Vec<u8> {
    if c == ClusterId(0) { Vec::new() } else { c.0.to_be_bytes().to_vec() }
}

pub(super) fn decode_cluster(bytes: &[u8]) -> DecodeResult<ClusterId> {
    if bytes.is_empty() {
        return Ok(ClusterId(0));
    }
    fixed::<16>(bytes, "cluster id").map(|b| ClusterId(u128::from_be_bytes(b)))
}

fn encode_peer(p: PeerId) -> Option<v1::Node> {
    Some(v1::Node { id: p.node.0, disk: p.disk.0 })
}

fn decode_peer(node: Option<v1::Node>) -> DecodeResult<PeerId> {
    let node = node.filter(|n| n.id != 0 && n.disk != 0).ok_or(MalformedMessage("node without an id"))?;
    Ok(PeerId { node: NodeId(node.id), disk: DiskId(node.disk) })
}

fn encode_configuration(c: Option<&Configuration>) -> bytes::Bytes {
    let mut out = Vec::new();
    if let Some(c) = c {
        c.encode(&mut out);
    }
    out.into()
}

fn decode_configuration(bytes: &[u8]) -> DecodeResult<Option<Configuration>> {
    if bytes.is_empty() {
        return Ok(None);
    }
    let mut c = Cursor::new(bytes);
    let configuration = Configuration::decode(&mut c).map_err(|_| MalformedMessage("configuration"))?;
    c.finish().map_err(|_| MalformedMessage("configuration"))?;
    Ok(Some(configuration))
}

fn encode_part(part: Part) -> i32 {
    match part {
        Part::Voter => v1::Part::Voter,
        Part::Witness => v1::Part::Witness,
        Part::Learner => v1::Part::Learner,
        Part::Joining => v1::Part::Joining,
        Part::Spare => v1::Part::Spare,
    }
    .into()
}

fn decode_part(part: i32) -> Option<Part> {
    match v1::Part::try_from(part).ok()? {
        v1::Part::Unknown => None,
        v1::Part::Voter => Some(Part::Voter),
        v1::Part::Witness => Some(Part::Witness),
        v1::Part::Learner => Some(Part::Learner),
        v1::Part::Joining => Some(Part::Joining),
        v1::Part::Spare => Some(Part::Spare),
    }
}

pub(super) fn encode_stop_notice(StopNotice { timeline, last, acknowledged }: StopNotice) -> v1::StopNotice {
    v1::StopNotice {
        timeline: timeline.0,
        last: encode_log_end(last),
        acknowledged: acknowledged.and_then(encode_log_end),
    }
}

pub(super) fn decode_stop_notice(v1::StopNotice { timeline, last, acknowledged }: v1::StopNotice) -> StopNotice {
    let acknowledged = acknowledged.map(Some).map(decode_log_end);
    StopNotice { timeline: TimelineId(timeline), last: decode_log_end(last), acknowledged }
}

pub(super) fn encode_stop_answer(StopAnswer { keeps_log, acknowledged }: StopAnswer) -> v1::StopAnswer {
    v1::StopAnswer { keeps_log, acknowledged: acknowledged.and_then(encode_log_end) }
}

pub(super) fn decode_stop_answer(v1::StopAnswer { keeps_log, acknowledged }: v1::StopAnswer) -> StopAnswer {
    StopAnswer { keeps_log, acknowledged: acknowledged.map(Some).map(decode_log_end) }
}

const fn encode_log_end(end: LogEnd) -> Option<v1::LogEnd> {
    Some(v1::LogEnd { epoch: end.epoch.0, lsn: end.lsn.0 })
}

fn decode_log_end(end: Option<v1::LogEnd>) -> LogEnd {
    end.map(|end| LogEnd { epoch: Epoch(end.epoch), lsn: Lsn(end.lsn) }).unwrap_or_default()
}

fn encode_report(r: &NodeReport) -> v1::Report {
    v1::Report {
        epoch: r.epoch.0,
        primary: r.primary.and_then(encode_peer),
        last: encode_log_end(r.last),
        committed: encode_log_end(r.committed),
        unfit: r.is_unfit,
        can_vouch: r.can_vouch,
        has_data: r.has_data,
        primary_alive: r.primary_alive,
        part: r.part.map(encode_part).unwrap_or_default(),
        client_addr: r.client_addr.clone(),
        configuration: encode_configuration(r.configuration.as_ref()),
    }
}

fn decode_report(r: v1::Report) -> DecodeResult<NodeReport> {
    Ok(NodeReport {
        epoch: Epoch(r.epoch),
        primary: r.primary.map(|p| decode_peer(Some(p))).transpose()?,
        last: decode_log_end(r.last),
        committed: decode_log_end(r.committed),
        is_unfit: r.unfit,
        can_vouch: r.can_vouch,
        has_data: r.has_data,
        primary_alive: r.primary_alive,
        part: decode_part(r.part),
        client_addr: decode_address(r.client_addr)?,
        configuration: decode_configuration(&r.configuration)?,
    })
}

fn decode_address(addr: String) -> DecodeResult<String> {
    if addr.len() <= ADDR_BYTES_MAX { Ok(addr) } else { Err(MalformedMessage("address")) }
}

fn nanos(d: Duration) -> u64 {
    u64::try_from(d.as_nanos()).unwrap_or(u64::MAX)
}

fn millis(d: Duration) -> u64 {
    u64::try_from(d.as_millis()).unwrap_or(u64::MAX)
}

pub(super) fn encode_envelope(letter: &Envelope, sender: SenderInfo) -> v1::Letter {
    use v1::letter::Message as Wire;
    let message = match &letter.message {
        Message::Probe => Wire::Probe(v1::Probe {}),
        Message::Report(r) => Wire::Report(encode_report(r)),
        Message::RequestVote { epoch, take_over } => {
            Wire::RequestVote(v1::RequestVote { epoch: epoch.0, take_over: take_over.map_or(0, |e| e.0) })
        }
        Message::Vote { epoch, granted, report } => {
            Wire::Vote(v1::Vote { epoch: epoch.0, granted: *granted, report: Some(encode_report(report)) })
        }
        Message::Heartbeat { epoch, sent, configuration, sync_age, progress } => Wire::Heartbeat(v1::Heartbeat {
            commit_lsn: progress.commit.0,
            durable_lsn: progress.durable.0,
            epoch: epoch.0,
            sent_ns: nanos(*sent),
            configuration: encode_configuration(configuration.as_ref()),
            sync_age_ms: millis(*sync_age),
        }),
        Message::HeartbeatReply {
            epoch,
            sent,
            stored,
            read_lease,
            sync_age,
            is_unfit,
            is_full,
            is_slow,
            has_remote_tables,
            reaches,
        } => Wire::HeartbeatReply(v1::HeartbeatReply {
            epoch: epoch.0,
            sent_ns: nanos(*sent),
            held_epoch: stored.map(|stored| stored.id.epoch.0),
            held_version: stored.map_or(0, |stored| stored.id.version),
            held_confirmed: stored.is_some_and(|stored| stored.is_confirmed),
            lease: *read_lease,
            unfit: *is_unfit,
            disk_full: *is_full,
            disk_slow: *is_slow,
            remote_tables: *has_remote_tables,
            reaches: Some(v1::Disks { disks: reaches.iter().map(|disk| disk.0).collect() }),
            sync_age_ms: millis(*sync_age),
        }),
        Message::Stale { epoch } => Wire::Stale(v1::Stale { epoch: epoch.0 }),
        Message::SteppedDown { epoch } => Wire::SteppedDown(v1::SteppedDown { epoch: epoch.0 }),
        Message::TakeOver { epoch } => Wire::TakeOver(v1::TakeOver { epoch: epoch.0 }),
        Message::Join { part } => Wire::Join(v1::Join { part: encode_part(*part) }),
        Message::JoinRefused { why } => Wire::JoinRefused(v1::JoinRefused { why: why.clone() }),
    };
    v1::Letter {
        from: encode_peer(letter.from),
        from_addr: letter.from_addr.clone(),
        client_addr: letter.client_addr.clone(),
        zone: letter.zone.clone(),
        to_disk: letter.to.map_or(0, |d| d.0),
        message: Some(message),
        reads: sender.max_format,
        wall_us: sender.wall.0,
        time_us: sender.time.0,
        time_slowed: sender.is_slowed,
    }
}

/// A message of the core, and what its sender says about itself.
pub(super) struct DecodedLetter {
    pub(super) envelope: Envelope,
    pub(super) sender: SenderInfo,
}

pub(super) fn decode_envelope(letter: v1::Letter) -> DecodeResult<DecodedLetter> {
    use v1::letter::Message as Wire;
    let message = match letter.message.ok_or(MalformedMessage("empty message"))? {
        Wire::Probe(_) => Message::Probe,
        Wire::Report(r) => Message::Report(decode_report(r)?),
        Wire::RequestVote(r) => {
            Message::RequestVote { epoch: Epoch(r.epoch), take_over: (r.take_over != 0).then_some(Epoch(r.take_over)) }
        }
        Wire::Vote(v) => Message::Vote {
            epoch: Epoch(v.epoch),
            granted: v.granted,
            report: decode_report(v.report.ok_or(MalformedMessage("vote without a report"))?)?,
        },
        Wire::Heartbeat(h) => Message::Heartbeat {
            epoch: Epoch(h.epoch),
            sent: Duration::from_nanos(h.sent_ns),
            configuration: decode_configuration(&h.configuration)?,
            progress: PrimaryProgress { commit: Lsn(h.commit_lsn), durable: Lsn(h.durable_lsn) },
            sync_age: Duration::from_millis(h.sync_age_ms),
        },
        Wire::HeartbeatReply(h) => Message::HeartbeatReply {
            epoch: Epoch(h.epoch),
            sent: Duration::from_nanos(h.sent_ns),
            stored: h.held_epoch.map(|e| StoredConfiguration {
                id: ConfigurationId { epoch: Epoch(e), version: h.held_version },
                is_confirmed: h.held_confirmed,
            }),
            read_lease: h.lease,
            is_unfit: h.unfit,
            is_full: h.disk_full,
            is_slow: h.disk_slow,
            has_remote_tables: h.remote_tables,
            reaches: h.reaches.unwrap_or_default().disks.into_iter().take(2 * MEMBERS_MAX).map(DiskId).collect(),
            sync_age: Duration::from_millis(h.sync_age_ms),
        },
        Wire::Stale(s) => Message::Stale { epoch: Epoch(s.epoch) },
        Wire::SteppedDown(s) => Message::SteppedDown { epoch: Epoch(s.epoch) },
        Wire::TakeOver(t) => Message::TakeOver { epoch: Epoch(t.epoch) },
        Wire::Join(j) => Message::Join { part: decode_part(j.part).ok_or(MalformedMessage("part of a node"))? },
        Wire::JoinRefused(j) => Message::JoinRefused { why: j.why },
    };
    let wall = CommitTs(letter.wall_us);
    let time = CommitTs(letter.time_us);
    let sender = SenderInfo { max_format: letter.reads, wall, time, is_slowed: letter.time_slowed };
    let envelope = Envelope {
        from: decode_peer(letter.from)?,
        from_addr: decode_address(letter.from_addr)?,
        client_addr: decode_address(letter.client_addr)?,
        zone: decode_address(letter.zone)?,
        to: (letter.to_disk != 0).then_some(DiskId(letter.to_disk)),
        message,
    };
    Ok(DecodedLetter { envelope, sender })
}

fn encode_position(p: &Position) -> v1::LogPosition {
    v1::LogPosition { epoch: p.epoch.0, lsn: p.lsn.0, chain: p.chain.0.to_vec().into(), commit_ts_us: p.ts.0 }
}

fn decode_position(p: Option<v1::LogPosition>) -> DecodeResult<Position> {
    let Some(p) = p else { return Ok(Position::default()) };
    let chain = if p.chain.is_empty() { Chain::default() } else { Chain(fixed(&p.chain, "chain hash")?) };
    Ok(Position { epoch: Epoch(p.epoch), lsn: Lsn(p.lsn), chain, ts: CommitTs(p.commit_ts_us) })
}

pub(super) fn encode_hello(h: &Hello) -> v1::Hello {
    v1::Hello {
        protocol: h.protocol,
        from: encode_peer(h.from),
        to_disk: h.to.0,
        epoch: h.epoch.0,
        cluster_id: encode_cluster(h.cluster).into(),
        timeline: h.timeline.0,
        last: Some(encode_position(&h.last)),
        last_epoch_start: h.last_epoch_start.0,
        fillers: h.fillers.iter().map(|run| v1::LsnRange { start: run.start.0, end: run.end.0 }).collect(),
        commit_lsn: h.commit.0,
    }
}

pub(super) fn decode_hello(h: v1::Hello) -> DecodeResult<Hello> {
    Ok(Hello {
        protocol: h.protocol,
        from: decode_peer(h.from)?,
        to: DiskId(h.to_disk),
        epoch: Epoch(h.epoch),
        cluster: decode_cluster(&h.cluster_id)?,
        timeline: TimelineId(h.timeline),
        last: decode_position(h.last)?,
        last_epoch_start: Lsn(h.last_epoch_start),
        fillers: h.fillers.iter().take(EPOCHS_MAX).map(|run| Lsn(run.start)..Lsn(run.end)).collect(),
        commit: Lsn(h.commit_lsn),
    })
}

pub(super) fn encode_ack(a: &Ack) -> v1::ReplicaAck {
    v1::ReplicaAck { epoch: a.epoch.0, durable_lsn: a.durable.0, applied_lsn: a.applied.0, time_ns: nanos(a.time) }
}

pub(super) fn decode_ack(a: v1::ReplicaAck) -> Ack {
    Ack {
        epoch: Epoch(a.epoch),
        durable: Lsn(a.durable_lsn),
        applied: Lsn(a.applied_lsn),
        time: Duration::from_nanos(a.time_ns),
    }
}

pub(super) fn encode_primary_message(m: PrimaryMessage) -> v1::PrimaryMessage {
    use v1::primary_message::Message;
    use v1::welcome::Next as WireNext;
    let message = match m {
        PrimaryMessage::Welcome(w) => Message::Welcome(v1::Welcome {
            cluster_id: encode_cluster(w.cluster).into(),
            timeline: w.timeline.0,
            next: Some(match w.method {
                CatchUpMethod::Stream(from) => WireNext::StreamFrom(from.0),
                CatchUpMethod::Truncate(to) => WireNext::TruncateTo(to.0),
                CatchUpMethod::Checkpoint => WireNext::NeedCheckpoint(true),
            }),
        }),
        PrimaryMessage::Append { records, commit, sent_at_us, current_at } => Message::Append(v1::Append {
            records: records.into(),
            commit_lsn: commit.0,
            sent_at_us,
            current_at_ns: current_at.map(nanos),
        }),
        PrimaryMessage::Refusal(why) => Message::Refusal(why),
    };
    v1::PrimaryMessage { message: Some(message) }
}

pub(super) fn decode_primary_message(m: v1::PrimaryMessage) -> DecodeResult<PrimaryMessage> {
    use v1::primary_message::Message;
    use v1::welcome::Next as WireNext;
    Ok(match m.message.ok_or(MalformedMessage("empty message"))? {
        Message::Welcome(w) => PrimaryMessage::Welcome(Welcome {
            cluster: decode_cluster(&w.cluster_id)?,
            timeline: TimelineId(w.timeline),
            method: match w.next.ok_or(MalformedMessage("welcome without a next step"))? {
                WireNext::StreamFrom(from) => CatchUpMethod::Stream(Lsn(from)),
                WireNext::TruncateTo(to) => CatchUpMethod::Truncate(Lsn(to)),
                WireNext::NeedCheckpoint(_) => CatchUpMethod::Checkpoint,
            },
        }),
        Message::Append(a) => PrimaryMessage::Append {
            records: a.records.to_vec(),
            commit: Lsn(a.commit_lsn),
            sent_at_us: a.sent_at_us,
            current_at: a.current_at_ns.map(Duration::from_nanos),
        },
        Message::Refusal(why) => PrimaryMessage::Refusal(why),
    })
}

pub(super) fn encode_checkpoint_request(r: &CheckpointRequest) -> v1::FetchCheckpointRequest {
    let table_hashes = r.tables.iter().map(|hash| hash.to_vec().into()).collect();
    v1::FetchCheckpointRequest {
        cluster_id: encode_cluster(r.cluster).into(),
        table_hashes,
        accepts_offer: r.accepts_offer,
    }
}

pub(super) fn decode_checkpoint_request(r: &v1::FetchCheckpointRequest) -> Result<CheckpointRequest, MalformedMessage> {
    let tables = r.table_hashes.iter().take(REQUEST_TABLES_MAX).map(|hash| fixed(hash, "table hash"));
    Ok(CheckpointRequest {
        cluster: decode_cluster(&r.cluster_id)?,
        tables: tables.collect::<Result<_, _>>()?,
        accepts_offer: r.accepts_offer,
    })
}

pub(super) fn encode_checkpoint_part(part: CheckpointPart) -> v1::CheckpointChunk {
    use v1::checkpoint_chunk::Chunk;
    let chunk = match part {
        CheckpointPart::Offer(BaseOffer { cluster, base }) => Chunk::Offer(v1::BaseOffer {
            cluster_id: encode_cluster(cluster).into(),
            base_id: base.to_be_bytes().to_vec().into(),
        }),
        CheckpointPart::Start { cluster, timeline, position, epochs, manifest } => Chunk::Start(v1::CheckpointStart {
            position: Some(encode_position(&position)),
            manifest: manifest.into(),
            cluster_id: encode_cluster(cluster).into(),
            timeline: timeline.0,
            epochs: epochs.iter().map(|start| v1::LogEnd { epoch: start.epoch.0, lsn: start.lsn.0 }).collect(),
        }),
        CheckpointPart::Table { id, bytes, blake3 } => Chunk::Table(v1::CheckpointTable {
            id: id.to_be_bytes().to_vec().into(),
            bytes,
            blake3: blake3.to_vec().into(),
        }),
        CheckpointPart::Data(data) => Chunk::Data(data),
    };
    v1::CheckpointChunk { chunk: Some(chunk) }
}

pub(super) fn decode_checkpoint_part(c: v1::CheckpointChunk) -> Result<CheckpointPart, MalformedMessage> {
    use v1::checkpoint_chunk::Chunk;
    Ok(match c.chunk.ok_or(MalformedMessage("empty chunk"))? {
        Chunk::Offer(o) => CheckpointPart::Offer(BaseOffer {
            cluster: decode_cluster(&o.cluster_id)?,
            base: u128::from_be_bytes(fixed(&o.base_id, "base id")?),
        }),
        Chunk::Start(s) => CheckpointPart::Start {
            cluster: decode_cluster(&s.cluster_id)?,
            timeline: TimelineId(s.timeline),
            position: decode_position(s.position)?,
            epochs: match s.epochs.len() {
                0..=EPOCHS_MAX => {
                    s.epochs.iter().map(|e| EpochStartLsn { epoch: Epoch(e.epoch), lsn: Lsn(e.lsn) }).collect()
                }
                _ => return Err(MalformedMessage("too many epochs")),
            },
            manifest: s.manifest.to_vec(),
        },
        Chunk::Table(t) => CheckpointPart::Table {
            id: u128::from_be_bytes(fixed(&t.id, "table id")?),
            bytes: t.bytes,
            blake3: fixed(&t.blake3, "table hash")?,
        },
        Chunk::Data(d) => CheckpointPart::Data(d),
    })
}
