//! Fuzzes credential extraction from request targets and headers, and the parser of unverified JWTs.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| streamcast_fuzz_checks::check_credentials(data));
