//! Reasons why a text is not a value of a timestamp or decimal column.

/// Error returned when a timestamp or decimal is malformed, or cannot be stored without changing its value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ValueError {
    /// The text does not have the form of an RFC 3339 `date-time`.
    #[error("expected an RFC 3339 timestamp such as 2025-03-04T05:06:07Z")]
    TimestampSyntax,
    /// The text does not have the form of an RFC 3339 `full-date`.
    #[error("expected a date such as 2025-03-04")]
    DateSyntax,
    /// The text is a local time, which does not identify an instant.
    #[error("the timestamp has no UTC offset such as Z or +01:00")]
    MissingUtcOffset,
    /// A field is out of range, as in February 30. Leap seconds are included: epoch times cannot represent them.
    #[error("no such date or time")]
    NoSuchTime,
    /// The instant is outside the years 0001 to 9999 in UTC.
    #[error("the time is outside the years 0001 to 9999")]
    TimeOutOfRange,
    /// The text is not a decimal number.
    #[error("expected a decimal number such as 12.5")]
    DecimalSyntax,
    /// A non-zero digit follows the last fraction digit that the type stores. Holds the number of stored digits.
    #[error("more than {0} digits after the decimal point")]
    TooManyFractionDigits(u8),
    /// The magnitude is too large. Holds the precision minus the scale.
    #[error("more than {0} digits before the decimal point")]
    TooManyIntegerDigits(u8),
}
