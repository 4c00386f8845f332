//! A directory on a network mount, which remembers that a name was missing.

#![allow(clippy::disallowed_methods, reason = "the tests mount real directories")]

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use tempfile::{TempDir, tempdir};

use crate::names::{ListingScope, ObjectName};
use crate::owner::fence::is_newest;
use crate::repository::access::Access;
use crate::{Backups, Error, Repository};

/// A view of a directory, as another machine has it with NFS.
struct Mount(TempDir);

impl Mount {
    fn of(dir: &Path) -> Self {
        let at = tempdir().unwrap();
        let mounted = Command::new("bindfs").args(["-o", "negative_timeout=600"]).args([dir, at.path()]).status();
        assert!(mounted.unwrap().success());
        Self(at)
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(self.0.path()).status();
    }
}

fn url(dir: &TempDir) -> String {
    format!("file://{}", dir.path().display())
}

async fn access(dir: &TempDir) -> Access {
    Repository::open(&url(dir)).unwrap().stored(false).await.unwrap()
}

/// A link without a target is a name that `stat` does not find.
#[tokio::test(start_paused = true)]
async fn a_fence_counts_as_soon_as_its_directory_has_the_name() {
    let dir = tempdir().unwrap();
    let access = access(&dir).await;
    let path = |number| dir.path().join(ObjectName::Fence(number).to_string());
    access.create(&ObjectName::Fence(1), "".into()).await.unwrap();
    assert!(is_newest(&access, 1).await.unwrap());
    std::os::unix::fs::symlink("nowhere", path(2)).unwrap();
    assert!(!is_newest(&access, 1).await.unwrap());

    let group = path(256).parent().unwrap().to_owned();
    assert!(is_newest(&access, 255).await.unwrap() && !group.exists());
    std::os::unix::fs::symlink("nowhere", &group).unwrap();
    assert!(is_newest(&access, 255).await.unwrap_err().is_transient());
    // A writer has died between its directory and its fence.
    std::fs::remove_file(&group).unwrap();
    std::fs::create_dir(&group).unwrap();
    assert!(is_newest(&access, 255).await.unwrap());
}

#[tokio::test(start_paused = true)]
#[ignore = "needs bindfs and root"]
async fn what_another_machine_has_created_never_counts_as_missing() {
    let dir = tempdir().unwrap();
    let mount = Mount::of(dir.path());
    let here = access(&mount.0).await;
    let there = access(&dir).await;
    for number in [0, 1, 255, 256] {
        assert!(is_newest(&here, number).await.unwrap());
        there.create(&ObjectName::Fence(number + 1), "".into()).await.unwrap();
        assert!(!is_newest(&here, number).await.unwrap(), "{number}");
    }
    assert_eq!(here.size(&ObjectName::Keys(1)).await.unwrap(), None);
    there.create(&ObjectName::Keys(1), "".into()).await.unwrap();
    let listed = here.list_objects(ListingScope::Keys).await.map(|listed| !listed.is_empty());
    for found in [listed, here.size(&ObjectName::Keys(1)).await.map(|size| size.is_some())] {
        assert!(
            found.as_ref().map_or_else(|e| e.to_string().contains("lookupcache"), |is_found| *is_found),
            "{found:?}"
        );
    }
}

#[tokio::test]
#[ignore = "needs bindfs and root"]
async fn a_repository_that_the_cache_hides_does_not_count_as_gone() {
    let dir = tempdir().unwrap();
    let mount = Mount::of(dir.path());
    let open = async |path| Repository::open(&format!("{}/{path}", url(&mount.0))).unwrap().stored(false).await;
    std::os::unix::fs::symlink("unmounted", dir.path().join("link")).unwrap();
    for path in ["a/b", "link", "link/b"] {
        assert!(matches!(open(path).await, Err(Error::NoRepository(_))), "{path}");
    }
    std::fs::create_dir_all(dir.path().join("a/b")).unwrap();
    assert!(open("a/b").await.err().is_none_or(|e| e.is_transient() && e.to_string().contains("lookupcache")));
}

#[test]
#[ignore = "needs bindfs and root"]
fn a_database_that_is_fenced_from_another_machine_confirms_nothing() {
    let dir = tempdir().unwrap();
    let data = tempdir().unwrap();
    let mounts = [Mount::of(dir.path()), Mount::of(dir.path())];
    let [(old, backups), _new] = [0, 1].map(|n| {
        let (db, backups) =
            Backups::builder(url(&mounts[n].0)).take_over(true).open(data.path().join(n.to_string())).unwrap();
        db.put("key", "confirmed").unwrap();
        backups.flush(Duration::from_secs(120)).unwrap();
        (db, backups)
    });
    // It refuses writes as soon as it knows of the fence.
    let mut accepted = (0..).take_while(|_| old.put("key", "late").is_ok());
    assert!(accepted.all(|n| n < 1200 && backups.flush(Duration::from_millis(100)).is_err()), "{:?}", backups.status());
}
