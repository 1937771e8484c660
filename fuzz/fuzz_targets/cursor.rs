//! Fuzzes the encoding of cursors and entry ids.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| streamcast_fuzz_checks::check_cursors(data));
