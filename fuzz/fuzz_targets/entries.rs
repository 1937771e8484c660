//! Fuzzes the parser of insert request bodies, with and without a schema.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| streamcast_fuzz_checks::check_entries(data));
