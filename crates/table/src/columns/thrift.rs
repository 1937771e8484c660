//! A look at the footer of a Parquet file before the library has it.
//!
//! That makes room for any count and follows a schema to any depth. A stack that overflows and memory that is refused are no panics:
//! they end the process. It also reads a field as what its number stands for, whatever type the file gives it, so the types of
//! `parquet.thrift` are here: else the two would not see the same counts.

use Kind::{Byte, Double, Flag, List, Number, Struct, Text};
use streamcast_proto::schema::MAX_NESTING;

/// A list or a map takes two levels of a schema.
const MAX_SCHEMA_DEPTH: usize = 2 * MAX_NESTING + 2;

/// Of structs and lists in the footer itself. Those that are known come to eight.
const MAX_DEPTH: usize = 32;

/// The library gives each column a copy of all names on its path. These may take so much, and [`PATHS_PER_BYTE`] for each byte of
/// the footer: one with rows spells them out itself, with one byte beside each name where a `String` has 24.
const FREE_PATH_BYTES: u64 = 64 << 20;
const PATHS_PER_BYTE: u64 = 32;

#[derive(Clone, Copy)]
enum Kind {
    Flag,
    Byte,
    Number,
    Double,
    Text,
    List(&'static Kind),
    /// Its fields, from number 1 on.
    Struct(&'static [Kind]),
    /// The name of an element of the schema.
    Name,
    /// The number of children of an element of the schema.
    Children,
    /// The library passes it over as what the file says that it is.
    Unknown,
}

const EMPTY: Kind = Struct(&[]);
const TIME: Kind = Struct(&[Flag, Struct(&[EMPTY; 3])]);
#[rustfmt::skip]
const LOGICAL_TYPE: Kind = Struct(&[
    EMPTY, EMPTY, EMPTY, EMPTY, Struct(&[Number; 2]), EMPTY, TIME, TIME, Kind::Unknown, Struct(&[Byte, Flag]),
    EMPTY, EMPTY, EMPTY, EMPTY, EMPTY, Struct(&[Byte]), Struct(&[Text]), Struct(&[Text, Number]),
]);
const ELEMENT: &[Kind] =
    &[Number, Number, Number, Kind::Name, Kind::Children, Number, Number, Number, Number, LOGICAL_TYPE];
const KEYS: Kind = List(&Struct(&[Text; 2]));
const NUMBERS: Kind = List(&Number);
const STATISTICS: Kind = Struct(&[Text, Text, Number, Number, Text, Text, Flag, Flag]);
#[rustfmt::skip]
const COLUMN: Kind = Struct(&[
    Number, NUMBERS, List(&Text), Number, Number, Number, Number, KEYS, Number, Number,
    Number, STATISTICS, List(&Struct(&[Number; 3])), Number, Number, Struct(&[Number, NUMBERS, NUMBERS]),
    Struct(&[Struct(&[Double; 8]), NUMBERS]),
]);
const COLUMN_KEY: Kind = Struct(&[EMPTY, Struct(&[List(&Text), Text])]);
const CHUNK: Kind = Struct(&[Text, Number, COLUMN, Number, Number, Number, Number, COLUMN_KEY, Text]);
const SORTED_BY: Kind = List(&Struct(&[Number, Flag, Flag]));
const GROUP: Kind = Struct(&[List(&CHUNK), Number, Number, SORTED_BY, Number, Number, Number]);
const ORDERS: Kind = List(&Struct(&[EMPTY]));
const CIPHER: Kind = Struct(&[Struct(&[Text, Text, Flag]); 2]);
const FILE: &[Kind] = &[Number, List(&Struct(ELEMENT)), Number, List(&GROUP), KEYS, Text, ORDERS, CIPHER, Text];

/// Whether the library can be given `footer`. What else is wrong with it is for the library to say.
pub(super) fn check(footer: &[u8]) -> Result<(), String> {
    let path_room = FREE_PATH_BYTES + PATHS_PER_BYTE * footer.len() as u64;
    let mut walk = Walk { rest: footer, children: None, name_bytes: 0, open: Vec::new(), path_room };
    walk.fields(FILE, 0).ok_or_else(|| "it is damaged: its footer is malformed, or nested too deeply".to_owned())
}

struct Walk<'a> {
    rest: &'a [u8],
    /// What the element of the schema that is being read has said.
    children: Option<u64>,
    name_bytes: u64,
    /// The groups of the schema that it is in.
    open: Vec<Group>,
    /// Bytes that are left for the paths of columns.
    path_room: u64,
}

struct Group {
    /// How many children are still to come.
    missing: u64,
    /// What the names take, down to its own.
    path_bytes: u64,
}

impl Walk<'_> {
    fn byte(&mut self) -> Option<u8> {
        self.rest.split_off_first().copied()
    }

    fn skip(&mut self, count: u64) -> Option<()> {
        self.rest = self.rest.get(usize::try_from(count).ok()?..)?;
        Some(())
    }

    fn number(&mut self) -> Option<u64> {
        let last = self.rest.iter().take(10).position(|byte| *byte < 0x80)?;
        let (bytes, rest) = self.rest.split_at(last + 1);
        self.rest = rest;
        Some(bytes.iter().rfold(0_u64, |high, byte| (high << 7) | u64::from(byte & 0x7f)))
    }

    /// A number with a sign, unless it is below zero.
    fn natural(&mut self) -> Option<u64> {
        self.number().filter(|zigzag| zigzag & 1 == 0).map(|zigzag| zigzag >> 1)
    }

    fn fields(&mut self, known: &[Kind], depth: usize) -> Option<()> {
        let mut id = 0_i16;
        loop {
            let head = self.byte()?;
            if head & 0xf == 0 {
                return Some(());
            }
            id = match head >> 4 {
                0 => {
                    let zigzag = u16::try_from(self.number()?).ok()?;
                    (zigzag >> 1) as i16 ^ -((zigzag & 1) as i16)
                }
                step => id.checked_add(i16::from(step))?,
            };
            let kind = usize::try_from(id).ok().and_then(|id| known.get(id.checked_sub(1)?));
            self.value(head & 0xf, kind.copied().unwrap_or(Kind::Unknown), depth + 1)?;
        }
    }

    /// Goes over a value whose type has this `code` in Thrift's compact protocol.
    fn value(&mut self, code: u8, kind: Kind, depth: usize) -> Option<()> {
        match (code, kind) {
            _ if depth > MAX_DEPTH => None,
            (1 | 2, Flag | Kind::Unknown) => Some(()),
            (3, Byte | Kind::Unknown) => self.skip(1),
            (4..=6, Number | Kind::Unknown) => self.number().map(drop),
            (4..=6, Kind::Children) => {
                self.children = Some(self.natural()?);
                Some(())
            }
            (7, Double | Kind::Unknown) => self.skip(8),
            (8, Text | Kind::Unknown) => self.number().and_then(|length| self.skip(length)),
            (8, Kind::Name) => {
                self.name_bytes = self.number()?;
                self.skip(self.name_bytes)
            }
            (9, List(item)) => self.list(*item, depth),
            (9, Kind::Unknown) => self.list(kind, depth),
            (12, Struct(known)) => self.fields(known, depth),
            (12, Kind::Unknown) => self.fields(&[], depth),
            _ => None,
        }
    }

    fn list(&mut self, item: Kind, depth: usize) -> Option<()> {
        let head = self.byte()?;
        let count = if head >> 4 == 0xf { self.number()? } else { u64::from(head >> 4) };
        // No footer has a list of flags, and the library would not take their bytes. All other items have one at least.
        if count > 0 && matches!(head & 0xf, 1 | 2) {
            return None;
        }
        let is_schema = matches!(item, Struct([_, _, _, _, Kind::Children, ..]));
        for _ in 0..count {
            self.value(head & 0xf, item, depth + 1)?;
            if is_schema {
                self.place_element()?;
            }
        }
        (!is_schema || self.open.iter().all(|group| group.missing == 0)).then_some(())
    }

    /// Elements come depth first.
    fn place_element(&mut self) -> Option<()> {
        while self.open.last().is_some_and(|group| group.missing == 0) {
            self.open.pop();
        }
        let mut path_bytes = std::mem::take(&mut self.name_bytes) + size_of::<String>() as u64;
        if let Some(group) = self.open.last_mut() {
            group.missing -= 1;
            path_bytes += group.path_bytes;
        }
        match self.children.take() {
            None | Some(0) => self.path_room = self.path_room.checked_sub(path_bytes)?,
            Some(missing) => self.open.push(Group { missing, path_bytes }),
        }
        (self.open.len() <= MAX_SCHEMA_DEPTH).then_some(())
    }
}
