//! Validates the Thrift structure of a Parquet footer or page index before the parquet crate decodes it.
//!
//! The decoder preallocates for any declared count and recurses to any depth; allocation failure and stack overflow are
//! not catchable panics: they abort the process. It also decodes fields by id and ignores their wire type, so this
//! check mirrors the types of `parquet.thrift` to see the same counts.

use ThriftType::{Byte, Double, Flag, List, Number, Struct, Text};
use streamcast_proto::MAX_SCHEMA_NESTING;

/// Maximum depth of a Parquet schema; each list or map takes two levels.
const MAX_SCHEMA_DEPTH: usize = 2 * MAX_SCHEMA_NESTING + 2;

/// Maximum nesting of Thrift structs and lists in a footer. Known footers need eight levels.
const MAX_DEPTH: usize = 32;

/// Base memory budget for column paths, which the decoder copies for every leaf. The budget grows by
/// [`PATH_BUDGET_PER_BYTE`] per footer byte, since a name costs 1 byte of overhead in the footer and 24 in a `String`.
const BASE_PATH_BUDGET_BYTES: u64 = 64 << 20;
const PATH_BUDGET_PER_BYTE: u64 = 32;

#[derive(Clone, Copy)]
pub(crate) enum ThriftType {
    Flag,
    Byte,
    Number,
    Double,
    Text,
    List(&'static ThriftType),
    /// Expects a Thrift struct whose fields have these types, in order from field id 1.
    Struct(&'static [ThriftType]),
    /// Expects the `name` of a Parquet `SchemaElement`, whose length counts towards the memory limit for column paths.
    Name,
    /// Expects the `num_children` of a Parquet `SchemaElement`, which is used to track the schema's nesting depth.
    Children,
    /// A Thrift field that the parquet crate does not know and skips according to its wire type.
    Unknown,
}

const EMPTY: ThriftType = Struct(&[]);
const TIME: ThriftType = Struct(&[Flag, Struct(&[EMPTY; 3])]);
#[rustfmt::skip]
const LOGICAL_TYPE: ThriftType = Struct(&[
    EMPTY, EMPTY, EMPTY, EMPTY, Struct(&[Number; 2]), EMPTY, TIME, TIME, ThriftType::Unknown, Struct(&[Byte, Flag]),
    EMPTY, EMPTY, EMPTY, EMPTY, EMPTY, Struct(&[Byte]), Struct(&[Text]), Struct(&[Text, Number]),
]);
const ELEMENT: &[ThriftType] =
    &[Number, Number, Number, ThriftType::Name, ThriftType::Children, Number, Number, Number, Number, LOGICAL_TYPE];
const KEYS: ThriftType = List(&Struct(&[Text; 2]));
const NUMBERS: ThriftType = List(&Number);
const STATISTICS: ThriftType = Struct(&[Text, Text, Number, Number, Text, Text, Flag, Flag]);
#[rustfmt::skip]
const COLUMN: ThriftType = Struct(&[
    Number, NUMBERS, List(&Text), Number, Number, Number, Number, KEYS, Number, Number,
    Number, STATISTICS, List(&Struct(&[Number; 3])), Number, Number, Struct(&[Number, NUMBERS, NUMBERS]),
    Struct(&[Struct(&[Double; 8]), NUMBERS]),
]);
const COLUMN_KEY: ThriftType = Struct(&[EMPTY, Struct(&[List(&Text), Text])]);
const CHUNK: ThriftType = Struct(&[Text, Number, COLUMN, Number, Number, Number, Number, COLUMN_KEY, Text]);
const SORTING_COLUMNS: ThriftType = List(&Struct(&[Number, Flag, Flag]));
const GROUP: ThriftType = Struct(&[List(&CHUNK), Number, Number, SORTING_COLUMNS, Number, Number, Number]);
const COLUMN_ORDERS: ThriftType = List(&Struct(&[EMPTY]));
const ENCRYPTION_ALGORITHM: ThriftType = Struct(&[Struct(&[Text, Text, Flag]); 2]);
const FILE: &[ThriftType] =
    &[Number, List(&Struct(ELEMENT)), Number, List(&GROUP), KEYS, Text, COLUMN_ORDERS, ENCRYPTION_ALGORITHM, Text];

pub(crate) const COLUMN_INDEX: &[ThriftType] =
    &[List(&Flag), List(&Text), List(&Text), Number, NUMBERS, NUMBERS, NUMBERS];
pub(crate) const OFFSET_INDEX: &[ThriftType] = &[List(&Struct(&[Number; 3])), NUMBERS];

/// Checks that decoding `footer` cannot exhaust memory or the stack. Other errors are left to the decoder.
pub(crate) fn check(footer: &[u8]) -> Result<(), String> {
    check_struct(footer, FILE).ok_or_else(|| "the footer is malformed or nested too deeply".to_owned())
}

/// Like [`check`], for any Thrift struct with these `fields`. Returns `None` if it is malformed.
pub(crate) fn check_struct(bytes: &[u8], fields: &[ThriftType]) -> Option<()> {
    let path_budget = BASE_PATH_BUDGET_BYTES + PATH_BUDGET_PER_BYTE * bytes.len() as u64;
    FooterValidator { rest: bytes, children: None, name_bytes: 0, open_groups: Vec::new(), path_budget }
        .fields(fields, 0)
}

struct FooterValidator<'a> {
    rest: &'a [u8],
    /// Child count (`num_children`) of the Parquet schema element being parsed.
    children: Option<u64>,
    name_bytes: u64,
    /// Stack of the Parquet schema groups that enclose the schema element being parsed.
    open_groups: Vec<ParquetSchemaStackFrame>,
    /// Remaining bytes of memory that the Parquet footer's column paths may take when decoded.
    path_budget: u64,
}

struct ParquetSchemaStackFrame {
    /// Number of child fields of a Parquet schema group that have not been parsed yet.
    remaining_children: u64,
    /// Bytes of memory taken by a Parquet schema group's path: all field names from the schema root down to the group.
    path_bytes: u64,
}

impl FooterValidator<'_> {
    fn byte(&mut self) -> Option<u8> {
        self.rest.split_off_first().copied()
    }

    fn skip(&mut self, count: u64) -> Option<()> {
        self.rest = self.rest.get(usize::try_from(count).ok()?..)?;
        Some(())
    }

    fn varint(&mut self) -> Option<u64> {
        let last = self.rest.iter().take(10).position(|byte| *byte < 0x80)?;
        let (bytes, rest) = self.rest.split_at(last + 1);
        self.rest = rest;
        Some(bytes.iter().rfold(0_u64, |high, byte| (high << 7) | u64::from(byte & 0x7f)))
    }

    /// Reads a zigzag varint; `None` if it is negative.
    fn non_negative(&mut self) -> Option<u64> {
        self.varint().filter(|zigzag| zigzag & 1 == 0).map(|zigzag| zigzag >> 1)
    }

    fn fields(&mut self, known: &[ThriftType], depth: usize) -> Option<()> {
        let mut id = 0_i16;
        loop {
            let head = self.byte()?;
            if head & 0xf == 0 {
                return Some(());
            }
            id = match head >> 4 {
                0 => {
                    let zigzag = u16::try_from(self.varint()?).ok()?;
                    (zigzag >> 1) as i16 ^ -((zigzag & 1) as i16)
                }
                step => id.checked_add(i16::from(step))?,
            };
            let kind = usize::try_from(id).ok().and_then(|id| known.get(id.checked_sub(1)?));
            self.value(head & 0xf, kind.copied().unwrap_or(ThriftType::Unknown), depth + 1)?;
        }
    }

    /// Skips one value whose Thrift compact protocol type is `code`, checking it against `kind`.
    fn value(&mut self, code: u8, kind: ThriftType, depth: usize) -> Option<()> {
        match (code, kind) {
            _ if depth > MAX_DEPTH => None,
            (1 | 2, Flag | ThriftType::Unknown) => Some(()),
            (3, Byte | ThriftType::Unknown) => self.skip(1),
            (4..=6, Number | ThriftType::Unknown) => self.varint().map(drop),
            (4..=6, ThriftType::Children) => {
                self.children = Some(self.non_negative()?);
                Some(())
            }
            (7, Double | ThriftType::Unknown) => self.skip(8),
            (8, Text | ThriftType::Unknown) => self.varint().and_then(|length| self.skip(length)),
            (8, ThriftType::Name) => {
                self.name_bytes = self.varint()?;
                self.skip(self.name_bytes)
            }
            (9, List(item)) => self.list(*item, depth),
            (9, ThriftType::Unknown) => self.list(kind, depth),
            (12, Struct(known)) => self.fields(known, depth),
            (12, ThriftType::Unknown) => self.fields(&[], depth),
            _ => None,
        }
    }

    fn list(&mut self, item: ThriftType, depth: usize) -> Option<()> {
        let head = self.byte()?;
        let count = if head >> 4 == 0xf { self.varint()? } else { u64::from(head >> 4) };
        // Reject unexpected Thrift lists of booleans, which the parquet crate skips incorrectly. All other list items
        // take at least a byte, which bounds the loop.
        if count > 0 && matches!(head & 0xf, 1 | 2) {
            return if matches!(item, Flag) { self.skip(count) } else { None };
        }
        let is_schema = matches!(item, Struct([_, _, _, _, ThriftType::Children, ..]));
        for _ in 0..count {
            self.value(head & 0xf, item, depth + 1)?;
            if is_schema {
                self.add_schema_element()?;
            }
        }
        (!is_schema || self.open_groups.iter().all(|group| group.remaining_children == 0)).then_some(())
    }

    /// Adds the parsed element to the schema tree, whose elements are listed depth-first.
    fn add_schema_element(&mut self) -> Option<()> {
        while self.open_groups.last().is_some_and(|group| group.remaining_children == 0) {
            self.open_groups.pop();
        }
        let mut path_bytes = std::mem::take(&mut self.name_bytes) + size_of::<String>() as u64;
        if let Some(group) = self.open_groups.last_mut() {
            group.remaining_children -= 1;
            path_bytes += group.path_bytes;
        }
        match self.children.take() {
            None | Some(0) => self.path_budget = self.path_budget.checked_sub(path_bytes)?,
            Some(remaining_children) => {
                self.open_groups.push(ParquetSchemaStackFrame { remaining_children, path_bytes })
            }
        }
        (self.open_groups.len() <= MAX_SCHEMA_DEPTH).then_some(())
    }
}
