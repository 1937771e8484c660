//! Deserializes a received row as the caller's row type.

use serde::de::{DeserializeOwned, Deserializer, Visitor};
use streamcast_proto::json::{RESERVED_KEY, deserialize};

/// Like [`deserialize`], but any valid row can be read as a `Box<RawValue>`, even if it has the [`RESERVED_KEY`]. The
/// broker stores such rows, and an inbox must be able to get past them.
pub(crate) fn decode_row<T: DeserializeOwned>(json: &[u8]) -> serde_json::Result<T> {
    deserialize(json).or_else(|error| T::deserialize(RawValueOnly { json, error }))
}

/// Deserializes `json` as a `RawValue`, and returns `error` for any other type.
struct RawValueOnly<'de> {
    json: &'de [u8],
    error: serde_json::Error,
}

impl<'de> Deserializer<'de> for RawValueOnly<'de> {
    type Error = serde_json::Error;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> serde_json::Result<V::Value> {
        Err(self.error)
    }

    #[expect(clippy::disallowed_methods, reason = "a `RawValue` is validated without recursion")]
    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> serde_json::Result<V::Value> {
        if name != RESERVED_KEY {
            return Err(self.error);
        }
        let mut deserializer = serde_json::Deserializer::from_slice(self.json);
        let raw = deserializer.deserialize_newtype_struct(name, visitor)?;
        deserializer.end().map(|()| raw)
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit unit_struct seq
        tuple tuple_struct map struct enum identifier ignored_any
    }
}
