//! Checks for row filters and projections.

use streamcast_proto::{
    CompiledFilter, FilterIndex, ParsedRowFilter, PublishFrameFormat, PublishFrameParser, RowFieldIndex, RowProjection,
    Schema,
};

use crate::SCHEMAS;

fn matches_indexed(predicate: &CompiledFilter, schema: Option<&Schema>, row: &[u8]) -> bool {
    let mut index = RowFieldIndex::new();
    index.scan(schema, row);
    let (mut filters, mut is_candidate) = (FilterIndex::new(), false);
    filters.insert(0, predicate);
    filters.candidates(row, &index, |_| is_candidate = true);
    predicate.matches_indexed(row, &index) && is_candidate
}

fn check(filter: &ParsedRowFilter, schema: Option<&Schema>, row: &[u8]) {
    let Ok(predicate) = CompiledFilter::compile(filter, schema) else { return };
    // A truncated row, or a row of another schema, may match or not but must not panic.
    let _ = (predicate.matches(row), matches_indexed(&predicate, schema, row));
    let echo = ParsedRowFilter::parse(filter.text()).unwrap_or_else(|error| panic!("{error}"));
    let recompiled = CompiledFilter::compile(&echo, schema).unwrap_or_else(|error| panic!("{error}"));
    // The echo rounds long number literals, which a decimal column reads exactly.
    if schema.is_none() {
        assert_eq!(recompiled, predicate);
    }
    if let Ok(frame) = PublishFrameParser::new().parse(schema, PublishFrameFormat::Plain, row) {
        for row in frame.rows.iter() {
            assert_eq!(predicate.matches(row), matches_indexed(&predicate, schema, row));
        }
    }
}

fn check_projection(names: &str, schema: Option<&Schema>, row: &[u8]) {
    let Ok(projection) = RowProjection::parse(names, schema) else { return };
    let Ok(frame) = PublishFrameParser::new().parse(schema, PublishFrameFormat::Plain, row) else { return };
    for row in frame.rows.iter() {
        let (mut index, mut projected) = (RowFieldIndex::new(), Vec::new());
        index.scan(schema, row);
        projection.push(row, &index, &mut projected);
        let parsed = PublishFrameParser::new().parse(projection.schema(), PublishFrameFormat::Plain, &projected);
        assert!(schema.is_none() || parsed.is_ok_and(|frame| frame.rows.row(0) == projected));
    }
}

/// Parses a filter or a `columns=` list, a line feed and a row. Checks that indexed and unindexed matching agree on
/// canonical rows, that the filter index finds every match, and that a projected row fits the projected schema.
pub fn check_filter(data: &[u8]) {
    let mut parts = data.splitn(2, |&byte| byte == b'\n');
    let (Some(filter), row) = (parts.next(), parts.next().unwrap_or_default()) else { return };
    let Ok(text) = std::str::from_utf8(filter) else { return };
    check_projection(text, None, row);
    SCHEMAS.with(|schemas| schemas.iter().for_each(|schema| check_projection(text, Some(schema), row)));
    let Ok(filter) = ParsedRowFilter::parse(text) else { return };
    check(&filter, None, row);
    SCHEMAS.with(|schemas| schemas.iter().for_each(|schema| check(&filter, Some(schema), row)));
}
