//! Writes the folder of a new cluster. It is built under a temporary name, and renamed when it is complete.

use std::fs::{DirBuilder, Permissions};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt, symlink};
use std::path::Path;

use anyhow::Context;
use mainstay_engine::Env;
use mainstay_node::config::{Config, ConfigLayers};
use mainstay_node::net::read;

use super::setup::{PlannedNode, Setup};
use super::texts::{self, ADMIN, BACKUP_KEY, CERTS, CONFIG_FILE, ENVIRONMENT_FILE, SHELL_FILE};
use crate::access::cert::{self, create_file};
use crate::backup::key;

const PRIVATE_FOLDER: u32 = 0o700;
const PRIVATE_FILE: u32 = 0o600;

pub(super) fn create(setup: &Setup) -> anyhow::Result<()> {
    let failed = || format!("cannot create {}", setup.folder);
    let folder = Path::new(&setup.absolute_folder);
    let parent = folder.parent().with_context(failed)?;
    let mut builder = tempfile::Builder::new();
    builder.prefix(".mainstay-init-").permissions(Permissions::from_mode(PRIVATE_FOLDER));
    // After an error, dropping this removes all files.
    let draft = builder.tempdir_in(parent).with_context(failed)?;
    fill(draft.path(), setup).with_context(failed)?;
    let fs = Env::real().fs;
    // This fails if another process has put a file there meanwhile.
    fs.rename(draft.path(), folder).with_context(failed)?;
    let _ = draft.keep();
    // Backups may soon depend on the key.
    fs.sync_dir(parent).with_context(|| format!("created {}, but cannot sync it to the disk", setup.folder))
}

fn fill(folder: &Path, setup: &Setup) -> anyhow::Result<()> {
    let certs = folder.join(CERTS);
    DirBuilder::new().mode(PRIVATE_FOLDER).create(&certs)?;
    cert::create_ca(&certs, cert::CA_DAYS)?;
    cert::create_client(&certs, ADMIN, cert::Rights::Admin, cert::DAYS)?;
    key::create_key_file(&folder.join(BACKUP_KEY))?;
    create_file(&folder.join(ENVIRONMENT_FILE), &texts::environment(setup), PRIVATE_FILE)?;
    create_file(&folder.join(SHELL_FILE), &texts::shell(setup), PRIVATE_FILE)?;
    for node in &setup.nodes {
        add_node(folder, setup, node)?;
    }
    let fs = Env::real().fs;
    fs.sync_dir(&certs)?;
    Ok(fs.sync_dir(folder)?)
}

fn add_node(folder: &Path, setup: &Setup, node: &PlannedNode) -> anyhow::Result<()> {
    let fs = Env::real().fs;
    let name = node.name();
    let own = folder.join(&name);
    let certs = folder.join(CERTS);
    DirBuilder::new().mode(PRIVATE_FOLDER).create(&own)?;
    cert::create_node(&certs, &name, std::slice::from_ref(&node.host.name), cert::DAYS)?;
    for file in [format!("{name}.crt"), format!("{name}.key")] {
        fs.rename(&certs.join(&file), &own.join(&file))?;
        // `cert renew` writes through the link, so the node's folder never has an outdated certificate.
        symlink(Path::new("..").join(&name).join(&file), certs.join(&file))?;
    }
    copy(&certs.join("ca.crt"), &own.join("ca.crt"))?;
    copy(&folder.join(BACKUP_KEY), &own.join(BACKUP_KEY))?;
    // The user writes the credentials once. `scp` and `install` follow the link.
    symlink(Path::new("..").join(ENVIRONMENT_FILE), own.join(ENVIRONMENT_FILE))?;
    create_file(&own.join(CONFIG_FILE), &texts::configuration(setup, node), PRIVATE_FILE)?;
    check_configuration(&own.join(CONFIG_FILE))?;
    Ok(fs.sync_dir(&own)?)
}

fn copy(from: &Path, to: &Path) -> anyhow::Result<()> {
    create_file(to, &String::from_utf8(read(from)?)?, PRIVATE_FILE)
}

/// Loads the file as a node does.
fn check_configuration(file: &Path) -> anyhow::Result<()> {
    let mut layers = ConfigLayers::defaults();
    layers.add_file(file)?;
    Config::new(&layers)?;
    Ok(())
}
