//! `mainstay restore --prefix`: prints restored keys for `mainstay import`.
//!
//! A pipe has the exit code of its last command. So a restore that fails must make the import fail, too.

use std::io::Write as _;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use anyhow::Context;
use mainstay_backup::{Repository, RestoreOptions, RestorePlan, RestoredKeys, restore_keys};
use mainstay_client::Metadata;
use mainstay_engine::value::Value;
use mainstay_engine::{CommitTs, Env};
use mainstay_node::codes::Exit;
use mainstay_node::service::metadata::PortableMetadata;
use mainstay_status::format::plural::counted;
use mainstay_status::format::{size, time};
use mainstay_tasks::spawn_blocking;
use tokio_util::sync::CancellationToken;

use crate::data::export::Line;
use crate::output;

/// Runs a restore in a new directory that only this user can read, and removes that whatever the result is.
pub(super) async fn in_temporary_directory(
    restore: impl AsyncFnOnce(&Path) -> anyhow::Result<Exit>,
) -> anyhow::Result<Exit> {
    let env = Env::real();
    let dir = std::env::temp_dir().join(format!("mainstay-restore-{:016x}", env.rng.next_u64()));
    let created = std::fs::DirBuilder::new().mode(0o700).create(&dir);
    created.with_context(|| format!("cannot create {}; choose a directory with --data", dir.display()))?;
    let done = restore(&dir).await;
    if let Err(e) = env.fs.remove_dir_all(&dir) {
        output::eprint(format!("warning: cannot remove {}: {e}", dir.display()));
    }
    done
}

/// Restores the keys of a plan with a prefix, prints them, and removes the restored data. Returns the plan that succeeded.
pub(super) async fn restore_and_print(
    repository: &Repository,
    plan: &RestorePlan,
    data: &Path,
    options: &RestoreOptions,
    announce: impl FnOnce(&RestorePlan),
) -> anyhow::Result<RestorePlan> {
    let (plan, keys) = restore_keys(repository, plan, data, options).await?;
    announce(&plan);
    let (stop, bytes) = (options.stop.clone(), size::bytes(keys.bytes));
    let printing = spawn_blocking(move || {
        let printed = print_keys(&keys, &stop);
        keys.remove()?;
        printed
    });
    let (printed, expired) = printing.await??;
    output::eprint(format!(
        "printed {}, as of LSN {}; fetched {bytes} for them",
        counted(printed, "key"),
        plan.landing_lsn
    ));
    if expired > 0 {
        output::eprint(format!("left out {} that existed then, but expired since", counted(expired, "key")));
    }
    Ok(plan)
}

/// Prints keys in the format of `mainstay export`. Returns their number, and that of the keys which have expired by now.
fn print_keys(keys: &RestoredKeys, stop: &CancellationToken) -> anyhow::Result<(u64, u64)> {
    let now = CommitTs(time::now_us());
    let mut out = output::stdout();
    let (mut printed, mut expired) = (0, 0);
    let mut scan = keys.scan();
    while let Some(entry) = scan.next_entry()? {
        anyhow::ensure!(!stop.is_cancelled(), "interrupted");
        let value = Value::decode(entry.envelope).map_err(mainstay_engine::Error::from)?;
        if value.expired_at(now) {
            expired += 1;
            continue;
        }
        let PortableMetadata { lease, fields } =
            PortableMetadata::of(value.metadata).map_err(mainstay_engine::Error::from)?;
        Line::put(entry.key, value.data, value.expiry.map_or(0, |at| at.0), &Metadata { lease, fields })
            .write(&mut out)?;
        printed += 1;
    }
    out.flush()?;
    Ok((printed, expired))
}
