//! Fuzzes the schema compiler.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| streamcast_fuzz_checks::check_schema(data));
