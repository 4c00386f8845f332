//! Lists the decoders of records, batches and values for fuzzing. See [`crate::decoder`].

use super::{Header, Kind, Record, TimelineStart, encode};
use crate::batch::{Batch, ops};
use crate::decoder::{Decoder, twice};
use crate::lsn::{Chain, ClusterId, CommitTs, Epoch, Lsn, Position, TimelineId};
use crate::value::Value;

pub(crate) fn decoders() -> Vec<Decoder> {
    vec![
        Decoder::new("record", record, record_seeds),
        Decoder::new("timeline_start", timeline_start, timeline_start_seeds),
        Decoder::new("batch", batch, batch_seeds),
        Decoder::new("value", value, value_seeds),
    ]
}

fn record(bytes: &[u8]) -> bool {
    twice(|| {
        let Ok(record) = Record::decode(bytes) else { return false };
        assert!(bytes.starts_with(record.bytes) && record.bytes.ends_with(record.body));
        let _ = record.follows(&Position::default());
        if record.header.kind == Kind::Batch {
            let _ = Batch::decode(record.body);
        }
        true
    })
}

/// One record of each kind.
pub(crate) fn some_records() -> Vec<Vec<u8>> {
    let [batch, other] = [batch_seeds().remove(0), batch_seeds().remove(1)];
    let bodies = [timeline_start_seeds().remove(0), batch, Vec::new(), other];
    let kinds = [Kind::TimelineStart, Kind::Batch, Kind::EpochStart, Kind::Batch];
    let mut chain = Chain::default();
    let mut out = Vec::new();
    for (n, (kind, body)) in (1..).zip(kinds.into_iter().zip(bodies)) {
        let epoch = Epoch(u64::from(n > 2));
        let header = Header { kind, epoch, lsn: Lsn(n), ts: CommitTs(1_000 + n), session: 0, sequence: 0 };
        let mut bytes = Vec::new();
        chain = encode(&mut bytes, chain, &header, |out| out.extend_from_slice(&body));
        out.push(bytes);
    }
    out
}

fn record_seeds() -> Vec<Vec<u8>> {
    some_records()
}

fn timeline_start(bytes: &[u8]) -> bool {
    TimelineStart::decode(bytes).map(|t| assert_eq!(t.encode(), bytes)).is_ok()
}

fn timeline_start_seeds() -> Vec<Vec<u8>> {
    let start = TimelineStart {
        cluster: ClusterId(7),
        timeline: TimelineId(9),
        parent: TimelineId::default(),
        fork: Lsn::default(),
    };
    vec![start.encode()]
}

fn batch(bytes: &[u8]) -> bool {
    let walked = ops(bytes).try_fold(0, |n, op| op.map(|_| n + 1));
    let Ok(batch) = Batch::decode(bytes) else { return false };
    assert_eq!(walked, Ok(batch.len()));
    assert_eq!(batch.iter().count(), batch.len());
    let mut again = Vec::new();
    batch.encode(&mut again);
    assert_eq!(again, bytes);
    true
}

fn batch_seeds() -> Vec<Vec<u8>> {
    let mut small = Batch::new();
    let mut all = Batch::new();
    let filled = small.put(b"key", b"value").is_ok()
        && all.put(b"", b"").is_ok()
        && all.put_expiring(b"soon", b"gone", CommitTs(77)).is_ok()
        && all.delete(b"key").is_ok()
        && all.delete_range(b"a", b"b").is_ok()
        && all.delete_range(b"x", b"").is_ok()
        && all.put(&[b'k'; 200], &[b'v'; 300]).is_ok();
    assert!(filled, "within all limits");
    [small, all, Batch::new()]
        .iter()
        .map(|b| {
            let mut out = Vec::new();
            b.encode(&mut out);
            out
        })
        .collect()
}

fn value(bytes: &[u8]) -> bool {
    let Ok(value) = Value::decode(bytes) else { return false };
    let mut again = Vec::new();
    value.encode(&mut again);
    assert_eq!((again.as_slice(), value.encoded_len()), (bytes, bytes.len()));
    true
}

fn value_seeds() -> Vec<Vec<u8>> {
    let soon = Some(CommitTs(1_000_000));
    [
        Value::plain(b""),
        Value::plain(b"data"),
        Value { expiry: soon, metadata: &[], data: b"data" },
        Value { expiry: soon, metadata: b"metadata", data: b"" },
    ]
    .iter()
    .map(|v| {
        let mut out = Vec::new();
        v.encode(&mut out);
        out
    })
    .collect()
}
