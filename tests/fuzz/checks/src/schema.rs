//! Checks for the schema compiler.

use streamcast_proto::{MAX_CANONICAL_SCHEMA_BYTES, Schema, schema_warnings};

/// Checks that stricter modes accept a subset, and that the canonical form of a schema compiles to the same schema.
pub fn check_schema(text: &[u8]) {
    let Ok(document) = serde_json::from_slice(text) else { return };
    let types = Schema::compile_types(&document);
    let live = Schema::compile(&document, false);
    let durable = Schema::compile(&document, true);
    // Each stricter mode accepts a subset of the previous mode.
    assert!(Schema::compile_new(&document, true).is_err() || durable.is_ok());
    // Only a durable stream opens with a constraint that is not enforced.
    assert!(durable.is_err() || live.is_ok() || !schema_warnings(&document).is_empty());
    assert!(Schema::compile_strict(&document, true).is_err() || durable.is_ok());
    // Normalization keeps the columns of a schema that needs none.
    if let (Ok(types), Ok(live)) = (&types, &live) {
        assert_eq!(types.canonical(), live.without_constraints().canonical());
    }
    let Ok(schema) = live else { return };
    assert!(!schema.columns().is_empty() && schema.canonical().len() <= MAX_CANONICAL_SCHEMA_BYTES);
    match Schema::compile_text(schema.canonical(), true) {
        Ok(recompiled) => assert_eq!(recompiled, schema),
        // Recompiling applies the durable column name rules, so it may fail only if the durable mode failed.
        Err(error) => assert!(durable.is_err(), "{error}"),
    }
}
