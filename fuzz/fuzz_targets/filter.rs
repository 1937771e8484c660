//! Fuzzes row filters. The input is a filter, a line feed and a row. Indexed and unindexed matching must agree on
//! canonical rows, and must not panic on any other row.
#![no_main]

use libfuzzer_sys::fuzz_target;
use streamcast_proto::{
    CompiledFilter, ParsedRowFilter, PublishFrameFormat, PublishFrameParser, RowFieldIndex, Schema,
};
use streamcast_uring_fuzz::schemas;

thread_local! {
    static SCHEMAS: [Schema; 2] = schemas();
}

fn matches_indexed(predicate: &CompiledFilter, schema: Option<&Schema>, row: &[u8]) -> bool {
    let mut index = RowFieldIndex::new();
    index.scan(schema, row);
    predicate.matches_indexed(row, &index)
}

fn check(filter: &ParsedRowFilter, schema: Option<&Schema>, row: &[u8]) {
    let Ok(predicate) = CompiledFilter::compile(filter, schema) else { return };
    // A truncated row, or a row of another schema, may match or not but must not panic.
    let _ = (predicate.matches(row), matches_indexed(&predicate, schema, row));
    let echo = ParsedRowFilter::parse(filter.text()).unwrap_or_else(|error| panic!("{error}"));
    let recompiled = CompiledFilter::compile(&echo, schema).unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(recompiled, predicate);
    if let Ok(frame) = PublishFrameParser::new().parse(schema, PublishFrameFormat::Plain, row) {
        for row in frame.rows.iter() {
            assert_eq!(predicate.matches(row), matches_indexed(&predicate, schema, row));
        }
    }
}

fuzz_target!(|data: &[u8]| {
    let mut parts = data.splitn(2, |&byte| byte == b'\n');
    let (Some(filter), row) = (parts.next(), parts.next().unwrap_or_default()) else { return };
    let Some(filter) = std::str::from_utf8(filter).ok().and_then(|text| ParsedRowFilter::parse(text).ok()) else {
        return;
    };
    check(&filter, None, row);
    SCHEMAS.with(|schemas| schemas.iter().for_each(|schema| check(&filter, Some(schema), row)));
});
