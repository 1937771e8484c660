//! The fast path for rows whose top-level members are not in declaration order.
//!
//! A producer keeps its order from row to row, so each key is predicted from the previous one and confirmed with one
//! comparison. The members are scanned as they come, and then copied in declaration order.

use std::ops::Range;

use super::{CanonicalJsonScanner, FastPathRowEncoder, MAX_REWRITTEN_VALUES};
use crate::schema::{Column, OrderedColumns, Schema};

/// The order in which one publisher last sent the members of its rows. It affects only the speed of parsing, and may be
/// used with any schema.
#[derive(Debug, Clone, Default)]
pub struct MemberOrder {
    /// Position of the column that came first (element 0), and of the one that followed column `n` (element `n + 1`).
    successors: Vec<u32>,
    /// Whether the next row is expected to deviate from the declaration order.
    is_reordered: bool,
}

/// Scratch space for reordering one row.
#[derive(Debug, Default)]
pub(crate) struct ReorderBuffers {
    /// The row with canonical values, in the publisher's order. Empty if the input needed no change.
    rewritten: Vec<u8>,
    /// Position of `"key":value` in that row, by column. Empty for an omitted column.
    members: Vec<Range<usize>>,
}

impl ReorderBuffers {
    /// Frees the row buffer if it has grown beyond `max_bytes`.
    pub(crate) fn limit_capacity(&mut self, max_bytes: usize) {
        if self.rewritten.capacity() > max_bytes {
            self.rewritten = Vec::new();
        }
    }
}

impl<'t> CanonicalJsonScanner<'t> {
    /// Like [`Self::copy_row`], but accepts the row's own members in any order, and updates `order`.
    #[inline]
    pub(crate) fn copy_row_in_any_order(
        &mut self,
        schema: &Schema,
        (order, buffers): (&mut MemberOrder, &mut ReorderBuffers),
        out: &mut Vec<u8>,
        max_bytes: usize,
    ) -> Option<()> {
        if !order.is_reordered {
            let (start, length) = (*self, out.len());
            if self.copy_row(schema, out, max_bytes).is_some() {
                return Some(());
            }
            *self = start;
            out.truncate(length);
        }
        *self = self.reorder_row(&schema.columns, (order, buffers), out, max_bytes)?;
        Some(())
    }

    #[inline(never)]
    fn reorder_row(
        self,
        columns: &OrderedColumns,
        (order, buffers): (&mut MemberOrder, &mut ReorderBuffers),
        out: &mut Vec<u8>,
        max_bytes: usize,
    ) -> Option<Self> {
        let (ReorderBuffers { rewritten, members }, list) = (buffers, columns.as_slice());
        order.successors.resize(list.len() + 1, 0);
        members.clear();
        members.resize(list.len(), 0..0);
        rewritten.clear();
        let mut row = FastPathRowEncoder {
            uncopied: self.rest,
            out: rewritten,
            max_bytes,
            item_bits: 0,
            rewrites_left: MAX_REWRITTEN_VALUES,
        };
        let (mut text, mut slot, mut is_reordered) = (self, 0, false);
        text.token(b"{")?;
        loop {
            let start = row.position(text);
            let successor = order.successors.get_mut(slot)?;
            let column = match list.get(*successor as usize).filter(|column| text.key(column).is_some()) {
                Some(column) => column,
                None => {
                    *successor = u32::try_from(text.find_column(columns)?).ok()?;
                    list.get(*successor as usize).filter(|column| text.key(column).is_some())?
                }
            };
            let index = *successor as usize;
            text = row.drop_space(text);
            text = row.value(text, &column.kind, column.nullable)?;
            // A duplicate key is left to the general parser.
            *members.get_mut(index).filter(|member| member.end == 0)? = start..row.position(text);
            is_reordered |= index != slot;
            slot = index + 1;
            if !text.skip_comma() {
                break;
            }
        }
        text.token(b"}")?;
        let source = if row.out.is_empty() { self.rest } else { row.replace(text, text).as_slice() };
        for (column, member) in list.iter().zip(members.iter()) {
            if member.end > 0 {
                out.push(*column.key_prefix.first()?);
                out.extend_from_slice(source.get(member.clone())?);
            } else if column.nullable {
                out.extend_from_slice(&column.key_prefix);
                out.extend_from_slice(b"null");
            } else {
                return None;
            }
        }
        out.push(b'}');
        order.is_reordered = is_reordered || slot < list.len();
        (out.len() <= max_bytes).then_some(text)
    }

    /// Consumes `"name":` if it is the canonical key of `column`.
    #[inline(always)]
    fn key(&mut self, column: &Column) -> Option<()> {
        self.token(column.key_prefix.get(1..)?)
    }

    /// Looks up the next key. Escapes are not decoded, so the result must be confirmed with [`Self::key`].
    #[cold]
    fn find_column(mut self, columns: &OrderedColumns) -> Option<usize> {
        columns.find(str::from_utf8(self.raw_string()?).ok()?)
    }
}

impl<'t> FastPathRowEncoder<'t, '_> {
    /// Returns the position in the output that corresponds to the input position `text`.
    #[inline(always)]
    fn position(&self, text: CanonicalJsonScanner<'t>) -> usize {
        self.out.len() + self.uncopied.len() - text.rest.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn order_is_remembered_until_the_publisher_changes_it() {
        let schema = r#"{"properties":{"a":{"type":"integer"},"b":{"type":"integer"},"c":{"type":"integer"}},
            "required":["a","b","c"]}"#;
        let schema = Schema::compile_text(schema, true).unwrap();
        let (mut order, mut buffers) = (MemberOrder::default(), ReorderBuffers::default());
        for (row, successors, is_reordered) in [
            (r#"{"a":1,"b":2,"c":3}"#, &[][..], false),
            (r#"{"c":3,"a":1,"b":2}"#, &[2, 1, 0, 0], true),
            (r#"{"c": 3, "b": 2, "a": 1}"#, &[2, 1, 0, 1], true),
            (r#"{"a":1,"b":2,"c":3}"#, &[0, 1, 2, 1], false),
        ] {
            let (mut text, mut out) = (CanonicalJsonScanner::new(row.as_bytes()), Vec::new());
            text.copy_row_in_any_order(&schema, (&mut order, &mut buffers), &mut out, 100).expect(row);
            assert_eq!(out, br#"{"a":1,"b":2,"c":3}"#);
            assert_eq!((order.successors.as_slice(), order.is_reordered), (successors, is_reordered), "{row}");
        }
    }
}
