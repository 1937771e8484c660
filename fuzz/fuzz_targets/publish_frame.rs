//! Fuzzes the parser of publish frames.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| streamcast_fuzz_checks::check_publish_frame(data));
