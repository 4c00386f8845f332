//! A repository in a local directory.
//!
//! Reads are those of [`LocalFileSystem`], and [`walk`] lists the files. They are written here, for two reasons: they contain all data, so
//! only their owner may read them. And they are synced little by little, because one large sync delays those of all other
//! processes that use the disk, such as the log of a node.
//!
//! Before an object or the prefix of a listing counts as missing, [`mount`] confirms that. It does not check the entries of a listing.

mod walk;

use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use async_trait::async_trait;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt, TryFutureExt, TryStreamExt, stream};
use mainstay_engine::Env;
use mainstay_engine::fs::{File, Fs, OpenMode};
use mainstay_engine::rng::Rng;
use mainstay_tasks::spawn_blocking;
use object_store::local::LocalFileSystem;
use object_store::path::Path as ObjectPath;
use object_store::{
    CopyOptions, Error, GetOptions, GetRange, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    ObjectStoreExt, PutMode, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result, UploadPart,
};

use super::listing::LIST_PAGE;
use super::mount;
use super::parts::is_conditional;
use crate::names::ObjectName;
use walk::DirectoryWalk;

/// Number of bytes between two syncs.
const SYNC_BYTES: usize = mainstay_engine::fs::SYNC_BYTES as usize;

/// The start of the message of an error that shows that a file system has no hard links.
pub(super) const NO_HARD_LINKS: &str = "cannot create a hard link";

/// An object store in a directory that exists.
#[derive(Debug)]
pub(super) struct DirectoryStore {
    root: PathBuf,
    rng: Arc<dyn Rng>,
    files: LocalFileSystem,
}

impl DirectoryStore {
    pub(super) fn open(env: &Env, root: &Path) -> Result<Self> {
        let files = LocalFileSystem::new_with_prefix(root)?.with_fsync(true);
        // The paths of files have no symbolic links.
        let root = env.fs.resolve(root).map_err(|e| Error::Generic { store: "directory", source: Box::new(e) })?;
        Ok(Self { root, rng: Arc::clone(&env.rng), files })
    }

    /// Whether an object or a prefix is really missing. Fails if a cache hides it.
    fn is_missing(&self, at: Option<&ObjectPath>) -> impl Future<Output = Result<bool>> + use<> {
        let root = self.root.clone();
        let below = PathBuf::from(at.map_or("", AsRef::as_ref));
        on_disk(move || mount::is_missing(&root, &below))
    }

    fn list_from(
        &self,
        prefix: Option<&ObjectPath>,
        after: Option<&ObjectPath>,
    ) -> BoxStream<'static, Result<ObjectMeta>> {
        let next_page = |mut walk: DirectoryWalk| {
            on_disk(move || {
                let files = std::iter::from_fn(|| walk.next_file().transpose()).take(LIST_PAGE);
                let files = files.collect::<io::Result<Vec<_>>>()?;
                Ok((!files.is_empty()).then(|| (stream::iter(files).map(Ok), walk)))
            })
        };
        let listing = stream::try_unfold(DirectoryWalk::new(&self.root, prefix, after), next_page).try_flatten();
        self.is_missing(prefix).map_ok(|_| listing).try_flatten_stream().boxed()
    }

    /// Starts to write an object under a temporary name.
    async fn create(&self, at: &ObjectPath) -> Result<NewFile> {
        let target = self.files.path_to_filesystem(at)?;
        // Each object has its own, because this keeps directories open. They must not stay open, or nobody could unmount the
        // disk of the repository.
        let fs = Env::real().fs;
        let root = self.root.clone();
        // Listings leave out names that end like this.
        let mut path = target.clone().into_os_string();
        path.push(format!("#{}", self.rng.next_u64()));
        let path = PathBuf::from(path);
        let file = on_disk(move || {
            let owner = Owner::of(&root);
            let file = match fs.open(&path, OpenMode::CreateNew) {
                Err(e) if e.kind() == io::ErrorKind::NotFound => {
                    create_parents(&*fs, &path, &root, owner)?;
                    fs.open(&path, OpenMode::CreateNew)?
                }
                opened => opened?,
            };
            let temporary = TemporaryFile { file, name: TemporaryName { fs, path } };
            owner.receive(&temporary.name.path)?;
            Ok(NewFile { temporary: Arc::new(temporary), target, length: 0 })
        });
        file.await
    }
}

/// Whether the directory of an object has its name.
pub(super) async fn is_listed(root: Arc<Path>, at: ObjectPath) -> Result<bool> {
    on_disk(move || mount::is_listed(&root, Path::new(at.as_ref()))).await
}

/// The user and the group of a repository, if they are known.
#[derive(Clone, Copy, Debug)]
struct Owner(Option<Account>);

#[derive(Clone, Copy, Debug)]
struct Account {
    user: u32,
    group: u32,
}

impl Owner {
    fn of(root: &Path) -> Self {
        // The directory itself may belong to root, as mount points do.
        let found = root.join(ObjectName::Repo.to_string()).metadata().or_else(|_| root.metadata());
        Self(found.ok().map(|found| Account { user: found.uid(), group: found.gid() }))
    }

    /// Takes over a file or directory that root has just created. The node could not use it otherwise.
    fn receive(self, path: &Path) -> io::Result<()> {
        match self.0 {
            Some(Account { user, group }) if user != 0 && path.symlink_metadata()?.uid() == 0 => {
                // In a container or on a network disk, root may lack this right. The node itself can be that root.
                match lchown(path, Some(user), Some(group)) {
                    Err(e) if matches!(e.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::InvalidInput) => {
                        Ok(())
                    }
                    changed => changed,
                }
            }
            _ => Ok(()),
        }
    }
}

/// Returns a directory and those above it as far as they do not exist, the deepest first.
pub(super) fn missing(fs: &dyn Fs, dir: &Path) -> Vec<PathBuf> {
    dir.ancestors().take_while(|dir| matches!(fs.exists(dir), Ok(false))).map(Path::to_owned).collect()
}

/// Creates the directories between `root` and a file, and makes their names durable.
fn create_parents(fs: &dyn Fs, path: &Path, root: &Path, owner: Owner) -> io::Result<()> {
    let Some(parent) = path.parent() else { return Ok(()) };
    let new = missing(fs, parent);
    // The repository has disappeared since the writer looked. A new directory would be in the way when it returns.
    if new.iter().any(|dir| dir == root) {
        return Err(io::Error::other("the directory of the repository has disappeared"));
    }
    fs.create_dir_all(parent)?;
    new.iter().try_for_each(|dir| owner.receive(dir))?;
    let above = parent.ancestors().skip(1).take_while(|dir| dir.starts_with(root));
    above.into_iter().try_for_each(|dir| fs.sync_dir(dir))
}

/// Accesses the directory, and reports a failure as an object store would.
async fn on_disk<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> Result<T> {
    spawn_blocking(work).await?.map_err(|e| Error::Generic { store: "directory", source: Box::new(e) })
}

/// An object that has no name yet.
#[derive(Debug)]
struct NewFile {
    temporary: Arc<TemporaryFile>,
    target: PathBuf,
    length: u64,
}

/// An open file. The order of the fields closes it before its name is removed: NFS renames an open file to `.nfs…` instead.
#[derive(Debug)]
struct TemporaryFile {
    file: Arc<dyn File>,
    name: TemporaryName,
}

/// A file name that is removed on drop.
#[derive(Debug)]
struct TemporaryName {
    fs: Arc<dyn Fs>,
    path: PathBuf,
}

impl Drop for TemporaryName {
    fn drop(&mut self) {
        // Nothing uses this name, so it is harmless if it stays. After a rename, it is gone already.
        let _ = self.fs.remove_file(&self.path);
    }
}

impl NewFile {
    /// Adds `payload` to the end of the file, and syncs after every `sync_bytes`.
    fn append(&mut self, payload: PutPayload, sync_bytes: usize) -> UploadPart {
        let temporary = Arc::clone(&self.temporary);
        let mut at = self.length;
        self.length += payload.content_length() as u64;
        let write = move || {
            for chunk in payload.iter().flat_map(|bytes| bytes.chunks(sync_bytes)) {
                temporary.file.write_all_at(chunk, at)?;
                temporary.file.sync_data()?;
                at += chunk.len() as u64;
            }
            Ok(())
        };
        on_disk(write).boxed()
    }

    /// Gives the file its name. Fails with `AlreadyExists` if there is one of this name, unless that may be replaced.
    fn publish(self, may_replace: bool) -> io::Result<()> {
        let directory = self.target.parent().unwrap_or(Path::new("/")).to_owned();
        let TemporaryName { fs, path } = &self.temporary.name;
        if may_replace {
            fs.rename(path, &self.target)?;
            return fs.sync_dir(&directory);
        }
        fs.hard_link(path, &self.target).map_err(link_error)?;
        fs.sync_dir(&directory).inspect_err(|_| {
            // The next attempt must not find an object that can still disappear.
            let _ = fs.remove_file(&self.target);
        })
    }
}

/// Recognizes a file system without hard links. The caller has just created a file in the same directory, so it lacks no permission.
fn link_error(e: io::Error) -> io::Error {
    match e.kind() {
        io::ErrorKind::PermissionDenied | io::ErrorKind::Unsupported => {
            io::Error::other(format!("{NO_HARD_LINKS}: {e}"))
        }
        _ => e,
    }
}

impl fmt::Display for DirectoryStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.root.display())
    }
}

async fn publish(file: NewFile, may_replace: bool) -> Result<PutResult> {
    let path = file.target.display().to_string();
    let published = on_disk(move || match file.publish(may_replace) {
        Err(e) if e.kind() == io::ErrorKind::AlreadyExists => Ok(Err(e)),
        published => published.map(Ok),
    });
    published.await?.map_err(|e| Error::AlreadyExists { path, source: Box::new(e) })?;
    Ok(PutResult { e_tag: None, version: None, extensions: Default::default() })
}

#[async_trait]
impl ObjectStore for DirectoryStore {
    async fn put_opts(&self, at: &ObjectPath, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        let may_replace = match options.mode {
            PutMode::Overwrite => true,
            PutMode::Create => false,
            PutMode::Update(_) => return self.files.put_opts(at, payload, options).await,
        };
        let mut file = self.create(at).await?;
        // The archive has to keep up with the log of the node, which syncs many MiB at once under load.
        let sync_bytes = if at.extension() == Some("wal") { usize::MAX } else { SYNC_BYTES };
        file.append(payload, sync_bytes).await?;
        publish(file, may_replace).await
    }

    async fn put_multipart_opts(&self, at: &ObjectPath, _: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        Ok(Box::new(Upload(Some(self.create(at).await?))))
    }

    async fn get_opts(&self, at: &ObjectPath, options: GetOptions) -> Result<GetResult> {
        let start = match &options.range {
            Some(GetRange::Bounded(range)) => Some(range.start),
            _ => None,
        };
        let mut result = self.files.get_opts(at, options.clone()).await;
        if matches!(result, Err(Error::NotFound { .. })) && !self.is_missing(Some(at)).await? {
            result = self.files.get_opts(at, options).await;
        }
        if let (Err(Error::Generic { .. }), Some(start)) = (&result, start)
            && self.files.head(at).await.is_ok_and(|file| file.size <= start)
        {
            let source = io::Error::new(io::ErrorKind::UnexpectedEof, "the file is too short");
            return Err(Error::Generic { store: "directory", source: Box::new(source) });
        }
        result
    }

    fn delete_stream(
        &self,
        locations: BoxStream<'static, Result<ObjectPath>>,
    ) -> BoxStream<'static, Result<ObjectPath>> {
        self.files.delete_stream(locations)
    }

    fn list(&self, prefix: Option<&ObjectPath>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.list_from(prefix, None)
    }

    fn list_with_offset(
        &self,
        prefix: Option<&ObjectPath>,
        offset: &ObjectPath,
    ) -> BoxStream<'static, Result<ObjectMeta>> {
        self.list_from(prefix, Some(offset))
    }

    async fn list_with_delimiter(&self, prefix: Option<&ObjectPath>) -> Result<ListResult> {
        self.is_missing(prefix).await?;
        self.files.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &ObjectPath, to: &ObjectPath, options: CopyOptions) -> Result<()> {
        self.files.copy_opts(from, to, options).await
    }
}

/// An object that is written in parts. `None` after it was completed or aborted.
#[derive(Debug)]
struct Upload(Option<NewFile>);

#[async_trait]
impl MultipartUpload for Upload {
    fn put_part(&mut self, data: PutPayload) -> UploadPart {
        match &mut self.0 {
            Some(file) => file.append(data, SYNC_BYTES),
            None => futures::future::ready(Err(ended())).boxed(),
        }
    }

    async fn complete(&mut self) -> Result<PutResult> {
        let file = self.0.take().ok_or_else(ended)?;
        publish(file, !is_conditional()).await
    }

    async fn abort(&mut self) -> Result<()> {
        let file = self.0.take();
        on_disk(move || {
            drop(file);
            Ok(())
        })
        .await
    }
}

fn ended() -> Error {
    Error::Generic { store: "directory", source: "the upload has ended".into() }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    async fn store() -> (tempfile::TempDir, DirectoryStore) {
        let dir = tempfile::tempdir().unwrap();
        let store = DirectoryStore::open(&Env::real(), dir.path()).unwrap();
        (dir, store)
    }

    #[tokio::test]
    async fn an_upload_does_not_bring_back_a_directory_that_has_disappeared() {
        let (dir, store) = store().await;
        std::fs::remove_dir(dir.path()).unwrap();
        assert!(store.put(&"owner/1".into(), "late".into()).await.is_err());
        assert!(!dir.path().exists());
    }

    #[tokio::test]
    async fn a_file_system_without_hard_links_is_a_permanent_error_with_a_remedy() {
        use io::ErrorKind::{PermissionDenied, StorageFull, Unsupported};
        for (kind, is_permanent) in [(PermissionDenied, true), (Unsupported, true), (StorageFull, false)] {
            let error = on_disk(move || Err::<(), _>(link_error(kind.into()))).await.unwrap_err();
            assert_eq!(super::super::kind_of(&error) != crate::error::StoreKind::Transient, is_permanent, "{error}");
            assert_eq!(super::super::failure::remedy_of(&error).is_some(), is_permanent, "{error}");
        }
    }

    /// Returns the names of all files, with their rights.
    fn files(dir: &Path) -> Vec<(String, u32)> {
        let mut out = Vec::new();
        for name in Env::real().fs.list(dir).unwrap() {
            let path = dir.join(&name);
            let found = std::fs::metadata(&path).unwrap();
            if found.is_dir() {
                out.extend(files(&path));
            } else {
                out.push((name, found.permissions().mode() & 0o777));
            }
        }
        out
    }

    #[tokio::test]
    async fn only_the_owner_can_read_an_object_also_in_an_existing_directory() {
        let (dir, store) = store().await;
        std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
        store.put(&ObjectPath::from("a/b/one"), "1".into()).await.unwrap();
        let mut upload = store.put_multipart(&ObjectPath::from("two")).await.unwrap();
        upload.put_part("2".into()).await.unwrap();
        upload.complete().await.unwrap();
        assert_eq!(files(dir.path()), [("one".to_owned(), 0o600), ("two".to_owned(), 0o600)]);
    }

    #[tokio::test]
    async fn parts_are_in_order_and_an_aborted_upload_leaves_nothing() {
        let (dir, store) = store().await;
        let at = ObjectPath::from("sst/object");
        let content: Vec<u8> = (0..5 * SYNC_BYTES / 2).map(|i| (i / 1000) as u8).collect();
        let mut upload = store.put_multipart(&at).await.unwrap();
        let parts: Vec<_> = content.chunks(SYNC_BYTES + 7).map(|part| upload.put_part(part.to_vec().into())).collect();
        futures::future::try_join_all(parts.into_iter().rev()).await.unwrap();
        assert!(matches!(store.head(&at).await, Err(Error::NotFound { .. })));
        upload.complete().await.unwrap();
        assert!(store.get(&at).await.unwrap().bytes().await.unwrap() == content);
        let mut upload = store.put_multipart(&ObjectPath::from("other")).await.unwrap();
        upload.put_part("2".into()).await.unwrap();
        upload.abort().await.unwrap();
        drop(store.put_multipart(&ObjectPath::from("third")).await.unwrap());
        assert_eq!(files(dir.path()).len(), 1);
    }

    #[tokio::test]
    async fn an_object_is_created_once_and_a_range_after_its_end_is_out_of_range() {
        let (dir, store) = store().await;
        let at = ObjectPath::from("object");
        let create = |text: &'static str| store.put_opts(&at, text.into(), PutMode::Create.into());
        create("first").await.unwrap();
        assert!(matches!(create("second").await, Err(Error::AlreadyExists { .. })));
        assert_eq!(store.get(&at).await.unwrap().bytes().await.unwrap(), "first");
        assert_eq!(files(dir.path()).len(), 1);
        let late = store.get_range(&at, 5..8).await.unwrap_err();
        assert_eq!(super::super::kind_of(&late), crate::error::StoreKind::OutOfRange);
    }
}
