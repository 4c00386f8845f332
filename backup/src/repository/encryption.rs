//! Encrypts objects, so that the storage provider cannot read them.
//!
//! An object consists of blocks that are encrypted one by one, so that a part of it can be read. Each object has its own
//! key, derived from a data key and a random salt. So no nonce is ever used twice with a key, also after a retry or a crash
//! and with several writers. The object's name, the number of each block and whether it is the last one are authenticated.
//!
//! Names are not encrypted. Those of tables and manifests contain a hash of the plain content. It does not help to guess
//! the content, because every table contains its random id of 128 bits.

use std::fmt;
use std::ops::Range;
use std::path::Path;

use bytes::Bytes;
use mainstay_engine::Env;
use mainstay_engine::fs::read_file;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, MAX_TAG_LEN, NONCE_LEN, Nonce};
use ring::error::Unspecified;
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};

use super::spelling::TextForm;
use crate::error::{Error, Result};
use crate::names::{ObjectName, hex_bytes};

/// Starts each block.
const MAGIC: [u8; 8] = *b"MSCRYPT\x01";
const SALT_BYTES: usize = 16;
/// Length of the magic, the id of the key, and the salt of the object.
const HEADER_BYTES: usize = MAGIC.len() + size_of::<u64>() + SALT_BYTES;
/// Plain bytes in each block but the last one.
const PLAIN_BYTES: u64 = 64 << 10;
/// Bytes that the encryption adds to each block.
const ADDED_BYTES: u64 = (HEADER_BYTES + MAX_TAG_LEN) as u64;
const BLOCK_BYTES: u64 = PLAIN_BYTES + ADDED_BYTES;
// Only the last part of an upload may end within a block.
const _: () = assert!((super::parts::PART_BYTES as u64).is_multiple_of(PLAIN_BYTES));
const KEY_FILE_BYTES_MAX: u64 = 1 << 10;
/// Says what a derived key is for.
const OBJECT_KEY: &[&[u8]] = &[b"mainstay object"];

/// A secret key: the operator's, or a data key, which encrypts objects.
#[derive(Clone, PartialEq, Eq)]
pub struct Key {
    secret: [u8; 32],
    pub(super) id: u64,
}

impl Key {
    /// Returns a new random key.
    ///
    /// # Errors
    /// The operating system returns no random numbers.
    pub fn generate() -> Result<Self> {
        Ok(Self::new(random()?))
    }

    fn new(secret: [u8; 32]) -> Self {
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &secret), b"mainstay key id");
        let id = tag.as_ref().first_chunk().copied().unwrap_or_default();
        Self { secret, id: u64::from_be_bytes(id) }
    }

    /// Reads a key file, which contains [`Key::secret_text`].
    ///
    /// # Errors
    /// `KeyFile` if the file cannot be read or does not contain a key.
    pub fn read(path: &Path) -> Result<Self> {
        let refuse = |what: String| Error::KeyFile { path: path.display().to_string(), what };
        let mut bytes = read_file(&*Env::real().fs, path, KEY_FILE_BYTES_MAX).map_err(|e| refuse(e.to_string()))?;
        // A key is ASCII, so this converts UTF-16 and removes a byte order mark.
        bytes.retain(|byte| (1..0x80).contains(byte));
        let key = str::from_utf8(&bytes).ok().and_then(|text| Self::from_text(text.trim()));
        key.ok_or_else(|| refuse("it does not contain 64 lower-case hexadecimal digits".to_owned()))
    }

    /// Returns the secret as text, for a key file.
    #[must_use]
    pub fn secret_text(&self) -> String {
        data_encoding::HEXLOWER.encode(&self.secret)
    }

    /// Returns an id that names the key and says nothing about the secret.
    #[must_use]
    pub fn id(&self) -> String {
        id_text(self.id)
    }

    fn object_key(&self, salt: &[u8]) -> std::result::Result<LessSafeKey, Unspecified> {
        let derived = Salt::new(HKDF_SHA256, salt).extract(&self.secret);
        let key = derived.expand(OBJECT_KEY, &AES_256_GCM)?;
        Ok(LessSafeKey::new(key.into()))
    }
}

/// Does not print the secret.
impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Key({})", self.id())
    }
}

impl TextForm for Key {
    fn to_text(&self) -> String {
        self.secret_text()
    }
    fn from_text(text: &str) -> Option<Self> {
        hex_bytes(text).map(Self::new)
    }
}

pub(super) fn id_text(id: u64) -> String {
    format!("{id:016x}")
}

fn random<const N: usize>() -> Result<[u8; N]> {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).map_err(|_| Error::Task("no random numbers for a key".to_owned()))?;
    Ok(bytes)
}

/// Returns the nonce of a block. Each object has its own key, so the number of the block is enough.
fn nonce(block: u64, is_last: bool) -> Nonce {
    let mut bytes = [u8::from(is_last); NONCE_LEN];
    for (to, byte) in bytes.iter_mut().zip(block.to_le_bytes()) {
        *to = byte;
    }
    Nonce::assume_unique_for_key(bytes)
}

/// Returns the plain size of an object from its size in the store.
pub(super) const fn plain_size(stored: u64) -> u64 {
    stored.saturating_sub(stored.div_ceil(BLOCK_BYTES) * ADDED_BYTES)
}

/// Returns the range of the blocks that contain a range of the plain object.
pub(super) const fn stored_range(plain: &Range<u64>) -> Range<u64> {
    plain.start / PLAIN_BYTES * BLOCK_BYTES..plain.end.div_ceil(PLAIN_BYTES) * BLOCK_BYTES
}

pub(super) struct ObjectEncryptor {
    name: String,
    key: LessSafeKey,
    header: [u8; HEADER_BYTES],
    /// Number of the next block.
    next: u64,
}

impl fmt::Debug for ObjectEncryptor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ObjectEncryptor").field("name", &self.name).finish_non_exhaustive()
    }
}

impl ObjectEncryptor {
    pub(super) fn new(key: &Key, name: &ObjectName) -> Result<Self> {
        let salt: [u8; SALT_BYTES] = random()?;
        let mut header = [0; HEADER_BYTES];
        for (to, byte) in header.iter_mut().zip(MAGIC.into_iter().chain(key.id.to_be_bytes()).chain(salt)) {
            *to = byte;
        }
        let key = key.object_key(&salt).map_err(|_| failed(name))?;
        Ok(Self { name: name.to_string(), key, header, next: 0 })
    }

    /// Encrypts the next part. Only the last part may end with a block that is not full.
    pub(super) fn seal(&mut self, part: &[u8], is_last: bool) -> Result<Vec<u8>> {
        let blocks = part.len().div_ceil(PLAIN_BYTES as usize).max(1);
        let mut out = Vec::with_capacity(part.len() + blocks * ADDED_BYTES as usize);
        let mut plain = part.chunks(PLAIN_BYTES as usize);
        for left in (0..blocks).rev() {
            out.extend_from_slice(&self.header);
            let start = out.len();
            // An empty object has one empty block.
            out.extend_from_slice(plain.next().unwrap_or_default());
            let nonce = nonce(self.next, is_last && left == 0);
            let name = Aad::from(self.name.as_bytes());
            let body = out.get_mut(start..).unwrap_or_default();
            let tag = self.key.seal_in_place_separate_tag(nonce, name, body).map_err(|_| failed(&self.name))?;
            out.extend_from_slice(tag.as_ref());
            self.next += 1;
        }
        Ok(out)
    }
}

fn failed(name: impl fmt::Display) -> Error {
    Error::Task(format!("cannot encrypt {name}"))
}

/// The last key encrypts new objects.
#[derive(Clone, Debug)]
pub(super) struct KeyRing(pub(super) Vec<Key>);

impl KeyRing {
    pub(super) fn encryptor(&self, name: &ObjectName) -> Result<ObjectEncryptor> {
        ObjectEncryptor::new(self.0.last().ok_or_else(|| failed(name))?, name)
    }

    /// Whether blocks are encrypted with a key that is not among these.
    pub(super) fn lack(&self, stored: &[u8]) -> bool {
        key_id(stored).is_some_and(|id| self.0.iter().all(|key| key.id != id))
    }

    /// Decrypts a range of an object that has `total` bytes in the store. `stored` are the bytes in its
    /// [`stored_range`]. Returns fewer bytes if the object ends within the range.
    ///
    /// # Errors
    /// `Damaged` if anything was changed, or if the object needs another key.
    pub(super) fn open(&self, name: &ObjectName, mut stored: Vec<u8>, total: u64, range: &Range<u64>) -> Result<Bytes> {
        let damaged = |what: &str| Error::damaged(name, what);
        let text = name.to_string();
        let first = range.start / PLAIN_BYTES;
        let mut plain = Vec::with_capacity(stored.len());
        let mut object: Option<([u8; HEADER_BYTES], LessSafeKey)> = None;
        for (block, number) in stored.chunks_mut(BLOCK_BYTES as usize).zip(first..) {
            let (header, body) = block
                .split_first_chunk_mut::<HEADER_BYTES>()
                .filter(|(header, _)| header.starts_with(&MAGIC))
                .ok_or_else(|| damaged("it is not encrypted, but everything in this repository must be"))?;
            let key = match &object {
                Some((of, key)) if of == header => key,
                Some(_) => return Err(damaged("it was put together from different objects")),
                None => {
                    let (_, key) = object.insert((*header, self.object_key(name, header)?));
                    key
                }
            };
            let is_last = (number + 1) * BLOCK_BYTES >= total;
            let opened = key.open_in_place(nonce(number, is_last), Aad::from(text.as_bytes()), body);
            plain.extend_from_slice(
                opened.map_err(|_| damaged("it was changed or cut off, or it is the content of another object"))?,
            );
        }
        if plain.is_empty() && total == 0 {
            return Err(damaged("it is empty"));
        }
        let at =
            |offset: u64| usize::try_from(offset - first * PLAIN_BYTES).map_or(plain.len(), |at| at.min(plain.len()));
        let from = at(range.start);
        let to = at(range.end);
        Ok(Bytes::from(plain).slice(from..to))
    }

    fn object_key(&self, name: &ObjectName, header: &[u8; HEADER_BYTES]) -> Result<LessSafeKey> {
        let id = key_id(header).unwrap_or_default();
        let key = self.0.iter().find(|k| k.id == id).ok_or_else(|| {
            let what = "if the key of the repository was changed, restart this process with the new key file";
            Error::damaged(name, format!("it needs the unknown data key {}; {what}", id_text(id)))
        })?;
        let (_, salt) = header.split_at(HEADER_BYTES - SALT_BYTES);
        key.object_key(salt).map_err(|_| failed(name))
    }
}

/// Returns the id of the key that encrypted an object, or `None` if it is not encrypted.
pub(super) fn key_id(stored: &[u8]) -> Option<u64> {
    stored.strip_prefix(&MAGIC)?.first_chunk().copied().map(u64::from_be_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::names::ContentHash;

    const NAME: ObjectName = ObjectName::Manifest(ContentHash([7; 32]));
    const BLOCK: usize = BLOCK_BYTES as usize;

    fn content(bytes: usize) -> Vec<u8> {
        (0..bytes).map(|i| ((i * 31) >> 4) as u8).collect()
    }

    fn seal(keys: &KeyRing, plain: &[u8]) -> Vec<u8> {
        keys.encryptor(&NAME).unwrap().seal(plain, true).unwrap()
    }

    fn open(keys: &KeyRing, name: &ObjectName, stored: &[u8]) -> Result<Bytes> {
        keys.open(name, stored.to_vec(), stored.len() as u64, &(0..u64::MAX))
    }

    #[test]
    fn any_range_can_be_read() {
        let keys = KeyRing(vec![Key::generate().unwrap()]);
        let block = PLAIN_BYTES;
        for size in [0, 1, block - 1, block, block + 1, 3 * block + 7] {
            let plain = content(size as usize);
            let stored = seal(&keys, &plain);
            assert_eq!(plain_size(stored.len() as u64), size);
            assert_eq!(open(&keys, &NAME, &stored).unwrap(), plain);
            for (from, to) in [(0, 1), (5, block), (block - 1, block + 1), (block, 2 * block), (block + 9, 4 * block)] {
                let range = stored_range(&(from..to));
                let total = stored.len() as u64;
                let part = stored[range.start.min(total) as usize..range.end.min(total) as usize].to_vec();
                let expected = &plain[from.min(size) as usize..to.min(size) as usize];
                assert_eq!(keys.open(&NAME, part, total, &(from..to)).unwrap(), expected, "{from}..{to} of {size}");
            }
        }
    }

    #[test]
    fn blocks_that_were_moved_removed_or_exchanged_are_rejected() {
        let keys = KeyRing(vec![Key::generate().unwrap()]);
        let plain = content(3 * PLAIN_BYTES as usize);
        let first = seal(&keys, &plain);
        let second = seal(&keys, &plain);
        assert_ne!(first, second);
        let blocks = |of: &[&[u8]]| of.concat();
        let a = &first[..BLOCK];
        let b = &first[BLOCK..2 * BLOCK];
        let c = &first[2 * BLOCK..];
        for (what, changed, says) in [
            ("the last block is missing", blocks(&[a, b]), "cut off"),
            ("the first block is missing", blocks(&[b, c]), "changed"),
            ("two blocks have changed places", blocks(&[b, a, c]), "changed"),
            ("a block appears twice", blocks(&[a, b, b, c]), "changed"),
            ("another object follows", blocks(&[&first, &second]), "changed"),
            ("a block comes from another version", blocks(&[a, &second[BLOCK..]]), "different objects"),
            ("it is not encrypted", plain, "not encrypted"),
        ] {
            let error = open(&keys, &NAME, &changed).unwrap_err().to_string();
            assert!(error.contains(says) && error.contains(&NAME.to_string()), "{what}: {error}");
        }
        let other = open(&keys, &ObjectName::Table(ContentHash([7; 32])), &first).unwrap_err().to_string();
        assert!(other.contains("another object"), "{other}");
    }

    #[test]
    fn a_key_file_contains_exactly_a_key_and_no_message_shows_it() {
        let dir = tempfile::tempdir().unwrap();
        let key = Key::generate().unwrap();
        let write = |text: &str| {
            mainstay_engine::fs::write_atomic(&*Env::real().fs, dir.path(), "key", text.as_bytes()).unwrap();
            Key::read(&dir.path().join("key"))
        };
        let secret = key.secret_text();
        assert_eq!(write(&format!("{secret}\n")).unwrap(), key);
        assert!(!format!("{key:?}").contains(&secret));
        for wrong in ["", &secret[1..], &format!("{secret}0"), &secret.replace(|_| true, "x")] {
            let error = write(wrong).unwrap_err().to_string();
            assert!(error.contains("64") && (wrong.is_empty() || !error.contains(wrong)), "{error}");
        }
        assert!(matches!(Key::read(&dir.path().join("none")), Err(Error::KeyFile { .. })));
    }
}
