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
use super::units::{Limit, format_size, parse_max_age, parse_max_bytes, parse_seconds, parse_size};

/// Deserializes any TOML value and converts it. If `convert` returns `None`, the error names the `expected` form.
pub(super) fn convert_value<'de, D: Deserializer<'de>, T>(
    deserializer: D,
    expected: impl Display,
    convert: impl FnOnce(Value) -> Option<T>,
) -> Result<T, D::Error> {
    let converted = Value::deserialize(deserializer).ok().and_then(convert);
    converted.ok_or_else(|| D::Error::custom(format_args!("expected {expected}")))
}

/// Deserializes a string that must be one of the keywords, and returns the value paired with that keyword.
pub(super) fn keyword<'de, D: Deserializer<'de>, T, const N: usize>(
    deserializer: D,
    choices: [(&str, T); N],
) -> Result<T, D::Error> {
    let expected = choices.each_ref().map(|(keyword, _)| format!("{keyword:?}")).join(" or ");
    convert_value(deserializer, expected, |value| {
        choices.into_iter().find_map(|(keyword, choice)| (value.as_str() == Some(keyword)).then_some(choice))
    })
}

/// An integer in `MIN..=MAX`. If `IS_SIZE` is set, it counts bytes and may be written as a string with a unit.
#[derive(Debug, Clone, Copy)]
pub(super) struct BoundedInt<const MIN: u64, const MAX: u64, const IS_SIZE: bool = false>(u64);

/// A size of `MIN` to `MAX` bytes: an integer, or a string such as `"256MiB"`.
pub(super) type BoundedBytes<const MIN: u64, const MAX: u64> = BoundedInt<MIN, MAX, true>;

impl<const MIN: u64, const MAX: u64, const IS_SIZE: bool> BoundedInt<MIN, MAX, IS_SIZE> {
    pub(super) fn get(self) -> u64 {
        self.0
    }

    pub(super) fn as_u32(self) -> u32 {
        const { assert!(MAX <= u32::MAX as u64) };
        self.0 as u32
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

impl<'de, const MIN: u64, const MAX: u64> Deserialize<'de> for BoundedBytes<MIN, MAX> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (min, max) = (format_size(MIN), format_size(MAX));
        convert_value(deserializer, format_args!("a size from \"{min}\" to \"{max}\""), |value| {
            let bytes = value.as_str().map_or_else(|| u64::try_from(value.as_integer()?).ok(), parse_size)?;
            (MIN..=MAX).contains(&bytes).then_some(Self(bytes))
        })
    }
}

/// Reads a duration in seconds from a number, or from a string such as `"30d"`.
fn seconds_of(value: &Value) -> Option<f64> {
    match value {
        Value::Integer(seconds) => Some(*seconds as f64),
        Value::Float(seconds) => Some(*seconds),
        Value::String(text) => parse_seconds(text),
        _ => None,
    }
}

/// A duration of 1 to `MAX` whole seconds, for timers with that resolution.
#[derive(Debug, Clone, Copy)]
pub(super) struct WholeSeconds<const MAX: u32>(Duration);

impl<const MAX: u32> WholeSeconds<MAX> {
    pub(super) fn get(self) -> Duration {
        self.0
    }
}

impl<'de, const MAX: u32> Deserialize<'de> for WholeSeconds<MAX> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        convert_value(deserializer, format_args!("a whole number of seconds from 1 to {MAX}"), |value| {
            let is_valid = |seconds: &f64| seconds.fract() == 0.0 && (1.0..=f64::from(MAX)).contains(seconds);
            seconds_of(&value).filter(is_valid).map(|seconds| Self(Duration::from_secs_f64(seconds)))
        })
    }
}

impl<'de> Deserialize<'de> for Limit<Duration> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        convert_value(deserializer, "a positive duration such as \"30d\", or \"none\"", |value| match value {
            Value::String(text) => parse_max_age(&text).ok(),
            number => parse_max_age(&format!("{}s", seconds_of(&number)?)).ok(),
        })
    }
}

impl<'de> Deserialize<'de> for Limit<u64> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        convert_value(deserializer, "a positive size such as \"20GiB\", or \"none\"", |value| match value {
            Value::String(text) => parse_max_bytes(&text).ok(),
            number => parse_max_bytes(&number.as_integer()?.to_string()).ok(),
        })
    }
}

/// A duration from `MIN_MS` milliseconds to `MAX_DAYS` days: whole or fractional seconds, or a string with a unit.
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
            let seconds = seconds_of(&value)?;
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
