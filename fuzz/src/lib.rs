//! Shared code of the fuzz targets.
//!
//! The parsers of the auth, api and table crates are included by path instead of linked, so that the sanitizer build
//! needs neither SQLite, Arrow nor an HTTP server. Their items are crate-private, so the checks for them live here.

#![expect(dead_code, reason = "the included files contain more than the parsers under test")]

mod auth;
mod batches;
mod table;

// Files of streamcast-auth, at the module paths by which they refer to each other.
#[path = "../../crates/auth/src/action.rs"]
mod action;
#[path = "../../crates/auth/src/api_key.rs"]
mod api_key;
#[path = "../../crates/auth/src/error.rs"]
mod error;
#[path = "../../crates/auth/src/jwt"]
mod jwt {
    pub(crate) mod claims;
    pub(crate) mod rejection;
    pub(crate) mod unverified;
}
#[path = "../../crates/auth/src/policy"]
mod policy {
    pub(crate) mod file;
    pub(crate) mod grants;
}
#[path = "../../crates/auth/src/request"]
mod request {
    pub(crate) mod credential;
    pub(crate) mod head;
    pub(crate) mod origin_pattern;
}

pub use auth::{check_credentials, check_policy};
pub use batches::{check_cursors, check_insert_body};
use streamcast_proto::Schema;
pub use table::{check_avro, check_parquet_footer};

/// Returns a schema with every column type, and a schema with two columns.
#[must_use]
pub fn schemas() -> [Schema; 2] {
    [
        r#"{"properties":{"b":{"type":"boolean"},"i":{"type":["integer","null"],"format":"int32"},"l":{"type":"integer"},
        "f":{"type":["number","null"],"format":"float"},"d":{"type":"number"},"s":{"type":["string","null"]},
        "h":{"type":["string","null"],"contentEncoding":"base16"},"g":{"type":["string","null"],
        "contentEncoding":"base64","format":"bytes2"},"o":{"type":["object","null"],"properties":{"x":{"type":"integer"},
        "y":{"type":["array","null"],"items":{"type":["number","null"]}}},"required":["x"]},"m":{"type":["object","null"],
        "additionalProperties":{"type":["string","null"]}}},"required":["b","l","d"]}"#,
        r#"{"properties":{"id":{"type":"integer"},"price":{"type":["number","null"]}},"required":["id"]}"#,
    ]
    .map(|text| match Schema::compile_text(text, true) {
        Ok(schema) => schema,
        Err(error) => panic!("{error}"),
    })
}
