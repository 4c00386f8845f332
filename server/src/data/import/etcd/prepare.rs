//! Creates an empty data directory whose LSNs continue the revisions of an etcd.
//!
//! A watch from a future revision waits without an error, so a program that remembers a high revision of etcd would miss
//! all changes. This directory looks like a restore of that etcd: its LSNs jump ahead, and all revisions before count as
//! compacted.

use std::path::Path;

use mainstay_engine::restore::Builder;
use mainstay_engine::store::Identity;
use mainstay_engine::{ClusterId, Env, Epoch, Lsn, Options, Position, TimelineId};
use mainstay_node::codes::Exit;
use mainstay_node::directory;
use serde::Serialize;

use crate::{GlobalArgs, output};

#[derive(Serialize)]
struct PrepareOutput {
    data: String,
    revision: u64,
    first_lsn: u64,
}

pub(super) fn run(global: &GlobalArgs, dir: &Path, revision: u64) -> anyhow::Result<Exit> {
    let env = Env::real();
    let data = dir.display().to_string();
    if !matches!(directory::has_node(&env, dir), Ok(false)) {
        anyhow::bail!("{data} is not an empty directory that this user can read; choose another one for --prepare");
    }
    let random = || env.rng.next_u64().max(1);
    let cluster = ClusterId(u128::from(random()) << 64 | u128::from(random()));
    let identity = Identity { cluster, timeline: TimelineId(random()) };
    let end_of_etcd = Position { lsn: Lsn(revision), ..Position::default() };
    let store = Builder::create_incomplete(env.clone(), dir, &Options::default(), end_of_etcd)?;
    let first = store.finish(identity, TimelineId(random()), Epoch(1), Lsn(revision))?.first;
    let text = format!(
        "prepared {data}: etcd is at revision {revision}, and the new cluster starts at {}\n\
         run it with `mainstay server --data {data}`, add the other nodes with --join, and import without --prepare",
        first.lsn
    );
    output::print(global.output, &PrepareOutput { data, revision, first_lsn: first.lsn.0 }, || text)?;
    Ok(Exit::Ok)
}
