//! Lists the decoders of the manifest for fuzzing. See [`crate::decoder`].

use std::path::Path;

use super::manifest::HISTORY;
use super::manifest::{Edit, LeveledTable, ManifestState, TimelineEvent, framed, put_header, replay, whole_state};
use super::manifest_file::{encode_state, manifest_name, parse_manifest_name};
use crate::EpochStart;
use crate::codec::Cursor;
use crate::decoder::Decoder;
use crate::lsn::{Chain, ClusterId, CommitTs, Epoch, HistoryFloor, Lsn, Position, TimelineId};
use crate::record::TimelineStart;
use crate::table::TableFile;

pub(crate) fn decoders() -> Vec<Decoder> {
    vec![
        Decoder::new("manifest_edit", edit, edit_seeds),
        Decoder::new("manifest_edits", edits, edits_seeds),
        Decoder::new("manifest_file", file, file_seeds),
        Decoder::new("manifest_file_name", file_name, || vec![manifest_name(12).into_bytes()]),
    ]
}

fn edit(bytes: &[u8]) -> bool {
    let Ok(edit) = Edit::decode(bytes) else { return false };
    assert_eq!(Edit::decode(&edit.encode()).as_ref(), Ok(&edit));
    let mut state = ManifestState::default();
    if state.apply(&edit).is_ok() {
        let mut again = ManifestState::default();
        assert_eq!(again.apply(&state.whole_edit()), Ok(()));
        assert_eq!(again, state);
    }
    true
}

/// Treats the input as the bodies of several edits, and adds valid frames. Random input would never have a valid
/// checksum and chain.
fn edits(bytes: &[u8]) -> bool {
    let mut c = Cursor::new(bytes);
    let mut file = Vec::new();
    let mut chain = Chain::default();
    put_header(&mut file);
    while let Ok(body) = c.slice(bytes.len()) {
        chain = framed(&mut file, chain, body);
    }
    file.extend_from_slice(c.take_rest());
    self::file(&file)
}

fn file(bytes: &[u8]) -> bool {
    let Ok(content) = replay(Path::new("m"), bytes) else { return false };
    assert!(content.len <= bytes.len() as u64 && content.state_bytes <= content.len);
    let again = encode_state(&content.state).bytes;
    assert_eq!(whole_state(&again).ok(), Some(content.state));
    true
}

fn some_edits() -> Vec<Edit> {
    let table = |id, level| LeveledTable { level, file: TableFile { id, bytes: 4096, blake3: [9; 32], entries: 30 } };
    let epoch = Epoch(3);
    let lsn = Lsn(400);
    let ts = CommitTs(1_000_000);
    let timeline = TimelineStart {
        cluster: ClusterId(7),
        timeline: TimelineId(9),
        parent: TimelineId::default(),
        fork: Lsn::default(),
    };
    vec![
        Edit {
            added: vec![table(1, 0), table(2, HISTORY)],
            flushed: Some(Position { epoch, lsn, chain: Chain([5; 16]), ts }),
            events: vec![TimelineEvent::Epoch(EpochStart { epoch, lsn, ts }), TimelineEvent::Timeline(timeline)],
            ..Edit::default()
        },
        Edit { removed: vec![1], added: vec![table(3, 6)], floor: Some(HistoryFloor { lsn, ts }), ..Edit::default() },
    ]
}

fn edit_seeds() -> Vec<Vec<u8>> {
    some_edits().iter().map(Edit::encode).collect()
}

fn edits_seeds() -> Vec<Vec<u8>> {
    let mut out = Vec::new();
    edit_seeds().iter().for_each(|body| crate::codec::put_slice(&mut out, body));
    vec![out]
}

fn file_seeds() -> Vec<Vec<u8>> {
    let mut file = Vec::new();
    let mut chain = Chain::default();
    put_header(&mut file);
    edit_seeds().iter().for_each(|body| chain = framed(&mut file, chain, body));
    let torn = [&file[..], b"MSed half of an edit"].concat();
    vec![file, torn, encode_state(&ManifestState::default()).bytes]
}

fn file_name(bytes: &[u8]) -> bool {
    let Some(name) = std::str::from_utf8(bytes).ok() else { return false };
    parse_manifest_name(name).map(|n| assert_eq!(manifest_name(n), name)).is_some()
}
