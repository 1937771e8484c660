//! Reads typed columns from the rows that a stream stored before it had a schema.

use arrow::array::{ArrayRef, StringViewArray};
use jiter::{Jiter, JiterError, Peek};
use streamcast_columnar::{RecordBatchBuilder, TableLayout};
use streamcast_proto::json::push_string;
use streamcast_proto::{ColumnDataType, PublishFrameFormat, PublishFrameParser, Schema};

/// Returns the values that the JSON objects `entries` have for the column at `index` of `schema`. A value is null if it
/// is missing, or if a publisher could not send it in that column.
pub(super) fn read_column(entries: &StringViewArray, schema: &Schema, index: usize) -> Result<ArrayRef, String> {
    let schema = schema.single_column(index);
    let column = &schema.columns()[0];
    let mut builder = RecordBatchBuilder::new(TableLayout::new(&schema).map_err(|error| error.to_string())?);
    let mut parser = PublishFrameParser::new();
    let null_row = [column.key_prefix(), b"null}"].concat();
    let mut row = Vec::new();
    for entry in entries {
        row.clear();
        let mut entry = Jiter::new(entry.unwrap_or("{}").as_bytes());
        copy_members(&mut entry, schema.columns(), &mut row).map_err(|error| error.to_string())?;
        let accepted = parser.parse(Some(&schema), PublishFrameFormat::Plain, &row).ok();
        let canonical = accepted.as_ref().and_then(|frame| frame.rows.iter().next());
        builder.push(0, 0, canonical.unwrap_or(&null_row)).map_err(|error| error.to_string())?;
    }
    Ok(builder.finish().map_err(|error| error.to_string())?.column(1).clone())
}

/// Copies the next object, without the members that are not among `columns`.
fn copy_members(
    parser: &mut Jiter<'_>,
    columns: &[streamcast_proto::Column],
    out: &mut Vec<u8>,
) -> Result<(), JiterError> {
    out.push(b'{');
    let start = out.len();
    let find = |name: Option<&str>| name.map(|name| columns.iter().find(|column| column.name == name));
    let mut member = find(parser.next_object()?);
    while let Some(column) = member {
        if let Some(column) = column {
            out.extend((out.len() > start).then_some(b','));
            push_string(out, &column.name);
            out.push(b':');
            copy_value(parser, &column.kind, out)?;
        } else {
            parser.next_skip()?;
        }
        member = find(parser.next_key()?);
    }
    out.push(b'}');
    Ok(())
}

fn copy_value(parser: &mut Jiter<'_>, kind: &ColumnDataType, out: &mut Vec<u8>) -> Result<(), JiterError> {
    match (parser.peek()?, kind) {
        (Peek::Object, ColumnDataType::Struct(fields)) => copy_members(parser, fields.as_slice(), out)?,
        (Peek::Array, ColumnDataType::List(items)) => {
            out.push(b'[');
            let mut item = parser.known_array()?;
            while item.is_some() {
                copy_value(parser, &items.kind, out)?;
                item = parser.array_step()?;
                out.extend(item.map(|_| b','));
            }
            out.push(b']');
        }
        (peek, _) => {
            let start = parser.current_index();
            parser.known_skip(peek)?;
            let json = parser.slice_to_current(start);
            // An integer column refuses `100.0`, although that is a whole number.
            let is_integer =
                matches!(kind, ColumnDataType::Int32 | ColumnDataType::Int64 | ColumnDataType::EpochTime(_));
            out.extend_from_slice(json.strip_suffix(b".0").filter(|_| is_integer).unwrap_or(json));
        }
    }
    Ok(())
}
