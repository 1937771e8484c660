//! Fuzzes the pre-checks for Avro files and Parquet footers.
#![no_main]

use libfuzzer_sys::fuzz_target;
use streamcast_uring_fuzz::{check_avro, check_parquet_footer};

fuzz_target!(|data: &[u8]| {
    check_avro(data);
    check_parquet_footer(data);
});
