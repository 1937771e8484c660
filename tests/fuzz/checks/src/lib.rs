//! The properties that the fuzz targets check. Each `check_` function panics if its input violates one.
//!
//! The libFuzzer programs in `fuzz/` and the replay of their seeds both call this crate. The parsers of the auth, streams,
//! columnar and table crates are crate-private, so they are included by path. That also keeps SQLite, Arrow and the HTTP server out
//! of the sanitizer build.

// The unit tests of the included files compile only in their own crates.
#![cfg(not(test))]
#![expect(dead_code, unreachable_pub, reason = "the included files contain more than the parsers under test")]
#![expect(clippy::disallowed_methods, reason = "serde_json is the reference parser")]

mod auth;
mod batches;
mod csv;
mod filter;
mod proxy_header;
mod publish_frame;
mod request_target;
mod schema;
mod table;
mod websocket;

// Files of streamcast-auth, at the module paths by which they refer to each other.
#[path = "../../../../crates/auth/src/action.rs"]
mod action;
#[path = "../../../../crates/auth/src/api_key.rs"]
mod api_key;
#[path = "../../../../crates/auth/src/error.rs"]
mod error;
#[path = "../../../../crates/auth/src/jwt"]
mod jwt {
    pub(crate) mod claims;
    pub(crate) mod rejection;
    pub(crate) mod unverified;
}
#[path = "../../../../crates/auth/src/policy"]
mod policy {
    pub(crate) mod file;
    pub(crate) mod grants;
}
#[path = "../../../../crates/auth/src/random.rs"]
mod random;
#[path = "../../../../crates/auth/src/request"]
mod request {
    pub(crate) mod credential;
    pub(crate) mod head;
    pub(crate) mod origin_pattern;
}

pub use auth::{check_credentials, check_policy};
pub use batches::{check_cursors, check_entries};
pub use csv::check_csv;
pub use filter::check_filter;
pub use proxy_header::check_proxy_header;
pub use publish_frame::check_publish_frame;
pub use request_target::check_request_target;
pub use schema::check_schema;
use streamcast_proto::Schema;
pub use table::check_lake_files;
pub use websocket::check_websocket;

/// A libFuzzer program and the function that it calls.
pub struct FuzzTarget {
    /// The name of the program in `fuzz/fuzz_targets`, and of its directory in `fuzz/seeds`.
    pub name: &'static str,
    /// Panics if the input violates a property.
    pub check: fn(&[u8]),
}

/// All fuzz targets.
pub const FUZZ_TARGETS: &[FuzzTarget] = &[
    FuzzTarget { name: "authorization", check: check_credentials },
    FuzzTarget { name: "csv", check: check_csv },
    FuzzTarget { name: "cursor", check: check_cursors },
    FuzzTarget { name: "entries", check: check_entries },
    FuzzTarget { name: "filter", check: check_filter },
    FuzzTarget { name: "lake_files", check: check_lake_files },
    FuzzTarget { name: "policy", check: check_policy },
    FuzzTarget { name: "proxy_header", check: check_proxy_header },
    FuzzTarget { name: "publish_frame", check: check_publish_frame },
    FuzzTarget { name: "schema", check: check_schema },
    FuzzTarget { name: "target", check: check_request_target },
    FuzzTarget { name: "websocket", check: check_websocket },
];

thread_local! {
    static SCHEMAS: [Schema; 2] = schemas();
}

/// Returns a schema with every column type, and a schema with two columns.
fn schemas() -> [Schema; 2] {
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
