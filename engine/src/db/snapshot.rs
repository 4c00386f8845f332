//! Reads of one state.

use std::ops::RangeBounds;

use super::{Entry, Iter};
use crate::batch::Keyspace;
use crate::tree::View;
use crate::value::Value;
use crate::{Lsn, Result};

/// The database at one moment. It holds back no write, but keeps the memory and the files that it reads.
#[derive(Clone, Debug)]
pub struct Snapshot(pub(super) View);

impl Snapshot {
    /// The LSN of the last write that it contains.
    #[must_use]
    pub const fn lsn(&self) -> Lsn {
        self.0.lsn()
    }

    /// Returns the value of a key.
    ///
    /// # Errors
    /// As [`Db::get`](super::Db::get).
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>> {
        let data = |_, envelope: &[u8]| Value::decode(envelope).map(|value| value.data.to_vec());
        Ok(self.0.get_with(Keyspace::USER, key.as_ref(), data)?.transpose()?)
    }

    /// Whether a key has a value.
    ///
    /// # Errors
    /// As [`Db::get`](super::Db::get).
    pub fn contains_key(&self, key: impl AsRef<[u8]>) -> Result<bool> {
        Ok(self.0.get_with(Keyspace::USER, key.as_ref(), |_, _| ())?.is_some())
    }

    /// Iterates over all keys.
    pub fn iter(&self) -> Iter {
        self.prefix(b"")
    }

    /// Iterates over a range of keys.
    pub fn range<K: AsRef<[u8]>>(&self, range: impl RangeBounds<K>) -> Iter {
        Iter::range(self.0.clone(), &range)
    }

    /// Iterates over the keys that start with `prefix`.
    pub fn prefix(&self, prefix: impl AsRef<[u8]>) -> Iter {
        Iter::prefix(self.0.clone(), prefix.as_ref())
    }
}

impl IntoIterator for &Snapshot {
    type Item = Result<Entry>;
    type IntoIter = Iter;

    fn into_iter(self) -> Iter {
        self.iter()
    }
}
