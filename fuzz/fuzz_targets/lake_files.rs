//! Fuzzes the pre-checks for Avro files and Parquet footers.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| streamcast_fuzz_checks::check_lake_files(data));
