//! Fuzzes the parser of insert request bodies, with and without a schema.
#![no_main]

use libfuzzer_sys::fuzz_target;
use streamcast_proto::Schema;
use streamcast_uring_fuzz::{check_insert_body, schemas};

thread_local! {
    static SCHEMAS: [Schema; 2] = schemas();
}

fuzz_target!(|data: &[u8]| {
    check_insert_body(data, None);
    SCHEMAS.with(|schemas| schemas.iter().for_each(|schema| check_insert_body(data, Some(schema))));
});
