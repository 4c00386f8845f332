//! The data keys of an encrypted repository.
//!
//! They are stored in the repository, encrypted with the operator's key. So the operator can change this key without
//! rewriting any other object. Each document contains all data keys, and only the newest document counts.
//!
//! The right to create objects is enough to add a newer document that nobody can read. That must not block restores, so a reader may
//! use an older one. It fails at the first object that needs other data keys.

use mainstay_engine::ClusterId;

use super::access::Access;
use super::documents::{DOCUMENT_BYTES_MAX, DataKey, Document, FORMAT, KeysDoc, RepoDoc};
use super::encryption::{Key, KeyRing, id_text, key_id};
use super::{Repository, create_document};
use crate::error::{Error, Result};
use crate::names::{ListingScope, ObjectName};

/// How objects are encrypted; see [`super::encryption`].
pub(super) const CIPHER: &str = "aes-256-gcm";
/// How often to look for the newest document while the operator's key is being changed.
const ATTEMPTS: usize = 5;
/// Maximum number of older documents that a reader tries.
const OLDER_MAX: usize = 100;

/// Whether an error says that one document cannot be used, so that another one may help.
fn is_unreadable(e: &Error) -> bool {
    e.is_unusable() || matches!(e, Error::WrongKey { .. })
}

impl Access {
    /// Returns a warning if the data keys are not the newest ones.
    pub(crate) fn key_warning(&self) -> Option<String> {
        self.skipped_keys.as_deref().map(|SkippedKeys { why, .. }| {
            format!(
                "{why}. This command uses the older data keys, but no node can archive here with this key. If the key was changed, \
                 give the new one; otherwise, delete that object, or give the nodes a new URL"
            )
        })
    }

    /// Returns the document with the newest data keys, if this reader does without it.
    pub(crate) fn skipped_keys_document(&self) -> Option<ObjectName> {
        self.skipped_keys.as_ref().map(|skipped| skipped.document)
    }
}

/// The newest document with data keys, which a reader cannot use.
#[derive(Debug)]
pub(super) struct SkippedKeys {
    document: ObjectName,
    pub(super) why: String,
}

/// The newest document with data keys.
struct NewestKeys {
    /// The number in its name.
    number: u64,
    doc: KeysDoc,
}

impl Repository {
    /// Checks that this repository was opened with a key if it needs one, and only then.
    pub(super) fn check_key(&self, doc: &RepoDoc) -> Result<()> {
        let url = || self.url().to_owned();
        match (&doc.cipher, &self.inner.key) {
            (None, None) => Ok(()),
            (None, Some(_)) => Err(Error::NotEncrypted(url())),
            (Some(_), None) => Err(Error::NoKey(url())),
            (Some(cipher), Some(_)) if cipher == CIPHER => Ok(()),
            (Some(cipher), _) => Err(Error::damaged(ObjectName::Repo, format!("unknown cipher {cipher:?}"))),
        }
    }

    /// Returns access that encrypts and decrypts all objects.
    pub(super) async fn unlock(&self, stored: &Access, key: &Key, cluster: ClusterId) -> Result<Access> {
        let with = |doc: KeysDoc| stored.with_keys(doc.keys.into_iter().map(|k| k.key).collect());
        let (error, warn) = match (self.newest_keys(stored, key, cluster).await, self.inner.older_keys) {
            (Err(e), Some(warn)) if is_unreadable(&e) => (e, warn),
            (newest, _) => return Ok(with(newest?.doc)),
        };
        let listed = stored.list_objects(ListingScope::Keys).await?;
        let Some((newest, older)) = listed.split_last() else { return Err(error) };
        // Stray documents follow the real one, however many there are.
        for listed in older.iter().take(OLDER_MAX).rev() {
            match self.read_keys(stored, listed.name, key, cluster).await {
                Ok(doc) => {
                    let mut access = with(doc);
                    let why = match &error {
                        Error::WrongKey { needed, .. } => format!("{} needs key {needed}", newest.name),
                        error => error.to_string(),
                    };
                    access.skipped_keys = Some(SkippedKeys { document: newest.name, why }.into());
                    access.key_warning().iter().for_each(|warning| warn(warning));
                    return Ok(access);
                }
                Err(e) if is_unreadable(&e) => {}
                Err(e) => return Err(e),
            }
        }
        Err(error)
    }

    /// Lets a command that only reads use older data keys, if it cannot read the newest ones. `warn` is told about that. Call this
    /// before the repository is used.
    #[must_use]
    pub fn with_older_keys(mut self, warn: fn(&str)) -> Self {
        if let Some(inner) = std::sync::Arc::get_mut(&mut self.inner) {
            inner.older_keys = Some(warn);
        }
        self
    }

    /// Returns a warning if the operator's key has changed since this repository was opened. The data keys in memory still work.
    pub(crate) async fn key_warning(&self, cluster: ClusterId) -> Result<Option<String>> {
        let Some(key) = &self.inner.key else { return Ok(None) };
        match self.newest_keys(&self.stored(false).await?, key, cluster).await {
            Err(Error::WrongKey { url, given, needed }) => Ok(Some(format!(
                "the key of {url} was changed to {needed}, but this process has key {given}, with which it cannot open the \
                 repository again; give it the new key file, and restart it"
            ))),
            other => other.map(|_| None),
        }
    }

    async fn newest_keys(&self, stored: &Access, key: &Key, cluster: ClusterId) -> Result<NewestKeys> {
        for _ in 0..ATTEMPTS {
            let listed = stored.list_objects(ListingScope::Keys).await?;
            let Some(name @ ObjectName::Keys(number)) = listed.last().map(|l| l.name) else { break };
            match self.read_keys(stored, name, key, cluster).await {
                // The key was changed after the listing.
                Err(e) if e.is_not_found() => {}
                doc => return Ok(NewestKeys { number, doc: doc? }),
            }
        }
        Err(Error::damaged("keys/", "the data keys are missing, and nothing can be read without them"))
    }

    async fn read_keys(&self, stored: &Access, name: ObjectName, key: &Key, cluster: ClusterId) -> Result<KeysDoc> {
        let bytes = stored.get(&name, DOCUMENT_BYTES_MAX as u64).await?;
        if let Some(needed) = key_id(&bytes).filter(|id| *id != key.id) {
            return Err(Error::WrongKey { url: self.url().to_owned(), given: key.id(), needed: id_text(needed) });
        }
        let total = bytes.len() as u64;
        let plain = KeyRing(vec![key.clone()]).open(&name, bytes.into(), total, &(0..u64::MAX))?;
        let doc = KeysDoc::decode(&name, &plain)?;
        if doc.cluster != cluster {
            return Err(Error::damaged(name, "it belongs to another cluster"));
        }
        Ok(doc)
    }

    /// Creates the first data key, unless another node was faster.
    pub(super) async fn create_keys(&self, stored: &Access, key: &Key, cluster: ClusterId) -> Result<()> {
        let doc = KeysDoc { format: FORMAT, cluster, keys: vec![self.new_data_key()?] };
        match create_document(&stored.with_keys(vec![key.clone()]), &ObjectName::Keys(1), &doc).await {
            // Another node may have created it, with this key or with another one.
            Ok(_) | Err(Error::Damaged { .. }) => self.newest_keys(stored, key, cluster).await.map(drop),
            Err(e) => Err(e),
        }
    }

    fn new_data_key(&self) -> Result<DataKey> {
        Ok(DataKey { key: Key::generate()?, created_us: self.env().clock.wall().0 })
    }

    /// Changes the operator's key to `new`, and adds a data key for new objects. No other object is rewritten.
    ///
    /// Processes that have opened the repository continue with the old data keys. They cannot read objects that others
    /// write with the new data key until they are restarted with the new key.
    ///
    /// Returns false if the store refuses to delete the old documents. The old key then still opens the old data keys.
    ///
    /// # Errors
    /// `WrongKey` if this repository was not opened with its current key, `NoKey`, `NotEncrypted`, or an error of the
    /// store. After an error, the same call finishes the change.
    pub async fn change_key(&self, new: &Key) -> Result<bool> {
        let repo = self.verify_owner(None).await?;
        let stored = self.stored(false).await?;
        let Some(old) = &self.inner.key else { return Err(Error::NoKey(self.url().to_owned())) };
        let newest = match self.newest_keys(&stored, old, repo.cluster).await {
            Ok(NewestKeys { number, mut doc }) => {
                doc.keys.push(self.new_data_key()?);
                let access = stored.with_keys(vec![new.clone()]);
                if let Err(e) = create_document(&access, &ObjectName::Keys(number + 1), &doc).await {
                    // If another operator has changed the key at the same time, say that this one is wrong now.
                    return Err(self.newest_keys(&stored, old, repo.cluster).await.err().unwrap_or(e));
                }
                number + 1
            }
            // An earlier attempt may have been interrupted before it deleted the old documents.
            Err(wrong @ Error::WrongKey { .. }) => {
                self.newest_keys(&stored, new, repo.cluster).await.map_err(|_| wrong)?.number
            }
            Err(e) => return Err(e),
        };
        let listed = stored.list_objects(ListingScope::Keys).await?;
        let old: Vec<_> = listed.iter().map(|l| l.name).filter(|n| *n < ObjectName::Keys(newest)).collect();
        match stored.delete(&old).await {
            Err(e) if !e.is_transient() => Ok(false),
            deleted => deleted.map(|()| true),
        }
    }
}
