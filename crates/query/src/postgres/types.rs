//! The PostgreSQL type of each SQL type. The numbers are those of PostgreSQL's `pg_type`.

use arrow::datatypes::{DataType, IntervalUnit, TimeUnit};

use crate::scan::UTC;

/// A PostgreSQL type that is not an array.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variants are PostgreSQL's names")]
pub enum PgScalar {
    Bool,
    Bytea,
    Int2,
    Int4,
    Int8,
    Float4,
    Float8,
    Numeric,
    Text,
    Date,
    Time,
    Timestamp,
    Timestamptz,
    Interval,
    /// Stands for structs, maps and nested lists.
    Jsonb,
}

/// A row of `pg_type`, and the row of its array type.
pub(crate) struct TypeEntry {
    pub(crate) scalar: PgScalar,
    pub(crate) oid: u32,
    pub(crate) array_oid: u32,
    pub(crate) name: &'static str,
    /// The name in the SQL standard.
    pub(crate) sql_name: &'static str,
    /// The size of a value, or -1 if it varies.
    pub(crate) length: i16,
    pub(crate) category: &'static str,
}

const fn entry(
    scalar: PgScalar,
    (oid, array_oid): (u32, u32),
    (name, sql_name): (&'static str, &'static str),
    length: i16,
    category: &'static str,
) -> TypeEntry {
    TypeEntry { scalar, oid, array_oid, name, sql_name, length, category }
}

/// The first entries are those of [`PgScalar`], in its order. The others are only accepted for parameters.
const TYPES: &[TypeEntry] = &[
    entry(PgScalar::Bool, (16, 1000), ("bool", "boolean"), 1, "B"),
    entry(PgScalar::Bytea, (17, 1001), ("bytea", "bytea"), -1, "U"),
    entry(PgScalar::Int2, (21, 1005), ("int2", "smallint"), 2, "N"),
    entry(PgScalar::Int4, (23, 1007), ("int4", "integer"), 4, "N"),
    entry(PgScalar::Int8, (20, 1016), ("int8", "bigint"), 8, "N"),
    entry(PgScalar::Float4, (700, 1021), ("float4", "real"), 4, "N"),
    entry(PgScalar::Float8, (701, 1022), ("float8", "double precision"), 8, "N"),
    entry(PgScalar::Numeric, (1700, 1231), ("numeric", "numeric"), -1, "N"),
    entry(PgScalar::Text, (25, 1009), ("text", "text"), -1, "S"),
    entry(PgScalar::Date, (1082, 1182), ("date", "date"), 4, "D"),
    entry(PgScalar::Time, (1083, 1183), ("time", "time without time zone"), 8, "D"),
    entry(PgScalar::Timestamp, (1114, 1115), ("timestamp", "timestamp without time zone"), 8, "D"),
    entry(PgScalar::Timestamptz, (1184, 1185), ("timestamptz", "timestamp with time zone"), 8, "D"),
    entry(PgScalar::Interval, (1186, 1187), ("interval", "interval"), 16, "T"),
    entry(PgScalar::Jsonb, (3802, 3807), ("jsonb", "jsonb"), -1, "U"),
    entry(PgScalar::Text, (1043, 1015), ("varchar", "character varying"), -1, "S"),
    entry(PgScalar::Text, (1042, 1014), ("bpchar", "character"), -1, "S"),
    entry(PgScalar::Text, (19, 1003), ("name", "name"), 64, "S"),
    entry(PgScalar::Text, (114, 199), ("json", "json"), -1, "U"),
    entry(PgScalar::Int4, (26, 1028), ("oid", "oid"), 4, "N"),
];

/// The type of a column or a parameter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PgType {
    /// The type of the value, or of the items of an array.
    pub scalar: PgScalar,
    /// Whether this is an array of one dimension.
    pub is_array: bool,
}

impl From<PgScalar> for PgType {
    fn from(scalar: PgScalar) -> Self {
        Self { scalar, is_array: false }
    }
}

impl PgType {
    /// Returns the type as which values of an Arrow type are sent.
    #[must_use]
    pub fn of(data_type: &DataType) -> Self {
        Self::from(match data_type {
            DataType::List(item) if !item.data_type().is_nested() => {
                return Self { is_array: true, ..Self::of(item.data_type()) };
            }
            DataType::Dictionary(_, values) => return Self::of(values),
            nested if nested.is_nested() => PgScalar::Jsonb,
            DataType::Boolean => PgScalar::Bool,
            DataType::Int8 | DataType::Int16 | DataType::UInt8 => PgScalar::Int2,
            DataType::Int32 | DataType::UInt16 => PgScalar::Int4,
            integer if integer.is_integer() => PgScalar::Int8,
            DataType::Float16 | DataType::Float32 => PgScalar::Float4,
            DataType::Float64 => PgScalar::Float8,
            decimal if decimal.is_decimal() => PgScalar::Numeric,
            binary if binary.is_binary() => PgScalar::Bytea,
            DataType::Date32 | DataType::Date64 => PgScalar::Date,
            DataType::Time32(_) | DataType::Time64(_) => PgScalar::Time,
            DataType::Timestamp(_, None) => PgScalar::Timestamp,
            DataType::Timestamp(..) => PgScalar::Timestamptz,
            DataType::Duration(_) | DataType::Interval(_) => PgScalar::Interval,
            _ => PgScalar::Text,
        })
    }

    /// Returns an Arrow type for which [`Self::of`] returns this type, or text in the place of `jsonb`.
    #[must_use]
    pub fn arrow(self) -> DataType {
        let scalar = match self.scalar {
            PgScalar::Bool => DataType::Boolean,
            PgScalar::Bytea => DataType::Binary,
            PgScalar::Int2 => DataType::Int16,
            PgScalar::Int4 => DataType::Int32,
            PgScalar::Int8 => DataType::Int64,
            PgScalar::Float4 => DataType::Float32,
            PgScalar::Float8 => DataType::Float64,
            PgScalar::Numeric => DataType::Decimal128(38, 10),
            PgScalar::Text | PgScalar::Jsonb => DataType::Utf8,
            PgScalar::Date => DataType::Date32,
            PgScalar::Time => DataType::Time64(TimeUnit::Microsecond),
            PgScalar::Timestamp => DataType::Timestamp(TimeUnit::Microsecond, None),
            PgScalar::Timestamptz => DataType::Timestamp(TimeUnit::Microsecond, Some(UTC.into())),
            PgScalar::Interval => DataType::Interval(IntervalUnit::MonthDayNano),
        };
        if self.is_array { DataType::new_list(scalar, true) } else { scalar }
    }

    /// Returns the type modifier of a column: the precision and scale of a decimal, and otherwise -1.
    #[must_use]
    pub fn modifier(data_type: &DataType) -> i32 {
        match data_type {
            DataType::List(item) if !item.data_type().is_nested() => Self::modifier(item.data_type()),
            DataType::Decimal128(precision, scale @ 0..) | DataType::Decimal256(precision, scale @ 0..) => {
                (i32::from(*precision) << 16 | i32::from(*scale)) + 4
            }
            _ => -1,
        }
    }

    /// Returns the type with this OID, or one that has the same values.
    #[must_use]
    pub fn from_oid(oid: u32) -> Option<Self> {
        let found = TYPES.iter().find(|entry| entry.oid == oid || entry.array_oid == oid)?;
        Some(Self { scalar: found.scalar, is_array: found.array_oid == oid })
    }

    /// Returns the type with a name such as `int8`, `bigint` or `text[]`.
    pub(crate) fn from_name(name: &str) -> Option<Self> {
        let item = name.strip_suffix("[]");
        let wanted = item.unwrap_or(name);
        let found =
            TYPES.iter().find(|it| it.name.eq_ignore_ascii_case(wanted) || it.sql_name.eq_ignore_ascii_case(wanted))?;
        Some(Self { scalar: found.scalar, is_array: item.is_some() })
    }

    pub(crate) fn entries() -> &'static [TypeEntry] {
        TYPES
    }

    pub(crate) fn entry(self) -> &'static TypeEntry {
        &TYPES[self.scalar as usize]
    }

    /// Returns the type's OID.
    #[must_use]
    pub fn oid(self) -> u32 {
        if self.is_array { self.entry().array_oid } else { self.entry().oid }
    }

    /// Returns the size of a value in bytes, or -1 if it varies.
    #[must_use]
    pub fn length(self) -> i16 {
        if self.is_array { -1 } else { self.entry().length }
    }

    /// Returns the name that a typed parameter has for this type.
    #[must_use]
    pub fn name(self) -> String {
        self.with_brackets(self.entry().name)
    }

    /// Returns the SQL type to which a parameter of this type is cast.
    pub(crate) fn cast_name(self) -> String {
        self.with_brackets(match self.scalar {
            // All integers are computed in 64 bits.
            PgScalar::Int2 | PgScalar::Int4 => "int8",
            PgScalar::Numeric => "numeric(20, 8)",
            PgScalar::Jsonb => "text",
            _ => self.entry().name,
        })
    }

    fn with_brackets(self, name: &str) -> String {
        format!("{name}{}", if self.is_array { "[]" } else { "" })
    }
}
