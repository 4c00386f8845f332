//! Keeps the cache of a network mount from hiding what another machine has written \[I17\].
//!
//! NFS remembers for up to a minute that a name was missing; see `lookupcache` in nfs(5). But it asks the server each time that a
//! directory is opened, unless it has the option `nocto`. So a name counts as missing only if the names of its directory lack it.

use std::io;
use std::path::Path;

use super::{Location, Repository};
use crate::system::{Mount, mount_of};

fn hidden(path: &Path) -> io::Error {
    let path = path.display();
    io::Error::other(format!(
        "{path} is in its directory, but cannot be found; on NFS, mount it with lookupcache=positive"
    ))
}

/// Whether the directories from `root` on have the names of the path `below`. This looks up no name that is missing.
#[expect(clippy::disallowed_methods, reason = "a repository, not a store; its names need not be collected and sorted")]
pub(super) fn is_listed(root: &Path, below: &Path) -> io::Result<bool> {
    let mut dir = root.to_owned();
    for name in below {
        let mut entries = match std::fs::read_dir(&dir) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                return if dir == root { Ok(false) } else { Err(hidden(&dir)) };
            }
            entries => entries?,
        };
        if entries.find(|entry| !entry.as_ref().is_ok_and(|entry| entry.file_name() != name)).transpose()?.is_none() {
            return Ok(false);
        }
        dir.push(name);
    }
    Ok(true)
}

/// Whether a path is really missing. Fails if only the cache says so.
pub(super) fn is_missing(root: &Path, below: &Path) -> io::Result<bool> {
    let path = root.join(below);
    // It may have been created between the two steps. On NFS, the second step also refreshes the cache.
    for _ in 0..2 {
        if !path.symlink_metadata().is_err_and(|e| e.kind() == io::ErrorKind::NotFound) {
            return Ok(false);
        }
        if !is_listed(root, below)? {
            return Ok(true);
        }
    }
    Err(hidden(&path))
}

/// Whether the directory of a repository is really missing. The user need not have the right to read its ancestors.
pub(super) fn is_root_missing(root: &Path) -> io::Result<bool> {
    let above = root.ancestors().find(|dir| dir.exists()).unwrap_or(root);
    match is_missing(above, root.strip_prefix(above).unwrap_or(root)) {
        Err(e) if e.kind() == io::ErrorKind::PermissionDenied => Ok(true),
        // A link to a disk that is not mounted hides nothing.
        _ if root.ancestors().any(|dir| dir.is_symlink() && !dir.exists()) => Ok(true),
        is_missing => is_missing,
    }
}

/// A mount that can hide the writes of other machines.
#[derive(Debug, thiserror::Error)]
#[error("{found}; {fix}")]
pub struct MountWarning {
    /// What is wrong with the mount.
    pub found: String,
    /// How to change the mount.
    pub fix: String,
}

/// Says how a mount has to change.
fn needed_options(mount: &Mount) -> Option<&'static str> {
    let has = |wanted: &[&str]| mount.options.split(',').any(|option| wanted.contains(&option));
    // Linux shortens `positive`, and shows `actimeo=0` as its parts. A missing name is cached only with the attributes of its directory.
    match (has(&["lookupcache=pos", "lookupcache=positive", "lookupcache=none"]), has(&["nocto"])) {
        _ if has(&["noac", "actimeo=0", "acdirmax=0"]) => None,
        _ if !matches!(mount.kind.as_str(), "nfs" | "nfs4") => None,
        (true, false) => None,
        (true, true) => Some("without nocto"),
        (false, false) => Some("with lookupcache=positive"),
        (false, true) => Some("with lookupcache=positive, and without nocto"),
    }
}

impl Repository {
    /// Checks the options of the mount, if this is a directory on NFS. Blocks while its server does not answer.
    #[must_use]
    pub fn mount_warning(&self) -> Option<MountWarning> {
        let Location::Directory(dir) = &self.inner.location else { return None };
        let mount = mount_of(&dir.ancestors().find_map(|dir| dir.canonicalize().ok())?)?;
        let fix = format!("mount {} {}", mount.point.display(), needed_options(&mount)?);
        let found =
            format!("{} is on NFS, with a cache that can hide what another machine has written there", self.url());
        Some(MountWarning { found, fix })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::system::find_mount;

    #[test]
    fn the_innermost_mount_says_which_options_are_needed() {
        let table = "systemd-1 /my\\040nas autofs rw 0 0\n\
                     nas:/ /my\\040nas nfs4 rw,hard 0 0\n\
                     /dev/sdb /my\\040nas/disk ext4 rw 0 0\n\
                     nas:/ /good nfs rw,lookupcache=pos 0 0\n\
                     nas:/ /slow nfs rw,lookupcache=none,nocto 0 0\n\
                     nas:/ /noac nfs rw,noac 0 0\n\
                     nas:/ /zero nfs4 rw,acregmin=0,acregmax=0,acdirmin=0,acdirmax=0 0 0\n\
                     nas:/ /files nfs4 rw,acregmin=0,acregmax=0,acdirmin=0 0 0\n\
                     nas:/ /worst nfs rw,nocto 0 0\n\
                     /dev/sda / ext4 rw 0 0\n";
        for (path, needed) in [
            ("/my nas/backups", Some("with lookupcache=positive")),
            ("/my nas/disk/backups", None),
            ("/my nas2", None),
            ("/good", None),
            ("/noac", None),
            ("/zero", None),
            ("/files", Some("with lookupcache=positive")),
            ("/slow", Some("without nocto")),
            ("/worst", Some("with lookupcache=positive, and without nocto")),
        ] {
            assert_eq!(needed_options(&find_mount(table, Path::new(path)).unwrap()), needed, "{path}");
        }
    }
}
