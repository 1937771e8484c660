//! Fuzzes the parser of PROXY protocol headers.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| streamcast_fuzz_checks::check_proxy_header(data));
