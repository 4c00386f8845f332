//! `mainstay restore --prefix`: prints restored keys for `mainstay import`.
//!
//! A pipe has the exit code of its last command. So a restore that fails must make the import fail, too.

use std::io::Write as _;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use mainstay_client::Metadata;
use mainstay_engine::batch::Keyspace;
use mainstay_engine::store::Store;
use mainstay_engine::value::Value;
use mainstay_engine::{Env, Options};
use mainstay_node::codes::Exit;
use mainstay_node::service::metadata::Portable;
use tokio_util::sync::CancellationToken;

use crate::data::export::write_put;
use crate::data::import::INCOMPLETE;
use crate::output;

/// Maximum wait for the reader of the output after a failure.
const MARK_TIMEOUT: Duration = Duration::from_secs(60);

/// Whether a command line that cannot be parsed was meant to print restored keys.
pub(crate) fn prints_keys(args: &[String]) -> bool {
    let command = args.iter().skip_while(|arg| *arg != "restore");
    command.skip(1).any(|arg| arg == "--prefix" || arg.starts_with("--prefix="))
}

/// Ends the output with the line that every import rejects.
pub(crate) fn mark_output_as_incomplete() {
    // The reader may be gone.
    let _ = writeln!(std::io::stdout(), "{INCOMPLETE}");
}

/// Does that unless the reader takes nothing, or the user presses Ctrl-C once more.
pub(super) async fn mark_output_in_time() {
    tokio::select! {
        _ = tokio::time::timeout(MARK_TIMEOUT, tokio::task::spawn_blocking(mark_output_as_incomplete)) => {}
        _ = tokio::signal::ctrl_c() => {}
    }
}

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

/// Prints the keys with a prefix, and removes the restored data. Returns their number.
pub(super) async fn print_and_remove(
    data: PathBuf,
    prefix: String,
    existed: bool,
    stop: CancellationToken,
) -> anyhow::Result<u64> {
    let printing = tokio::task::spawn_blocking(move || {
        let env = Env::real();
        let printed = print_keys(&env, &data, &prefix, &stop);
        if existed {
            mainstay_backup::restore::destination::clear(&*env.fs, &data)?;
        } else {
            env.fs.remove_dir_all(&data).with_context(|| format!("cannot remove {}", data.display()))?;
        }
        printed
    });
    printing.await?
}

/// Prints the keys with a prefix in the format of `mainstay export`. Returns their number.
fn print_keys(env: &Env, data: &Path, prefix: &str, stop: &CancellationToken) -> anyhow::Result<u64> {
    let store = Store::open_embedded(env.clone(), data, &Options::default())?;
    let now = env.clock.wall();
    let mut out = output::stdout();
    let mut records = 0u64;
    let mut scan = store.view().scan_prefix(Keyspace::USER, prefix.as_bytes(), false);
    while let Some(entry) = scan.next_entry()? {
        anyhow::ensure!(!stop.is_cancelled(), "interrupted");
        let value = Value::decode(entry.envelope).map_err(mainstay_engine::Error::from)?;
        if value.expiry.is_none_or(|at| at > now) {
            let Portable { lease, fields } = Portable::of(value.metadata).map_err(mainstay_engine::Error::from)?;
            write_put(&mut out, entry.key, value.data, value.expiry.map_or(0, |at| at.0), &Metadata { lease, fields })?;
            records += 1;
        }
    }
    out.flush()?;
    Ok(records)
}
