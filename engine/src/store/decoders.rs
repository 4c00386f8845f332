//! Fuzzing entry points for the decoders of `IDENTITY`, `EVIDENCE` and `SCRUB`; see [`crate::decoder`].

use std::path::Path;

use xxhash_rust::xxh3::xxh3_64;

use super::evidence::KnownWatermarks;
use super::identity::Identity;
use super::scrub_progress::{FileKey, ResumePoint, ScrubProgress};
use crate::decoder::{Decoder, with_checksum};
use crate::lsn::{ClusterId, CommitTs, Lsn, TimelineId};

pub(crate) fn decoders() -> Vec<Decoder> {
    vec![
        Decoder::new("identity", identity, identity_seeds),
        Decoder::new("evidence", evidence, evidence_seeds),
        Decoder::new("scrub_progress", scrub_progress, scrub_progress_seeds),
    ]
}

fn identity(bytes: &[u8]) -> bool {
    let path = Path::new("IDENTITY");
    let decode = |bytes: &[u8]| {
        let Ok(identity) = Identity::decode(path, bytes) else { return false };
        assert_eq!(identity.encode(), bytes);
        true
    };
    decode(&with_checksum(bytes, bytes.len().saturating_sub(8), xxh3_64));
    decode(bytes)
}

fn identity_seeds() -> Vec<Vec<u8>> {
    let identity = Identity { cluster: ClusterId(7), timeline: TimelineId(9) };
    vec![identity.encode()]
}

fn evidence(bytes: &[u8]) -> bool {
    let decode = |bytes: &[u8]| {
        let Ok(evidence) = KnownWatermarks::decode(bytes) else { return false };
        assert_eq!(evidence.encode(), bytes);
        true
    };
    decode(&with_checksum(bytes, bytes.len().saturating_sub(8), xxh3_64));
    decode(bytes)
}

fn evidence_seeds() -> Vec<Vec<u8>> {
    vec![KnownWatermarks::default().encode(), KnownWatermarks { durable: Lsn(900), committed: Lsn(800) }.encode()]
}

fn scrub_progress(bytes: &[u8]) -> bool {
    let _ = ScrubProgress::decode(&with_checksum(bytes, bytes.len().saturating_sub(8), xxh3_64));
    ScrubProgress::decode(bytes).is_ok()
}

fn scrub_progress_seeds() -> Vec<Vec<u8>> {
    let resume = Some(ResumePoint { after: FileKey::Table(77), lsn: Lsn(900), unread_files: 1 });
    let running = ScrubProgress { last_whole_at: CommitTs(5), last_whole_lsn: Lsn(800), resume };
    vec![ScrubProgress::default().encode(), running.encode()]
}
