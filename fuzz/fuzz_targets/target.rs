//! Fuzzes the parser of request targets.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| streamcast_fuzz_checks::check_request_target(data));
