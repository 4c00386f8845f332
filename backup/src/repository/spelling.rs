//! How documents spell the engine's types: ids as text, and LSNs, epochs and timestamps as numbers.

use mainstay_engine::{Chain, ClusterId, TimelineId};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use ulid::Ulid;

use crate::names::{ContentHash, ObjectName, PointName, hex_bytes};

pub(crate) trait TextForm: Sized {
    fn to_text(&self) -> String;
    fn from_text(text: &str) -> Option<Self>;
}

impl TextForm for ClusterId {
    fn to_text(&self) -> String {
        self.to_string()
    }
    fn from_text(text: &str) -> Option<Self> {
        hex_bytes::<16>(text).map(|b| Self(u128::from_be_bytes(b)))
    }
}

impl TextForm for TimelineId {
    fn to_text(&self) -> String {
        self.to_string()
    }
    fn from_text(text: &str) -> Option<Self> {
        hex_bytes::<8>(text).map(|b| Self(u64::from_be_bytes(b)))
    }
}

impl TextForm for Chain {
    fn to_text(&self) -> String {
        self.to_string()
    }
    fn from_text(text: &str) -> Option<Self> {
        hex_bytes::<16>(text).map(Self)
    }
}

impl TextForm for ContentHash {
    fn to_text(&self) -> String {
        self.to_string()
    }
    fn from_text(text: &str) -> Option<Self> {
        Self::parse(text)
    }
}

impl TextForm for PointName {
    fn to_text(&self) -> String {
        self.to_string()
    }
    fn from_text(text: &str) -> Option<Self> {
        Self::parse(text)
    }
}

impl TextForm for Ulid {
    fn to_text(&self) -> String {
        self.to_string()
    }
    fn from_text(text: &str) -> Option<Self> {
        Self::from_string(text).ok()
    }
}

impl TextForm for ObjectName {
    fn to_text(&self) -> String {
        self.to_string()
    }
    fn from_text(text: &str) -> Option<Self> {
        Self::parse(text)
    }
}

impl Serialize for ObjectName {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        text::serialize(self, s)
    }
}

impl<'de> Deserialize<'de> for ObjectName {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        text::deserialize(d)
    }
}

pub(crate) mod text {
    use super::TextForm;
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub(crate) fn serialize<T: TextForm, S: Serializer>(v: &T, s: S) -> Result<S::Ok, S::Error> {
        s.serialize_str(&v.to_text())
    }

    pub(crate) fn deserialize<'de, T: TextForm, D: Deserializer<'de>>(d: D) -> Result<T, D::Error> {
        T::from_text(&String::deserialize(d)?).ok_or_else(|| D::Error::custom("invalid id"))
    }
}

pub(crate) mod text_option {
    use super::TextForm;
    use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};

    #[expect(clippy::ref_option, reason = "serde's `with` passes a reference to the field")]
    pub(crate) fn serialize<T: TextForm, S: Serializer>(v: &Option<T>, s: S) -> Result<S::Ok, S::Error> {
        v.as_ref().map(TextForm::to_text).serialize(s)
    }

    pub(crate) fn deserialize<'de, T: TextForm, D: Deserializer<'de>>(d: D) -> Result<Option<T>, D::Error> {
        let Some(text) = Option::<String>::deserialize(d)? else { return Ok(None) };
        T::from_text(&text).map(Some).ok_or_else(|| D::Error::custom("invalid id"))
    }
}

pub(crate) mod number {
    use mainstay_engine::{CommitTs, Epoch, Lsn};
    use serde::{Deserialize, Deserializer, Serializer};

    pub(crate) trait NumericId: Copy {
        fn get(self) -> u64;
        fn make(v: u64) -> Self;
    }

    macro_rules! number {
        ($($t:ident)*) => {$(
            impl NumericId for $t {
                fn get(self) -> u64 {
                    self.0
                }
                fn make(v: u64) -> Self {
                    Self(v)
                }
            }
        )*};
    }
    number!(Lsn Epoch CommitTs);

    pub(crate) fn serialize<T: NumericId, S: Serializer>(v: &T, s: S) -> Result<S::Ok, S::Error> {
        s.serialize_u64(v.get())
    }

    pub(crate) fn deserialize<'de, T: NumericId, D: Deserializer<'de>>(d: D) -> Result<T, D::Error> {
        u64::deserialize(d).map(T::make)
    }
}
