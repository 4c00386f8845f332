//! The data keys of an encrypted repository.
//!
//! They are stored in the repository, encrypted with the operator's key. So the operator can change this key without
//! rewriting any other object. Each document contains all data keys, and only the newest document counts.

use mainstay_engine::ClusterId;

use super::access::Access;
use super::documents::{DOCUMENT_BYTES_MAX, DataKey, Document, FORMAT, KeysDoc, RepoDoc};
use super::encryption::{Key, Keys, id_text, key_id};
use super::{Repository, create_document};
use crate::error::{Error, Result};
use crate::names::{Listing, ObjectName};

/// How objects are encrypted; see [`super::encryption`].
pub(super) const CIPHER: &str = "aes-256-gcm";
/// How often to look for the newest document while the operator's key is being changed.
const ATTEMPTS: usize = 5;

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
        let (_, doc) = self.newest_keys(stored, key, cluster).await?;
        Ok(stored.with_keys(doc.keys.into_iter().map(|k| k.key).collect()))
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

    /// Returns the number and the content of the newest document.
    async fn newest_keys(&self, stored: &Access, key: &Key, cluster: ClusterId) -> Result<(u64, KeysDoc)> {
        for _ in 0..ATTEMPTS {
            let (listed, _) = stored.list(Listing::Keys).await?;
            let Some(name @ ObjectName::Keys(number)) = listed.last().map(|l| l.name) else { break };
            let bytes = match stored.get(&name, DOCUMENT_BYTES_MAX as u64).await {
                Ok(bytes) => bytes,
                // The key was changed after the listing.
                Err(e) if e.is_not_found() => continue,
                Err(e) => return Err(e),
            };
            if let Some(needed) = key_id(&bytes).filter(|id| *id != key.id) {
                let url = self.url().to_owned();
                let given = key.id();
                let needed = id_text(needed);
                return Err(Error::WrongKey { url, given, needed });
            }
            let total = bytes.len() as u64;
            let plain = Keys(vec![key.clone()]).open(&name, bytes.into(), total, &(0..u64::MAX))?;
            let doc = KeysDoc::decode(&name, &plain)?;
            if doc.cluster != cluster {
                return Err(Error::damaged(name, "it belongs to another cluster"));
            }
            return Ok((number, doc));
        }
        Err(Error::damaged("keys/", "the data keys are missing, and nothing can be read without them"))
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
            Ok((number, mut doc)) => {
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
                self.newest_keys(&stored, new, repo.cluster).await.map_err(|_| wrong)?.0
            }
            Err(e) => return Err(e),
        };
        let (listed, _) = stored.list(Listing::Keys).await?;
        let old: Vec<_> = listed.iter().map(|l| l.name).filter(|n| *n < ObjectName::Keys(newest)).collect();
        match stored.delete(&old).await {
            Err(e) if !e.is_transient() => Ok(false),
            deleted => deleted.map(|()| true),
        }
    }
}
