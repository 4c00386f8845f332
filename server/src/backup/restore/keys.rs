//! `mainstay restore --prefix`: prints restored keys for `mainstay import`.
//!
//! A pipe has the exit code of its last command. So a restore that fails must make the import fail, too.

use std::path::Path;

use mainstay_backup::restore::Followed;
use mainstay_backup::{Repository, RestoreOptions, RestorePlan, RestoredKeys, restore_keys};
use mainstay_client::Metadata;
use mainstay_engine::value::Value;
use mainstay_node::service::metadata::PortableMetadata;
use mainstay_status::format::plural::counted;
use mainstay_status::format::size;
use mainstay_tasks::spawn_blocking;
use tokio_util::sync::CancellationToken;

use crate::data::export::Line;
use crate::incomplete_output::RecordOutput;
use crate::output;

/// Restores the keys of a plan with a prefix, prints them, and removes the restored data. Returns the plan that succeeded.
pub(super) async fn restore_and_print(
    repository: &Repository,
    plan: &RestorePlan,
    data: &Path,
    options: &RestoreOptions,
    announce: impl FnOnce(&RestorePlan),
) -> anyhow::Result<RestorePlan> {
    let Followed { plan, restored: keys } = restore_keys(repository, plan, data, options).await?;
    announce(&plan);
    let stop = options.stop.clone();
    let bytes = size::bytes(keys.bytes);
    let printing = spawn_blocking(move || {
        let printed = print_keys(&keys, &stop);
        keys.remove()?;
        printed
    });
    let printed = printing.await??;
    output::eprint(format!(
        "printed {}, as of LSN {}; fetched {bytes} for them",
        counted(printed, "key"),
        plan.landing_lsn
    ));
    Ok(plan)
}

/// Prints keys in the format of `mainstay export`, and returns their number. Only a cluster knows which of them have expired since the
/// target, so `import` decides that.
fn print_keys(keys: &RestoredKeys, stop: &CancellationToken) -> anyhow::Result<u64> {
    let mut out = RecordOutput::open()?;
    let mut printed = 0;
    let mut scan = keys.scan();
    while let Some(entry) = scan.next_entry()? {
        anyhow::ensure!(!stop.is_cancelled(), "interrupted");
        let value = Value::decode(entry.envelope).map_err(mainstay_engine::Error::from)?;
        let PortableMetadata { lease, fields } =
            PortableMetadata::of(value.metadata).map_err(mainstay_engine::Error::from)?;
        out.print(&Line::put(entry.key, value.data, value.expiry.map_or(0, |at| at.0), &Metadata { lease, fields }))?;
        printed += 1;
    }
    out.finish()?;
    Ok(printed)
}
