//! The metadata of a user's value: a list of fields, each `tag u8 | varint length | content`.
//!
//! Each use has its own range of tags; see `server/node/FORMATS.md`. Fields that describe one write are never copied to another
//! write. All other fields belong to the value and travel with it, also if this release does not know them.

use std::ops::RangeInclusive;

use mainstay_engine::Lsn;
use mainstay_engine::codec::{Cursor, Malformed, put_slice, put_varint};
use mainstay_engine::limits::METADATA_BYTES_MAX;

/// Tags of the fields that describe one write: 1 to 15 for links between clusters, and 16 to 31 for etcd.
const OF_ONE_WRITE: RangeInclusive<u8> = 1..=31;
const ETCD: u8 = 16;

/// What etcd's clients know about a key, besides its value and the revision of its last change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EtcdMetadata {
    /// LSN of the record that created the key. In a field to be written, 0 stands for the record that contains it.
    pub create_revision: u64,
    /// Number of puts since the key was created, from 1.
    pub version: u64,
    /// The lease of the key, or 0.
    pub lease: u64,
}

impl EtcdMetadata {
    /// The first version of a key without a lease. It is not stored.
    const FIRST: Self = Self { create_revision: 0, version: 1, lease: 0 };

    /// Reads the field of a value that was written at `lsn`. A value without the field was created by that record.
    ///
    /// # Errors
    /// The metadata is malformed.
    pub fn read(metadata: &[u8], lsn: Lsn) -> Result<Self, Malformed> {
        let mut field = Self::FIRST;
        let mut fields = Cursor::new(metadata);
        while let Some(Field { tag, content }) = next_field(&mut fields)? {
            if tag == ETCD {
                let mut c = Cursor::new(content);
                field = Self { create_revision: c.varint()?, version: c.varint()?, lease: c.varint()? };
            }
        }
        if field.create_revision == 0 {
            field.create_revision = lsn.0;
        }
        Ok(field)
    }

    /// Returns the field for a put. `previous` is that of the value which the put replaces.
    #[must_use]
    pub const fn next(previous: Option<Self>, lease: u64) -> Self {
        match previous {
            Some(previous) => Self { version: previous.version.saturating_add(1), lease, ..previous },
            None => Self { lease, ..Self::FIRST },
        }
    }

    /// Appends the field to metadata that does not have it.
    pub fn write(self, metadata: &mut Vec<u8>) {
        if self == Self::FIRST {
            return;
        }
        let mut content = Vec::with_capacity(24);
        for number in [self.create_revision, self.version, self.lease] {
            put_varint(&mut content, number);
        }
        metadata.push(ETCD);
        put_slice(metadata, &content);
    }
}

/// The metadata that travels with a value when it is exported, or written again by an undo.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PortableMetadata {
    /// The lease of the key, or 0.
    pub lease: u64,
    /// The encoded fields that belong to the value.
    pub fields: Vec<u8>,
}

impl PortableMetadata {
    /// Returns the part of the metadata that travels.
    ///
    /// # Errors
    /// The metadata is malformed.
    pub fn of(metadata: &[u8]) -> Result<Self, Malformed> {
        let mut fields = Vec::new();
        let mut all = Cursor::new(metadata);
        while let Some(Field { tag, content }) = next_field(&mut all)? {
            if !OF_ONE_WRITE.contains(&tag) {
                fields.push(tag);
                put_slice(&mut fields, content);
            }
        }
        Ok(Self { lease: EtcdMetadata::read(metadata, Lsn::ZERO)?.lease, fields })
    }
}

/// One field of the metadata.
pub(super) struct Field<'a> {
    pub(super) tag: u8,
    pub(super) content: &'a [u8],
}

pub(super) fn next_field<'a>(fields: &mut Cursor<'a>) -> Result<Option<Field<'a>>, Malformed> {
    if fields.is_empty() {
        return Ok(None);
    }
    Ok(Some(Field { tag: fields.u8()?, content: fields.slice(METADATA_BYTES_MAX)? }))
}
