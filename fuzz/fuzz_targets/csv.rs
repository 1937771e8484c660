//! Fuzzes the records and numbers of CSV files.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| streamcast_fuzz_checks::check_csv(data));
