//! `mainstay backup create-key` and `change-key`: the key of an encrypted repository.

use std::path::{Path, PathBuf};

use clap::Args;
use mainstay_backup::{Key, Repository};
use mainstay_node::codes::Exit;
use serde::Serialize;

use super::RepositoryArgs;
use crate::access::cert::create_file;
use crate::failure::Hint;
use crate::{GlobalArgs, output};

/// The key of an encrypted repository.
#[derive(Clone, Debug, Args)]
pub(crate) struct KeyArgs {
    /// File with the key of the repository, if it is encrypted
    #[arg(long, value_name = "FILE", env = mainstay_node::config::KEY_FILE_VARIABLE)]
    key_file: Option<PathBuf>,
}

impl KeyArgs {
    pub(super) fn file(&self) -> Option<&Path> {
        self.key_file.as_deref()
    }

    pub(crate) fn open(&self, url: &str) -> mainstay_backup::Result<Repository> {
        Repository::open_with(url, self.key_file.as_deref().map(Key::read).transpose()?).map(with_warnings)
    }
}

pub(super) fn warn(warning: &str) {
    output::eprint(format!("warning: {warning}"));
}

/// Prints what is wrong with the environment of a repository.
pub(crate) fn with_warnings(repository: Repository) -> Repository {
    repository.warnings().iter().for_each(|warning| warn(warning));
    repository
}

/// Create a key file for a new, encrypted repository
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay backup create-key backup.key
  mainstay server --repository s3://bucket/prod --key-file backup.key

Keep a copy of the file in a safe place that is neither in the repository nor on a node: without it, nobody can read
the backups.")]
pub struct CreateKeyArgs {
    /// File to create; an existing one is never overwritten
    file: PathBuf,
}

/// Change the key of an encrypted repository; the data is not rewritten
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mainstay backup create-key new.key
  mainstay backup change-key new.key --repository s3://bucket/prod --key-file backup.key

Then replace the key file of each node and restart it. Until then, running nodes continue to archive.

The old key still opens the data of its time in an older copy of the repository, or in a bucket that keeps versions.")]
pub struct ChangeKeyArgs {
    /// File with the new key
    new: PathBuf,
    /// The repository and its current key.
    #[command(flatten)]
    repository: RepositoryArgs,
}

#[derive(Serialize)]
struct CreateKeyOutput {
    file: String,
    key: String,
}

#[derive(Serialize)]
struct ChangeKeyOutput {
    repository: String,
    key: String,
    old_key_removed: bool,
}

/// Writes a new key into a file that only its owner can read. Never overwrites a file.
pub(crate) fn create_key_file(file: &Path) -> anyhow::Result<Key> {
    let key = Key::generate()?;
    if file.exists() {
        return Err(exists(file));
    }
    create_file(file, &format!("{}\n", key.secret_text()), 0o600)?;
    Ok(key)
}

pub(crate) fn create(global: &GlobalArgs, args: &CreateKeyArgs) -> anyhow::Result<Exit> {
    let key = create_key_file(&args.file)?;
    let created = CreateKeyOutput { file: args.file.display().to_string(), key: key.id() };
    output::print(global.output, &created, || {
        format!(
            "created {} with key {}\nkeep a copy in a safe place: without it, nobody can read the backups",
            created.file, created.key
        )
    })?;
    Ok(Exit::Ok)
}

fn exists(file: &Path) -> anyhow::Error {
    let next = "choose another name; if a repository needs the old key, keep it".to_owned();
    Hint { what: format!("{} exists already", file.display()), next, exit: Exit::Failed }.into()
}

pub(crate) async fn change(global: &GlobalArgs, args: ChangeKeyArgs) -> anyhow::Result<Exit> {
    let repository = args.repository.open()?;
    super::relation::check_change(global, &repository).await?;
    let new = Key::read(&args.new)?;
    let old_key_removed = repository.change_key(&new).await?;
    let changed = ChangeKeyOutput { repository: repository.url().to_owned(), key: new.id(), old_key_removed };
    output::print(global.output, &changed, || {
        let warning = match old_key_removed {
            true if changed.repository.starts_with("file:") => "",
            true => "\nif the bucket keeps versions, delete the old ones in keys/: the old key still opens them",
            false => {
                "\nattention: the store refuses to delete, so the old key still opens what was written until now; \
                      run this command again with credentials that may delete, or when the lock has ended"
            }
        };
        format!(
            "{} now needs key {}\nreplace the key file of each node and restart it; until then, it continues to archive{warning}",
            changed.repository, changed.key
        )
    })?;
    Ok(if old_key_removed { Exit::Ok } else { Exit::Warnings })
}
