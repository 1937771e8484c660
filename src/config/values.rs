//! Value types of the configuration file that check their type and range while they are deserialized.
//!
//! Every error ends in `expected ...`, as serde's own errors do. [`ParsedTomlConfig`](super::document::ParsedTomlConfig)
//! puts the key's name in front.

use std::fmt::{self, Display};
use std::marker::PhantomData;
use std::ops::Range;
use std::time::Duration;

use serde::de::value::MapAccessDeserializer;
use serde::de::{Error as _, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use toml::{Spanned, Value};

use super::error::ConfigError;

/// Deserializes any TOML value and converts it. If `convert` returns `None`, the error names the `expected` form.
pub(super) fn convert_value<'de, D: Deserializer<'de>, T>(
    deserializer: D,
    expected: impl Display,
    convert: impl FnOnce(Value) -> Option<T>,
) -> Result<T, D::Error> {
    let converted = Value::deserialize(deserializer).ok().and_then(convert);
    converted.ok_or_else(|| D::Error::custom(format_args!("expected {expected}")))
}

/// Deserializes a string that must be one of two keywords, and returns the value paired with that keyword.
pub(super) fn keyword<'de, D: Deserializer<'de>, T>(deserializer: D, choices: [(&str, T); 2]) -> Result<T, D::Error> {
    let expected = format!("{:?} or {:?}", choices[0].0, choices[1].0);
    convert_value(deserializer, expected, |value| {
        choices.into_iter().find_map(|(keyword, choice)| (value.as_str() == Some(keyword)).then_some(choice))
    })
}

/// An integer in `MIN..=MAX`.
#[derive(Debug, Clone, Copy)]
pub(super) struct BoundedInt<const MIN: u64, const MAX: u64>(u64);

impl<const MIN: u64, const MAX: u64> BoundedInt<MIN, MAX> {
    pub(super) fn get(self) -> u64 {
        self.0
    }

    pub(super) fn as_u32(self) -> u32 {
        const { assert!(MAX <= u32::MAX as u64) };
        self.0 as u32
    }

    pub(super) fn as_secs(self) -> Duration {
        Duration::from_secs(self.0)
    }

    /// The configured integer as an optional limit: `None` for 0, which means "no limit".
    pub(super) fn non_zero(self) -> Option<u64> {
        (self.0 > 0).then_some(self.0)
    }
}

impl<'de, const MIN: u64, const MAX: u64> Deserialize<'de> for BoundedInt<MIN, MAX> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        convert_value(deserializer, format_args!("an integer from {MIN} to {MAX}"), |value| {
            u64::try_from(value.as_integer()?).ok().filter(|number| (MIN..=MAX).contains(number)).map(Self)
        })
    }
}

/// A duration written as whole or fractional seconds, from `MIN_MS` milliseconds to `MAX_DAYS` days.
#[derive(Debug, Clone, Copy)]
pub(super) struct BoundedSeconds<const MIN_MS: u32, const MAX_DAYS: u32>(Duration);

impl<const MIN_MS: u32, const MAX_DAYS: u32> BoundedSeconds<MIN_MS, MAX_DAYS> {
    pub(super) fn get(self) -> Duration {
        self.0
    }

    /// The configured duration as an optional limit: `None` for 0, which means "no limit".
    pub(super) fn non_zero(self) -> Option<Duration> {
        (!self.0.is_zero()).then_some(self.0)
    }
}

impl<'de, const MIN_MS: u32, const MAX_DAYS: u32> Deserialize<'de> for BoundedSeconds<MIN_MS, MAX_DAYS> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (min, max) = (f64::from(MIN_MS) / 1e3, f64::from(MAX_DAYS) * 86_400.0);
        convert_value(deserializer, format_args!("a number of seconds from {min} to {max}"), |value| {
            let seconds = value.as_float().or_else(|| Some(value.as_integer()? as f64))?;
            (min..=max).contains(&seconds).then(|| Self(Duration::from_secs_f64(seconds)))
        })
    }
}

/// A struct that must be written as a TOML table. A derived `Deserialize` alone also accepts an array of the field
/// values.
pub(super) struct TomlTable<T>(pub(super) T);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for TomlTable<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct TomlTableVisitor<T>(PhantomData<T>);

        impl<'de, T: Deserialize<'de>> Visitor<'de> for TomlTableVisitor<T> {
            type Value = T;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a table")
            }

            fn visit_map<A: MapAccess<'de>>(self, entries: A) -> Result<T, A::Error> {
                T::deserialize(MapAccessDeserializer::new(entries))
            }
        }

        deserializer.deserialize_map(TomlTableVisitor(PhantomData)).map(Self)
    }
}

/// A section of the configuration file, with the position of its header.
pub(super) type SpannedTomlTable<T> = Spanned<TomlTable<T>>;

/// Converts a section of the configuration file, if it is present, by calling `resolve` with the section and the
/// position of its header.
pub(super) fn read_section<S, T>(
    section: Option<SpannedTomlTable<S>>,
    resolve: impl FnOnce(S, Range<usize>) -> Result<T, ConfigError>,
) -> Result<Option<T>, ConfigError> {
    let Some(section) = section else { return Ok(None) };
    let span = section.span();
    resolve(section.into_inner().0, span).map(Some)
}
